//! Faults of data at rest: flipped bits and replaced disks. Also retention, which deletes data on
//! purpose.

use std::collections::BTreeMap;

use quorate_log::{Dir, LogStart};
use quorate_record::{Batch, BatchHeader};
use quorate_replication::{Event, Status};
use quorate_types::{NodeId, Offset, RaftIndex};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::cluster::node::Backup;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::trace::trace;
use crate::world::World;

impl World {
    /// Flips a bit in a log, if other replicas have the data: in a closed segment while the process runs, or anywhere while it
    /// is down, also in the journal. Spares the length of a batch: a wrong one in the last batch looks like a torn write.
    pub(crate) fn flip_bit(&mut self, node: NodeId) {
        if self.node(node).is_powered_off
            || !self.has_redundant_replicas(node)
            || self.node(node).has_flipped_bit
        {
            return;
        }
        let found = self.process(node).map(|process| &process.replicas);
        let replicas = found.into_iter().flat_map(BTreeMap::values);
        let each = replicas.map(|replica| {
            let (path, log) = (replica.path.clone(), replica.core.log());
            (path, log.start().batch, log.high_watermark())
        });
        let hosted: Vec<_> = each.collect();
        let Some((folder, start, high_watermark)) = hosted.choose(&mut self.rng).cloned() else {
            return;
        };
        // After an unclean election, the damaged replica may be the only one with the records.
        let changes = self.setting_changes.as_ref();
        let is_safe = self.plan.topics.iter().all(|topic| !topic.unclean)
            && changes.is_none_or(|changes| !changes.may_elect_uncleanly);
        let runs = is_safe && self.rng.random_bool(0.5);
        if !runs {
            self.kill(node);
            self.start_later(node);
        }
        let disk = self.node(node).disk.clone();
        let journal_len = disk.bytes_of("journal").len();
        let flips_journal = !runs && journal_len > 0 && self.journal_rng.random_bool(0.5);
        // If records lose both their frame and their sync, recovery cannot tell that they are only in the page cache (J9).
        if flips_journal && !disk.needs_replay_after_failed_sync() {
            let byte = self.journal_rng.random_range(0..journal_len);
            trace!(
                self,
                None, "node {node}: a bit flips in its journal at {byte}"
            );
            disk.flip("journal", byte, self.journal_rng.random_range(0..8));
            disk.forget_bit_rot();
            self.node_mut(node).has_flipped_bit = true;
            return;
        }

        let names = disk.list(&folder).unwrap_or_default();
        let mut logs: Vec<String> = names.into_iter().map(|entry| entry.name).collect();
        logs.retain(|name| name.ends_with(".log"));
        if runs {
            // Only what is committed can be repaired.
            let base = |name: &String| name[..20].parse().unwrap_or(u64::MAX);
            let committed = |name: &&String| base(name) <= high_watermark.get();
            let count = logs.iter().filter(committed).count();
            logs.truncate(count.saturating_sub(1));
        }
        let Some(name) = logs.choose(&mut self.rng) else {
            return;
        };
        let path = format!("{folder}/{name}");
        let bytes = disk.bytes_of(&path);
        let mut places = Vec::new();
        let mut at = 0;
        while let Some(size) = bytes
            .get(at..)
            .and_then(|rest| BatchHeader::size_of(rest).ok())
        {
            let Some(content) = bytes.get(at..at + size) else {
                break;
            };
            let Ok(batch) = Batch::parse(content.to_vec().into()) else {
                break;
            };
            // Nobody reads what is below.
            if batch.base_offset() >= start {
                places.push(at + 16..at + size);
            }
            at += size;
        }
        if let Some(place) = places.choose(&mut self.rng).cloned() {
            let byte = self.rng.random_range(place);
            trace!(self, None, "node {node}: a bit flips in {path} at {byte}");
            disk.flip(&path, byte, self.rng.random_range(0..8));
            if !runs {
                disk.forget_bit_rot();
            }
            self.node_mut(node).has_flipped_bit = true;
            let soon = ms(self.rng.random_range(60..300));
            self.schedule(soon, SimEvent::Scrub { node });
        }
    }

    /// Restarts a node with an empty disk, if other replicas have its data.
    pub(crate) fn replace_disk(&mut self, node: NodeId) {
        if self.may_be_replaced(node) {
            self.wipe_disk(node);
        }
    }

    /// Restarts a node with an empty disk.
    pub(crate) fn wipe_disk(&mut self, node: NodeId) {
        self.kill(node);
        trace!(self, None, "node {node}: its disk is replaced");
        let number = self.node(node).process_count + 1;
        let state = self.node_mut(node);
        state.take_new_disk(node, number);
        state.last_image = 0;
        self.disk_replaced(node);
    }

    pub(crate) fn may_be_replaced(&self, node: NodeId) -> bool {
        let others = self.nodes.values().any(|other| other.has_replaced_disk);
        self.has_redundant_replicas(node) && !others
    }

    fn disk_replaced(&mut self, node: NodeId) {
        self.node_mut(node).has_replaced_disk = true;
        self.damage_marks.retain(|(at, _)| *at != node);
        for id in self.replicas_on(node) {
            if let Some(monitor) = self.partitions.get_mut(&id) {
                monitor.damaged = true;
            }
        }
        self.start_later(node);
    }

    /// Backs up a node's disk, or restores the backup if other replicas have the node's data. Does not
    /// restore a backup that has seen as much as the quorum knows: nobody can recognise it as old (R9).
    pub(crate) fn back_up_or_restore(&mut self, node: NodeId) {
        let state = self.node(node);
        let known = self.quorum.latest().broker(node);
        let told = |backup: &Backup| {
            known.is_some_and(|registration| {
                registration.directory == backup.directory && registration.seen > backup.seen
            })
        };
        let older = state.backup.as_ref().is_some_and(told);
        if older && self.may_be_replaced(node) {
            self.restore(node);
        } else if !older && !state.has_failed_sync && !state.has_flipped_bit {
            let backup = Backup {
                disk: state.disk.copy(),
                directory: state.directory,
                seen: state.seen,
                image: self.process(node).map_or(state.last_image, |p| p.image),
            };
            self.node_mut(node).backup = Some(backup);
        }
    }

    fn restore(&mut self, node: NodeId) {
        self.kill(node);
        let state = self.node_mut(node);
        let Some(backup) = state.backup.take() else {
            return;
        };
        state.disk = backup.disk;
        state.seen = backup.seen;
        state.last_image = backup.image;
        state.has_flipped_bit = false;
        // A log may have been marked as damaged when the backup was made.
        state.may_have_damage_mark = true;
        trace!(self, None, "node {node}: its disk is an older copy");
        self.disk_replaced(node);
        // Otherwise the others would take the node out of every ISR before it is back.
        if self.rng.random_bool(0.7) {
            for other in self.node_ids() {
                if other != node {
                    self.kill(other);
                    self.start_later(other);
                }
            }
        }
    }

    /// The quorum has recognized the disk as an old backup: the node restarts as if with another disk.
    pub(crate) fn restart_with_new_directory_id(&mut self, node: NodeId) {
        trace!(self, None, "node {node} takes a new directory id");
        if let Some(process) = self.process(node)
            && process.directory_state.note_seen(RaftIndex::ZERO).is_err()
        {
            // The next start tries again.
            self.kill(node);
            return self.start_later(node);
        }
        self.node_mut(node).seen = RaftIndex::ZERO;
        self.kill(node);
        let number = self.node(node).process_count + 1;
        self.node_mut(node).take_new_id(node, number);
        self.start_later(node);
    }

    /// Retention: deletes records below a random offset of each log on the node.
    pub(crate) fn delete_before(&mut self, node: NodeId) {
        for id in self.replicas_on(node) {
            if self.remote.is_some() {
                self.delete_some_records(id);
                continue;
            }

            let replica = self.process(node).and_then(|p| p.replicas.get(&id));
            let Some(log) = replica.map(|held| held.core.log()) else {
                continue;
            };
            let (start, high_watermark) = (log.start().batch.get(), log.high_watermark().get());
            if high_watermark > start {
                let number = self.rng.random_range(start..=high_watermark);
                trace!(self, Some(id), "node {node}: retention up to {number}");
                let offset = Offset::new(number);
                let replica = self.process(node).and_then(|p| p.replicas.get(&id));
                if let Some(core) = replica.map(|held| &held.core)
                    && let Status::Leader { epoch, .. } = core.status()
                    && let Ok(batch) = core.log().base_of_batch_at(offset)
                {
                    if let Some(monitor) = self.partitions.get_mut(&id) {
                        monitor.retention_safety.on_delete_request(offset);
                    }
                    let start = LogStart { offset, batch };
                    self.step_replica(node, id, Event::DeleteBefore { epoch, start });
                }
            }
        }
    }
}
