//! The flags of `quorate dev`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `quorate dev`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate dev                      # start three nodes in a temporary directory\n  \
    quorate dev --data-dir ./data    # keep the data between runs\n  \
    quorate dev --secure             # enable TLS, authentication and ACLs\n  \
    quorate dev kill 2               # in another terminal, kill node 2\n  \
    quorate dev start 2              # start it again")]
pub struct DevArgs {
    /// Number of nodes, from 1 to 9 [default: 3, or the number of nodes already in --data-dir]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    pub nodes: Option<u32>,

    /// Keep data and logs in this directory [default: a temporary directory that is removed on
    /// exit]
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// Client port of the first node. Each additional node adds 10, and each node uses the next
    /// higher port for traffic between nodes [default: 7070]
    #[arg(
        long,
        global = true,
        value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..=65_000)
    )]
    pub base_port: Option<u16>,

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

/// Actions on a running `quorate dev`: the one that --bootstrap, --data-dir or --base-port names, or
/// the only one.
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
