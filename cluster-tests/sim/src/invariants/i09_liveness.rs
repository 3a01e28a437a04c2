//! I9: within a bound of simulated time after faults stop, each partition with a running member of its
//! ISR or ELR has a leader, accepts writes if enough replicas run, and all running replicas are in sync
//! and equal. This also holds while one node stays down, cut off, with a disk that never syncs or with a
//! blocked replica loop; that node is then left out. Losses of unclean elections are reported (R7), and
//! replicas of deleted topics are set aside (R14).
//!
//! Not verified: partitions that have lost all members of ISR and ELR, how long writes were refused, and
//! two nodes that stay broken. Nor that losses are reported in full if a replica was also damaged, wiped
//! or without its unsynced records. Nor that compacted logs have the same batches after an unclean election; I23 compares
//! their last values then.

use std::collections::BTreeSet;

use quorate_metadata::Registration;
use quorate_types::{Durability, NodeId, TopicPartition};

use super::checker::Violation;
use crate::checks::monitor::PartitionMonitor;
use crate::checks::observation::{AckedBatch, ObservedReplica};
use crate::plan::PermanentFault;
use crate::world::World;

pub(crate) const NAME: &str = "I9 all is well once faults stop";

/// The first reason why the partitions have not converged yet.
pub(crate) fn why_not_converged(world: &World) -> Option<Violation> {
    for node in world.node_ids() {
        let well = world.plan.permanent_fault.node() != Some(node) && !world.node(node).is_lost;
        if well && let Some(why) = node_unsettled(world, node) {
            return Some((None, why));
        }
    }
    let partitions = world.partitions.iter();
    partitions
        .filter_map(|(id, monitor)| Some((Some(*id), partition_unsettled(world, *id, monitor)?)))
        .next()
}

fn node_unsettled(world: &World, node: NodeId) -> Option<String> {
    let Some(process) = world.process(node) else {
        return Some(format!("node {node} is down"));
    };
    let image = world.quorum.latest();
    let hosted = process.replicas.keys().copied();
    let listed = process.directory_state.hosted();
    let mut all = hosted.chain(listed);
    let stray = all.find(|id| {
        let registration = image.partition(id);
        !registration.is_some_and(|known| known.has_replica(node))
    });
    stray.map(|id| format!("node {node} has not set {id} aside"))
}

fn partition_unsettled(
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
    let electable = registration.isr.iter().chain(&registration.elr);
    if !electable.into_iter().any(|node| world.is_healthy(*node)) {
        return None;
    }
    let replicas = registration.replicas.iter().map(|replica| replica.node);
    let well: BTreeSet<NodeId> = replicas.filter(|node| world.is_healthy(*node)).collect();
    if let PermanentFault::DiskStalled(node) = world.plan.permanent_fault
        && registration.leader == Some(node)
        && world.clients.at_rest(id)
        && monitor
            .replicas
            .get(&node)
            .is_some_and(|replica| replica.flushed == replica.log_end)
    {
        // The stalled leader has nothing to flush; it will lose its role with the next batch.
        return None;
    }
    let minimum = registration.effective_min_isr(&topic.settings);
    if let PermanentFault::ReplicationCutOff(node) = world.plan.permanent_fault
        && registration.leader == Some(node)
        && (minimum == 1 || well.len() < minimum)
    {
        // The leader may accept writes alone, or no other could accept any.
        return None;
    }
    let Some(leader) = registration.leader.filter(|leader| well.contains(leader)) else {
        return Some(format!("no leader that can work: {registration:?}"));
    };
    let mut isr: BTreeSet<NodeId> = registration.isr.iter().copied().collect();
    if let PermanentFault::DiskStalled(node) = world.plan.permanent_fault {
        // The stalled replica may stay in the ISR if the topic does not wait for disks, or if its
        // disk has the whole log.
        let waits = topic.settings.durability == Durability::Fsync;
        let ends = |replica: &ObservedReplica| {
            replica.flushed == monitor.replicas.get(&leader).map_or(0, |s| s.log_end)
        };
        if !waits || monitor.replicas.get(&node).is_some_and(ends) {
            isr.remove(&node);
        }
    }
    if isr != well {
        return Some(format!("the ISR is not {well:?}: {registration:?}"));
    }
    let writable = well.len() >= minimum;
    if writable && !world.clients.at_rest(id) {
        return Some("a producer still waits for its answer".to_owned());
    }
    logs_unsettled(monitor, &well, writable, leader).or_else(|| {
        let all_back = world.plan.permanent_fault == PermanentFault::None && !monitor.damaged;
        (all_back && !monitor.may_lack_batches() && !monitor.may_have_unreported_loss)
            .then(|| unreported_loss(registration, monitor, leader))
            .flatten()
    })
}

fn logs_unsettled(
    monitor: &PartitionMonitor,
    well: &BTreeSet<NodeId>,
    writable: bool,
    leader: NodeId,
) -> Option<String> {
    let Some(first) = monitor.replicas.get(&leader) else {
        return Some(format!("node {leader} has no replica"));
    };
    let level = |replica: &ObservedReplica| {
        let from = replica.log_start.max(first.log_start);
        let kept = |held: &ObservedReplica| held.batches.partition_point(|batch| batch.end <= from);
        let same_batches = || replica.batches[kept(replica)..] == first.batches[kept(first)..];
        (monitor.may_lack_batches() || same_batches())
            && replica.log_end == first.log_end
            && replica.flushed == replica.log_end
            && (!writable || replica.high_watermark == replica.log_end)
    };
    for node in well {
        match monitor.replicas.get(node) {
            None => return Some(format!("node {node} has no replica")),
            Some(replica) if !level(replica) => {
                let positions = |replica: &ObservedReplica| {
                    (replica.log_end, replica.flushed, replica.high_watermark)
                };
                let what = (positions(replica), positions(first));
                let batch = replica
                    .batches
                    .iter()
                    .find(|batch| !first.batches.contains(batch));
                let other = first
                    .batches
                    .iter()
                    .find(|batch| !replica.batches.contains(batch));
                return Some(format!(
                    "nodes {node} and {leader} differ: {what:?}, {batch:?}, {other:?}"
                ));
            }
            Some(_) => {}
        }
    }
    None
}

/// R7: every acknowledged batch that is gone lies in a range that was reported as lost.
fn unreported_loss(
    registration: &Registration,
    monitor: &PartitionMonitor,
    leader: NodeId,
) -> Option<String> {
    let holder = monitor.replicas.get(&leader)?;
    let told = |election, base: u64, end: u64| {
        registration.losses.iter().any(|loss| {
            loss.epoch >= election
                && loss.from.get() <= base
                && loss.to.is_none_or(|to| to.get() >= end)
        })
    };
    let mut lost = monitor
        .doubtful
        .iter()
        .filter(|(_, acked)| acked.end > monitor.highest_log_start && !holder.holds(acked));
    // Records below the new leader's log start count as deleted by retention.
    let from = |acked: &AckedBatch| acked.base.max(holder.log_start);
    let untold = lost.find(|(election, acked)| {
        from(acked) < acked.end && !told(*election, from(acked), acked.end)
    });
    untold.map(|(election, acked)| {
        let losses = &registration.losses;
        format!("the election at {election} lost {acked:?}; told is {losses:?}")
    })
}
