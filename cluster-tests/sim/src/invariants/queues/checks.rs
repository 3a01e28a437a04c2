//! Feeds the queue's oracle with new images and the leaders' logs, and checks at the end that every record is done (I46).

use std::time::Duration;

use quorate_metadata::{Command, KeyHash, QueueUpdate, TransactionChange};
use quorate_record::Batch;
use quorate_types::{NodeId, Offset, TopicPartition};

use crate::environment::clock::{ms, true_time};
use crate::invariants::{AppliedEntry, Violation};
use crate::queues::plan::{DEAD_LETTER_TOPIC, PoisonEffect, queue_id};
use crate::world::World;

/// The workers must finish all records within this time after the faults have ended, plus the time for which the locks of
/// poison records last.
const DRAIN_TIMEOUT: Duration = ms(30_000);

/// The queue updates that an entry carries.
pub(super) fn updates_of<'a>(entry: &AppliedEntry<'a>) -> impl Iterator<Item = &'a QueueUpdate> {
    let updates = match &entry.envelope.commands[..] {
        [Command::UpdateQueues { updates }] => &updates[..],
        [Command::AlterTransactions { changes }] => match &changes[..] {
            [TransactionChange::End(end)] => {
                end.queue.as_deref().map_or(&[][..], std::slice::from_ref)
            }
            _ => &[],
        },
        _ => &[],
    };
    updates.iter()
}

impl World {
    pub(crate) fn report_queue_violation(&mut self) {
        if let Some((id, reason)) = self
            .queue
            .as_mut()
            .and_then(|run| run.oracle.violation.take())
        {
            self.report_violation(id, reason);
        }
    }

    pub(crate) fn check_queue_entry(&mut self, entry: &AppliedEntry<'_>) {
        let Some(oracle) = self.queue.as_mut().map(|run| &mut run.oracle) else {
            return;
        };

        let image = entry.after;
        oracle
            .partitions
            .retain(|id, _| image.partition(id).is_some());
        oracle.locks.end_where(self.now, |lock, _| {
            image.partition(&lock.partition).is_none()
        });
        oracle.check_letters(entry);
        for (&id, registration) in image.partitions() {
            if image
                .topic(id.topic_id)
                .is_none_or(|it| it.name.as_str() == DEAD_LETTER_TOPIC)
            {
                continue;
            }

            let partition = oracle.partitions.entry(id).or_default();
            let old_leader = entry.before.partition(&id).and_then(|old| old.leader);
            if registration.leader != old_leader
                || registration.unclean_epoch != partition.unclean_epoch
            {
                partition.leader_since = registration.leader_epoch;
                oracle
                    .locks
                    .end_where(self.now, |lock, _| lock.partition == id);
            }
            partition.leader_epoch = registration.leader_epoch;
            partition.unclean_epoch = registration.unclean_epoch;
            let reported_epoch = registration.losses.last().map(|loss| loss.epoch);
            partition.awaits_loss_report = reported_epoch < registration.unclean_epoch;

            let result = oracle.check_state(id, entry);
            oracle.report(id, result);
        }
        self.report_queue_violation();
    }

    /// Notes the records that a replica has published, if it believes that it leads.
    pub(crate) fn observe_queue_log(&mut self, node: NodeId, id: TopicPartition) {
        let Some(oracle) = self.queue.as_mut().map(|run| &mut run.oracle) else {
            return;
        };
        let state = &self.nodes[&node];
        let replica = state.process.as_ref().and_then(|it| it.replicas.get(&id));
        let leading = replica.and_then(|replica| replica.view.leading);
        let (Some(replica), Some((epoch, _)), Some(partition)) =
            (replica, leading, oracle.partitions.get_mut(&id))
        else {
            return oracle.locks.end_where(self.now, |lock, _| {
                lock.node == node && lock.partition == id
            });
        };

        let view = replica.view;
        let is_new_log = Some(epoch) > partition.log_epoch;
        let follows_unclean_election = is_new_log && partition.log_epoch < partition.unclean_epoch;
        if is_new_log {
            if let Some(old_epoch) = partition.log_epoch.replace(epoch) {
                partition.on_log_replaced(old_epoch);
            }
            partition.log.split_off(&view.local_start);
        }
        let observed = partition
            .observed
            .remove(&epoch)
            .unwrap_or(Offset::ZERO..Offset::ZERO);
        if observed.start < view.log_start {
            partition.on_read(epoch, observed.start..view.log_start, &[]);
        }

        let plan = &oracle.plan;
        let owes_all = plan.start == "earliest";
        // A deferred start relies on timestamps (Q15).
        let owed_since = match oracle.joined_at {
            _ if partition.has_state => i64::MIN,
            Some(at) if plan.subscribes => true_time(at).millis(),
            _ => i64::MAX,
        };
        let mut next = observed.end.max(view.local_start).max(view.log_start);
        while next < view.log_end
            && let Ok(slice) = state
                .disk
                .without_bit_rot(|| replica.reader.read(next, view.log_end, 64 << 10))
            && slice.to > next
        {
            let batches = Batch::split(slice.bytes).expect("a log holds batches");
            for batch in batches.iter().filter(|batch| !batch.header().is_control) {
                let records = batch.records().expect("clients send valid records");
                for record in records.iter().filter(|record| record.offset >= next) {
                    let record_id = (record.offset, batch.leader_epoch());
                    let is_new = batch.leader_epoch() == epoch;
                    let state = partition.record(record_id);
                    state.key = record.key.as_deref().map(KeyHash::of);
                    state.is_owed |=
                        owes_all || (is_new && record.timestamp.millis() >= owed_since);
                    if Some(epoch) == partition.log_epoch {
                        partition.log.insert(record_id.0, record_id.1);
                    }
                }
            }
            next = slice.to;
        }
        partition.observed.insert(epoch, view.log_start..next);

        // This comes last, because a replaced leader may have been killed before it published its last records.
        if follows_unclean_election {
            let image = self.quorum.latest();
            let offsets = image.offsets(&queue_id());
            let state = offsets.get(&id).and_then(|it| it.queue.as_ref());
            // The epochs that show a loss to be undone leave the disk with their records.
            let losses = match image.partition(&id) {
                Some(registration) if self.remote.is_none() => &registration.losses[..],
                _ => &[],
            };
            partition.exempt_lost_records(state.map(|state| state.next), losses);
        }
    }

    /// Runs until the workers have finished every record: first all that a stuck one does not hold back.
    pub(crate) fn drain_queue(&mut self) {
        let Some(plan) = self.queue.as_ref().map(|run| run.plan) else {
            return;
        };
        // The stuck key's records may fill a small backlog (Q11).
        if plan.has_stuck_worker && plan.limits.max_held > 1_000 {
            self.run_until_drained();
        }
        self.queue_run().plan.has_stuck_worker = false;
        self.run_until_drained();

        let oracle = &self.queue_run().oracle;
        let given_up = oracle.given_up;
        let dead_letters = oracle.committed_letters;
        self.counts.queue.given_up = given_up;
        self.counts.queue.dead_letters = dead_letters;
    }

    fn run_until_drained(&mut self) {
        let started_at = self.now;
        let given_up_before = self.queue_run().oracle.given_up;
        while self.violation.is_none()
            && let Some((id, reason)) = self.unfinished_record()
        {
            let run = self.queue_run();
            let hang = match run.plan.poison_effect {
                PoisonEffect::Hang => run.plan.lock_duration * run.plan.delivery_limit,
                _ => Duration::ZERO,
            };
            let hangs = hang * (run.oracle.given_up - given_up_before) as u32;
            if self.now >= started_at + DRAIN_TIMEOUT + hangs {
                self.report_violation(id, format!("I46 every record is done in the end: {reason}"));
            }
            self.run_until(self.now + ms(50));
        }
    }

    fn unfinished_record(&self) -> Option<Violation> {
        let run = self.queue.as_ref()?;
        if run.oracle.joined_at.is_none() {
            return Some((None, "no worker has joined".to_owned()));
        }

        let image = self.quorum.latest();
        let isolation = image.group_settings(&queue_id()).isolation;
        let offsets = image.offsets(&queue_id());
        run.oracle.partitions.iter().find_map(|(id, partition)| {
            let leader = image.partition(id)?.leader?;
            let end = self.published(leader, *id)?.view.readable_end(isolation);
            let state = offsets
                .get(id)
                .and_then(|committed| committed.queue.as_ref());

            let mut pending = partition.pending_records(end).collect::<Vec<_>>();
            if !run.plan.has_stuck_worker {
                let open = state.into_iter().flat_map(|state| state.open.range(..end));
                pending.extend(open.map(|(offset, record)| (*offset, record.key)));
            } else if let Some(stuck) = self.stuck_record()
                && stuck.lock.partition == *id
            {
                pending.retain(|(offset, key)| {
                    *offset != stuck.lock.offset && (key.is_none() || *key != stuck.key)
                });
            }
            let (offset, _) = pending.first()?;
            Some((Some(*id), format!("offset {offset} is not: {state:?}")))
        })
    }
}
