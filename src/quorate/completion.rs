//! Shell completion of commands, flags, topics and groups. The script that the shell runs calls this
//! binary with [`VARIABLE`] set and the words typed so far; topics and groups come from the cluster.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell};
use futures::future::select_ok;
use quorate_client::{Client, ClientError, ClientOptions};
use quorate_types::Endpoint;
use tokio::runtime::Builder;
use tokio::time::timeout;

use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

const VARIABLE: &str = "QUORATE_COMPLETE";
/// Offer nothing if the cluster has not answered by then: somebody is waiting at the prompt.
const PATIENCE: Duration = Duration::from_millis(750);

/// If a shell asks for completions of `command`, prints them and ends the process.
pub(crate) fn answer(command: fn() -> clap::Command) {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

/// Prints the script that makes a shell ask this binary.
pub(crate) fn script(shell: Shell) -> Outcome {
    let failed = |why: &dyn std::fmt::Display| Failure::new("cannot print completions", why);
    let shells = Shells::builtins();
    let found = shells.completer(&shell.to_string());
    let adapter = found.ok_or_else(|| failed(&"this shell is not supported"))?;
    // Called by a path, this binary may not be in the shell's PATH: name it by its absolute path.
    let called = std::env::args().next().unwrap_or_default();
    let binary = if called.contains('/') {
        std::env::current_exe().map_err(|error| failed(&error))?
    } else {
        called.into()
    };
    let mut script = Vec::new();
    adapter
        .write_registration(
            VARIABLE,
            "quorate",
            "quorate",
            &binary.to_string_lossy(),
            &mut script,
        )
        .map_err(|error| failed(&error))?;
    if shell == Shell::Bash {
        // By default bash splits words at colons, and with them HOST:PORT.
        output::line("COMP_WORDBREAKS=${COMP_WORDBREAKS//:}")?;
    }
    output::line(String::from_utf8_lossy(&script).trim())
}

/// Completes names of topics.
pub(crate) fn topics() -> ArgValueCompleter {
    ArgValueCompleter::new(|typed: &OsStr| {
        candidates(typed, async |client| {
            let topics = client.list_topics().await?;
            Ok(topics.into_iter().map(|topic| topic.name).collect())
        })
    })
}

/// Completes names of consumer groups.
pub(crate) fn groups() -> ArgValueCompleter {
    ArgValueCompleter::new(|typed: &OsStr| {
        candidates(typed, async |client| {
            let groups = client.list_groups().await?;
            Ok(groups.into_iter().map(|group| group.group).collect())
        })
    })
}

/// Names that begin with what was typed, from the node that answers first; none if no node answers.
fn candidates(
    typed: &OsStr,
    list: impl AsyncFn(Client) -> Result<Vec<String>, ClientError>,
) -> Vec<CompletionCandidate> {
    let Ok(runtime) = Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let global = Global {
        cluster: None,
        tls_dir: None,
        watch: None,
        bootstrap: named_nodes(&mut std::env::args()),
        output: OutputFormat::Text,
    };
    let asked = global.nodes().into_iter().map(|node| {
        Box::pin(async {
            let options = ClientOptions {
                call_timeout: PATIENCE,
                ..ClientOptions::default()
            };
            list(Client::new(vec![node], options)?).await
        })
    });
    let answer = runtime.block_on(async { timeout(PATIENCE, select_ok(asked)).await });
    let Ok(Ok((mut names, _slower))) = answer else {
        return Vec::new();
    };
    let start = typed.to_string_lossy();
    names.retain(|name| name.starts_with(start.as_ref()));
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// The bootstrap addresses among the words typed so far, or else those of the environment.
fn named_nodes(words: &mut impl Iterator<Item = String>) -> Vec<Endpoint> {
    let mut named = std::env::var("QUORATE_BOOTSTRAP").unwrap_or_default();
    while let Some(word) = words.next() {
        let long = word.strip_prefix("--bootstrap=");
        let attached = long.or_else(|| word.strip_prefix("-b").filter(|rest| !rest.is_empty()));
        if let Some(value) = attached {
            named = value.trim_start_matches('=').to_owned();
        } else if word == "--bootstrap" || word == "-b" {
            // bash splits words at `=`, and passes it as a word of its own.
            let value = words.find(|word| word != "=");
            named = value.unwrap_or_default();
        }
    }
    named.split(',').filter_map(|at| at.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bootstrap_addresses_on_the_line_are_asked() {
        for line in [
            "quorate -- quorate --bootstrap a:1,b:2 topic describe t",
            "quorate -- quorate topic describe --bootstrap=a:1,b:2 t",
            "quorate -- quorate topic describe --bootstrap = a:1,b:2 t",
            "quorate -- quorate topic describe -b a:1,b:2 t",
            "quorate -- quorate topic describe -ba:1,b:2 t",
        ] {
            let named = named_nodes(&mut line.split(' ').map(str::to_owned));
            let nodes: Vec<String> = named.iter().map(ToString::to_string).collect();
            assert_eq!(nodes, ["a:1", "b:2"], "{line}");
        }
    }
}
