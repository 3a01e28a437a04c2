//! Builds the command that is equivalent to a form, so that it can be pasted into a shell whatever names it contains.

use quorate_auth::shell_word;
use quorate_link::printable;

/// A `quorate` command with at most one positional argument.
pub(super) struct CommandLine {
    words: Vec<String>,
    /// An argument that begins with a dash. It must follow `--` and all options, or it would be parsed as a flag.
    last_argument: Option<String>,
}

impl CommandLine {
    /// Starts a command such as `user create`.
    pub(super) fn new(command: &str) -> Self {
        Self {
            words: vec![format!("quorate {command}")],
            last_argument: None,
        }
    }

    pub(super) fn argument(mut self, value: &str) -> Self {
        if value.starts_with('-') {
            self.last_argument = Some(shell_word(value));
        } else {
            self.words.push(shell_word(value));
        }
        self
    }

    pub(super) fn flag(mut self, name: &str) -> Self {
        self.words.push(format!("--{name}"));
        self
    }

    pub(super) fn option(self, name: &str, value: &str) -> Self {
        let looks_like_flag = value.starts_with('-') && value != "-";
        let separator = if looks_like_flag { '=' } else { ' ' };
        self.flag(&format!("{name}{separator}{}", shell_word(value)))
    }

    /// Returns the command. It is empty if a name is too long to show, or has characters that control a terminal or the
    /// direction of text, because quotes do not disable those.
    pub(super) fn finish(mut self) -> String {
        if let Some(argument) = self.last_argument {
            self.words.push(format!("-- {argument}"));
        }

        if self.words.iter().all(|word| printable(word) == *word) {
            self.words.join(" ")
        } else {
            String::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_the_shell_nor_the_command_misreads_a_name() {
        for (name, line) in [
            ("alice", "alice --group alice"),
            ("", "'' --group ''"),
            ("*", "'*' --group '*'"),
            ("o'; $(x)", r"'o'\''; $(x)' --group 'o'\''; $(x)'"),
            ("--all", "--group=--all -- --all"),
        ] {
            let command = CommandLine::new("acl allow").argument(name);
            assert_eq!(
                command.option("group", name).finish(),
                format!("quorate acl allow {line}")
            );
        }

        for name in ["\u{3}reboot\r", "a\u{202e}b"] {
            assert_eq!(CommandLine::new("group delete").argument(name).finish(), "");
        }
    }
}
