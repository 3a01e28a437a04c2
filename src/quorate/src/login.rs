//! `--user`: a login with a password, without a credentials directory.

use std::io::{self, BufRead, IsTerminal};

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use quorate_auth::Secret;

use crate::failure::{Failure, Outcome};
use crate::output;

pub(crate) const PASSWORD_VARIABLE: &str = "QUORATE_PASSWORD";

/// The value of `--user`.
#[derive(Debug, Clone)]
pub struct UserLogin {
    pub name: String,
    /// Empty until [`Self::complete`] has run, unless the flag includes it.
    pub password: Secret,
}

impl From<String> for UserLogin {
    /// Reads `NAME` or `NAME:PASSWORD`.
    fn from(text: String) -> Self {
        let (name, password) = text.split_once(':').unwrap_or((&text, ""));
        Self {
            name: name.to_owned(),
            password: Secret::new(password),
        }
    }
}

impl UserLogin {
    /// Takes a missing password from the environment, or asks for it in a terminal.
    pub fn complete(&mut self) -> Outcome {
        if !self.password.expose().is_empty() {
            return Ok(());
        }

        let what = format!("cannot log in as {}", self.name);
        let mut password = std::env::var(PASSWORD_VARIABLE).unwrap_or_default();
        if password.is_empty() && io::stdin().is_terminal() {
            password = ask_for_password().map_err(|error| Failure::new(&what, error))?;
        }
        if password.is_empty() {
            let hint = format!("set {PASSWORD_VARIABLE}, or use --user NAME:PASSWORD");
            return Err(Failure::usage(what, "no password was given").hint(hint));
        }
        self.password = Secret::new(password);
        Ok(())
    }
}

/// Reads a line from standard input, with echo turned off if it is a terminal.
pub(crate) fn ask_for_password() -> io::Result<String> {
    let stdin = io::stdin();
    let original_mode = stdin.is_terminal().then(|| tcgetattr(&stdin)).transpose()?;
    if let Some(mut silent_mode) = original_mode.clone() {
        output::notice("password:");
        silent_mode.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(&stdin, SetArg::TCSANOW, &silent_mode)?;
    }

    let line = stdin.lock().lines().next().transpose();
    original_mode
        .map(|mode| tcsetattr(&stdin, SetArg::TCSANOW, &mode))
        .transpose()?;
    Ok(line?.unwrap_or_default())
}
