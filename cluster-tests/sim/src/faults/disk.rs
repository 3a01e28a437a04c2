//! Faults of stored data: flipped bits, replaced disks and restored backups. This module also deletes records on
//! purpose, as a client or retention would.

use std::ops::Range;

use quorate_log::{Dir, LogStart};
use quorate_record::{Batch, BatchHeader};
use quorate_replication::{Event, Replica, Status};
use quorate_types::{NodeId, Offset, RaftIndex};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::node::Backup;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

/// The byte ranges of a segment in which a bit may flip: each batch from the log start on, without its first 16 bytes,
/// which include its length. Batches below the log start are never read.
fn flippable_ranges(segment: &[u8], log_start: Offset) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut position = 0;
    while let Ok(size) = BatchHeader::size_of(&segment[position..])
        && let Some(bytes) = segment.get(position..position + size)
        && let Ok(batch) = Batch::parse(bytes.to_vec().into())
    {
        if batch.base_offset() >= log_start {
            ranges.push(position + 16..position + size);
        }
        position += size;
    }
    ranges
}

impl World {
    /// Flips a bit in a log, if other replicas have the data. While the process runs, the bit is in a closed segment.
    /// While it is down, the bit can be anywhere, including the journal. A batch's length is never changed, because a
    /// wrong length in the last batch looks like a torn write.
    pub(crate) fn flip_bit(&mut self, node: NodeId) {
        if self.node(node).is_powered_off
            || !self.has_redundant_replicas(node)
            || self.node(node).has_flipped_bit
        {
            return;
        }

        let ids = self.hosted_partitions(node).into_iter();
        let logs = ids.filter_map(|id| Some(self.replica(node, id)?.log()));
        let hosted: Vec<_> = logs
            .map(|log| {
                (
                    log.path().to_owned(),
                    log.start().batch,
                    log.high_watermark(),
                )
            })
            .collect();
        let Some((folder, start, high_watermark)) = hosted.choose(&mut self.rng).cloned() else {
            return;
        };

        // After an unclean election, the damaged replica may be the only one with the records.
        let changes = self.setting_changes.as_ref();
        let is_safe = self.plan.topics.iter().all(|topic| !topic.unclean)
            && changes.is_none_or(|changes| !changes.may_elect_uncleanly);
        let keeps_running = is_safe && self.rng.random_bool(0.5);
        if !keeps_running {
            self.kill(node);
            self.start_later(node);
        }

        let disk = self.node(node).disk.clone();
        let journal_len = disk.bytes_of("journal").len();
        let flips_journal = !keeps_running && journal_len > 0 && self.journal_rng.random_bool(0.5);
        // If records lose both their frame and their sync, recovery cannot tell that they are only in the page cache (J9).
        if flips_journal && !disk.needs_replay_after_failed_sync() {
            let byte = self.journal_rng.random_range(0..journal_len);
            note!(
                self,
                None,
                "node {node}: a bit flips in its journal at {byte}"
            );
            disk.flip("journal", byte, self.journal_rng.random_range(0..8));
            disk.forget_bit_rot();
            self.node_mut(node).has_flipped_bit = true;
            return;
        }

        let names = disk.list(&folder).unwrap_or_default();
        let mut segments: Vec<String> = names.into_iter().map(|entry| entry.name).collect();
        segments.retain(|name| name.ends_with(".log"));
        if keeps_running {
            // Only committed records can be repaired.
            let base = |name: &String| name[..20].parse().unwrap_or(u64::MAX);
            let is_committed = |name: &&String| base(name) <= high_watermark.get();
            let count = segments.iter().filter(is_committed).count();
            segments.truncate(count.saturating_sub(1));
        }

        let Some(name) = segments.choose(&mut self.rng) else {
            return;
        };

        let path = format!("{folder}/{name}");
        let ranges = flippable_ranges(&disk.bytes_of(&path), start);

        if let Some(range) = ranges.choose(&mut self.rng).cloned() {
            let byte = self.rng.random_range(range);
            note!(self, None, "node {node}: a bit flips in {path} at {byte}");
            disk.flip(&path, byte, self.rng.random_range(0..8));
            if !keeps_running {
                disk.forget_bit_rot();
            }
            self.node_mut(node).has_flipped_bit = true;
            let delay = ms(self.rng.random_range(60..300));
            self.schedule(delay, SimEvent::Scrub { node });
        }
    }

    /// Restarts a node that then cannot read one of its logs, if other replicas have the data. The start after that can
    /// read it again.
    pub(crate) fn restart_with_unreadable_log(&mut self, node: NodeId) {
        let ids = self.hosted_partitions(node);
        if let Some(&id) = ids.choose(&mut self.rng)
            && self.has_redundant_replicas(node)
        {
            note!(self, Some(id), "node {node} cannot read its log");
            self.kill(node);
            self.node_mut(node).unreadable_log = Some(id);
            self.start_later(node);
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
        note!(self, None, "node {node}: its disk is replaced");
        let number = self.node(node).process_count + 1;
        let state = self.node_mut(node);
        state.take_new_disk(node, number);
        state.last_image = 0;
        self.on_disk_replaced(node);
    }

    /// Whether a node can lose its disk without the cluster losing acknowledged records.
    pub(crate) fn may_be_replaced(&self, node: NodeId) -> bool {
        let has_replaced_disk = self.nodes.values().any(|other| other.has_replaced_disk);
        self.has_redundant_replicas(node) && !has_replaced_disk
    }

    fn on_disk_replaced(&mut self, node: NodeId) {
        self.node_mut(node).has_replaced_disk = true;
        self.damage_marks
            .retain(|(marked_node, _)| *marked_node != node);
        for id in self.replicas_on(node) {
            if let Some(monitor) = self.partitions.get_mut(&id) {
                monitor.damaged = true;
            }
        }
        self.start_later(node);
    }

    /// Backs up a node's disk, or restores the backup if other replicas have the node's data. A backup whose seen index
    /// is still current is not restored, because nothing can reveal that it is old (R9).
    pub(crate) fn back_up_or_restore(&mut self, node: NodeId) {
        let state = self.node(node);
        let broker = self.quorum.latest().broker(node);
        let is_detectably_old = |backup: &Backup| {
            broker.is_some_and(|broker| {
                broker.directory == backup.directory && broker.seen_index > backup.seen
            })
        };
        let is_old = state.backup.as_ref().is_some_and(is_detectably_old);

        if is_old && self.may_be_replaced(node) {
            self.restore_backup(node);
        } else if !is_old && !state.has_failed_sync && !state.has_flipped_bit {
            let backup = Backup {
                disk: state.disk.copy(),
                directory: state.directory,
                seen: state.seen,
                image: self
                    .process(node)
                    .map_or(state.last_image, |process| process.image),
            };
            self.node_mut(node).backup = Some(backup);
        }
    }

    fn restore_backup(&mut self, node: NodeId) {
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
        note!(
            self,
            None,
            "node {node}: its disk is restored from a backup"
        );
        self.on_disk_replaced(node);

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

    /// Restarts a node with a new directory ID, after the quorum has recognized its disk as an old backup.
    pub(crate) fn restart_with_new_directory_id(&mut self, node: NodeId) {
        note!(self, None, "node {node} takes a new directory ID");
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

    /// Deletes the records below a random offset in each log that the node leads.
    pub(crate) fn delete_before(&mut self, node: NodeId) {
        for id in self.replicas_on(node) {
            if self.remote.is_some() {
                self.delete_some_records(id);
                continue;
            }

            let Some(log) = self.replica(node, id).map(Replica::log) else {
                continue;
            };

            let start = log.start().batch.get();
            let high_watermark = log.high_watermark().get();
            if high_watermark > start {
                let number = self.rng.random_range(start..=high_watermark);
                note!(self, Some(id), "node {node}: deletion up to {number}");
                let offset = Offset::new(number);

                if let Some(core) = self.replica(node, id)
                    && let Status::Leader { epoch, .. } = core.status()
                    && let Ok(batch) = core.log().base_of_batch_at(offset)
                {
                    if let Some(monitor) = self.partitions.get_mut(&id) {
                        monitor.retention_safety.on_delete_request(offset);
                    }
                    let start = LogStart { offset, batch };
                    self.deliver_event(node, id, Event::DeleteBefore { epoch, start });
                }
            }
        }
    }
}
