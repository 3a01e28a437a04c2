//! The faults of the source, and what its operators do.

use std::collections::BTreeMap;

use quorate_types::{GroupId, NodeId};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::links::plan::SourceFault;
use crate::links::source::cluster::{Outage, Source, StaleView};
use crate::links::source::history::PartitionKey;

/// More partitions would make a run slower, but hardly more varied.
const MAX_PARTITIONS: usize = 3;

impl Source {
    pub(crate) fn inject_fault(&mut self) {
        let fault = self.plan.source_faults.choose(&mut self.rng).copied();
        let (Some(fault), Some(key)) = (fault, self.choose_partition()) else {
            return;
        };

        let name = self.topics[key.0].name.clone();
        let may_grow = self.layout.leaders.len() < MAX_PARTITIONS;
        match fault {
            SourceFault::ChangeLeader => self.elect(key, None),
            SourceFault::ElectUncleanly => {
                let count = self.rng.random_range(1..=4);
                let log = self.partition_mut(key).log.without_last_batches(count);
                self.elect(key, log);
                // New records can hide the loss, because the log is then as long as before.
                for _ in 0..self.rng.random_range(0..=count * 2) {
                    let application = self.rng.random_range(0..self.applications.len());
                    self.process(application, key);
                }
            }
            SourceFault::MoveGroup => {
                let group = self.choose_group();
                self.move_group(group);
            }
            SourceFault::Crash | SourceFault::Isolate if self.outage.is_none() => {
                self.begin_outage(fault);
            }
            SourceFault::CreateTopic if may_grow => self.create_topic(None),
            SourceFault::AddPartition if may_grow => self.grow(key.0),
            SourceFault::DeleteTopic if self.layout.topics.len() > 1 => self.delete_topic(&name),
            SourceFault::RecreateTopic if self.rng.random_bool(0.3) => {
                self.create_topic(Some(name))
            }
            SourceFault::DenyTopic if self.denied_topic.is_none() => {
                self.notes.push(format!("topic {} is denied", key.0));
                self.denied_topic = Some(key.0);
                self.topics[key.0].was_denied = true;
            }
            SourceFault::ChangeRetention => {
                self.topics[key.0].retention_bytes = [-1, 1_000][self.rng.random_range(0..2)];
            }
            SourceFault::DeleteRecords => self.delete_records(key),
            _ => {}
        }
    }

    /// Raises a log start, as retention or DeleteRecords does. It often passes records that were not copied yet.
    fn delete_records(&mut self, key: PartitionKey) {
        let at = self.history.tick();
        let partition = &mut self.topics[key.0].partitions[key.1];
        let log = &mut partition.log;
        let start = if self.rng.random_bool(0.4) {
            log.end
        } else {
            self.rng.random_range(log.start..=log.end)
        };

        log.delete_before(start);
        partition.starts.push((start, at));
        for record in &mut self.history.records {
            record.is_removed |= record.partition == key && record.offset < start;
        }
        self.notes.push(format!("{key:?} starts at {start}"));
    }

    fn move_group(&mut self, group: GroupId) {
        let offsets = self.committed_offsets(&group);
        if let Some(view) = self.stale_view_mut(self.layout.coordinators[&group]) {
            view.offsets.insert(group.clone(), offsets);
        }

        let broker = self.choose_broker();
        self.notes
            .push(format!("broker {broker} coordinates {group}"));
        self.group_moves.insert(group.clone(), self.time_ms);
        self.layout.coordinators.insert(group, broker);
    }

    fn begin_outage(&mut self, fault: SourceFault) {
        let broker = self.choose_broker();
        self.notes.push(format!("broker {broker}: {fault:?}"));
        *self.crashes.entry(broker).or_default() += u32::from(fault == SourceFault::Crash);

        let view = (fault == SourceFault::Isolate).then(|| StaleView {
            layout: self.layout.clone(),
            logs: BTreeMap::new(),
            offsets: BTreeMap::new(),
        });
        self.outage = Some(Outage { broker, view });
    }

    /// Sometimes fences the broker that has an outage, ends the outage, or restores the permissions.
    pub(super) fn advance_faults(&mut self) {
        if self.rng.random_bool(0.015) {
            self.denied_topic = None;
        }
        let Some(broker) = self.outage.as_ref().map(|outage| outage.broker) else {
            return;
        };

        if self.rng.random_bool(0.05) {
            self.end_outage();
        } else if self.rng.random_bool(0.25) && self.layout.brokers.remove(&broker) {
            self.fence(broker);
        }
    }

    fn fence(&mut self, broker: NodeId) {
        self.notes.push(format!("broker {broker} is fenced"));
        for (key, leadership) in self.layout.leaders.clone() {
            if leadership.broker == broker {
                self.elect(key, None);
            }
        }
        for (group, coordinator) in self.layout.coordinators.clone() {
            if coordinator == broker {
                self.move_group(group);
            }
        }
    }

    fn end_outage(&mut self) {
        if let Some(Outage { broker, .. }) = self.outage.take() {
            self.notes.push(format!("broker {broker} is back"));
            self.layout.brokers.insert(broker);
        }
    }

    /// Ends all faults and transactions.
    pub(crate) fn end_faults(&mut self) {
        self.end_outage();
        self.denied_topic = None;
        self.plan.source_faults.clear();
        self.plan.error_rate = 0.0;
        self.plan.corruption_rate = 0.0;

        for index in 0..self.applications.len() {
            self.end_transaction(index);
        }
        for key in Vec::from_iter(self.layout.leaders.keys().copied()) {
            self.write_markers(key);
        }
    }
}
