//! I9: the cluster converges within a bounded simulated time after the faults stop.
//!
//! Each partition with a running member in its ISR or ELR then has a leader, and accepts writes if enough replicas are
//! running. All running replicas are in sync and equal. The losses of unclean elections are reported (R7), and the
//! replicas of deleted topics are set aside (R14). This also holds while one node has a permanent fault, in which case
//! that node is ignored.
//!
//! Not verified:
//!
//! - partitions that have lost all members of their ISR and ELR, and two nodes with permanent faults;
//! - how long writes were refused;
//! - that losses are fully reported if a replica was also damaged or wiped, or has lost its unsynced records;
//! - that compacted logs have the same batches after an unclean election. I23 compares their latest values instead.

use std::collections::BTreeSet;

use quorate_metadata::Registration;
use quorate_types::{Durability, NodeId, TopicPartition};

use super::checker::Violation;
use crate::checks::monitor::PartitionMonitor;
use crate::checks::observation::{AckedBatch, ObservedReplica};
use crate::plan::PermanentFault;
use crate::world::World;

pub(crate) const NAME: &str = "I9 the cluster converges once faults stop";

/// The first reason why the partitions have not converged yet.
pub(crate) fn why_not_converged(world: &World) -> Option<Violation> {
    for node in world.node_ids() {
        let is_healthy =
            world.plan.permanent_fault.node() != Some(node) && !world.node(node).is_lost;
        if is_healthy && let Some(reason) = why_node_not_converged(world, node) {
            return Some((None, reason));
        }
    }

    let mut partitions = world.partitions.iter();
    partitions.find_map(|(id, monitor)| {
        let reason = why_partition_not_converged(world, *id, monitor)?;
        Some((Some(*id), reason))
    })
}

fn why_node_not_converged(world: &World, node: NodeId) -> Option<String> {
    let Some(process) = world.process(node) else {
        return Some(format!("node {node} is down"));
    };

    let image = world.quorum.latest();
    let hosted = process.replicas.keys().copied();
    let listed = process.directory_state.hosted();
    let mut partitions = hosted.chain(listed);
    let stray_partition = partitions.find(|id| {
        let registration = image.partition(id);
        !registration.is_some_and(|registration| registration.has_replica(node))
    });
    stray_partition.map(|id| format!("node {node} has not set {id} aside"))
}

fn why_partition_not_converged(
    world: &World,
    id: TopicPartition,
    monitor: &PartitionMonitor,
) -> Option<String> {
    let image = world.quorum.latest();
    let Some(registration) = image.partition(&id) else {
        return Some("there is no registration".to_owned());
    };
    let topic = image.topic(id.topic_id)?;
    if registration.election.is_some() && registration.nodes().any(|node| world.is_healthy(node)) {
        return Some(format!(
            "the election by report does not end: {registration:?}"
        ));
    }

    let mut electable = registration.isr.iter().chain(&registration.elr);
    if !electable.any(|node| world.is_healthy(*node)) {
        return None;
    }

    let replicas = registration.replicas.iter().map(|replica| replica.node);
    let healthy_nodes: BTreeSet<NodeId> = replicas.filter(|node| world.is_healthy(*node)).collect();
    if let PermanentFault::DiskStalled(node) = world.plan.permanent_fault
        && registration.leader == Some(node)
        && world.clients.are_producers_idle(id)
        && monitor
            .replicas
            .get(&node)
            .is_some_and(|replica| replica.flushed == replica.log_end)
    {
        // The stalled leader has nothing to flush; it will lose its role with the next batch.
        return None;
    }

    let min_isr = registration.effective_min_isr(&topic.settings);
    if let PermanentFault::ReplicationCutOff(node) = world.plan.permanent_fault
        && registration.leader == Some(node)
        && (min_isr == 1 || healthy_nodes.len() < min_isr)
    {
        // The leader may accept writes alone, or no other could accept any.
        return None;
    }
    let Some(leader) = registration
        .leader
        .filter(|leader| healthy_nodes.contains(leader))
    else {
        return Some(format!("there is no healthy leader: {registration:?}"));
    };

    let mut isr: BTreeSet<NodeId> = registration.isr.iter().copied().collect();
    if let PermanentFault::DiskStalled(node) = world.plan.permanent_fault {
        // The stalled replica may stay in the ISR if the topic does not wait for disks, or if its
        // disk has the whole log.
        let waits_for_fsync = topic.settings.durability == Durability::Fsync;
        let has_flushed_all = |replica: &ObservedReplica| {
            replica.flushed
                == monitor
                    .replicas
                    .get(&leader)
                    .map_or(0, |leader| leader.log_end)
        };
        if !waits_for_fsync || monitor.replicas.get(&node).is_some_and(has_flushed_all) {
            isr.remove(&node);
        }
    }

    if isr != healthy_nodes {
        return Some(format!(
            "the ISR is not {healthy_nodes:?}: {registration:?}"
        ));
    }
    let is_writable = healthy_nodes.len() >= min_isr;
    if is_writable && !world.clients.are_producers_idle(id) {
        return Some("a producer still waits for its answer".to_owned());
    }

    if let Some(reason) = why_logs_not_converged(monitor, &healthy_nodes, is_writable, leader) {
        return Some(reason);
    }

    let are_losses_known = world.plan.permanent_fault == PermanentFault::None
        && !monitor.damaged
        && !monitor.may_lack_batches()
        && !monitor.may_have_unreported_loss;
    if are_losses_known {
        unreported_loss(registration, monitor, leader)
    } else {
        None
    }
}

fn why_logs_not_converged(
    monitor: &PartitionMonitor,
    healthy_nodes: &BTreeSet<NodeId>,
    is_writable: bool,
    leader: NodeId,
) -> Option<String> {
    let Some(leader_replica) = monitor.replicas.get(&leader) else {
        return Some(format!("node {leader} has no replica"));
    };

    let is_caught_up = |replica: &ObservedReplica| {
        let from = replica.log_start.max(leader_replica.log_start);
        let first_common_index =
            |replica: &ObservedReplica| replica.batches.partition_point(|batch| batch.end <= from);
        let has_same_batches = || {
            replica.batches[first_common_index(replica)..]
                == leader_replica.batches[first_common_index(leader_replica)..]
        };
        (monitor.may_lack_batches() || has_same_batches())
            && replica.log_end == leader_replica.log_end
            && replica.flushed == replica.log_end
            && (!is_writable || replica.high_watermark == replica.log_end)
    };

    for node in healthy_nodes {
        match monitor.replicas.get(node) {
            None => return Some(format!("node {node} has no replica")),
            Some(replica) if !is_caught_up(replica) => {
                let positions = |replica: &ObservedReplica| {
                    (replica.log_end, replica.flushed, replica.high_watermark)
                };
                let ends = (positions(replica), positions(leader_replica));
                let batch = replica
                    .batches
                    .iter()
                    .find(|batch| !leader_replica.batches.contains(batch));
                let leader_batch = leader_replica
                    .batches
                    .iter()
                    .find(|batch| !replica.batches.contains(batch));
                return Some(format!(
                    "nodes {node} and {leader} differ: {ends:?}, {batch:?}, {leader_batch:?}"
                ));
            }
            Some(_) => {}
        }
    }
    None
}

/// Finds an acknowledged batch that is gone, but is not in a range that was reported as lost (R7).
fn unreported_loss(
    registration: &Registration,
    monitor: &PartitionMonitor,
    leader: NodeId,
) -> Option<String> {
    let leader_replica = monitor.replicas.get(&leader)?;
    let is_reported = |election, base: u64, end: u64| {
        registration.losses.iter().any(|loss| {
            loss.epoch >= election
                && loss.from.get() <= base
                && loss.to.is_none_or(|to| to.get() >= end)
        })
    };
    let mut lost = monitor
        .doubtful
        .iter()
        .filter(|(_, acked)| acked.end > monitor.highest_log_start && !leader_replica.holds(acked));

    // Records below the new leader's log start count as deleted by retention.
    let from = |acked: &AckedBatch| acked.base.max(leader_replica.log_start);
    let unreported = lost.find(|(election, acked)| {
        from(acked) < acked.end && !is_reported(*election, from(acked), acked.end)
    });
    unreported.map(|(election, acked)| {
        let losses = &registration.losses;
        format!("the election at {election} lost {acked:?}; the reported losses are {losses:?}")
    })
}
