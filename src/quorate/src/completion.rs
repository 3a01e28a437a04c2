//! Shell completion of commands, flags, topics and groups. The shell's completion script calls this binary with
//! [`VARIABLE`] set and the words typed so far. Topic and group names are fetched from the cluster.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell};
use futures::future::select_ok;
use quorate_client::{Client, ClientError, ClientOptions, Detail, Method, RegistryClient};
use quorate_proto::v1::GroupSummary;
use quorate_types::Endpoint;
use tokio::runtime::Builder;
use tokio::time::timeout;

use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

const VARIABLE: &str = "QUORATE_COMPLETE";
/// The maximum time to wait for the cluster. It is short because the user is waiting at the prompt.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(750);

/// If a shell is requesting completions for `command`, prints them and exits the process.
pub(crate) fn exit_if_completion_request(command: fn() -> clap::Command) {
    CompleteEnv::with_factory(command).var(VARIABLE).complete();
}

/// Prints the script that registers this binary as the shell's completer.
pub(crate) fn script(shell: Shell) -> Outcome {
    let to_failure =
        |reason: &dyn std::fmt::Display| Failure::new("cannot print completions", reason);
    let shells = Shells::builtins();
    let adapter = shells.completer(&shell.to_string());
    let adapter = adapter.ok_or_else(|| to_failure(&"this shell is not supported"))?;

    // If this binary was invoked by a path, it may not be in the shell's PATH, so use its absolute path.
    let program = std::env::args().next().unwrap_or_default();
    let binary = if program.contains('/') {
        std::env::current_exe().map_err(|error| to_failure(&error))?
    } else {
        program.into()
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
        .map_err(|error| to_failure(&error))?;

    if shell == Shell::Bash {
        // By default, bash splits words at colons, which would break HOST:PORT apart.
        output::line("COMP_WORDBREAKS=${COMP_WORDBREAKS//:}")?;
    }
    output::line(String::from_utf8_lossy(&script).trim())
}

/// Completes names of topics.
pub(crate) fn topics() -> ArgValueCompleter {
    ArgValueCompleter::new(|prefix: &OsStr| {
        candidates(prefix, async |client| {
            let topics = client.list_topics().await?;
            Ok(topics.into_iter().map(|topic| topic.name).collect())
        })
    })
}

/// Completes names of the schema registry's subjects.
pub(crate) fn subjects() -> ArgValueCompleter {
    ArgValueCompleter::new(|prefix: &OsStr| {
        candidates(prefix, async |client| {
            let registry = RegistryClient::for_cluster(&client);
            let response = registry.request(Method::GET, "/subjects", None).await;
            response.map_err(|error| ClientError::Protocol(error.to_string()))
        })
    })
}

/// Completes names of links.
pub(crate) fn links() -> ArgValueCompleter {
    ArgValueCompleter::new(|prefix: &OsStr| {
        candidates(prefix, async |client| {
            let response = client.describe_links(None, Detail::Summary).await?;
            Ok(response.links.into_iter().map(|link| link.name).collect())
        })
    })
}

/// Completes names of consumer groups and queues.
pub(crate) fn groups() -> ArgValueCompleter {
    matching_groups(|_| true)
}

/// Completes names of consumer groups. A consumer that joined an idle queue would turn it into a consumer group.
pub(crate) fn consumer_groups() -> ArgValueCompleter {
    matching_groups(|group| !group.is_queue)
}

/// Completes names of queues.
pub(crate) fn queues() -> ArgValueCompleter {
    matching_groups(|group| group.is_queue)
}

fn matching_groups(matches: fn(&GroupSummary) -> bool) -> ArgValueCompleter {
    ArgValueCompleter::new(move |prefix: &OsStr| {
        candidates(prefix, async |client| {
            let groups = client.list_groups().await?.into_iter();
            Ok(groups.filter(matches).map(|group| group.group).collect())
        })
    })
}

/// Returns the names that begin with `prefix`, from the first node that responds. Returns none if no node responds.
fn candidates(
    prefix: &OsStr,
    list: impl AsyncFn(Client) -> Result<Vec<String>, ClientError>,
) -> Vec<CompletionCandidate> {
    let Ok(runtime) = Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };

    let global = Global {
        cluster: None,
        tls_dir: None,
        login: None,
        watch: None,
        bootstrap: bootstrap_addresses(&mut std::env::args()),
        output: OutputFormat::Text,
    };
    let lookups = global.nodes().into_iter().map(|node| {
        Box::pin(async {
            let options = ClientOptions {
                call_timeout: LOOKUP_TIMEOUT,
                ..ClientOptions::default()
            };
            list(Client::new(vec![node], options)?).await
        })
    });
    let result = runtime.block_on(async { timeout(LOOKUP_TIMEOUT, select_ok(lookups)).await });
    let Ok(Ok((mut names, _slower))) = result else {
        return Vec::new();
    };

    let prefix = prefix.to_string_lossy();
    names.retain(|name| name.starts_with(prefix.as_ref()));
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// Returns the bootstrap addresses from the words typed so far, or otherwise from the environment.
fn bootstrap_addresses(words: &mut impl Iterator<Item = String>) -> Vec<Endpoint> {
    let mut addresses = std::env::var("QUORATE_BOOTSTRAP").unwrap_or_default();
    while let Some(word) = words.next() {
        let long = word.strip_prefix("--bootstrap=");
        let attached = long.or_else(|| word.strip_prefix("-b").filter(|rest| !rest.is_empty()));
        if let Some(value) = attached {
            addresses = value.trim_start_matches('=').to_owned();
        } else if word == "--bootstrap" || word == "-b" {
            // bash splits words at `=`, and passes it as a word of its own.
            let value = words.find(|word| word != "=");
            addresses = value.unwrap_or_default();
        }
    }

    addresses
        .split(',')
        .filter_map(|address| address.parse().ok())
        .collect()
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
            let named = bootstrap_addresses(&mut line.split(' ').map(str::to_owned));
            let nodes: Vec<String> = named.iter().map(ToString::to_string).collect();
            assert_eq!(nodes, ["a:1", "b:2"], "{line}");
        }
    }
}
