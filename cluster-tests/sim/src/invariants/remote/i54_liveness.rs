//! I54: once faults stop, all committed records are uploaded, and retention applies. Once the log start has passed them
//! all, the store has none of their objects, including those of dropped plans and late writes.
//!
//! Not verified: partitions without a working leader, and the folders of deleted topics, which the controller empties.

use quorate_replication::ReadView;
use quorate_types::{NodeId, Offset, TopicPartition};

use crate::invariants::checker::Violation;
use crate::world::World;

const NAME: &str = "I54 uploads and deletions complete";

/// The leaders of remote logs in the latest image that have no permanent fault, with their states.
pub(crate) fn working_leaders(world: &World) -> Vec<(TopicPartition, NodeId, ReadView)> {
    let image = world.quorum.latest();
    let leaders = image.store().logs.keys().filter_map(|id| {
        let node = image
            .partition(id)?
            .leader
            .filter(|node| world.is_healthy(*node))?;
        let view = world.published(node, *id)?.view;
        Some((*id, node, view))
    });
    leaders.collect()
}

/// The first partition with committed records that are not uploaded.
pub(crate) fn pending_upload(world: &World) -> Option<Violation> {
    working_leaders(world)
        .into_iter()
        .find_map(|(id, _, view)| {
            let remote = world.quorum.latest().remote_log(&id)?;
            // Records wait for their transactions' markers, which too few in-sync replicas cannot commit.
            let end = if view.high_watermark == view.log_end {
                view.log_end
            } else {
                view.upload_end
            };
            let is_uploaded =
                remote.planned.is_empty() && remote.max_local_start().max(view.local_start) >= end;
            if is_uploaded {
                return None;
            }

            Some((
                Some(id),
                format!("{NAME}: {remote:?} does not reach {view:?}"),
            ))
        })
}

/// The first partition with objects that exceed a retention limit, or will do so by age.
pub(crate) fn unexpired_objects(world: &World) -> Option<Violation> {
    /// No object of a run is larger.
    const MAX_OBJECT_BYTES: u64 = 1_500;

    let image = world.quorum.latest();
    working_leaders(world).into_iter().find_map(|(id, ..)| {
        let remote = image.remote_log(&id)?;
        let retention = image.topic(id.topic_id)?.settings.retention();
        let expires = retention.ms.is_some();
        let is_too_large = retention
            .bytes
            .is_some_and(|limit| remote.size() > limit + MAX_OBJECT_BYTES);
        let is_due = is_too_large || (expires && !remote.numbers().is_empty());
        if !is_due {
            return None;
        }

        Some((
            Some(id),
            format!("{NAME}: {remote:?} exceeds {retention:?}"),
        ))
    })
}

/// The first partition whose image still has objects below the offset up to which its records are to be deleted.
pub(crate) fn undropped_objects(
    world: &World,
    ends: &[(TopicPartition, Offset)],
) -> Option<Violation> {
    working_leaders(world)
        .into_iter()
        .find_map(|(id, _, view)| {
            let (_, end) = ends.iter().find(|(other, _)| *other == id)?;
            // The log is shorter now if its replica had not yet acted on an unclean election (TS-20).
            let end = view.log_end.min(*end);
            let remote = world.quorum.latest().remote_log(&id)?;
            let is_dropped =
                remote.start >= end && (remote.numbers().is_empty() || remote.end() > remote.start);
            if is_dropped {
                return None;
            }

            let reason = format!(
                "{NAME}: the records below {end} are deleted, but the image has {remote:?}"
            );
            Some((Some(id), reason))
        })
}

/// The first object that is still in the store although its partition's image has none.
pub(crate) fn leftover_objects(world: &World) -> Option<Violation> {
    let run = world.remote.as_ref()?;
    working_leaders(world).into_iter().find_map(|(id, ..)| {
        let remote = world.quorum.latest().remote_log(&id)?;
        if !remote.numbers().is_empty() {
            return None;
        }

        let folders = &run.logs.get(&id)?.folders;
        let path = folders
            .iter()
            .flat_map(|folder| run.store.paths_in(folder))
            .find(|path| !run.store.is_foreign(path))?;
        Some((
            Some(id),
            format!("{NAME}: the store still has {path}: {remote:?}"),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::clock::ms;
    use crate::remote::state::REMOTE_SEEDS;
    use crate::trace::TraceMode;

    /// A cluster that has just started, and a partition whose leader has a remote log and no records.
    fn cluster_with_empty_log(seed: u64) -> Option<(World, TopicPartition)> {
        let mut world = World::new(seed, TraceMode::HashOnly);
        world.start_cluster();
        while working_leaders(&world).is_empty() && world.run_next_event(ms(1_000)) {}

        let (id, _, view) = working_leaders(&world).pop()?;
        (view.log_end == Offset::ZERO).then_some((world, id))
    }

    /// An unclean election can shorten a log after the deletion was requested (TS-20).
    #[test]
    fn no_deletion_is_expected_beyond_the_end_of_a_log() {
        let mut seeds = REMOTE_SEEDS.take(100);
        let (world, id) = seeds.find_map(cluster_with_empty_log).unwrap();

        assert_eq!(undropped_objects(&world, &[(id, Offset::new(10))]), None);
    }
}
