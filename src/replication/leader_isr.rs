//! Decides which replicas are in sync, and proposes changes of the ISR (R5).

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_metadata::{AlterPartition, Command};
use quorate_types::words::node_list;
use quorate_types::{Bug, Durability, NodeId, Offset, TopicPartition, is_injected};
use tracing::{info, warn};

use crate::events::{Action, Context, ProduceError, ProposalId, ProposalResult, Timing};
use crate::leader::{Proposal, ReplicaLeader};

impl ReplicaLeader {
    fn is_caught_up<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        self.followers.get(&node).is_some_and(|follower| {
            let at = self.last_caught_up(cx, follower, log.log_end());
            cx.now.saturating_sub(at) <= timing.replica_lag_time_max
        })
    }

    /// R6: whether this leader should resign because its followers do not reach it. True if it
    /// reaches fewer replicas than writes need, and enough other brokers are alive to do without
    /// it, one of them in the ELR. A follower reaches the leader if it has sent an ack within
    /// `silence`, even if it lags. A copy does not count: it may take hours to be in sync (OPS-8).
    pub(crate) fn is_cut_off(&self, cx: &Context<'_>, silence: Duration) -> bool {
        let registration = &self.view.registration;
        let minimum = registration.effective_min_isr(&self.view.settings);
        if registration.isr.len() >= minimum {
            return false;
        }
        let lives = |node: &&NodeId| self.view.eligible_epoch(**node).is_some();
        let living: Vec<&NodeId> = self.followers.keys().filter(lives).collect();
        let reaches = |node: &&&NodeId| {
            let heard_at = self
                .followers
                .get(**node)
                .map(|follower| follower.heard_at(cx));
            heard_at.is_some_and(|at| cx.now.saturating_sub(at) <= silence)
                && !registration.copies.contains(node)
        };
        let reached = 1 + living.iter().filter(reaches).count();
        let mut eligible = registration.elr.iter();
        reached < minimum && living.len() >= minimum && eligible.any(|node| living.contains(&node))
    }

    /// R6: whether records wait for members that only this leader does not reach, and the ISR can spare the leader but
    /// not them.
    pub(crate) fn has_too_few_links<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let is_cut = |node| self.is_silent(cx, node, log, timing) && cx.streams.is_link_cut(node);
        self.can_spare(|node| node == self.view.me) && !self.can_spare(is_cut)
    }

    /// An in-sync replica that does not follow this leader, or has sent no ack for longer than
    /// `silence`. While there is one, no write with `acks=all` can succeed.
    pub(crate) fn silent_member(&self, cx: &Context<'_>, silence: Duration) -> Option<NodeId> {
        let mut others = self.view.registration.isr.iter().copied();
        others.find(|member| {
            self.followers.get(member).is_some_and(|follower| {
                follower.subscription.is_none()
                    || cx.now.saturating_sub(follower.heard_at(cx)) > silence
            })
        })
    }

    /// The followers to propose for the ISR. Their position that counts has reached the high
    /// watermark and this epoch's first offset. They subscribed with the broker epoch that the
    /// image shows as active.
    pub(crate) fn eligible_followers<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Vec<NodeId> {
        let threshold = log.high_watermark().max(self.epoch_start);
        let may_join = |node: &NodeId| {
            let subscription = self.followers.get(node)?.subscription.as_ref()?;
            let known = self.view.eligible_epoch(*node)? == subscription.broker_epoch
                || is_injected(Bug::JoinByOldLife);
            let level = self.position(*node)? >= threshold
                || is_injected(Bug::JoinByLeo) && subscription.acked?.0 >= threshold;
            (known && level && self.is_caught_up(cx, *node, log, timing)).then_some(())
        };
        self.followers
            .keys()
            .filter(|node| !self.is_in_maximal_isr(**node) && may_join(node).is_some())
            // A follower that is silent, or has a full or slow disk, would leave the ISR again, and hold back all
            // acknowledgements until then.
            .filter(|node| {
                !self.needs_disk_space(**node, log)
                    && !self.was_slow(cx, **node, timing)
                    && !self.is_silent(cx, **node, log, timing)
            })
            // Otherwise it could lead and show deleted records again (R15).
            .filter(|node| self.has_deleted(**node, log) && self.is_clean(**node))
            .copied()
            .collect()
    }

    /// Proposes a new ISR if the current one is out of date. One proposal is in flight at a time.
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
            let horizon = self.next_horizon(cx, log);
            let present = &self.view.registration.isr;
            let stays = |node: &NodeId| self.stays_in_sync(cx, *node, log, timing);
            let as_desired =
                present.iter().all(stays) && self.eligible_followers(cx, log, timing).is_empty();
            // A proposal was refused, but an earlier attempt may still be applied. Any new proposal
            // settles this, because whichever is applied first raises the partition epoch.
            let establish = self.may_establish_fsync(log);
            if as_desired && !establish && !self.outcome_unknown && horizon.is_none() {
                return;
            }
            let isr = self.desired_isr(cx, log, timing);
            let Some(command) = self.build_command(partition, &isr, establish, horizon) else {
                return;
            };
            self.note_slow_followers(cx, &isr, log, timing);
            let present = &self.view.registration.isr;
            info!(
                %partition, epoch = %self.epoch, from = %node_list(present), to = %node_list(&isr), establish,
                "proposing a new ISR"
            );
            self.proposed_members.extend(isr);
            self.proposal = Some(Proposal {
                command,
                id: None,
                retry_at: cx.now,
            });
        }
        if let Some(proposal) = &mut self.proposal
            && proposal.id.is_none()
            && proposal.retry_at <= cx.now
        {
            next_id.0 += 1;
            proposal.id = Some(*next_id);
            let command = Command::AlterPartition(proposal.command.clone());
            out.push(Action::Propose {
                id: *next_id,
                command,
            });
        }
    }

    fn stays_in_sync<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> bool {
        let holds_back = |member| {
            self.needs_disk_space(member, log)
                || self.flushes_slowly(cx, member, log, timing)
                || self.is_silent(cx, member, log, timing)
        };
        node == self.view.me
            || cx.has_just_resumed(timing)
            || self.is_caught_up(cx, node, log, timing)
                && !(holds_back(node) && self.can_spare(holds_back))
    }

    /// Free bytes of a follower's disk, if it is full and accepts no more records.
    fn full_disk(&self, node: NodeId) -> Option<u64> {
        self.followers.get(&node)?.subscription.as_ref()?.full_disk
    }

    /// Whether a follower lacks records because its disk is full. In the ISR it would hold back all
    /// acknowledgements.
    fn needs_disk_space<D: Dir>(&self, node: NodeId, log: &PartitionLog<D>) -> bool {
        self.subscription(node).is_some_and(|subscription| {
            subscription.full_disk.is_some() && subscription.next < log.log_end()
        })
    }

    /// Whether enough members remain without these followers: at least two, and as many as
    /// `acks=all` needs.
    fn can_spare(&self, are: impl Fn(NodeId) -> bool) -> bool {
        let registration = &self.view.registration;
        let left = registration.isr.iter().filter(|node| !are(**node)).count();
        left >= registration.effective_min_isr(&self.view.settings).max(2)
    }

    /// Whether a follower has had records for longer than `slow_flush` that this leader has flushed, and it has not. Its
    /// connection works.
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
        let current = follower.subscription.as_ref();
        let flushing_since = current.and_then(|subscription| subscription.flushing_since);
        let slow_from = flushing_since.map(|since| since + timing.slow_flush);
        self.view.settings.durability == Durability::Fsync
            && slow_from.is_some_and(|from| cx.now > from && follower.heard_at(cx) > from)
            && self.position(node) < Some(self.own_position(log))
    }

    /// Whether records wait for a follower that has not answered for longer than `slow_flush`: its machine may have
    /// vanished, or the link to it.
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

    /// When a follower for which records wait counts as silent, if it does not answer before.
    pub(crate) fn silent_at<D: Dir>(
        &self,
        cx: &Context<'_>,
        node: NodeId,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) -> Option<Duration> {
        let waits =
            log.high_watermark() < log.log_end() && self.position(node) < Some(log.log_end());
        let follower = self.followers.get(&node).filter(|_| waits)?;
        Some(follower.heard_at(cx) + timing.slow_flush)
    }

    /// Whether a follower was proposed out of the ISR lately because of its slow disk, and is not needed.
    fn was_slow(&self, cx: &Context<'_>, node: NodeId, timing: &Timing) -> bool {
        let slow_at = self
            .followers
            .get(&node)
            .and_then(|follower| follower.slow_at);
        slow_at.is_some_and(|at| cx.now.saturating_sub(at) < timing.replica_lag_time_max)
            && self.can_spare(|_| false)
    }

    /// Notes which members leave the ISR because of their slow disks, or because they do not answer.
    fn note_slow_followers<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        isr: &BTreeSet<NodeId>,
        log: &PartitionLog<D>,
        timing: &Timing,
    ) {
        let members = self.view.registration.isr.iter().copied();
        for node in members
            .filter(|node| !isr.contains(node))
            .collect::<Vec<_>>()
        {
            let (flushes_slowly, is_silent) = (
                self.flushes_slowly(cx, node, log, timing),
                self.is_silent(cx, node, log, timing),
            );
            let Some(follower) = self.followers.get_mut(&node) else {
                continue;
            };
            if flushes_slowly {
                warn!(%node, "a slow disk is delaying acknowledgments; removing the replica from the ISR");
                follower.slow_at = Some(cx.now);
            } else if is_silent {
                warn!(%node, "records are waiting for a replica that is not responding; removing it from the ISR");
                follower.on_silence(cx.now);
            }
        }
    }

    /// Whether `acks=all` waits for this leader's disk alone, and enough members remain without it: every other one has
    /// flushed more.
    pub(crate) fn waits_for_own_disk<D: Dir>(&self, log: &PartitionLog<D>) -> bool {
        let own = Some(self.own_position(log));
        let is_ahead = |node: &NodeId| *node == self.view.me || self.position(*node) > own;
        self.can_spare(|node| node == self.view.me) && self.maximal_isr().iter().all(is_ahead)
    }

    /// This leader has flushed records after it waited long for its disk. The followers may share that disk, so their time
    /// counts from now.
    pub(crate) fn on_slow_flush(&mut self, now: Duration) {
        let followers = self.followers.values_mut();
        for subscription in followers.filter_map(|follower| follower.subscription.as_mut()) {
            subscription.flushing_since = subscription.flushing_since.map(|_| now);
        }
    }

    /// Checks that `acks=all` can be answered: enough in-sync replicas have disks that accept
    /// records.
    pub(crate) fn check_min_isr(&self) -> Result<(), ProduceError> {
        let registration = &self.view.registration;
        let required = registration.effective_min_isr(&self.view.settings);
        let isr = &registration.isr;
        let with_space = isr.iter().filter(|node| self.full_disk(**node).is_none());
        if with_space.count() >= required {
            return Ok(());
        }
        let full = |node: &NodeId| Some((*node, self.full_disk(*node)?));
        Err(match self.followers.keys().find_map(full) {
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
            let current = self.subscription(**node);
            current.is_some_and(|subscription| subscription.full_disk.is_none())
        };
        let others = registration.isr.iter().filter(has_space).count();
        others >= registration.effective_min_isr(&self.view.settings)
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

    /// R17: whether to record that the partition is durable (`fsync_established`). Every replica
    /// that may be elected has flushed all records below the high watermark, and from now on only
    /// flushed records are acknowledged.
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

    /// `None` if a member's broker is no longer active.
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

    /// Handles the end of one attempt. Only the image shows what was applied, so a timeout does not
    /// end the proposal.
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
            // Keep the id, so that nothing is sent again before the image arrives.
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
                info!(partition = %name, %code, "the ISR proposal was refused");
                self.proposal = None;
                if !self.outcome_unknown {
                    self.proposed_members.clear();
                }
            }
        }
    }
}
