//! I65: once the faults and the source's transactions have ended, every topic of the source has a mirror, and every partition
//! that has not failed reaches the source's end. The rounds then copy the last offsets and log starts, and all handovers are
//! reported. A mirror whose records the source has replaced, or whose topic is gone, must fail (LK-9, LK-10).
//!
//! Not verified: partitions that a permanent fault leaves without enough replicas, and the rounds that wait for them.

use quorate_metadata::{MetadataImage, MirrorState, Topic};
use quorate_types::TopicPartition;

use crate::checks::observation::ObservedReplica;
use crate::invariants::Violation;
use crate::invariants::links::oracle::lacks_nodes;
use crate::links::source::cluster::ModelPartition;
use crate::links::state::LinkRun;
use crate::world::World;

const NAME: &str = "I65 mirrors reach the source's end";

/// The first reason why the link has not converged yet.
pub(crate) fn pending_copy(world: &World) -> Option<Violation> {
    let run = world.link.as_deref()?;
    let image = world.quorum.latest();
    image.links().get(&run.name)?;

    let (id, reason) =
        missing_mirror(run, image).or_else(|| pending_partition(world, run, image))?;
    Some((id, format!("{NAME}: {reason}")))
}

fn missing_mirror(run: &LinkRun, image: &MetadataImage) -> Option<Violation> {
    let links = image.links();
    run.source.live_topics().find_map(|(_, origin)| {
        let is_complete = image.topic_by_name(&origin.name).is_some_and(|topic| {
            let is_active = links
                .mirror(topic.id)
                .is_some_and(|it| it.state == MirrorState::Copying)
                && links
                    .partitions_of(topic.id)
                    .any(|(_, it)| it.failure.is_none());
            !is_active || topic.partitions as usize >= origin.partitions.len()
        });
        (!is_complete && !lacks_nodes(image))
            .then(|| (None, format!("topic {} lacks partitions", origin.name)))
    })
}

/// The leader of a partition that has enough healthy replicas to commit records.
fn healthy_leader<'a>(
    world: &'a World,
    topic: &Topic,
    id: TopicPartition,
) -> Option<&'a ObservedReplica> {
    let registration = world.quorum.latest().partition(&id)?;
    let leader = registration
        .leader
        .filter(|leader| world.is_healthy(*leader))?;
    let healthy_count = registration
        .isr
        .iter()
        .filter(|node| world.is_healthy(**node))
        .count();
    let replica = world.partitions.get(&id)?.replicas.get(&leader)?;
    (healthy_count >= registration.effective_min_isr(&topic.settings)).then_some(replica)
}

fn pending_partition(world: &World, run: &LinkRun, image: &MetadataImage) -> Option<Violation> {
    let links = image.links();
    let mut pending_round = None;
    let mut can_complete_rounds = true;

    for (topic_id, mirror) in links.mirrors_of(&run.name) {
        let topic = image.topic(topic_id)?;
        for (id, partition) in links.partitions_of(topic_id) {
            let leader = healthy_leader(world, topic, id);
            if mirror.state != MirrorState::Copying {
                if leader.is_some() && partition.handover.is_none() {
                    return Some((Some(id), "the handover is not reported".to_owned()));
                }
                continue;
            }
            if partition.failure.is_some() {
                continue;
            }

            let key = run
                .oracle
                .origin(&id)
                .filter(|key| run.source.is_live(key.0));
            let Some(origin) = key.and_then(|key| run.source.partition(key)) else {
                return Some((
                    Some(id),
                    "the source's topic is gone, but the mirror has not failed".to_owned(),
                ));
            };
            let Some(leader) = leader else {
                can_complete_rounds = false;
                continue;
            };

            if let Some(reason) = pending_records(world, run, id, origin, leader) {
                return Some((Some(id), reason));
            }
            pending_round = pending_round.or_else(|| {
                let reason = if partition.behind_since.is_some() {
                    "the partition is left out".to_owned()
                } else if leader.client_log_start < origin.log.start {
                    format!("the log starts below {}", origin.log.start)
                } else {
                    let now = run.source.history.now;
                    let mut groups = run
                        .source
                        .groups()
                        .filter(|it| !run.oracle.moved_groups.contains(*it));
                    groups.find_map(|group| {
                        run.oracle
                            .find_uncopied_commit(&run.source, image, group, id, now)
                    })?
                };
                Some((Some(id), reason))
            });
        }
    }
    pending_round.filter(|_| can_complete_rounds)
}

fn pending_records(
    world: &World,
    run: &LinkRun,
    id: TopicPartition,
    origin: &ModelPartition,
    leader: &ObservedReplica,
) -> Option<String> {
    let end = origin.log.end;
    if leader.high_watermark != end || leader.log_end != end {
        return Some(format!(
            "the mirror ends at {}, and the source at {end}",
            leader.high_watermark
        ));
    }

    let monitor = &run.oracle.partitions[&id];
    if !monitor.has_one_history(&run.source) && world.partitions[&id].unclean.is_some() {
        return None;
    }
    let node = world.quorum.latest().partition(&id)?.leader?;
    monitor.difference_from(&run.source, &origin.log, node, leader.client_log_start..end)
}
