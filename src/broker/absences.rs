//! Events that wait: for replicas that another thread has, or whose logs it opens or deletes.

use std::panic::resume_unwind;
use std::time::Duration;

use quorate_replication::{Event, Hosting, HostingAction, ProduceError};
use quorate_types::TopicPartition;
use tokio::time::timeout;

use crate::late_events::is_view;
use crate::mailbox::{DiskWorkDone, Inbox, Mail};
use crate::replica_loop::ReplicaLoop;
use crate::slot::Absence;

/// How often the replica loop shows that it is alive while it waits for other threads at its end.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl ReplicaLoop {
    /// Lets another thread handle an event. Until it returns the replica, all events of this replica wait.
    pub(crate) fn step_on_disk(&mut self, partition: TopicPartition, event: Event) {
        let Some(slot) = self.slots.remove(&partition) else {
            return;
        };
        let absence = Absence {
            is_stepping: true,
            ..Absence::default()
        };
        self.absent.insert(partition, absence);
        let clocks = (self.clock, self.contact.clone());
        if self.disk_work.steps == 0 {
            self.progress.set_disk_wait(Some(self.clock.now()));
        }
        self.disk_work.step(partition, slot, event, clocks);
    }

    /// Whether another thread has the replica, or opens or deletes its log.
    pub(crate) fn is_absent(&self, partition: &TopicPartition) -> bool {
        self.absent.contains_key(partition) || self.hosting.is_changing(partition)
    }

    /// Keeps an event of an absent replica. Of the views, only the newest counts. If this node does not host the
    /// replica, clients get an answer, and nobody else needs one.
    pub(crate) fn keep_event(&mut self, partition: TopicPartition, event: Event) {
        if self.is_absent(&partition) {
            let waiting = &mut self.absent.entry(partition).or_default().events;
            match waiting.iter_mut().find(|kept| is_view(kept)) {
                Some(older) if is_view(&event) => *older = event,
                _ => waiting.push(event),
            }
        } else if let Event::Produce(produce) = event {
            let answer = (produce.id, Err(ProduceError::NotLeader));
            self.answers.push(answer);
        }
    }

    /// Other threads are done with these logs. Lets [`Hosting`] decide what follows, then passes on the events that
    /// have waited.
    pub(crate) fn end_absence(
        &mut self,
        ids: &[TopicPartition],
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let absent: Vec<_> = ids.iter().map(|id| (*id, self.absent.remove(id))).collect();
        self.change_hosting(decide);
        for (id, known) in absent {
            for event in known.into_iter().flat_map(|absence| absence.events) {
                self.feed(id, event);
            }
        }
    }

    pub(crate) fn on_disk_work_done(&mut self, done: DiskWorkDone) {
        let Some(partition) = self.take_back(done) else {
            return;
        };
        let removed = self
            .absent
            .get(&partition)
            .and_then(|absence| absence.removed);
        self.end_absence(&[partition], |_, _, _| {});
        if let Some(why) = removed {
            self.remove_replicas([partition].into(), why);
        }
    }

    /// Takes back the replica of a step that has ended, and carries out its actions.
    fn take_back(&mut self, done: DiskWorkDone) -> Option<TopicPartition> {
        let work = &mut self.disk_work;
        work.writes -= 1;
        work.steps -= usize::from(matches!(done, DiskWorkDone::Step(..)));
        let waits = work.steps > 0;
        self.progress.set_disk_wait(waits.then(|| self.clock.now()));
        let (partition, returned) = match done {
            DiskWorkDone::Other => return None,
            DiskWorkDone::Step(partition, returned) => (partition, returned),
            // As if the replica loop had done the work itself.
            DiskWorkDone::Panicked(panic) => resume_unwind(panic),
        };
        self.host_again(partition, returned.slot);
        for action in returned.actions {
            self.carry_out(partition, action);
        }
        Some(partition)
    }

    /// Waits until no other thread changes a log. Returns all other mail that came meanwhile.
    pub(crate) async fn finish_disk_work(
        &mut self,
        received: impl Iterator<Item = Mail>,
        inbox: &mut Inbox,
    ) -> Vec<Mail> {
        let mut rest = Vec::new();
        let mut mail: Vec<Mail> = received.collect();
        loop {
            for mail in mail.drain(..) {
                let Mail::DiskWorkDone(done) = mail else {
                    rest.push(mail);
                    continue;
                };
                let partition = self.take_back(done);
                let events = partition
                    .and_then(|id| Some((id, self.absent.remove(&id)?)))
                    .into_iter()
                    .flat_map(|(id, absence)| {
                        let events = absence.events.into_iter();
                        events.map(move |event| (id, event))
                    });
                // The result of a flush counts even now (R13).
                rest.extend(events.filter_map(|(id, event)| match event {
                    Event::Flushed(done) => Some(Mail::Flushed(vec![(id, done)])),
                    _ => None,
                }));
            }
            if self.disk_work.writes == 0 {
                return rest;
            }
            self.progress.record();
            match timeout(PROGRESS_INTERVAL, inbox.notices.recv()).await {
                Ok(Some(notice)) => mail.push(notice),
                Ok(None) => return rest,
                Err(_elapsed) => {}
            }
        }
    }
}
