//! Tracks why the calls, consumers and producers of a client are waiting longer than usual. Each reports its own reason,
//! and clears it when it makes progress or is dropped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// A call or record without a response for this long is reported as waiting.
pub(crate) const REPORT_WAIT_AFTER: Duration = Duration::from_secs(2);

/// The reasons of all calls, consumers and producers that are waiting now, oldest first.
#[derive(Debug, Default)]
pub(crate) struct WaitReasons(Mutex<BTreeMap<u64, String>>);

impl WaitReasons {
    pub(crate) fn latest(&self) -> Option<String> {
        Some(self.0.lock().last_key_value()?.1.clone())
    }

    /// Creates an empty entry for one call, consumer or producer.
    pub(crate) fn new_reason(self: &Arc<Self>) -> WaitReason {
        WaitReason {
            reasons: Arc::clone(self),
            number: None,
        }
    }
}

/// Why one call, consumer or producer is waiting, if it is.
#[derive(Debug)]
pub(crate) struct WaitReason {
    reasons: Arc<WaitReasons>,
    number: Option<u64>,
}

impl WaitReason {
    pub(crate) fn set(&mut self, reason: impl Display) {
        self.clear();
        let mut reasons = self.reasons.0.lock();
        let number = reasons.last_key_value().map_or(0, |(last, _)| last + 1);
        reasons.insert(number, reason.to_string());
        self.number = Some(number);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.number.is_some()
    }

    pub(crate) fn clear(&mut self) {
        if let Some(number) = self.number.take() {
            self.reasons.0.lock().remove(&number);
        }
    }
}

impl Drop for WaitReason {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_lasts_until_it_is_cleared_or_dropped() {
        let reasons = Arc::<WaitReasons>::default();
        let mut first = reasons.new_reason();
        let mut second = reasons.new_reason();
        assert_eq!(reasons.latest(), None);
        first.set("a");
        second.set("b");
        first.set("c");
        assert_eq!(reasons.latest().as_deref(), Some("c"));
        first.clear();
        first.clear();
        assert_eq!(reasons.latest().as_deref(), Some("b"));
        drop(second);
        assert_eq!(reasons.latest(), None);
    }
}
