//! Runs a `quorate` command and captures its output.

use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

/// The result of a command that has exited.
#[derive(Debug)]
pub struct CommandResult {
    /// The exit code, or `None` if a signal ended the process.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl CommandResult {
    /// Runs `binary` with the words of `arguments`. Dropping the future kills the process.
    ///
    /// # Panics
    /// If the process cannot be started.
    pub async fn of(binary: &Path, arguments: &str) -> Self {
        let mut command = Command::new(binary);
        command.args(arguments.split_whitespace());
        let output = command
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await;
        let output = output.expect("the binary can be started");
        Self {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the standard output.
    ///
    /// # Panics
    /// If the command has failed.
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "{}{}", self.stdout, self.stderr);
        self.stdout
    }
}
