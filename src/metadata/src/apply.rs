//! Applies envelopes to the image (M5, M6). An envelope is one entry of the metadata log: a list of commands, with
//! the process that proposed them (the origin) and a sequence number. The image is the metadata built so far.
//!
//! An envelope changes nothing if it is a duplicate or was proposed for another term. Otherwise its commands are
//! applied atomically. The submodules implement the individual commands as methods of `PendingImage`.

mod brokers;
mod classic_groups;
mod disks;
mod election;
mod election_by_report;
mod features;
mod group_settings;
mod group_storage;
pub(crate) mod groups;
mod marks;
mod partitions;
mod placement;
mod queues;
pub(crate) mod recovery;
mod remote_logs;
mod replicas;
mod security;
#[cfg(test)]
pub(crate) mod tests;
mod topics;
mod transactions;

use std::collections::BTreeSet;

use quorate_types::{Bug, ErrorCode, Incarnation, Timestamp, TopicPartition, is_injected};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

pub use self::topics::MAX_TOPIC_PARTITIONS;
use crate::codec::{self, CodecError};
use crate::command::{Command, Envelope, LogId, Outcome, Refusal};
use crate::event::cause::{Cause, Reason};
use crate::event::history::HistoryEntry;
use crate::event::{ClusterEvent, EventKind, EventSubject};
use crate::features::added_names::{ADDED_NAMES, find_newer_name};
use crate::image::MetadataImage;
use crate::image::origins::{OriginWindow, SequenceStatus, store_window};

/// The result of applying an envelope.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    /// The outcome of each command. If one command is refused, every command gets that refusal as its outcome.
    pub outcomes: Vec<Outcome>,
    /// The events that the commands caused, in order. Empty for a duplicate or refused envelope.
    pub events: Vec<ClusterEvent>,
}

/// The working state while the commands of one envelope are applied.
pub(crate) struct PendingImage<'a> {
    /// A copy of the image. It replaces the image only if no command is refused.
    pub(crate) image: &'a mut MetadataImage,
    /// The position of the envelope in the metadata log.
    pub(crate) at: LogId,
    /// The envelope's timestamp.
    pub(crate) time: Timestamp,
    events: Vec<ClusterEvent>,
    /// The cause of the last event. Its formatted text is reused, because fencing one broker may cause 10,000 elections.
    last_cause: Option<Cause>,
    /// The cause to record for changes that a client requested. [`Command::RequestedBy`] adds the client's name.
    pub(crate) request_reason: Reason,
    /// The partitions under reassignment that the current command has changed. Their moves may now be complete (OPS-6).
    pub(crate) touched_moves: BTreeSet<TopicPartition>,
    /// Whether an earlier command of this envelope has given the cluster its ID.
    pub(crate) creates_cluster: bool,
}

impl<'a> PendingImage<'a> {
    pub(crate) fn new(image: &'a mut MetadataImage, at: LogId, time: Timestamp) -> Self {
        Self {
            image,
            at,
            time,
            events: Vec::new(),
            last_cause: None,
            request_reason: Reason::Requested,
            touched_moves: BTreeSet::new(),
            creates_cluster: false,
        }
    }

    /// Reports an event, and adds it to the history of its partition, topic or broker.
    pub(crate) fn emit(
        &mut self,
        subject: impl Into<EventSubject>,
        kind: EventKind,
        reason: impl Into<Cause>,
    ) {
        let entry = HistoryEntry {
            index: self.at.index,
            time: self.time,
            kind,
            cause: reason.into(),
        };
        let subject = subject.into();
        let text = match self.events.last() {
            Some(last) if self.last_cause.as_ref() == Some(&entry.cause) => last.cause.clone(),
            _ => entry.cause.to_string(),
        };

        self.last_cause = Some(entry.cause.clone());
        self.events.push(entry.to_event(subject.clone(), text));
        self.image.history.record(subject, entry);
    }

    pub(crate) fn run(&mut self, command: &Command) -> Outcome {
        match command {
            Command::BootstrapCluster { cluster_id, level } => self.bootstrap(*cluster_id, *level),
            Command::RegisterBroker(register) => self.register(register),
            Command::UnfenceBroker { node, epoch } => self.unfence(*node, *epoch),
            Command::ReportSeenIndex {
                node,
                epoch,
                seen_index,
            } => self.note_seen(*node, *epoch, *seen_index),
            Command::FenceBroker { node, epoch, cause } => self.fence(*node, *epoch, cause),
            Command::BeginControlledShutdown { node, epoch } => self.begin_shutdown(*node, *epoch),
            Command::CreateTopic(create) => self.create_topic(create),
            Command::AlterTopic(alter) => self.alter_own_topic(alter),
            Command::AddPartitions(add) => self.add_own_partitions(add),
            Command::DeleteTopic { topic_id } => self.delete_topic(*topic_id),
            Command::AlterPartition(alter) => self.alter_partition(alter),
            Command::AlterPartitions { changes } => self.alter_partitions(changes),
            Command::ReportReplicaDamaged {
                partition,
                node,
                broker_epoch,
                description,
                previous_end,
            } => self.report_damaged(*partition, *node, *broker_epoch, description, *previous_end),
            Command::ReportDataLoss(report) => self.report_data_loss(report),
            Command::ResignLeadership {
                partition,
                leader,
                leader_epoch,
            } => self.resign(*partition, *leader, *leader_epoch),
            Command::ElectPreferredLeaders { partitions } => self.elect_preferred(partitions),
            Command::SetFeature { level } => self.set_feature(*level),
            Command::AlterGroups { changes } => self.alter_groups(changes),
            Command::AlterGroupSettings(alter) => self.alter_group_settings(alter),
            Command::CommitOffsets { commits } => self.commit_offsets(commits),
            Command::StartQueue(start) => self.start_queue(start),
            Command::RetryDeadLetters(retry) => self.retry_dead_letters(retry),
            Command::UpdateQueues { updates } => self.update_queues(updates),
            Command::ReportExpiries { reports } => self.count_expiries(reports),
            Command::AllocateProducerIds { count } => self.allocate_producer_ids(*count),
            Command::BumpProducerEpoch { id, epoch } => self.bump_producer_epoch(*id, *epoch),
            Command::ReportDisk {
                node,
                epoch,
                report,
                details,
            } => self.report_disk(*node, *epoch, *report, details),
            Command::AlterSecurity { changes } => self.alter_security(changes),
            Command::RequestedBy { client } => self.note_requester(client),
            Command::AdvanceUptime => self.count_uptime(),
            Command::AlterTransactions { changes } => self.alter_transactions(changes),
            Command::ReportSettledIndex {
                node,
                settled_index,
            } => self.note_settled(*node, *settled_index),
            Command::AlterReplicas { changes } => self.alter_replicas(changes),
            Command::BeginCopy {
                partition,
                node,
                broker_epoch,
                leader_epoch,
            } => self.begin_copy(*partition, *node, *broker_epoch, *leader_epoch),
            Command::ElectUncleanLeader { partition, node } => self.elect_copy(*partition, *node),
            Command::ReportLogEnd(report) => self.report_log_end(report),
            Command::RecoverPartition { partition } => self.recover_partition(*partition),
            Command::MarkBroker { node, mark } => self.mark_broker(*node, *mark),
            Command::UnregisterBroker { node, epoch } => self.forget_broker(*node, *epoch),
            Command::AlterCluster { set, unset } => self.alter_cluster(set, unset),
            Command::AlterRemoteLogs { changes } => self.alter_remote_logs(changes),
            Command::AlterStore(change) => self.alter_store(change),
            Command::RestoreTopic(restore) => self.restore_topic(restore),
            Command::AlterLinks(change) => self.alter_links(change),
            Command::AlterSchemas(change) => self.alter_schemas(change),
            Command::ReportVoters { voters, replaced } => self.report_voters(voters, *replaced),
        }
    }
}

impl MetadataImage {
    /// Decodes and applies an entry of the metadata log. The result depends only on the image and the arguments.
    ///
    /// # Errors
    /// [`CodecError`]. The node must stop, because it cannot apply the entry.
    ///
    /// # Panics
    /// If `at` is not after the last applied entry.
    pub fn apply_entry(&mut self, entry: &[u8], at: LogId) -> Result<Applied, CodecError> {
        let envelope = Envelope::decode(entry)?;
        Ok(self.apply_and_hash(&envelope, Some(entry), at))
    }

    /// Applies an envelope as [`Self::apply_entry`] would apply its encoded form.
    ///
    /// # Panics
    /// If `at` is not after the last applied entry.
    pub fn apply(&mut self, envelope: &Envelope, at: LogId) -> Applied {
        self.apply_and_hash(envelope, None, at)
    }

    /// Checks that the cluster's feature level has every command and field in `commands`. A proposer must not write them
    /// to the log otherwise, because the nodes of an earlier release would stop there (M7).
    ///
    /// # Errors
    /// `UNSUPPORTED_VERSION`.
    pub fn check_level_of(&self, commands: &[Command]) -> Result<(), Refusal> {
        let level = self.feature_level;
        match find_newer_name(commands, level, ADDED_NAMES) {
            None => Ok(()),
            Some(name) => Err(Refusal {
                code: ErrorCode::UnsupportedVersion,
                message: format!(
                    "this change needs feature level {}, but the cluster is at level {level}; finish the upgrade with \
                     `quorate cluster upgrade finish`",
                    name.level
                ),
            }),
        }
    }

    /// Returns the image that a command would produce.
    ///
    /// # Errors
    /// The refusal of the command.
    pub fn preview_image(&self, command: &Command) -> Result<Self, Refusal> {
        let mut image = self.clone();
        match PendingImage::new(&mut image, self.applied, Timestamp::default()).run(command) {
            Outcome::Refused(refusal) => Err(refusal),
            _ => Ok(image),
        }
    }

    /// Returns the outcome that a command would have.
    pub fn preview_outcome(&self, command: &Command) -> Outcome {
        PendingImage::new(&mut self.clone(), self.applied, Timestamp::default()).run(command)
    }

    /// Applies an envelope and updates the rolling hash (M8). `entry` is the encoded envelope, if the caller has it.
    fn apply_and_hash(&mut self, envelope: &Envelope, entry: Option<&[u8]>, at: LogId) -> Applied {
        let applied = self.apply_once(envelope, at);
        self.advance(at);

        // The hash covers the code of a refusal but not its message, which may differ between
        // versions.
        let without_message = |outcome: &Outcome| match outcome {
            Outcome::Refused(refusal) => Outcome::refused(refusal.code, ""),
            outcome => outcome.clone(),
        };
        let outcomes: Vec<Outcome> = applied.outcomes.iter().map(without_message).collect();

        let mut hash = Xxh3::with_seed(self.hash);
        hash.update(&codec::encode(&(at, &outcomes)));
        match entry {
            Some(encoded) => hash.update(encoded),
            None => hash.update(&envelope.encode()),
        }
        self.hash = hash.digest();
        applied
    }

    /// Applies an entry without commands, which Raft writes for its own purposes.
    ///
    /// # Panics
    /// If `at` is not after the last applied entry.
    pub fn apply_blank(&mut self, at: LogId) {
        self.advance(at);
        self.hash = xxh3_64_with_seed(&codec::encode(&at), self.hash);
    }

    fn advance(&mut self, at: LogId) {
        assert!(
            at.index > self.applied.index,
            "entries are applied once, in order"
        );
        self.applied = at;
    }

    /// Applies an envelope unless it was proposed for another term or has already been applied (M5).
    fn apply_once(&mut self, envelope: &Envelope, at: LogId) -> Applied {
        let refuse = |code, message: String| Applied {
            outcomes: vec![Outcome::refused(code, message); envelope.commands.len()],
            events: Vec::new(),
        };
        if let Some(required) = envelope.required_term
            && required != at.term
            && !is_injected(Bug::AnyTerm)
        {
            let message = format!(
                "the change was proposed for term {required}, but the current term is {}",
                at.term
            );
            return refuse(ErrorCode::NotController, message);
        }

        let mut window = match self.origin_window(envelope) {
            Ok(window) => window,
            Err(newer) => {
                let node = envelope.origin.node;
                let message =
                    format!("node {node} has restarted and is now running as incarnation {newer}");
                return refuse(ErrorCode::StaleProposal, message);
            }
        };

        match window.look_up(envelope.sequence) {
            SequenceStatus::New => {}
            SequenceStatus::Repeat(outcomes) => {
                return Applied {
                    outcomes,
                    events: Vec::new(),
                };
            }
            SequenceStatus::Forgotten => {
                return refuse(
                    ErrorCode::StaleProposal,
                    "the proposal is too old to be checked for duplicates".to_owned(),
                );
            }
        }

        let applied = self.apply_commands(envelope, at);
        window.record(at.index, envelope.sequence, applied.outcomes.clone());
        store_window(&mut self.origins, &envelope.origin, window);
        applied
    }

    /// The recent proposals of the envelope's origin. A restarted process starts with an empty window.
    ///
    /// # Errors
    /// The incarnation of a newer process with the same data directory, if it has already had a proposal applied.
    fn origin_window(&self, envelope: &Envelope) -> Result<OriginWindow, Incarnation> {
        let origin = envelope.origin;
        let incarnation = origin.incarnation;
        match self.origins.get(&(origin.node, origin.directory)) {
            Some(window) if window.incarnation == incarnation => Ok(window.clone()),
            Some(window) if window.incarnation.start >= incarnation.start => {
                Err(window.incarnation)
            }
            _ => Ok(OriginWindow::new(incarnation)),
        }
    }

    /// Applies all commands of an envelope, or none if one of them is refused.
    fn apply_commands(&mut self, envelope: &Envelope, at: LogId) -> Applied {
        let refuse = |refusal: Outcome| Applied {
            outcomes: vec![refusal; envelope.commands.len()],
            events: Vec::new(),
        };
        if let Err(refusal) = self.check_level_of(&envelope.commands) {
            return refuse(Outcome::Refused(refusal));
        }

        let mut image = self.clone();
        let mut pending = PendingImage::new(&mut image, at, envelope.time);
        let mut outcomes = Vec::with_capacity(envelope.commands.len());
        for command in &envelope.commands {
            outcomes.push(pending.run(command));
            pending.finish_moves();
        }
        let events = pending.events;

        let first_refusal = outcomes
            .iter()
            .find(|outcome| matches!(outcome, Outcome::Refused(_)));
        if let Some(refusal) = first_refusal {
            return refuse(refusal.clone());
        }

        *self = image;
        Applied { outcomes, events }
    }
}
