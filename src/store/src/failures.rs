//! Remembers which requests keep failing, for operators (TS-30).
//!
//! Failures are tracked by object or folder, because a store may refuse only some of them while all other requests succeed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The number of failures from which a request keeps failing.
const MIN_FAILURES: u32 = 3;
/// The time without a success from which a request keeps failing.
const MIN_DURATION: Duration = Duration::from_secs(20);
/// The time after which a request that nobody repeats is forgotten. It exceeds a pause between retries and a timeout.
const MEMORY: Duration = Duration::from_secs(150);
/// The maximum number of objects and folders that are tracked for each operation.
const MAX_TRACKED: usize = 256;

/// The names of all operations.
pub const STORE_OPERATIONS: [&str; 4] = ["put", "get", "list", "delete"];

/// A request to the object store that keeps failing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailingRequest {
    /// One of [`STORE_OPERATIONS`].
    pub operation: String,
    /// The object or folder of the last attempt.
    pub path: String,
    /// The error of the last attempt.
    pub error: String,
    /// The time since the first of the failures.
    pub duration: Duration,
}

struct Streak {
    first_at: Instant,
    last_at: Instant,
    failures: u32,
    path: String,
    error: String,
}

/// The requests that have failed since they last succeeded, by operation and [`target`].
#[derive(Default)]
pub(crate) struct Failures(BTreeMap<&'static str, BTreeMap<String, Streak>>);

/// The path by which the attempts of one request are recognized. A write or a deletion may name another object each time.
fn target<'a>(operation: &str, path: &'a str) -> &'a str {
    match (operation, path.rsplit_once('/')) {
        ("put" | "delete", Some((folder, _))) => folder,
        _ => path,
    }
}

impl Failures {
    pub(crate) fn note_failure(
        &mut self,
        operation: &'static str,
        path: &str,
        error: &str,
        now: Instant,
    ) {
        let streaks = self.0.entry(operation).or_default();
        streaks.retain(|_, streak| now < streak.last_at + MEMORY);

        let target = target(operation, path);
        let previous = streaks.remove(target);
        if streaks.len() < MAX_TRACKED {
            let streak = Streak {
                first_at: previous.as_ref().map_or(now, |streak| streak.first_at),
                last_at: now,
                failures: previous.map_or(1, |streak| streak.failures.saturating_add(1)),
                path: path.to_owned(),
                error: error.to_owned(),
            };
            streaks.insert(target.to_owned(), streak);
        }
    }

    pub(crate) fn note_success(&mut self, operation: &'static str, path: &str) {
        if let Some(streaks) = self.0.get_mut(operation) {
            streaks.remove(target(operation, path));
        }
    }

    /// For each operation, the request that has kept failing for the longest time.
    pub(crate) fn lasting(&self, now: Instant) -> Vec<FailingRequest> {
        let is_lasting = |streak: &&Streak| {
            streak.failures >= MIN_FAILURES
                && now >= streak.first_at + MIN_DURATION
                && now < streak.last_at + MEMORY
        };
        let requests = self.0.iter().filter_map(|(operation, streaks)| {
            let streaks = streaks.values().filter(is_lasting);
            let streak = streaks.min_by_key(|streak| streak.first_at)?;
            Some(FailingRequest {
                operation: (*operation).to_owned(),
                path: streak.path.clone(),
                error: streak.error.clone(),
                duration: now - streak.first_at,
            })
        });
        requests.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_reported_while_it_keeps_failing_whatever_others_do() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut failures = Failures::default();
        let paths = |failures: &Failures, seconds| -> Vec<String> {
            let requests = failures.lasting(at(seconds)).into_iter();
            requests.map(|request| request.path).collect()
        };

        failures.note_failure("list", "c/once", "denied", at(0));
        for number in 0..3 {
            failures.note_failure("put", &format!("c/images/{number}"), "denied", at(number));
            failures.note_failure("get", "c/t/0/1", "denied", at(number));
            failures.note_success("put", "c/t/0/2");
            failures.note_success("get", "c/t/0/2");
        }
        assert_eq!(paths(&failures, 19), [""; 0]);
        assert_eq!(paths(&failures, 20), ["c/t/0/1", "c/images/2"]);

        failures.note_success("put", "c/images/3");
        assert_eq!(paths(&failures, 20), ["c/t/0/1"]);
        assert_eq!(paths(&failures, 2 + MEMORY.as_secs()), [""; 0]);
    }
}
