//! The flags of `quorate dev`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_types::{InvalidValue, TopicName};

/// `quorate dev`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate dev                      # start three nodes in a temporary directory\n  \
    quorate dev --data-dir ./data    # keep the data between runs\n  \
    quorate dev --secure             # enable TLS, authentication and ACLs\n  \
    quorate dev --topic orders:3     # also create a topic with three partitions\n  \
    quorate dev --base-port 0        # use free ports, for example in a test\n  \
    quorate dev kill 2               # in another terminal, kill node 2\n  \
    quorate dev start 2              # start it again")]
pub struct DevArgs {
    /// Number of nodes, from 1 to 9 [default: 3, or the number of nodes already in --data-dir]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub nodes: Option<u32>,

    /// Keep data and logs in this directory. Data of an earlier version is upgraded, which cannot
    /// be undone [default: a temporary directory that is removed on exit]
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Client port of the first node. Each additional node adds 10, and each node uses the next
    /// higher port for traffic between nodes. With 0, all ports are free ports that the system
    /// chooses [default: 7070]
    #[arg(
        long,
        global = true,
        value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(0..=65_000)
    )]
    pub base_port: Option<u16>,

    /// Create this topic in addition to `demo`, unless it exists; can be repeated
    #[arg(long = "topic", value_name = "NAME:PARTITIONS", value_parser = parse_topic)]
    pub topics: Vec<DevTopic>,

    /// Object store for topics with remote.storage.enable: s3://BUCKET/PREFIX or an existing
    /// directory [default: QUORATE_STORE, or `store` in the data directory]
    #[arg(long, value_name = "LOCATION")]
    pub store: Option<String>,

    /// Stop the cluster when standard input closes. If that is a pipe from a test, the cluster
    /// ends with the test, even if the test is killed
    #[arg(long)]
    pub exit_with_parent: bool,

    /// Enable TLS, authentication and ACLs, and print a console password and a credentials
    /// directory for the command line
    #[arg(long)]
    pub secure: bool,
    /// Show all log output of the nodes, not only warnings and errors
    #[arg(long)]
    pub logs: bool,

    #[command(subcommand)]
    pub action: Option<DevAction>,
}

/// A topic that must have leaders before the cluster is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevTopic {
    pub name: TopicName,
    pub partitions: u32,
}

fn parse_topic(text: &str) -> Result<DevTopic, InvalidValue> {
    let Some((name, partitions)) = text.split_once(':') else {
        return Err("expected a name and a number of partitions, such as orders:3".into());
    };

    let name = TopicName::new(name)?;
    match partitions.parse() {
        Ok(partitions @ 1..) => Ok(DevTopic { name, partitions }),
        _ => Err(format!("the number of partitions must be 1 or more, as in {name}:3").into()),
    }
}

/// Actions on a running `quorate dev`: the one that --bootstrap, --data-dir or --base-port names, or
/// the only one with fixed ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub enum DevAction {
    /// Kill a node with SIGKILL to simulate a crash
    #[command(after_help = "Example:\n  quorate dev kill 2")]
    Kill {
        /// ID of the node
        node: u32,
    },
    /// Start a node that is down
    #[command(after_help = "Example:\n  quorate dev start 2")]
    Start {
        /// ID of the node
        node: u32,
    },
    /// Stop a node cleanly if it is up, and start it again
    #[command(after_help = "Example:\n  quorate dev restart 2")]
    Restart {
        /// ID of the node
        node: u32,
    },
    /// Pause a node with SIGSTOP; it keeps its connections open but stops responding
    #[command(after_help = "Example:\n  quorate dev pause 2")]
    Pause {
        /// ID of the node
        node: u32,
    },
    /// Resume a paused node
    #[command(after_help = "Example:\n  quorate dev resume 2")]
    Resume {
        /// ID of the node
        node: u32,
    },
    /// Stop the whole cluster cleanly
    #[command(after_help = "Example:\n  quorate dev stop --data-dir ./data")]
    Stop,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_has_a_name_and_at_least_one_partition() {
        let topic = parse_topic("orders:3").unwrap();
        assert_eq!((topic.name.as_str(), topic.partitions), ("orders", 3));
        for text in ["orders", "orders:", "orders:0", "orders:-1", ":3", "a b:3"] {
            assert!(parse_topic(text).is_err(), "{text}");
        }
    }
}
