//! Queues the events of *absent* replicas. The replica loop must not wait for the disk (S1), so it lends a replica to
//! another thread to handle an event that requires syncing files. This is called a *step*. A replica is absent during a
//! step, and while another thread opens or deletes its log.

use std::panic::resume_unwind;
use std::time::Duration;

use quorate_replication::{Event, Hosting, HostingAction, ProduceError};
use quorate_types::TopicPartition;
use tokio::time::timeout;

use crate::replicas::deferred_events::is_view;
use crate::replicas::mailbox::{DiskWorkDone, Inbox, Mail};
use crate::replicas::replica_loop::ReplicaLoop;
use crate::replicas::slot::Absence;

/// How often the replica loop records progress while it waits for other threads during shutdown.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl ReplicaLoop {
    /// Lends a replica to another thread to handle one event. Its later events are queued until it returns.
    pub(crate) fn step_on_disk(&mut self, partition: TopicPartition, event: Event) {
        let Some(slot) = self.slots.remove(&partition) else {
            return;
        };

        let absence = Absence {
            is_lent: true,
            ..Absence::default()
        };
        let previous = self.absent.insert(partition, absence);
        assert!(
            previous.is_none(),
            "{partition} still had queued events while it was hosted"
        );

        if self.disk_work.steps == 0 {
            self.progress.set_disk_wait(Some(self.clock.now()));
        }
        self.disk_work
            .step(partition, slot, event, self.clock, self.contact.clone());
    }

    /// Whether another thread has the replica, or is opening or deleting its log.
    pub(crate) fn is_absent(&self, partition: &TopicPartition) -> bool {
        self.absent.contains_key(partition) || self.hosting.is_changing(partition)
    }

    /// Whether another thread has the replica itself.
    pub(crate) fn is_lent(&self, partition: &TopicPartition) -> bool {
        self.absent
            .get(partition)
            .is_some_and(|absence| absence.is_lent)
    }

    /// Queues an event for an absent replica. Of its views (updates of the partition's metadata), only the newest is kept.
    /// If this node does not host the replica at all, a produce request is rejected and any other event is dropped.
    pub(crate) fn queue_if_absent(&mut self, partition: TopicPartition, event: Event) {
        if self.is_absent(&partition) {
            let queue = &mut self.absent.entry(partition).or_default().events;
            match queue.iter_mut().find(|event| is_view(event)) {
                Some(older_view) if is_view(&event) => *older_view = event,
                _ => queue.push(event),
            }
        } else if let Event::Produce(produce) = event {
            let answer = (produce.id, Err(ProduceError::NotLeader));
            self.answers.push(answer);
        }
    }

    /// Called when other threads have finished with these logs. Lets [`Hosting`] decide what to do next, then delivers the
    /// queued events.
    pub(crate) fn end_absence(
        &mut self,
        ids: &[TopicPartition],
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let absences: Vec<_> = ids.iter().map(|id| (*id, self.absent.remove(id))).collect();
        self.change_hosting(decide);
        for (id, absence) in absences {
            for event in absence.into_iter().flat_map(|absence| absence.events) {
                self.feed(id, event);
            }
        }
    }

    pub(crate) fn on_disk_work_done(&mut self, done: DiskWorkDone) {
        let Some(partition) = self.take_back(done) else {
            return;
        };
        let removal = self
            .absent
            .get(&partition)
            .and_then(|absence| absence.removed);
        self.end_absence(&[partition], |_hosting, _now, _actions| {});
        if let Some(why) = removal {
            self.remove_replicas([partition].into(), why);
        }
    }

    /// Accounts for finished disk work. If it was a step, takes back the replica and carries out its actions.
    fn take_back(&mut self, done: DiskWorkDone) -> Option<TopicPartition> {
        let step = match done {
            DiskWorkDone::Other => None,
            DiskWorkDone::Step(partition, returned) => Some((partition, returned)),
            // Fail as if the replica loop had done the work itself.
            DiskWorkDone::Panicked(panic) => resume_unwind(panic),
        };

        // A clean shutdown relies on this count to know that no other thread is changing a log.
        let work = &mut self.disk_work;
        assert!(work.writes > 0, "disk work finished that was never started");
        work.writes -= 1;
        work.steps -= usize::from(step.is_some());
        let is_waiting = work.steps > 0;
        self.progress
            .set_disk_wait(is_waiting.then(|| self.clock.now()));

        let (partition, returned) = step?;
        assert!(
            self.is_lent(&partition),
            "the queued events of {partition} were released before it returned"
        );

        self.host_again(partition, returned.slot);
        for action in returned.actions {
            self.carry_out(partition, action);
        }
        Some(partition)
    }

    /// Waits until no other thread is changing a log. Returns all other mail that arrived in the meantime.
    pub(crate) async fn finish_disk_work(
        &mut self,
        batch: impl Iterator<Item = Mail>,
        inbox: &mut Inbox,
    ) -> Vec<Mail> {
        let mut remaining = Vec::new();
        let mut mail: Vec<Mail> = batch.collect();
        loop {
            for mail in mail.drain(..) {
                let Mail::DiskWorkDone(done) = mail else {
                    remaining.push(mail);
                    continue;
                };

                let Some(partition) = self.take_back(done) else {
                    continue;
                };
                let absence = self.absent.remove(&partition).unwrap_or_default();
                for event in absence.events {
                    // The result of a flush must not be lost, even during shutdown (R13).
                    if let Event::Flushed(flush) = event {
                        remaining.push(Mail::Flushed(vec![(partition, flush)]));
                    }
                }
            }

            if self.disk_work.writes == 0 {
                return remaining;
            }

            self.progress.record();
            match timeout(PROGRESS_INTERVAL, inbox.notices.recv()).await {
                Ok(Some(notice)) => mail.push(notice),
                Ok(None) => return remaining,
                Err(_elapsed) => {}
            }
        }
    }
}
