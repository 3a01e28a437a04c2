//! Collects what the voters do, over all their lives, and reports contradictions.

use std::collections::{BTreeMap, HashMap};

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use quorate_metadata::MetadataImage;
use quorate_types::RaftIndex;

use crate::handle::QuorumHandle;
use crate::ids::{RaftId, StoredMembership};

#[derive(Debug, Default)]
struct Observations {
    /// By index: the rolling hash after the entry, and the member that applied it first.
    hashes: BTreeMap<u64, (u64, RaftId)>,
    /// By voter and term.
    votes: HashMap<(RaftId, u64), RaftId>,
    /// By term.
    leaders: HashMap<u64, RaftId>,
    /// The running members, each with the index from which every membership must contain it.
    required_members: BTreeMap<RaftId, u64>,
    violations: Vec<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Record(Mutex<Observations>);

impl std::fmt::Debug for QuorumHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "member {}", self.core.me())
    }
}

impl Record {
    pub(crate) fn report_violation(&self, what: String) {
        self.0.lock().violations.push(what);
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.0.lock().violations.clone()
    }

    pub(crate) fn on_vote(&self, voter: RaftId, term: u64, candidate: RaftId) {
        let mut seen = self.0.lock();
        let before = *seen.votes.entry((voter, term)).or_insert(candidate);
        if before != candidate {
            let what = format!("{voter} voted in term {term} for {before} and for {candidate}");
            seen.violations.push(what);
        }
    }

    /// Call this when a member acts as the leader of a term. It has then also voted for itself.
    pub(crate) fn on_leader(&self, term: u64, leader: RaftId) {
        {
            let mut seen = self.0.lock();
            let before = *seen.leaders.entry(term).or_insert(leader);
            if before != leader {
                let what = format!("term {term} has the leaders {before} and {leader}");
                seen.violations.push(what);
            }
        }
        self.on_vote(leader, term, leader);
    }

    pub(crate) fn on_applied(&self, member: RaftId, index: RaftIndex, hash: u64) {
        let mut seen = self.0.lock();
        let first = *seen.hashes.entry(index.get()).or_insert((hash, member));
        if first.0 != hash {
            let what = format!(
                "entry {index}: {member} applied {hash:016x}, {} had applied {:016x}",
                first.1, first.0
            );
            seen.violations.push(what);
        }
    }

    /// Demands that every membership from `index` on contains this member (I55).
    pub(crate) fn require_member(&self, member: RaftId, index: u64) {
        self.0
            .lock()
            .required_members
            .entry(member)
            .or_insert(index);
    }

    /// Call this before a member's disk is replaced.
    pub(crate) fn release_member(&self, member: RaftId) {
        self.0.lock().required_members.remove(&member);
    }

    fn on_membership(&self, membership: &StoredMembership) {
        let index = membership
            .log_id()
            .as_ref()
            .map_or(0, |log_id| log_id.index);
        let observations = &mut *self.0.lock();
        observations.required_members.retain(|member, since| {
            let is_lost = index >= *since && membership.get_node(member).is_none();
            if is_lost {
                let what =
                    format!("the membership of entry {index} lacks the running member {member}");
                observations.violations.push(what);
            }
            !is_lost
        });
    }

    /// The highest index that any member ever applied.
    pub(crate) fn highest_applied(&self) -> u64 {
        let seen = self.0.lock();
        seen.hashes.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Checks that the last image has every entry up to `highest`, the highest index that any
    /// member had applied when the image was taken.
    pub(crate) fn check_last_image(&self, image: &MetadataImage, highest: u64) {
        if image.applied().index.get() < highest {
            self.report_violation(format!(
                "entry {highest} was applied, but the last image ends at {:?}",
                image.applied()
            ));
        }
    }

    /// Observes the entries that a member applies, until it ends.
    pub(crate) async fn watch_images(&self, handle: QuorumHandle) {
        let member = handle.core.me();
        let mut images = handle.images();
        let mut last = RaftIndex::ZERO;
        loop {
            let image = images.borrow_and_update().clone();
            let (index, hash) = (image.applied().index, image.rolling_hash());
            if index < last {
                self.report_violation(format!("{member} applied {last}, then {index}"));
            }
            for number in last.get() + 1..index.get() {
                let between = RaftIndex::new(number);
                if let Some(hash) = handle.hash_at(between) {
                    self.on_applied(member, between, hash);
                }
            }
            if index > RaftIndex::ZERO {
                self.on_applied(member, index, hash);
            }
            let metrics = handle.core.raft.server_metrics().borrow_watched().clone();
            self.on_membership(&metrics.committed_membership_config);
            last = index;
            if images.changed().await.is_err() {
                return;
            }
        }
    }
}
