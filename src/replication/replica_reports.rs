//! Reports to the quorum: leaders that resign (R6), damaged replicas (R13), and records that unclean
//! elections lost (R7).

use std::time::Duration;

use quorate_log::Dir;
use quorate_metadata::{Command, ReportDataLoss, TransactionStatus};
use quorate_types::{BrokerEpoch, Bug, is_injected};
use tracing::warn;

use crate::copying::CopyReport;
use crate::events::{Action, Context, ProposalId, ProposalResult};
use crate::replica::{QuorumReport, Replica, Role};

/// A leader whose disk was slow stays for at least this many times `slow_flush` before it resigns again for that reason.
const SLOW_PAUSE: u32 = 60;

/// A leader that its followers do not reach allows twice as much silence before each further
/// resignation. This is the maximum number of doublings.
const MAX_ISOLATION_DOUBLINGS: u32 = 5;

impl<D: Dir> Replica<D> {
    /// R6: a leader whose own flush hangs cannot acknowledge anything, but another replica may. It resigns soon if all
    /// others have flushed more, but seldom, because the next leader's disk may be no faster.
    pub(crate) fn resign_if_flush_hangs(&mut self, now: Duration) {
        let Some(since) = self.flushing_since else {
            return;
        };
        let holds_back = matches!(
            &self.role, Role::Leader(leader) if leader.waits_for_own_disk(&self.log)
        );
        self.holds_back_since = holds_back.then(|| self.holds_back_since.unwrap_or(now));
        let held_back = self
            .holds_back_since
            .map_or(Duration::ZERO, |since| now - since);
        let pause = self.timing.slow_flush * SLOW_PAUSE;
        let lately = self
            .resigned_at
            .is_some_and(|at| now.saturating_sub(at) < pause);
        let is_slow = held_back >= self.timing.slow_flush && !lately;
        if is_slow || now.saturating_sub(since) > self.timing.replica_lag_time_max {
            self.resign_for_disk(now, "flushes take too long");
        }
    }

    /// Asks the quorum for a leader with a working disk. If there is none, it asks again after
    /// `replica-lag-time-max`.
    pub(crate) fn resign_for_disk(&mut self, now: Duration, why: &str) {
        let lately = self
            .resigned_at
            .is_some_and(|at| now.saturating_sub(at) < self.timing.replica_lag_time_max);
        if !lately && self.resign(now, why) {
            self.resigned_at = Some(now);
        }
    }

    /// R6: resigns if the followers do not reach this leader. If they reach each other, writes go
    /// on at once. If not, the leadership moves from one to the next and stays twice as long each
    /// time.
    pub(crate) fn resign_if_cut_off(&mut self, cx: &Context<'_>) {
        let silence = self.timing.replica_lag_time_max
            * (1 << self.isolated_resignations.min(MAX_ISOLATION_DOUBLINGS));
        if let Role::Leader(leader) = &self.role
            && (leader.is_cut_off(cx, silence)
                || leader.has_too_few_links(cx, &self.log, &self.timing))
            && !is_injected(Bug::StayCutOff)
            && self.resign(cx.now, "too few replicas reach this leader")
        {
            self.isolated_resignations += 1;
        }
    }

    /// Asks the quorum for another leader. Returns false if another report is pending or this
    /// replica does not lead.
    fn resign(&mut self, now: Duration, why: &str) -> bool {
        let (None, Role::Leader(leader)) = (&self.quorum_report, &self.role) else {
            return false;
        };
        warn!(partition = %self.log.name(), why, "resigning leadership");
        let command = Command::ResignLeadership {
            partition: self.id,
            leader: leader.view.me,
            leader_epoch: leader.epoch,
        };
        self.set_report(now, command);
        true
    }

    pub(crate) fn report_damaged(&mut self, now: Duration, why: &str) {
        let command = Command::ReportReplicaDamaged {
            partition: self.id,
            node: self.me,
            broker_epoch: BrokerEpoch::ZERO,
            found: why.to_owned(),
            had: None,
        };
        self.set_report(now, command);
    }

    /// R7: reports lost records to the quorum, before this replica truncates them.
    pub(crate) fn report_loss(&mut self, now: Duration, report: ReportDataLoss) {
        if self.quorum_report.is_none() {
            let ReportDataLoss {
                unclean_epoch,
                from,
                to,
                ..
            } = report;
            warn!(
                partition = %self.log.name(), %unclean_epoch, %from, ?to,
                "an unclean election lost records"
            );
            self.set_report(now, Command::ReportDataLoss(report));
        }
    }

    /// R7: reports the offset at which the history chosen by an unclean election begins. Every
    /// later leader repeats the report until the image shows it, because the first leader may have
    /// failed. A transaction whose marker went with the election, and whose outcome is forgotten, is lost from its first
    /// record on (TX-9).
    pub(crate) fn report_unclean_start(&mut self, cx: &Context<'_>) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let view = &leader.view;
        let registration = &view.registration;
        let Some(unclean_epoch) = registration.unclean_epoch else {
            return;
        };
        let on_record = registration.losses.last().map(|loss| loss.epoch);
        if on_record >= Some(unclean_epoch) || self.loss_reported_at >= Some(view.applied) {
            return;
        }
        let began = self.log.epochs().start_of(unclean_epoch);
        let open = self.log.producers().open_transactions();
        let unknown =
            open.filter(|it| cx.transactions.status(it.key) == TransactionStatus::Unknown);
        let report = ReportDataLoss {
            partition: self.id,
            node: self.me,
            broker_epoch: view.my_epoch,
            unclean_epoch,
            from: unknown
                .map(|it| it.first_offset)
                .fold(began.unwrap_or(leader.epoch_start), Ord::min),
            to: None,
        };
        if self.quorum_report.is_none() {
            self.loss_reported_at = Some(view.applied);
            self.report_loss(cx.now, report);
        }
    }

    /// OPS-8: tells the quorum that this follower is about to drop its records. An earlier report of that may have been
    /// applied before the follower was in sync again.
    pub(crate) fn report_copy(&mut self, now: Duration) {
        let pending = self.quorum_report.as_ref().map(|report| &report.command);
        if let Role::Follower(follower) = &mut self.role
            && matches!(pending, None | Some(Command::BeginCopy { .. }))
        {
            follower.copy_report = CopyReport::Sent;
            let command = Command::BeginCopy {
                partition: self.id,
                node: self.me,
                broker_epoch: follower.view.my_epoch,
                leader_epoch: follower.epoch,
            };
            self.set_report(now, command);
        }
    }

    fn set_report(&mut self, now: Duration, command: Command) {
        self.quorum_report = Some(QuorumReport {
            command,
            id: None,
            retry_at: now,
        });
    }

    /// The broker epoch of this process. `None` before it has registered: the quorum would refuse its reports.
    fn my_epoch(&self) -> Option<BrokerEpoch> {
        let epoch = self.view.as_ref()?.my_epoch;
        (epoch != BrokerEpoch::ZERO).then_some(epoch)
    }

    /// When to send the report to the quorum. `None` if there is none, or if it waits for an answer or for the registration.
    pub(crate) fn report_due(&self) -> Option<Duration> {
        let report = self
            .quorum_report
            .as_ref()
            .filter(|report| report.id.is_none())?;
        self.my_epoch().map(|_| report.retry_at)
    }

    pub(crate) fn send_quorum_report(&mut self, now: Duration, out: &mut Vec<Action<D>>) {
        let is_due = self.report_due().is_some_and(|at| at <= now);
        if is_due
            && let Some(my_epoch) = self.my_epoch()
            && let Some(quorum_report) = &mut self.quorum_report
        {
            // The damage may be older than the registration.
            if let Command::ReportReplicaDamaged {
                broker_epoch, had, ..
            } = &mut quorum_report.command
            {
                *broker_epoch = my_epoch;
                *had = Some(self.log.log_end());
            }
            self.next_proposal.0 += 1;
            quorum_report.id = Some(self.next_proposal);
            let command = quorum_report.command.clone();
            out.push(Action::Propose {
                id: self.next_proposal,
                command,
            });
        }
    }

    pub(crate) fn on_proposal_result(
        &mut self,
        cx: &Context<'_>,
        id: ProposalId,
        result: ProposalResult,
    ) {
        if let Some(quorum_report) = &mut self.quorum_report
            && quorum_report.id == Some(id)
        {
            match result {
                ProposalResult::Unknown => {
                    quorum_report.id = None;
                    quorum_report.retry_at = cx.now + self.timing.proposal_retry;
                }
                ProposalResult::Applied | ProposalResult::Refused(_) => {
                    let is_applied = result == ProposalResult::Applied
                        && matches!(quorum_report.command, Command::BeginCopy { .. });
                    if let Role::Follower(follower) = &mut self.role {
                        follower.on_report_ended(is_applied);
                    }
                    self.quorum_report = None;
                }
            }
        } else if let Role::Leader(leader) = &mut self.role {
            leader.on_proposal_result(self.log.name(), id, result, &self.timing, cx.now);
        }
    }
}
