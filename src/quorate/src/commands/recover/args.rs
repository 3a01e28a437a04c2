//! The flags of `quorate recover`.

use std::path::PathBuf;

use clap::{ArgGroup, ArgMatches, Args, Command, FromArgMatches};
use quorate_config::KEYS;
use quorate_types::{Endpoint, NodeId};

use crate::server::args::{ServerArgs, config_flag, setting};

/// The node settings that a recovery uses. It accepts all others too, but its help does not list them.
const USED_SETTINGS: [&str; 7] = [
    "node-id",
    "data-dir",
    "controllers",
    "internal-listen",
    "internal-advertise",
    "tls-dir",
    "store",
];
const SETTINGS_HEADING: &str = "Node settings (the same as for `quorate server`)";

/// `quorate recover`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("form").multiple(true).args(["new_quorum", "image", "from_store"]))]
#[command(
    after_help = "Stop all remaining nodes. Then, with each node's own settings:\n  \
    quorate recover                            # on each node: show how much metadata it has\n  \
    quorate recover --new-quorum --lost 1,3    # on the node that has the most; then start it\n  \
    quorate recover --join node4:7071          # on each of the others; then start them\n\n\
    If all disks are lost, in the empty data directory of one controller:\n  \
    quorate recover --from-store               # list the clusters in the object store\n  \
    quorate recover --new-quorum --from-store CLUSTER_ID --take-over\n\n\
    A recovery can lose acknowledged data and cannot be undone. If the lost controllers can be \
    started with their data, do that instead. See deploy/manual/recovery.md in the manual."
)]
pub struct RecoverArgs {
    /// Form a new metadata quorum from this node's metadata, with this node as its only voter
    #[arg(long)]
    pub new_quorum: bool,
    /// Like --new-quorum, but take the metadata from a file that `quorate cluster backup` has written
    #[arg(long, value_name = "FILE")]
    pub image: Option<PathBuf>,
    /// With --new-quorum, restore this cluster from the object store into an empty data directory; without an ID, list the clusters there
    #[arg(long, value_name = "CLUSTER_ID", conflicts_with_all = ["image", "lost"])]
    pub from_store: Option<Option<String>>,
    /// Replace the old cluster in the object store, and delete its objects when they expire; without this, a restore from the store is a copy
    #[arg(long, requires = "form")]
    pub take_over: bool,
    /// The nodes of the restored cluster; by default the old ones, or the controllers if those have new IDs
    #[arg(
        long,
        value_name = "N,N,…",
        value_delimiter = ',',
        requires = "from_store"
    )]
    pub nodes: Vec<NodeId>,
    /// The nodes whose data is lost for good; partitions do not wait for their replicas
    #[arg(long, value_name = "N,N,…", value_delimiter = ',', requires = "form")]
    pub lost: Vec<NodeId>,
    /// Move this node to the recovered cluster, given the internal address of one of its running nodes
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "form")]
    pub join: Option<Endpoint>,
    /// Skip the confirmation prompt, which appears only in a terminal
    #[arg(short = 'y', long)]
    pub yes: bool,
    #[command(flatten)]
    pub node: NodeFlags,
}

/// The flags with which `quorate server` takes its settings.
#[derive(Debug)]
pub struct NodeFlags(pub ServerArgs);

impl Args for NodeFlags {
    fn augment_args(command: Command) -> Command {
        let flags = KEYS.iter().map(|key| {
            let is_used = USED_SETTINGS.contains(&key.name);
            setting(key).hide(!is_used)
        });
        let flags = flags.chain([config_flag()]);
        command.args(flags.map(|flag| flag.help_heading(SETTINGS_HEADING)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for NodeFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(ServerArgs::with_settings_of(matches)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
