//! Decides which replicas are in sync, and proposes changes of the ISR (R5). It also detects slow and unreachable
//! replicas, including the leader itself (R6).
//!
//! A *member* is a replica in the ISR. The *effective minimum* is `min.insync.replicas`, or the number of replicas if
//! that is lower.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_metadata::{AlterPartition, Command};
use quorate_types::words::node_list;
use quorate_types::{Bug, Durability, NodeId, Offset, TopicPartition, is_injected};
use tracing::{debug, warn};

use crate::events::{Action, Context, ProduceError, ProposalId, ProposalResult, Timing};
use crate::leader::{Proposal, ReplicaLeader, Subscription};

impl ReplicaLeader {
    /// Whether a follower has had all of the leader's records at some time within `replica-lag-time-max`.
    fn is_caught_up<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        self.followers.get(&node).is_some_and(|follower| {
            let caught_up_at = self.last_caught_up(cx, follower, log.log_end());
            cx.now.saturating_sub(caught_up_at) <= timing.replica_lag_time_max
        })
    }

    /// Whether this leader should resign because it is cut off from its followers (R6).
    ///
    /// That is the case if all of these hold:
    /// - Fewer replicas reach this leader than `acks=all` writes need. A follower reaches the leader if it was heard
    ///   from within `max_silence`, even if it lags. Followers that are still filling an empty log are not counted,
    ///   because they may take hours to catch up (OPS-8).
    /// - Enough followers are on active brokers to accept such writes without this leader.
    /// - One of those followers is in the ELR, so it can be elected.
    pub(crate) fn is_cut_off(&self, cx: &Context<'_>, max_silence: Duration) -> bool {
        let registration = &self.view.registration;
        let min_isr = registration.effective_min_isr(&self.view.settings);
        if registration.isr.len() >= min_isr {
            return false;
        }

        let mut live_followers = 0;
        let mut reachable_replicas = 1; // The leader itself.
        let mut has_successor = false;
        for (node, follower) in &self.followers {
            if self.view.eligible_epoch(*node).is_none() {
                continue;
            }
            live_followers += 1;
            has_successor |= registration.elr.contains(node);

            let silence = cx.now.saturating_sub(follower.heard_at(cx));
            if silence <= max_silence && !registration.incomplete.contains(node) {
                reachable_replicas += 1;
            }
        }

        reachable_replicas < min_isr && live_followers >= min_isr && has_successor
    }

    /// Whether this leader should resign because of broken links (R6): records are waiting for members that only this
    /// leader cannot reach, and the ISR can do without the leader but not without those members.
    pub(crate) fn has_broken_links<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let is_unreachable =
            |node| self.is_silent(cx, node, log, timing) && cx.streams.is_link_cut(node);
        self.can_spare(|node| node == self.view.me) && !self.can_spare(is_unreachable)
    }

    /// Finds an in-sync replica that is not subscribed, or has not been heard from for longer than `max_silence`. While
    /// there is such a replica, no `acks=all` write can succeed.
    pub(crate) fn silent_member(&self, cx: &Context<'_>, max_silence: Duration) -> Option<NodeId> {
        let mut members = self.view.registration.isr.iter().copied();
        members.find(|member| {
            self.followers.get(member).is_some_and(|follower| {
                follower.subscription.is_none()
                    || cx.now.saturating_sub(follower.heard_at(cx)) > max_silence
            })
        })
    }

    /// The followers that should be added to the ISR (R5).
    pub(crate) fn eligible_followers<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Vec<NodeId> {
        self.followers
            .keys()
            .copied()
            .filter(|node| {
                self.is_candidate(cx, *node, log, timing) && self.has_committed_records(*node, log)
            })
            .collect()
    }

    /// Whether a follower is eligible to join the ISR, or will be once it acknowledges records that it has already been
    /// sent. The high watermark waits for such a follower (R2).
    pub(crate) fn is_about_to_join<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let is_close = |subscription: &Subscription| {
            cx.now < subscription.awaited_until && subscription.next >= log.high_watermark()
        };
        self.is_candidate(cx, node, log, timing)
            && (self.has_committed_records(node, log)
                || self.subscription(node).is_some_and(is_close))
    }

    fn has_committed_records<D: Dir>(&self, node: NodeId, log: &PartitionLog<D>) -> bool {
        // A new leader's high watermark may lag, so records up to the start of its epoch may be committed too.
        let threshold = log.high_watermark().max(self.epoch_start);
        let ends = self
            .subscription(node)
            .and_then(|subscription| subscription.acked);
        self.position(node) >= Some(threshold)
            || is_injected(Bug::JoinByLeo) && ends.is_some_and(|ends| ends.leo >= threshold)
    }

    /// Whether a follower is outside the maximal ISR, and may join it as soon as it has all committed records.
    fn is_candidate<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let Some(subscription) = self.subscription(node) else {
            return false;
        };
        if self.is_in_maximal_isr(node) || subscription.acked.is_none() {
            return false;
        }

        // The acks of an earlier process prove nothing, because a restart may have lost records (KIP-903).
        let Some(broker_epoch) = self.view.eligible_epoch(node) else {
            return false;
        };
        if broker_epoch != subscription.broker_epoch && !is_injected(Bug::JoinByOldLife) {
            return false;
        }

        if !self.is_caught_up(cx, node, log, timing) {
            return false;
        }

        // A full, slow or unresponsive follower would soon leave the ISR again, and delay all acknowledgments until then.
        if self.needs_disk_space(node, log)
            || self.must_wait_to_rejoin(cx, node, timing)
            || self.is_silent(cx, node, log, timing)
        {
            return false;
        }

        // If the follower became the leader, it must not expose records that retention or compaction has already
        // removed here (R15, R20).
        self.has_reached_log_start(node, log) && self.is_clean(node)
    }

    /// Proposes a new ISR if the current one is out of date, or resends the pending proposal if a retry is due. At most
    /// one proposal is in flight at a time.
    pub(crate) fn propose_isr<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        next_id: &mut ProposalId,
        out: &mut Vec<Action<D>>,
    ) {
        if self.proposal.is_none() {
            self.prepare_proposal(cx, partition, log, timing);
        }

        let Some(proposal) = &mut self.proposal else {
            return;
        };
        if proposal.id.is_some() || proposal.retry_at > cx.now {
            return;
        }
        next_id.0 += 1;
        proposal.id = Some(*next_id);
        let command = proposal.command.clone();

        // The quorum may elect a proposed member before this leader learns that it has joined (R2).
        assert!(
            command
                .isr
                .iter()
                .all(|(node, _)| self.is_in_maximal_isr(*node)),
            "{partition}: the high watermark does not wait for a proposed member of the ISR"
        );
        out.push(Action::Propose {
            id: *next_id,
            command: Command::AlterPartition(command),
        });
    }

    /// Creates a proposal if the ISR or `fsync_established` should change, or if more tombstones may be removed.
    fn prepare_proposal<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) {
        let horizon = self.next_horizon(cx, log);
        let establish = self.may_establish_fsync(log);
        let mut members = self.view.registration.isr.iter();
        let is_isr_current = members.all(|node| self.stays_in_sync(cx, *node, log, timing))
            && self.eligible_followers(cx, log, timing).is_empty();

        // If an earlier attempt may still be applied, propose even an unchanged ISR. Whichever proposal is applied first
        // raises the partition epoch, so that the quorum rejects the other one and the ISR is known again.
        if is_isr_current && !establish && !self.outcome_unknown && horizon.is_none() {
            return;
        }

        let isr = self.desired_isr(cx, log, timing);
        let Some(command) = self.build_command(partition, &isr, establish, horizon) else {
            return;
        };
        self.note_slow_followers(cx, &isr, log, timing);

        let old_isr = &self.view.registration.isr;
        debug!(
            partition = log.name(), epoch = %self.epoch, from = %node_list(old_isr), to = %node_list(&isr), establish,
            "the ISR should change"
        );
        self.proposed_members.extend(isr);
        self.proposal = Some(Proposal {
            command,
            id: None,
            retry_at: cx.now,
        });
    }

    /// Whether a member stays in the ISR. It leaves if it is not caught up (R5). It also leaves if it delays
    /// acknowledgments, provided that the ISR stays large enough without all the members that delay them (R6).
    fn stays_in_sync<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        if node == self.view.me || cx.has_just_resumed(timing) {
            return true;
        }
        if !self.is_caught_up(cx, node, log, timing) {
            return false;
        }

        let delays_writes = |member| {
            self.needs_disk_space(member, log)
                || self.flushes_slowly(cx, member, log, timing)
                || self.is_silent(cx, member, log, timing)
        };
        !(delays_writes(node) && self.can_spare(delays_writes))
    }

    /// Free bytes of a follower's disk, if it is full and accepts no more records.
    fn full_disk(&self, node: NodeId) -> Option<u64> {
        self.subscription(node)?.full_disk
    }

    /// Whether a follower lacks records because its disk is full. As a member of the ISR, it would block all
    /// acknowledgments.
    fn needs_disk_space<D: Dir>(&self, node: NodeId, log: &PartitionLog<D>) -> bool {
        self.subscription(node).is_some_and(|subscription| {
            subscription.full_disk.is_some() && subscription.next < log.log_end()
        })
    }

    /// Whether the ISR would still have at least two members, and meet the effective minimum, without the members that
    /// `leaves` selects.
    fn can_spare(&self, leaves: impl Fn(NodeId) -> bool) -> bool {
        let registration = &self.view.registration;
        let remaining = registration
            .isr
            .iter()
            .filter(|node| !leaves(**node))
            .count();
        remaining >= registration.effective_min_isr(&self.view.settings).max(2)
    }

    /// Whether a follower's disk is slow: the follower responds, but has flushed nothing for longer than `slow_flush`
    /// although it has records that this leader has flushed.
    fn flushes_slowly<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let Some(follower) = self.followers.get(&node) else {
            return false;
        };

        let subscription = follower.subscription.as_ref();
        let flushing_since = subscription.and_then(|subscription| subscription.flushing_since);
        let slow_from = flushing_since.map(|since| since + timing.slow_flush);

        self.view.settings.durability == Durability::Fsync
            && slow_from.is_some_and(|from| cx.now > from && follower.heard_at(cx) > from)
            && self.position(node) < Some(self.own_position(log))
    }

    /// Whether records are waiting for a follower that has not responded for longer than `slow_flush`. Its machine or
    /// the link to it may have failed.
    fn is_silent<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let silent_at = self.silent_at(cx, node, log, timing);
        silent_at.is_some_and(|at| cx.now > at)
    }

    /// The time from which a follower counts as silent unless it responds first. `None` if no records are waiting for
    /// it.
    pub(crate) fn silent_at<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Option<Duration> {
        let has_waiting_records =
            log.high_watermark() < log.log_end() && self.position(node) < Some(log.log_end());
        if !has_waiting_records {
            return None;
        }

        let follower = self.followers.get(&node)?;
        Some(follower.heard_at(cx) + timing.slow_flush)
    }

    /// Whether a follower must wait before it rejoins the ISR: it was recently removed for a slow disk or repeated
    /// silence, and the ISR is large enough without it.
    fn must_wait_to_rejoin(&self, cx: &Context<'_>, node: NodeId, timing: &Timing) -> bool {
        let slow_at = self
            .followers
            .get(&node)
            .and_then(|follower| follower.slow_at);
        slow_at.is_some_and(|at| cx.now.saturating_sub(at) < timing.replica_lag_time_max)
            && self.can_spare(|_| false) // The ISR is large enough as it is, with no member leaving.
    }

    /// Records which members are missing from the new `isr` because their disks are slow or they do not respond.
    fn note_slow_followers<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        isr: &BTreeSet<NodeId>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) {
        let old_isr = self.view.registration.isr.iter().copied();
        let removed_members: Vec<_> = old_isr.filter(|node| !isr.contains(node)).collect();

        for node in removed_members {
            let flushes_slowly = self.flushes_slowly(cx, node, log, timing);
            let is_silent = self.is_silent(cx, node, log, timing);
            let Some(follower) = self.followers.get_mut(&node) else {
                continue;
            };

            if flushes_slowly {
                warn!(%node, "a slow disk is delaying acknowledgments; removing the replica from the ISR");
                follower.slow_at = Some(cx.now);
            } else if is_silent {
                warn!(%node, "records are waiting for a replica that is not responding; removing it from the ISR");
                follower.on_removed_for_silence(cx.now);
            }
        }
    }

    /// Whether `acks=all` writes are waiting only for this leader's disk, because every other member has flushed more,
    /// and the ISR could do without the leader.
    pub(crate) fn waits_for_own_disk<D: Dir>(&self, log: &PartitionLog<D>) -> bool {
        let own_position = Some(self.own_position(log));
        let is_ahead = |node: &NodeId| *node == self.view.me || self.position(*node) > own_position;
        self.can_spare(|node| node == self.view.me) && self.maximal_isr().iter().all(is_ahead)
    }

    /// Restarts the followers' flush timers after this leader's own flush was slow. The followers may share its disk,
    /// in which case they are not to blame.
    pub(crate) fn on_slow_flush(&mut self, now: Duration) {
        let followers = self.followers.values_mut();
        for subscription in followers.filter_map(|follower| follower.subscription.as_mut()) {
            subscription.flushing_since = subscription.flushing_since.map(|_| now);
        }
    }

    /// Checks that an `acks=all` write can succeed: enough in-sync replicas have disk space for records.
    pub(crate) fn check_min_isr(&self) -> Result<(), ProduceError> {
        let registration = &self.view.registration;
        let required = registration.effective_min_isr(&self.view.settings);
        let isr = &registration.isr;
        let members_with_space = isr.iter().filter(|node| self.full_disk(**node).is_none());
        if members_with_space.count() >= required {
            return Ok(());
        }

        let full_disk = |node: &NodeId| Some((*node, self.full_disk(*node)?));
        Err(match self.followers.keys().find_map(full_disk) {
            Some((node, free)) => ProduceError::DiskFull { node, free },
            None => ProduceError::NotEnoughReplicas {
                isr: isr.len(),
                required,
            },
        })
    }

    /// Whether the partition stays writable without this node, whose disk is full.
    pub(crate) fn others_have_disk_space(&self) -> bool {
        let registration = &self.view.registration;
        let has_space = |node: &&NodeId| {
            let subscription = self.subscription(**node);
            subscription.is_some_and(|subscription| subscription.full_disk.is_none())
        };
        let members_with_space = registration.isr.iter().filter(has_space).count();
        members_with_space >= registration.effective_min_isr(&self.view.settings)
    }

    fn desired_isr<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> BTreeSet<NodeId> {
        let mut isr: BTreeSet<NodeId> = self
            .view
            .registration
            .isr
            .iter()
            .copied()
            .filter(|node| self.stays_in_sync(cx, *node, log, timing))
            .collect();
        isr.extend(self.eligible_followers(cx, log, timing));
        isr
    }

    /// Whether to propose `fsync_established`, the flag that every acknowledged record is on the disk of every member
    /// (R17). It requires that only flushed records are acknowledged from now on, and that every replica that can be
    /// elected has flushed all records below the high watermark.
    fn may_establish_fsync<D: Dir>(&self, log: &PartitionLog<D>) -> bool {
        let registration = &self.view.registration;
        if registration.fsync_established || self.view.settings.durability != Durability::Fsync {
            return false;
        }
        if is_injected(Bug::EstablishEarly) {
            return true;
        }

        let high_watermark = log.high_watermark();
        let mut others = self.maximal_isr();
        others.extend(registration.elr.iter().copied());
        others.remove(&self.view.me);

        high_watermark >= self.epoch_start
            && log.flushed_end() >= high_watermark
            && others
                .iter()
                .all(|node| self.position(*node) >= Some(high_watermark))
    }

    /// Builds the command that proposes `isr`. Returns `None` if a member's broker is no longer active.
    fn build_command(
        &self,
        partition: TopicPartition,
        isr: &BTreeSet<NodeId>,
        fsync_established: bool,
        horizon: Option<Offset>,
    ) -> Option<AlterPartition> {
        let mut members = Vec::with_capacity(isr.len());
        for node in isr {
            let epoch = if *node == self.view.me {
                self.view.my_epoch
            } else {
                self.view.eligible_epoch(*node)?
            };
            members.push((*node, epoch));
        }

        Some(AlterPartition {
            partition,
            leader: self.view.me,
            leader_broker_epoch: self.view.my_epoch,
            leader_epoch: self.epoch,
            partition_epoch: self.view.registration.partition_epoch,
            isr: members,
            fsync_established,
            tombstone_horizon: horizon.unwrap_or_default(),
        })
    }

    /// Handles the result of one attempt to propose. A timeout does not end the proposal, because it may still be
    /// applied (R2).
    pub(crate) fn on_proposal_result(
        &mut self,
        name: &str,
        id: ProposalId,
        result: ProposalResult,
        timing: &Timing,
        now: Duration,
    ) {
        let Some(proposal) = &mut self.proposal else {
            return;
        };
        if proposal.id != Some(id) {
            return;
        }

        match result {
            // Keep the ID, so that nothing is resent before the image shows the change.
            ProposalResult::Applied => {}
            ProposalResult::Unknown => {
                self.outcome_unknown = true;
                proposal.id = None;
                proposal.retry_at = now + timing.proposal_retry;
                if is_injected(Bug::ForgetProposal) {
                    self.proposal = None;
                    self.proposed_members.clear();
                    self.outcome_unknown = false;
                }
            }
            ProposalResult::Refused(code) => {
                debug!(partition = %name, %code, "the ISR proposal was refused");
                self.proposal = None;
                if !self.outcome_unknown {
                    self.proposed_members.clear();
                }
            }
        }
    }
}
