//! Gathers the files of a bundle within its time limit, and notes why the others are missing.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::Endpoint;
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::global_args::Global;
use crate::login::PASSWORD_VARIABLE;
use crate::output;

/// The time limit for one file. It is longer than a client's retries, so that their error arrives.
const FILE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of files that are requested at a time. It is low, because the cluster may be overloaded already.
const MAX_CONCURRENT_FILES: usize = 4;

/// Texts by their path in the archive.
pub(super) type Files = BTreeMap<String, String>;

pub(super) struct Collector<'a> {
    global: &'a Global,
    started_at: Instant,
    time_limit: Duration,
    turns: Semaphore,
    files: Mutex<Files>,
    /// The reason for each file that is missing.
    missing: Mutex<Files>,
}

impl<'a> Collector<'a> {
    pub(super) fn new(global: &'a Global, time_limit: Duration) -> Self {
        Self {
            global,
            started_at: Instant::now(),
            time_limit,
            turns: Semaphore::new(MAX_CONCURRENT_FILES),
            files: Mutex::default(),
            missing: Mutex::default(),
        }
    }

    /// Adds a file, or the reason why its content did not arrive.
    pub(super) async fn add(
        &self,
        path: String,
        content: impl Future<Output = Result<String, impl Display>>,
    ) {
        let _turn = self.turns.acquire().await;
        let time_left = self.time_limit.saturating_sub(self.started_at.elapsed());
        if time_left.is_zero() {
            return self.note_missing(path, "--timeout was reached");
        }

        match timeout(time_left.min(FILE_TIMEOUT), content).await {
            Ok(Ok(text)) => {
                self.files.lock().insert(path, redact_urls(&text));
            }
            Ok(Err(error)) => self.note_missing(path, error),
            Err(_) => self.note_missing(path, "no response in time"),
        }
    }

    /// Adds the JSON output of a `quorate` command, to which `name` is passed as the last argument.
    pub(super) async fn add_command(
        &self,
        path: String,
        nodes: &[Endpoint],
        command: &str,
        name: Option<&str>,
    ) {
        let run = async {
            let program = std::env::current_exe().map_err(|error| error.to_string())?;
            let tls_dir = self.global.tls_dir.as_deref().unwrap_or_default();
            let mut process = Command::new(program);
            if let Some(login) = &self.global.login {
                // Some subcommands have a `--user` of their own, so this one must come first.
                process.arg(format!("--user={}", login.name));
                process.env(
                    PASSWORD_VARIABLE,
                    OsStr::from_bytes(login.password.expose()),
                );
            }
            let result = process
                .args(command.split(' '))
                .args(["--output", "json", "--bootstrap", &output::list(nodes)])
                .arg(format!("--tls-dir={tls_dir}"))
                .args(name.into_iter().flat_map(|name| ["--", name]))
                .stdin(Stdio::null())
                .kill_on_drop(true)
                .output()
                .await
                .map_err(|error| error.to_string())?;

            // Some commands print their result and then fail, because it shows a problem.
            if result.status.success() || !result.stdout.is_empty() {
                return Ok(String::from_utf8_lossy(&result.stdout).into_owned());
            }
            let errors = String::from_utf8_lossy(&result.stderr);
            let reason = errors.lines().find_map(|line| line.strip_prefix("  why: "));
            Err(reason.unwrap_or(errors.trim()).to_owned())
        };
        self.add(path, run).await;
    }

    pub(super) fn note_missing(&self, path: String, reason: impl Display) {
        self.missing
            .lock()
            .insert(path, redact_urls(&reason.to_string()));
    }

    /// Changes a collected JSON file. The file is dropped if it cannot be parsed.
    pub(super) fn edit_json(&self, path: &str, edit: impl FnOnce(&mut Value)) {
        let Some(text) = self.files.lock().remove(path) else {
            return;
        };
        match serde_json::from_str(&text) {
            Ok(mut value) => {
                edit(&mut value);
                self.files
                    .lock()
                    .insert(path.to_owned(), format!("{value:#}\n"));
            }
            Err(error) => self.note_missing(path.to_owned(), error),
        }
    }

    /// The values of `field` in a collected file that has an array of objects. Empty if the file is missing.
    pub(super) fn listed_names(&self, path: &str, field: &str) -> Vec<String> {
        let files = self.files.lock();
        let text = files.get(path).map_or("", String::as_str);
        let rows: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
        let names = rows.iter().filter_map(|row| row[field].as_str());
        names.map(str::to_owned).collect()
    }

    /// Returns the files, and the reasons for the missing ones.
    pub(super) fn finish(self) -> (Files, Files) {
        (self.files.into_inner(), self.missing.into_inner())
    }
}

/// Removes the user name, the password and the query from every URL in a text. JSON stays valid.
fn redact_urls(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let is_end = |character: char| character.is_whitespace() || matches!(character, '"' | '\\');
        let (url, remainder) = after.split_at(after.find(is_end).unwrap_or(after.len()));
        result.extend([before, "://"]);

        match (url.rfind('@'), url.find('?')) {
            // Either the password has a question mark or the query has an at sign, so no part is safe.
            (Some(at), Some(query)) if query < at => result.push_str("REDACTED"),
            (at, query) => {
                result.extend(at.map(|_| "REDACTED"));
                result.push_str(&url[at.unwrap_or(0)..query.unwrap_or(url.len())]);
                result.extend(query.map(|_| "?REDACTED"));
            }
        }
        rest = remainder;
    }
    result + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_credentials_and_queries() {
        for (text, expected) in [
            ("s3://logs/eu, 1@a:7071?", "s3://logs/eu, 1@a:7071?"),
            (
                "GET https://me:p@s/s@host/a failed",
                "GET https://REDACTED@host/a failed",
            ),
            ("https://me:a?b@host", "https://REDACTED"),
            (
                r#"["https://a/keys?token=1","\"https://me:pw@b?x\""]"#,
                r#"["https://a/keys?REDACTED","\"https://REDACTED@b?REDACTED\""]"#,
            ),
        ] {
            assert_eq!(redact_urls(text), expected);
        }
    }
}
