//! Creates a node's process, and recovers its logs with the production code.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_config::TopicSettings;
use quorate_liveness::Timekeeper;
use quorate_log::{DirectoryState, LogError, PartitionLog, ReadError, open_journal};
use quorate_replication::{NodeCounters, Recovery};
use quorate_types::{Incarnation, LoopCount, NodeId, TopicPartition};
use rand::RngExt;

use crate::cluster::loop_state::{Host, ReplicaLoop};
use crate::cluster::node::Process;
use crate::cluster::pulses::new_pulses;
use crate::cluster::shell::SimShell;
use crate::environment::disk::{EIO, NodeDisk};
use crate::trace::note;
use crate::world::World;

fn read_through(log: &PartitionLog<NodeDisk>) -> Result<(), ReadError> {
    let end = log.log_end();
    let mut offset = log.start().batch;
    while offset < end {
        let next = log.reader().read(offset, end, 64 << 10)?.to;
        offset = if next > offset { next } else { end };
    }
    Ok(())
}

impl World {
    /// Starts a process with the replicas on its disk. Returns `false` if the disk fails.
    pub(crate) fn recover(&mut self, node: NodeId) -> bool {
        let Some(mut process) = self.new_process(node) else {
            return false;
        };
        let process_id = process.process_id;
        let loops = process.loop_count;
        note!(
            self,
            None,
            "node {node} starts process {process_id} with {loops} loops"
        );

        let recovery = match self.recover_logs(node, &process.directory_state) {
            Ok(recovery) => recovery,
            Err(error) => {
                note!(self, None, "node {node} does not start: {error}");
                if matches!(&error, LogError::Io { source, .. } if source.raw_os_error() == Some(EIO))
                {
                    let why = format!("R9 one unreadable log keeps node {node} from starting");
                    self.report_violation(None, why);
                }
                return false;
            }
        };
        for replica in &recovery.damaged {
            self.record_damage(node, replica.partition, &replica.description);
        }
        process.damaged = recovery.damaged;

        let unreadable_log = self.node_mut(node).unreadable_log.take();
        let unread_damage = unreadable_log.filter(|id| self.may_be_damaged(node, *id));
        process.has_unreadable_log = unreadable_log.is_some();
        let state = self.node_mut(node);
        state.unread_damage = unread_damage;
        state.has_flipped_bit = false;
        state.process = Some(process);

        let counters = NodeCounters::new(process_id << 32);
        let now = self.clock_of(node);
        let mut logs = recovery.logs;
        for loop_id in self.loops_of(node) {
            let lanes = loop_id.lanes;
            let counters = Arc::clone(&counters);
            let mut host = Host::new(node, lanes, self.plan.timing, self.plan.host, counters, now);
            for (id, log) in logs.extract_if(.., |(id, _)| lanes.contains(id)) {
                host.add_recovered(
                    &mut SimShell {
                        world: self,
                        loop_id,
                    },
                    id,
                    log,
                );
                if let Some(replica) = host.replica(&id) {
                    self.check_step(node, id, replica, &[]);
                }
            }
            if let Some(replica_loop) = self.replica_loop(loop_id) {
                replica_loop.host = Some(Box::new(host));
            }
        }
        true
    }

    /// Opens the node's directory for a new process. Returns `None` if the disk fails.
    fn new_process(&mut self, node: NodeId) -> Option<Process> {
        let random = self.rng.random();
        let loop_count = LoopCount::try_from([1, 2, 4][self.rng.random_range(0..3)]);
        let loop_count = loop_count.expect("the count is valid");
        // The node's metadata store may lag behind what the last process had applied. The later images arrive again.
        let image = self.rng.random_range(0..=self.node(node).last_image);
        let image = image.max(self.quorum.first_image);
        let clock = self.clock_of(node);
        let groups = self.new_group_host(node, clock);
        let options = self.journal_options;
        let secret = self.journal_rng.random();

        let state = self.node_mut(node);
        state.is_powered_off = false;
        state.disk.fail_syncs(0);
        let disk = Arc::new(open_journal(state.disk.clone(), options, secret).ok()?);
        let directory_state = DirectoryState::open(Arc::clone(&disk), state.boot(node)).ok()?;
        state.has_failed_sync = false;
        state.process_count += 1;

        let incarnation = Incarnation {
            start: directory_state.start(),
            random,
        };
        Some(Process {
            process_id: state.process_count,
            incarnation,
            directory: state.directory,
            disk,
            is_checkpointing: false,
            has_journal_failed: false,
            has_unreadable_log: false,
            directory_state,
            loop_count,
            replica_loops: loop_count.loops().map(|_| ReplicaLoop::default()).collect(),
            flushes: BTreeMap::new(),
            last_flush: 0,
            replicas: BTreeMap::new(),
            kept_epochs: Default::default(),
            damaged: Vec::new(),
            image,
            epoch: None,
            next_sequence: 0,
            isr_changes: Vec::new(),
            proposals: BTreeMap::new(),
            controller_contact: clock,
            timekeeper: Timekeeper::new(self.plan.timing.session_timeout),
            early_answers: VecDeque::new(),
            pulses: new_pulses(node, incarnation, clock),
            wants_shutdown: false,
            is_paused: false,
            stash: VecDeque::new(),
            known_election: Default::default(),
            session: None,
            controller: None,
            groups,
        })
    }

    fn recover_logs(
        &self,
        node: NodeId,
        directory: &DirectoryState<NodeDisk>,
    ) -> Result<Recovery<NodeDisk>, LogError> {
        let partitions = directory.partitions()?;
        let options = self.log_options(&TopicSettings::default());

        // A start trusts what was on the disk (S20). This stands for an earlier process in which a reader has found the
        // flipped bit, so that this start repairs the log.
        if self.node(node).has_flipped_bit {
            for partition in &partitions {
                let disk = Arc::clone(directory.dir());
                let cx = directory.recovery_context(&partition.id);
                if let Ok((log, report)) = PartitionLog::open(disk, &partition.path, options, cx)
                    && report.damaged.is_none()
                    && let Err(error) = read_through(&log)
                {
                    log.mark_damaged(&error.to_string())?;
                }
            }
        }

        let state = self.node(node);
        for partition in &partitions {
            if state.unreadable_log == Some(partition.id) {
                state.disk.fail_reads_in(&partition.path);
            }
        }
        let recovery = Recovery::run(directory, partitions, options, || {});
        state.disk.allow_reads();
        recovery
    }

    /// Records that opening a log has found damage, which is a violation unless a fault can have caused it.
    pub(super) fn record_damage(&mut self, node: NodeId, id: TopicPartition, why: &str) {
        note!(
            self,
            Some(id),
            "node {node} finds its replica damaged: {why}"
        );
        self.counts.damaged += 1;
        if let Some(monitor) = self.partitions.get_mut(&id) {
            monitor.damaged = true;
        }

        // An unreadable log gets no damage mark, so it does not excuse a report by the next start.
        if self.node(node).unreadable_log == Some(id) {
            return;
        }
        if !self.may_be_damaged(node, id) {
            let why = format!("recovery of node {node} claims damage: {why}");
            self.report_violation(Some(id), why);
        }
        self.damage_marks.insert((node, id));
    }

    /// Whether a fault can have damaged a log. Each start finds the damage again until the quorum has heard of it.
    fn may_be_damaged(&self, node: NodeId, id: TopicPartition) -> bool {
        let state = self.node(node);
        state.has_flipped_bit
            || state.may_have_damage_mark
            || state.unread_damage == Some(id)
            || self.damage_marks.contains(&(node, id))
    }
}
