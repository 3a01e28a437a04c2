//! Queues the events of *absent* replicas. The replica loop must not wait for the disk (S1), so it lends a replica to
//! another thread to handle an event that requires syncing files. A replica is absent while it is lent, and while
//! another thread opens or deletes its log.

use std::time::Duration;

use quorate_log::Dir;
use quorate_types::TopicPartition;

use crate::events::{Action, CopyRange, Event, Produce, ProduceError};
use crate::host::ReplicaHost;
use crate::host::deferred_events::is_view;
use crate::host::disk_jobs::{DiskJob, DiskJobDone};
use crate::host::shell::{Output, Shell};
use crate::host::slot::{Absence, Slot};
use crate::hosting::{Hosting, HostingAction};
use crate::replica::Replica;

impl<D: Dir, P> ReplicaHost<D, P> {
    /// Whether other threads are still changing logs.
    pub fn has_disk_jobs(&self) -> bool {
        self.disk_jobs > 0
    }

    /// Since when replicas have been lent without any disk job finishing. A long wait means that the disk hangs.
    pub fn disk_wait_since(&self) -> Option<Duration> {
        self.disk_wait_since
    }

    pub(super) fn start_disk_job(&mut self, shell: &mut impl Shell<D, P>, job: DiskJob<D>) {
        self.disk_jobs += 1;
        shell.perform(Output::DiskJob(job));
    }

    /// Lends a replica to another thread to handle one event. Its later events are queued until it returns.
    pub(super) fn lend(
        &mut self,
        shell: &mut impl Shell<D, P>,
        partition: TopicPartition,
        event: Event,
    ) {
        let Some(slot) = self.remove_slot(partition) else {
            return;
        };

        let absence = Absence::new(Some(slot.published));
        let previous = self.absent.insert(partition, absence);
        assert!(
            previous.is_none(),
            "{partition} still had queued events while it was hosted"
        );

        self.lent_replicas += 1;
        self.disk_wait_since.get_or_insert(shell.now());
        let step = Box::new((slot.replica, event));
        self.start_disk_job(shell, DiskJob::Step(partition, step));
    }

    /// Whether another thread has the replica, or is opening or deleting its log.
    pub(super) fn is_absent(&self, partition: &TopicPartition) -> bool {
        self.absent.contains_key(partition) || self.hosting.is_changing(partition)
    }

    /// Whether another thread has the replica itself.
    pub(super) fn is_lent(&self, partition: &TopicPartition) -> bool {
        let absence = self.absent.get(partition);
        absence.is_some_and(|absence| absence.lent.is_some())
    }

    /// Queues an event for an absent replica. Of its views (updates of the partition's metadata), only the newest is kept.
    /// If this node does not host the replica at all, a produce request is rejected and any other event is dropped.
    pub(super) fn queue_if_absent(&mut self, partition: TopicPartition, event: Event) {
        if self.is_absent(&partition) {
            let entry = self.absent.entry(partition);
            let queue = &mut entry.or_insert_with(|| Absence::new(None)).events;
            match queue.iter_mut().find(|event| is_view(event)) {
                Some(older_view) if is_view(&event) => *older_view = event,
                _ => queue.push(event),
            }
        } else if let Event::Produce(Produce { id, .. }) | Event::Copy(CopyRange { id, .. }) = event
        {
            self.responses.push((id, Err(ProduceError::NotLeader)));
        }
    }

    /// Called when other threads have opened or deleted these logs. Lets [`Hosting`] decide what to do next, then delivers
    /// the queued events.
    pub(super) fn end_absence(
        &mut self,
        shell: &mut impl Shell<D, P>,
        ids: &[TopicPartition],
        decide: impl FnOnce(&mut Hosting, Duration, &mut Vec<HostingAction>),
    ) {
        let absences: Vec<_> = ids.iter().map(|id| (*id, self.absent.remove(id))).collect();
        self.change_hosting(shell, decide);
        for (id, absence) in absences {
            for event in absence.into_iter().flat_map(|absence| absence.events) {
                self.feed(shell, id, event);
            }
        }
    }

    pub(super) fn on_disk_job_done(&mut self, shell: &mut impl Shell<D, P>, done: DiskJobDone<D>) {
        // A clean shutdown relies on this count to know that no other thread is changing a log.
        assert!(
            self.disk_jobs > 0,
            "a disk job ended that was never started"
        );
        self.disk_jobs -= 1;
        self.lent_replicas -= usize::from(matches!(done, DiskJobDone::Stepped(..)));
        self.disk_wait_since = (self.lent_replicas > 0).then(|| shell.now());

        match done {
            DiskJobDone::Stepped(partition, replica, actions) => {
                self.take_back(shell, partition, *replica, actions);
            }
            _ if self.is_stopping => {}
            DiskJobDone::Opened(ids, logs) => self.on_opened(shell, &ids, logs),
            DiskJobDone::Deleted(ids) => self.end_absence(shell, &ids, |hosting, now, out| {
                hosting.on_deleted(&ids, now, out);
            }),
            DiskJobDone::DamageMarksCleared => {}
        }
    }

    /// Takes back a replica that was lent, carries out the actions of its step, and delivers its queued events.
    fn take_back(
        &mut self,
        shell: &mut impl Shell<D, P>,
        partition: TopicPartition,
        replica: Replica<D>,
        actions: Vec<Action<D>>,
    ) {
        let Some(Absence {
            events,
            lent: Some(published),
            removal,
        }) = self.absent.remove(&partition)
        else {
            panic!("the queued events of {partition} were released before it returned");
        };

        self.insert_slot(partition, replica, published);
        // Its deadline may have passed in the meantime. It is scheduled again when the replica settles.
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.is_unsettled = true;
            self.unsettled.push_back(partition);
        }
        for action in actions {
            self.carry_out(shell, partition, action);
        }

        if self.is_stopping {
            return events.into_iter().for_each(|event| self.keep_flush(event));
        }
        for event in events {
            self.feed(shell, partition, event);
        }
        if let Some(why) = removal {
            self.remove_replicas(shell, [partition].into(), why);
        }
    }

    /// Adds a replica that is new or has returned. It needs none of the earlier stream changes: a replica that was lent has
    /// those that it missed among its queued events.
    pub(super) fn insert_slot(&mut self, id: TopicPartition, replica: Replica<D>, published: P) {
        let slot = Slot {
            replica,
            published,
            known_changes: self.deferred.change_count(),
            is_unsettled: false,
            is_unpublished: true,
            deadline: None,
        };
        self.slots.insert(id, slot);
        self.unpublished.push(id);
    }

    pub(super) fn remove_slot(&mut self, id: TopicPartition) -> Option<Slot<D, P>> {
        let slot = self.slots.remove(&id)?;
        self.deadlines.cancel(id, slot.deadline);
        Some(slot)
    }
}
