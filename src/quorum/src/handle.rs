//! [`QuorumHandle`], through which the rest of the node uses the quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_liveness::Pulses;
use quorate_macros::boxed;
use quorate_metadata::{ClusterEvent, Command, MetadataImage, Outcome};
use quorate_types::{DirectoryId, NodeId, RaftIndex, Term};
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use crate::core::{Core, DeadLeader, Leadership, Outage};
use crate::ids::RaftId;
use crate::membership::controller_lists::describe_list_mismatch;
use crate::propose::{ProposeError, ReadIndexError};

const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(5);
/// How long each voter gets to take over the leadership. Allows for two round trips between distant nodes.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A handle on this node's running member of the quorum. Cheap to clone.
#[derive(Clone)]
pub struct QuorumHandle {
    pub(crate) core: Arc<Core>,
}

/// A member of the quorum, in a [`QuorumDescription`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumMember {
    /// Node id and directory id.
    pub id: RaftId,
    /// Where other nodes reach it, `host:port`.
    pub address: String,
    /// The last entry that its log shares with the leader's (Raft's match index). Known only to the
    /// leader.
    pub matched: Option<RaftIndex>,
}

/// The quorum as one member sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumDescription {
    /// The newest term that this node has seen.
    pub term: Term,
    /// The leader of that term. `None` during an election or an outage.
    pub leader: Option<RaftId>,
    /// Sorted by id.
    pub voters: Vec<QuorumMember>,
    /// The members that do not vote (Raft's learners), sorted by id.
    pub observers: Vec<QuorumMember>,
    /// The last entry in this node's log.
    pub last_log: Option<RaftIndex>,
    /// The last entry in its newest snapshot.
    pub snapshot: Option<RaftIndex>,
    /// The last entry that was removed from its log because a snapshot covers it.
    pub purged: Option<RaftIndex>,
    /// Why there has been no leader for several seconds, or why this node is not a member yet.
    pub outage: Option<String>,
    /// A warning about the nodes whose `--controllers` list is dangerously out of date (OPS-23).
    pub controller_list_mismatch: Option<String>,
}

impl QuorumDescription {
    /// The nodes that vote. During a change, these are both the old and the new voters.
    pub fn voting_nodes(&self) -> BTreeSet<NodeId> {
        self.voters.iter().map(|voter| voter.id.node).collect()
    }
}

impl QuorumHandle {
    /// Proposes commands to be applied atomically, and returns their outcomes. Works on any node. Retries until
    /// `timeout`, and applies the commands at most once.
    ///
    /// # Errors
    /// [`ProposeError`] says whether the commands may have been committed.
    #[boxed]
    pub async fn propose(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, ProposeError> {
        self.core.propose(commands, timeout).await
    }

    /// Proposes only if this node leads in `term`. The proposal is not forwarded, and has no effect
    /// if it is committed in another term.
    ///
    /// # Errors
    /// [`ProposeError`] says whether the commands may have been committed.
    #[boxed]
    pub async fn propose_in_term(
        &self,
        term: Term,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, ProposeError> {
        self.core.propose_in_term(term, commands, timeout).await
    }

    /// The newest applied image.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.core.view.image()
    }

    /// Watches the applied image. The receiver may skip images, but always gets the latest.
    pub fn images(&self) -> watch::Receiver<Arc<MetadataImage>> {
        self.core.view.images()
    }

    /// Waits until the image holds the entry at `index`.
    #[boxed]
    pub async fn wait_applied(&self, index: RaftIndex) {
        let mut images = self.images();
        if images
            .wait_for(|image| image.applied().index >= index)
            .await
            .is_err()
        {
            // The quorum has stopped, so the entry will never be applied.
            std::future::pending::<()>().await;
        }
    }

    /// Watches the leadership of the quorum.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }

    /// The last metadata leader whose process this node found dead. Its broker died with it.
    pub fn dead_leader(&self) -> watch::Receiver<Option<DeadLeader>> {
        self.core.dead_leader.subscribe()
    }

    /// The rolling hash of this node's image after the entry at `index`, if it is one of the last 4,096 entries
    /// applied here. All nodes must have the same hash for the same index (M8).
    pub fn hash_at(&self, index: RaftIndex) -> Option<u64> {
        self.core.view.hash_at(index)
    }

    /// Whether a process of `node` has a pulse stream to this node open, which it would have closed by exiting.
    pub fn is_connected_to(&self, node: NodeId) -> bool {
        self.core.pulse_senders.contains(node)
    }

    /// Reports that this node must stop ([`Self::failure`]). Only the first reason is kept.
    pub fn fail(&self, reason: String) {
        self.core.fail(reason);
    }

    /// Watches for the reason why this node must stop: a disk error, an unreadable entry, controllers of another
    /// cluster, or an image that differs from those of the other nodes. It is set at most once.
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.core.failure.subscribe()
    }

    /// Whether the [`Self::failure`] is that another process runs under this node's ID (M32).
    pub fn is_duplicate(&self) -> bool {
        let admission = &self.core.peers.admission;
        admission.is_duplicate.load(Relaxed)
    }

    /// Watches for the explanation that this node was removed from the cluster and must stop (OPS-43).
    pub fn removal(&self) -> watch::Receiver<Option<String>> {
        self.core.removal.subscribe()
    }

    /// Call this after the data directory has durably recorded that it has seen the metadata log up to `index`. Members
    /// compare this index with the one that they remember, in order to detect a restored backup (R9).
    pub fn note_seen(&self, index: RaftIndex) {
        self.core.peers.age.note_seen(index);
    }

    /// Call this when this node's data directory turns out to be an older copy of itself, such as a restored backup. The
    /// node then stops voting and joins again under a [`Self::new_directory_id`].
    pub fn mark_older_copy(&self, why: String) {
        self.core.peers.age.mark_older(why);
    }

    /// Set once, if the data directory is an older copy and the node has joined again under a new
    /// directory id. The node must then write that id to the directory and restart.
    pub fn new_directory_id(&self) -> watch::Receiver<Option<DirectoryId>> {
        self.core.new_directory_id.subscribe()
    }

    /// How long pending writes to the metadata log have made no progress. This is a few milliseconds unless the disk
    /// is blocked, and zero if no write is pending.
    pub fn write_stall(&self) -> Duration {
        self.core.write_stall.duration()
    }

    /// Calls `call` with the state of this node's pulses, which are the direct heartbeats between nodes (M27), and with
    /// the time since [`Self::started`]. The call blocks the processing of pulses, so it must be quick.
    pub fn with_pulses<T>(&self, call: impl FnOnce(&Pulses, Duration) -> T) -> T {
        self.core.with_pulses(|pulses, now| call(pulses, now))
    }

    /// Returns the nodes that are silent to this one or have closed their pulse streams, each with the time since then.
    pub fn lost_nodes(&self) -> Vec<(NodeId, Duration)> {
        let disconnected = self.core.pulse_senders.disconnected();
        self.with_pulses(|pulses, now| {
            let disconnected = disconnected
                .into_iter()
                .filter_map(|node| Some((node, pulses.last_pulse_age(node, now)?)));
            disconnected.chain(pulses.silent(now)).collect()
        })
    }

    /// The number of times that this process has seen a broker fenced because most nodes missed its pulses, and the
    /// number of those times in which the broker was only slow and returned within seconds (M30).
    pub fn silence_counts(&self) -> (u64, u64) {
        let view = &self.core.view;
        (view.vanished.load(Relaxed), view.false_alarms.load(Relaxed))
    }

    /// The origin of the monotonic clock that pulses use.
    pub fn started(&self) -> std::time::Instant {
        self.core.started.into_std()
    }

    /// Notifies when a node that monitors this one starts or resumes acknowledging (echoing) its pulses. Such echoes extend
    /// this broker's lease, the time during which it cannot be fenced for missed pulses. They do so only once the
    /// controller has responded to a later heartbeat (M29).
    pub fn new_echoes(&self) -> watch::Receiver<()> {
        self.core.new_echoes.subscribe()
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.core.config.node
    }

    /// The last 10,000 events, oldest first.
    pub fn events(&self) -> Vec<ClusterEvent> {
        self.core.view.events()
    }

    /// Calls `listener` with the last 10,000 events, and then with each new one. It runs on the apply path, so it
    /// must be quick.
    pub fn listen_to_events(&self, listener: impl FnMut(&ClusterEvent) + Send + 'static) {
        self.core.view.listen_to_events(Box::new(listener));
    }

    /// Subscribes to events as they are applied.
    pub fn subscribe_events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.core.view.subscribe_events()
    }

    /// The index that a reader must have applied ([`Self::wait_applied`]) to see everything
    /// committed before this call. A quorum confirms it. Works on any node.
    ///
    /// # Errors
    /// [`ReadIndexError`] if no leader confirmed it within 5 s.
    #[boxed]
    pub async fn read_index(&self) -> Result<RaftIndex, ReadIndexError> {
        self.read_index_within(READ_INDEX_TIMEOUT).await
    }

    /// [`Self::read_index`] with another time limit.
    ///
    /// # Errors
    /// [`ReadIndexError`] if no leader confirmed it within `limit`.
    #[boxed]
    pub async fn read_index_within(&self, limit: Duration) -> Result<RaftIndex, ReadIndexError> {
        self.core.read_index(limit).await
    }

    /// Returns the commit index if a quorum confirms within `limit` that this node is the leader.
    #[boxed]
    pub async fn confirm_leadership(&self, limit: Duration) -> Option<RaftIndex> {
        let result = tokio::time::timeout(limit, self.core.confirm_read_index()).await;
        result.ok()?.ok()
    }

    /// If this node is the leader, transfers the leadership, trying the voter with the longest log first. Returns
    /// when another node is the leader, or when all voters have been tried.
    #[boxed]
    pub async fn transfer_leadership(&self) {
        let me = self.core.me();
        let metrics = self.core.metrics();
        if metrics.current_leader != Some(me) {
            return;
        }

        let matched = metrics.replication.unwrap_or_default();
        let mut voters: Vec<RaftId> = metrics.membership_config.voter_ids().collect();
        voters.retain(|id| *id != me);
        voters.sort_by_key(|id| std::cmp::Reverse(matched.get(id).copied().flatten()));

        let mut leadership = self.core.leadership.subscribe();
        for target in voters {
            let deadline = Instant::now() + HAND_OVER_TIMEOUT;
            if self
                .core
                .raft
                .trigger()
                .transfer_leader(target)
                .await
                .is_err()
            {
                return;
            }

            let new_leader =
                leadership.wait_for(|state| state.leader.is_some_and(|leader| leader != me.node));
            if tokio::time::timeout_at(deadline, new_leader).await.is_ok() {
                tracing::info!(to = %target, "handed over the metadata leadership");
                return;
            }
        }
    }

    /// Why there is no leader, if that has lasted for several seconds.
    pub fn outage(&self) -> Option<Outage> {
        self.core.outage.lock().clone()
    }

    /// The quorum as this node sees it.
    pub fn describe(&self) -> QuorumDescription {
        let metrics = self.core.metrics();
        let membership = &metrics.membership_config;
        let voter_ids: Vec<RaftId> = membership.voter_ids().collect();
        let replication = metrics.replication.as_ref();
        let describe = |id: RaftId, address: &str| QuorumMember {
            id,
            address: self.core.peers.address_of(id, address),
            matched: match replication.and_then(|matched| matched.get(&id)) {
                Some(matched) => matched.map(|log_id| RaftIndex::new(log_id.index)),
                None => None,
            },
        };

        let (voters, observers) = membership
            .nodes()
            .map(|(id, node)| describe(*id, &node.address))
            .partition(|member| voter_ids.contains(&member.id));

        // Raft keeps naming a leader that has lost its majority.
        let outage = self.outage();
        let leader = match outage {
            Some(_) => None,
            None => metrics.current_leader,
        };

        QuorumDescription {
            term: Term::new(metrics.current_term),
            leader,
            voters,
            observers,
            last_log: metrics.last_log_index.map(RaftIndex::new),
            snapshot: metrics.snapshot.map(|id| RaftIndex::new(id.index)),
            purged: metrics.purged.map(|id| RaftIndex::new(id.index)),
            outage: outage.map(|outage| outage.why),
            controller_list_mismatch: describe_list_mismatch(membership.membership()),
        }
    }
}
