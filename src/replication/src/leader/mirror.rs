//! The leader of a mirror: it appends what its link has fetched (LK-6), rejects the writes of clients (LK-7), and reports
//! where the log ends when the topic changes hands (LK-14). The LK rules are in the README of the crate `quorate-link`.

use quorate_log::{Dir, DiskFull, LogError, PartitionLog};
use quorate_metadata::{Command, Handover, LeaderChange, LinkChange, MirrorState};
use quorate_record::{BatchHeader, filler};
use quorate_types::{Bug, Offset, TopicPartition, is_injected};

use crate::events::{Action, Context, CopyRange, ProduceError, Produced};
use crate::leader::ReplicaLeader;
use crate::leader::produce::AppendOutcome;

impl ReplicaLeader {
    /// Checks that a client may append a batch.
    pub(crate) fn check_writable<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        header: &BatchHeader,
    ) -> Result<(), ProduceError> {
        let Some(mirror) = &self.view.mirror else {
            return Ok(());
        };

        let link = &mirror.topic.link;
        let continues_transaction = header
            .transaction()
            .is_some_and(|key| log.producers().open_transaction(key.id).is_some());
        match (mirror.topic.state, mirror.is_handed_over) {
            (MirrorState::Promoted | MirrorState::Forced, true) => Ok(()),
            // The handover waits for this transaction, whose producer would otherwise retry until it times out.
            (_, false) if continues_transaction => Ok(()),
            (MirrorState::Copying, _) | (MirrorState::Closed, true) => {
                Err(ProduceError::Mirror(link.clone()))
            }
            (_, false) => Err(ProduceError::Handover(link.clone())),
        }
    }

    fn check_copy<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        copy: &CopyRange,
    ) -> Result<(), ProduceError> {
        let state = self.view.mirror.as_ref().map(|mirror| mirror.topic.state);
        let is_copying =
            state == Some(MirrorState::Copying) || is_injected(Bug::CopyAfterPromotion);
        if copy.leader_epoch != self.epoch || !is_copying {
            return Err(ProduceError::NotLeader);
        }

        let expected = copy.range.offsets().start;
        let end = log.log_end();
        if expected != end {
            return Err(ProduceError::UnexpectedEnd { expected, end });
        }
        self.check_min_isr()
    }

    /// Appends the records of a link at their original offsets, and responds without waiting for the followers.
    pub(crate) fn copy<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        copy: CopyRange,
        out: &mut Vec<Action<D>>,
    ) -> AppendOutcome {
        if let Err(error) = self.check_copy(log, &copy) {
            return AppendOutcome::Refused(error);
        }

        // Followers learn the start of an epoch from its first batch, and would miss a divergence in a gap before it (R4).
        let offsets = copy.range.offsets();
        let batches = copy.range.into_batches();
        let begins_with_gap = offsets.start == self.epoch_start
            && batches
                .first()
                .is_some_and(|batch| batch.base_offset() > offsets.start)
            && !is_injected(Bug::EpochBeginsWithGap);
        let first = begins_with_gap.then(|| filler(offsets.start));
        let batches: Vec<_> = first
            .into_iter()
            .chain(batches)
            .map(|batch| {
                let base = batch.base_offset();
                batch.stamped(base, self.epoch)
            })
            .collect();

        self.record_beats(cx, log.log_end(), |_, _| true);
        match log.append_range(offsets.clone(), &batches, cx.wall) {
            Ok(()) => {}
            Err(LogError::DiskFull(DiskFull { free, .. })) => {
                let node = self.view.me;
                return AppendOutcome::Refused(ProduceError::DiskFull { node, free });
            }
            Err(error) => return AppendOutcome::Failed(error.to_string()),
        }

        let produced = Produced {
            base_offset: Some(offsets.start),
            leader_epoch: self.epoch,
            append_time: None,
            replicas: 1,
            fsynced: 0,
        };
        out.push(Action::Answer {
            id: copy.id,
            result: Ok(produced),
        });
        AppendOutcome::Accepted
    }

    /// Returns the report of the handover if it is due. Each state of the mirror gets one report.
    pub(crate) fn take_handover_report<D: Dir>(
        &mut self,
        id: TopicPartition,
        log: &PartitionLog<D>,
    ) -> Option<Command> {
        let mirror = self.view.mirror.as_ref()?;
        let state_index = mirror.topic.state_index;
        let is_awaited = mirror.topic.state != MirrorState::Copying
            && !mirror.is_handed_over
            && self.reported_handover != Some(state_index);
        if !is_awaited || !self.is_end_final(log) {
            return None;
        }

        self.reported_handover = Some(state_index);
        let change = LeaderChange::HandOver(Handover {
            end: log.log_end(),
            last_epoch: log.last_record_epoch(),
        });
        let changes = vec![(id, self.epoch, state_index, change)];
        Some(Command::AlterLinks(Box::new(LinkChange::Leader {
            changes,
        })))
    }

    /// Whether every replica that can be elected has a log that ends where this one does, and no marker will follow.
    fn is_end_final<D: Dir>(&self, log: &PartitionLog<D>) -> bool {
        let end = log.log_end();
        if log.high_watermark() < end || log.producers().open_count() > 0 {
            return false;
        }
        if is_injected(Bug::HandoverAtHighWatermark) {
            return true;
        }

        // A follower that has not subscribed in this epoch may still have records of an earlier leader above the end.
        self.have_all_acknowledged(end)
    }

    /// Whether this is a mirror with a replica that can be elected and may not have truncated its log for this leader (R4).
    pub(crate) fn mirror_may_have_stale_replica(&self) -> bool {
        self.view.mirror.is_some() && !self.have_all_acknowledged(Offset::ZERO)
    }

    /// Whether every replica that can be elected has acknowledged at least `end` in this leader epoch.
    fn have_all_acknowledged(&self, end: Offset) -> bool {
        let registration = &self.view.registration;
        let has_acknowledged = |node| node == self.view.me || self.position(node) >= Some(end);
        registration.isr.len() >= registration.effective_min_isr(&self.view.settings)
            && self.maximal_isr().into_iter().all(has_acknowledged)
    }
}
