//! The state that all tasks of a running member share, and the two basic Raft operations: writing an entry and
//! confirming a read index.
//!
//! Besides Raft's heartbeats, nodes exchange *pulses*: direct heartbeats that detect a failed node sooner. A node has
//! *vanished* when most of the nodes that monitor it miss its pulses. A directory is an *older copy* if it has fallen
//! behind what its node had already recorded, for example because it was restored from a backup.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::{ReadPolicy, ServerState};
use parking_lot::Mutex;
use quorate_liveness::{Claims, PulseTiming, Pulses};
use quorate_types::{BrokerEpoch, DirectoryId, NodeId, RaftIndex, Term};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::QuorumConfig;
use crate::ids::{Metrics, Proposal, RaftId, TypeConfig, Vote};
use crate::in_flight::InFlightProposals;
use crate::network::peers::Peers;
use crate::network::pulse_senders::PulseSenders;
use crate::store::log_store::WriteStall;
use crate::store::snapshot_policy::LogGrowth;
use crate::store::state_machine::Raft;
use crate::view::View;

/// The maximum size of a metadata log entry. It is large enough for a classic group at the highest `group-max-bytes`
/// (M23), and small enough for one message between members (`peers::MESSAGE_BYTES`).
const MAX_ENVELOPE_BYTES: usize = 12 << 20;

/// The leader of the metadata quorum, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The newest term that this node has seen.
    pub term: Term,
    /// The leader of that term.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader and is ready to propose, having applied everything that earlier leaders
    /// committed.
    pub is_self: bool,
}

/// A metadata leader whose process was found dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLeader {
    /// The leader's node.
    pub node: NodeId,
    /// Its broker epoch at that time. A newer epoch belongs to a new process.
    pub broker_epoch: BrokerEpoch,
    /// When this node found it dead.
    pub at: Instant,
}

/// The Raft leader and its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) id: RaftId,
    pub(crate) address: String,
}

/// When [`QuorumHandle::fresh_image`](crate::QuorumHandle::fresh_image) last requested a read index, and whether this
/// node's image reached that index.
#[derive(Default)]
pub(crate) struct LastReadIndex(pub(crate) tokio::sync::Mutex<Option<(Instant, bool)>>);

/// Explains why there has been no leader for several seconds, or why this node is not a member yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outage {
    /// The reason, and what to do.
    pub why: String,
    /// The voters that do not respond to this node, together with those in the lists below. Sorted.
    pub silent: Vec<NodeId>,
    /// Whether calls to any voter in `silent` time out instead of being refused, which suggests that the voter is frozen
    /// or cut off.
    pub may_be_frozen: bool,
    /// The silent voters at whose address a node of another cluster responds (M33).
    pub foreign: Vec<NodeId>,
    /// The silent voters that run on a different data directory or on an older copy (M1, M2).
    pub wrong_directory: Vec<NodeId>,
    /// The silent voters that are running, but reject this node's certificate (SEC-11).
    pub rejecting: Vec<NodeId>,
}

impl From<String> for Outage {
    fn from(why: String) -> Self {
        Self {
            why,
            ..Self::default()
        }
    }
}

/// The shared state of a running member.
pub(crate) struct Core {
    pub(crate) config: QuorumConfig,
    pub(crate) raft: Raft,
    pub(crate) write_stall: WriteStall,
    pub(crate) view: Arc<View>,
    pub(crate) peers: Peers,
    pub(crate) in_flight: InFlightProposals,
    pub(crate) cancel: CancellationToken,
    /// Tracks incoming RPCs that use Raft. Closed before Raft is shut down.
    pub(crate) calls: TaskTracker,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) leader: watch::Sender<Option<Leader>>,
    pub(crate) pulse_senders: PulseSenders,
    /// Set to the reason when this node must stop.
    pub(crate) failure: watch::Sender<Option<String>>,
    /// Set to an explanation when this node was removed from the cluster (OPS-43).
    pub(crate) removal: watch::Sender<Option<String>>,
    /// The new directory id under which this node has rejoined because its directory is an older copy (M2).
    pub(crate) new_directory_id: watch::Sender<Option<DirectoryId>>,
    /// Held while this node, as the leader, changes the membership. Raft allows only one change at a time.
    pub(crate) membership_change: tokio::sync::Mutex<()>,
    /// The process that this member has accepted for each node id, so that it can reject a second one (M32).
    pub(crate) claims: Mutex<Claims>,
    /// The last leader whose process this node found dead.
    pub(crate) dead_leader: watch::Sender<Option<DeadLeader>>,
    /// The leader that has vanished according to the pulses (M27). `None` once its pulses resume or it is replaced.
    pub(crate) vanished_leader: watch::Sender<Option<RaftId>>,
    /// Why there is no leader, or why this node is not a member yet. `None` if all is well.
    pub(crate) outage: Mutex<Option<Outage>>,
    pub(crate) last_read_index: LastReadIndex,
    /// The origin of the monotonic clock that pulses use.
    pub(crate) started: Instant,
    pulses: Mutex<Pulses>,
    /// Notified when a node that monitors this one starts or resumes acknowledging (echoing) this node's pulses.
    pub(crate) new_echoes: watch::Sender<()>,
    /// An injected bug that violates I55: finishing an interrupted change of voters drops the old ones.
    #[cfg(test)]
    pub(crate) drops_old_voters: std::sync::atomic::AtomicBool,
}

/// The result of one attempt to write an entry.
#[derive(Debug)]
pub(crate) enum WriteResult {
    /// The entry was applied. `outcomes` holds its encoded outcomes.
    Applied { outcomes: Bytes, index: RaftIndex },
    /// Nothing was written because the node is not the leader. Contains the leader, if known.
    NotLeader(Option<Leader>),
    /// Nothing was written, for this reason.
    NotWritten(String),
    /// The entry may have been committed, or may still be committed later.
    Unknown(String),
}

/// Why this node did not confirm a read index.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfirmError {
    #[error("this node is not the metadata leader")]
    NotLeader,
    #[error("{0}")]
    Failed(String),
}

impl Core {
    pub(crate) fn new(
        config: QuorumConfig,
        raft: Raft,
        write_stall: WriteStall,
        view: Arc<View>,
        peers: Peers,
        cancel: CancellationToken,
    ) -> Self {
        let timing = PulseTiming::new(config.session_timeout);
        Self {
            started: Instant::now(),
            pulses: Mutex::new(Pulses::new(
                config.node,
                config.incarnation,
                timing,
                Duration::ZERO,
            )),
            new_echoes: watch::Sender::new(()),
            config,
            raft,
            write_stall,
            view,
            peers,
            in_flight: InFlightProposals::default(),
            cancel,
            calls: TaskTracker::new(),
            leadership: watch::Sender::new(Leadership::default()),
            leader: watch::Sender::new(None),
            pulse_senders: PulseSenders::default(),
            failure: watch::Sender::new(None),
            removal: watch::Sender::new(None),
            new_directory_id: watch::Sender::new(None),
            membership_change: tokio::sync::Mutex::default(),
            claims: Mutex::default(),
            dead_leader: watch::Sender::new(None),
            vanished_leader: watch::Sender::new(None),
            outage: Mutex::default(),
            last_read_index: LastReadIndex::default(),
            #[cfg(test)]
            drops_old_voters: false.into(),
        }
    }

    pub(crate) fn me(&self) -> RaftId {
        self.peers.me()
    }

    /// Updates the pulse state from the latest image, then calls `call` with it and the current time on the pulse
    /// clock.
    pub(crate) fn with_pulses<T>(&self, call: impl FnOnce(&mut Pulses, Duration) -> T) -> T {
        let image = self.view.image();
        let mut pulses = self.pulses.lock();
        let now = self.started.elapsed();
        pulses.take_image(&image, now);
        call(&mut pulses, now)
    }

    pub(crate) fn metrics(&self) -> Metrics {
        use openraft::async_runtime::WatchReceiver;
        self.raft.metrics().borrow_watched().clone()
    }

    /// The committed vote of the leader that this node follows.
    pub(crate) fn leader_vote(&self) -> Option<(RaftId, Vote)> {
        let vote = self.metrics().vote;
        vote.is_committed()
            .then_some((vote.leader_id.voted_for, vote))
    }

    pub(crate) fn is_voter(&self) -> bool {
        let me = self.me();
        self.metrics()
            .membership_config
            .voter_ids()
            .any(|id| id == me)
    }

    /// Reports that this node must stop. Only the first reason is kept.
    pub(crate) fn fail(&self, reason: String) {
        self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            if is_first {
                tracing::error!(%reason, "the metadata quorum failed on this node, so the node must stop");
                *failure = Some(reason);
            }
            is_first
        });
    }

    /// Reports that Raft or its state machine has stopped. The state machine's error takes precedence over `symptom`,
    /// because Raft may report only that it can no longer reach the state machine.
    fn fail_with_cause(&self, symptom: &str) {
        let cause = self.view.error.lock().clone();
        self.fail(cause.unwrap_or_else(|| symptom.to_owned()));
    }

    /// Stops participating because another process is running as this node (M32).
    pub(crate) fn stop_as_duplicate(&self, reason: String) {
        self.peers.admission.set_admitted(false);
        self.peers.admission.is_duplicate.store(true, Relaxed);
        self.fail(reason);
    }

    /// Writes an entry if this node leads, and waits until it is applied.
    pub(crate) async fn write(&self, envelope: Bytes) -> WriteResult {
        if envelope.len() > MAX_ENVELOPE_BYTES {
            return WriteResult::NotWritten(format!(
                "the change has {} bytes, more than the allowed {MAX_ENVELOPE_BYTES}",
                envelope.len()
            ));
        }
        // If the only voter's directory is copied, the process on the copy elects itself too. Its writes would fork the
        // log, so only a process that has been admitted may write (M2, M32).
        if let Err(refusal) = self.peers.check_can_participate().await {
            return WriteResult::NotWritten(refusal.message().to_owned());
        }

        match self.raft.client_write(Proposal(envelope)).await {
            Ok(response) => WriteResult::Applied {
                outcomes: response.data.0.into(),
                index: RaftIndex::new(response.log_id.index),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                WriteResult::NotLeader(self.leader_from_redirect(forward))
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                WriteResult::Unknown("the leader changed while the entry was replicated".to_owned())
            }
            Err(RaftError::APIError(error)) => WriteResult::NotWritten(error.to_string()),
            Err(RaftError::Fatal(error)) => WriteResult::Unknown(error.to_string()),
        }
    }

    /// As the leader, returns the index that a linearizable read must wait for. A quorum always confirms it. A leader
    /// lease is not enough, because [`crate::failover`] can end a lease early.
    pub(crate) async fn confirm_read_index(&self) -> Result<RaftIndex, ConfirmError> {
        if let Err(refusal) = self.peers.check_can_participate().await {
            return Err(ConfirmError::Failed(refusal.message().to_owned()));
        }

        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _applied)) => Ok(RaftIndex::new(read.index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(ConfirmError::NotLeader)
            }
            Err(error) => Err(ConfirmError::Failed(error.to_string())),
        }
    }

    fn leader_from_redirect(&self, forward: ForwardToLeader<TypeConfig>) -> Option<Leader> {
        let id = forward.leader_id?;
        let address = self.peers.address_of(id, &forward.leader_node?.address);
        Some(Leader { id, address })
    }

    /// Records the address from which a member has called.
    pub(crate) fn note_address(&self, member: RaftId, address: &str) {
        if !address.is_empty() && self.peers.note_address(member, address) {
            self.on_metrics(&self.metrics());
        }
    }

    /// Updates the leadership and the addresses from Raft's metrics. Stops the node if Raft has failed or the
    /// metadata belongs to another cluster.
    pub(crate) fn on_metrics(&self, metrics: &Metrics) {
        if let Err(fatal) = &metrics.running_state
            && !self.cancel.is_cancelled()
        {
            self.fail_with_cause(&fatal.to_string());
        }
        if let (Some(ours), Some(theirs)) = (self.config.cluster_id, self.view.image().cluster_id())
            && ours != theirs
        {
            self.fail(format!(
                "this data directory belongs to cluster {ours}, but the metadata in it belongs to \
                 cluster {theirs}: check --data-dir and --controllers"
            ));
        }

        let membership = &metrics.membership_config;
        self.peers.update_membership(membership.membership());
        self.peers.update_progress(metrics);

        // While a voter's disk is being replaced, two voters have the same node id.
        let mut voters: Vec<NodeId> = membership.voter_ids().map(|id| id.node).collect();
        voters.sort_unstable();
        voters.dedup();
        self.with_pulses(|pulses, now| pulses.set_voters(&voters, now));

        let leader = metrics.current_leader.and_then(|id| {
            let node = membership.get_node(&id)?;
            Some(Leader {
                id,
                address: self.peers.address_of(id, &node.address),
            })
        });
        let own_entry_applied = metrics
            .last_applied
            .is_some_and(|applied| applied.committed_leader_id().term == metrics.current_term);
        let is_self = metrics.state == ServerState::Leader
            && metrics.current_leader == Some(self.me())
            && own_entry_applied
            && !self.peers.age.is_older_copy();
        let leadership = Leadership {
            term: Term::new(metrics.current_term),
            leader: metrics.current_leader.map(|id| id.node),
            is_self,
        };

        set_if_changed(&self.leader, leader);
        if set_if_changed(&self.leadership, leadership) {
            tracing::info!(
                term = %leadership.term,
                leader = leadership.leader.map(NodeId::get),
                is_self,
                "the metadata leadership changed"
            );
        }
    }
}

/// Stores `value`, and notifies the receivers only if it differs from the current one. Returns whether it differed.
pub(crate) fn set_if_changed<T: PartialEq>(watch: &watch::Sender<T>, value: T) -> bool {
    watch.send_if_modified(|current| {
        let changed = *current != value;
        *current = value;
        changed
    })
}

/// Tracks Raft's metrics and triggers snapshots and purges, until the member is stopped.
pub(crate) async fn follow_raft(core: Arc<Core>) {
    use openraft::async_runtime::WatchReceiver;

    let policy = core.config.snapshots;
    let mut metrics = core.raft.metrics();
    let mut previous_snapshot = None;
    let mut last_interval = LogGrowth::default();
    loop {
        let latest = metrics.borrow_and_update().clone();
        core.on_metrics(&latest);

        // If Raft has stopped, its metrics report that.
        let snapshot_bytes = core.view.snapshot_bytes.load(Relaxed);
        let growth = *core.view.since_snapshot.lock();
        if policy.is_due(growth, snapshot_bytes) {
            last_interval = growth;
            // Raft ignores the trigger while it is taking a snapshot.
            let _stopped = core.raft.trigger().snapshot().await;
        }
        if let Some(snapshot) = latest.snapshot
            && previous_snapshot != Some(snapshot.index)
        {
            let previous = previous_snapshot.replace(snapshot.index);
            if let Some(last) =
                policy.last_to_purge(previous, snapshot.index, snapshot_bytes, last_interval)
            {
                let _stopped = core.raft.trigger().purge_log(last).await;
            }
        }

        tokio::select! {
            () = core.cancel.cancelled() => return,
            () = core.view.ended.cancelled() => {
                core.fail_with_cause("the state machine has stopped, so no more entries can be applied");
                return;
            }
            changed = metrics.changed() => if changed.is_err() {
                if !core.cancel.is_cancelled() {
                    core.fail_with_cause("Raft has stopped");
                }
                return;
            },
        }
    }
}

/// Sends Raft's heartbeats while this node leads, until the member is stopped.
pub(crate) async fn send_heartbeats(core: Arc<Core>) {
    let mut leadership = core.leadership.subscribe();
    let me = Some(core.config.node);

    let send = async {
        let mut ticks = quorate_net::aligned_interval(core.config.heartbeat);
        loop {
            if leadership
                .wait_for(|state| state.leader == me)
                .await
                .is_err()
            {
                return;
            }
            ticks.tick().await;
            if core.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    };
    core.cancel.run_until_cancelled(send).await;
}
