//! The metadata quorum as one log that all nodes agree on, with the production image and commands.
//! `cluster/proposals.rs` delays, repeats and loses what goes to it and comes from it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{AlterPartition, Command, Envelope, LogId, MetadataImage};
use quorate_types::{DirectoryId, NodeId, RaftIndex, Term};
use rand::RngExt;
use rand::rngs::StdRng;

/// The outcome of an election.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Election {
    pub(crate) term: Term,
    pub(crate) leader: Option<NodeId>,
}

/// How soon an operator's proposal reaches the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    Prompt,
    /// Up to 40 ms later than usual.
    Late,
}

impl Delivery {
    pub(crate) fn draw(rng: &mut StdRng, late_rate: f64) -> Self {
        if rng.random_bool(late_rate) {
            Self::Late
        } else {
            Self::Prompt
        }
    }
}

pub(crate) struct Quorum {
    /// The image after each entry; the first one is empty. An image's position is its log index until a recovery makes
    /// the index jump.
    pub(crate) images: Vec<Arc<MetadataImage>>,
    /// The position of the image that the last recovery has created. No node has an earlier one.
    pub(crate) first_image: usize,
    /// The latest election; nodes hear of it later.
    pub(crate) election: Election,
    /// Proposals are not applied before this time.
    pub(crate) available_at: Duration,
    /// Origin and sequence of every applied proposal, to recognize repeats.
    pub(crate) applied: BTreeSet<(NodeId, DirectoryId, u64, u64, u64)>,
    pub(crate) next_sequence: u64,
}

impl Quorum {
    pub(crate) fn new(feature_level: u32) -> Self {
        Self {
            images: vec![Arc::new(MetadataImage::at_level(feature_level))],
            first_image: 0,
            election: Election::default(),
            available_at: Duration::ZERO,
            applied: BTreeSet::new(),
            next_sequence: 0,
        }
    }

    /// The image after the last entry.
    pub(crate) fn latest(&self) -> &Arc<MetadataImage> {
        self.images.last().expect("there is always an image")
    }

    /// The position of the last image.
    pub(crate) fn index(&self) -> usize {
        self.images.len() - 1
    }

    /// The log index of the image at this position.
    pub(crate) fn log_index(&self, position: usize) -> RaftIndex {
        self.images[position].applied().index
    }

    pub(crate) fn concerns_only_groups(&self, index: usize) -> bool {
        let before = &self.images[index - 1];
        let after = &self.images[index];
        let groups = !before.groups().ptr_eq(after.groups());
        let rest = before.partitions().ptr_eq(after.partitions())
            && before.topics().ptr_eq(after.topics())
            && before.brokers().ptr_eq(after.brokers());
        rest && (groups || before.applied().term == after.applied().term)
    }

    pub(crate) fn next_log_id(&self) -> LogId {
        LogId {
            term: self.election.term,
            index: self.latest().applied().index.next(),
        }
    }
}

pub(crate) fn concerns_only_groups(envelope: &Envelope) -> bool {
    let commands = &envelope.commands[..];
    matches!(
        commands,
        [Command::AlterGroups { .. }
            | Command::CommitOffsets { .. }
            | Command::UpdateQueues { .. }]
    )
}

fn describe_isr_change(change: &AlterPartition) -> String {
    let isr = change.isr.iter().map(|(node, _)| node.get());
    format!(
        "alter {} by node {} at {}/{} to {:?}{}",
        crate::trace::short_name(change.partition),
        change.leader,
        change.leader_epoch,
        change.partition_epoch,
        isr.collect::<Vec<_>>(),
        if change.fsync_established {
            " on disks"
        } else {
            ""
        }
    )
}

pub(crate) fn describe_proposal(envelope: &Envelope) -> String {
    let command = match &envelope.commands[0] {
        Command::RegisterBroker(register) => format!(
            "register node {} ({}) damaged {:?}",
            register.node,
            register.incarnation,
            register.damaged.len()
        ),
        Command::AlterPartition(change) => describe_isr_change(change),
        Command::AlterPartitions { changes } => {
            let described: Vec<_> = changes.iter().map(describe_isr_change).collect();
            described.join(", ")
        }
        Command::AlterGroups { changes } => crate::groups::describe_changes(changes),
        Command::CommitOffsets { commits } => crate::groups::describe_commits(commits),
        other => format!("{other:?}"),
    };
    let required = envelope
        .required_term
        .map(|term| format!(" for term {term}"));
    format!(
        "{command} [{}#{}]{}",
        envelope.origin.node,
        envelope.sequence,
        required.unwrap_or_default()
    )
}
