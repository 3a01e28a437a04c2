//! R18: a client that follows the protocol never gets an answer that makes it give up.
//!
//! - No consumer is told to go back, which would decrease its group's offsets (I12).
//! - No producer is told that its batch does not follow the acknowledged ones.
//! - No member is told during its session that it is unknown.
//!
//! Not verified: clients that an unclean election or retention has affected, and members that ever had to revoke a
//! partition.

use std::sync::Arc;

use quorate_metadata::MetadataImage;
use quorate_types::{NodeId, TopicPartition};

use crate::checks::observation::FinalAnswer;
use crate::invariants::checker::Violation;
use crate::world::World;

const NAME: &str = "R18 final answers";

/// # Errors
/// The answer is not justified.
pub(crate) fn check(world: &World, node: NodeId, answer: &FinalAnswer) -> Result<(), Violation> {
    let is_intact = |id: &TopicPartition, next: u64| {
        let monitor = world.partitions.get(id);
        monitor
            .is_some_and(|monitor| monitor.unclean.is_none() && monitor.highest_log_start <= next)
    };
    match answer {
        FinalAnswer::Reader {
            id,
            position,
            resume_at,
        } => {
            let next = position.offset;
            if *resume_at >= next || !is_intact(id, next.get()) {
                return Ok(());
            }
            let reason = format!(
                "{NAME}: node {node} tells a consumer that has read up to {next} to resume at {resume_at}"
            );
            Err((Some(*id), reason))
        }
        FinalAnswer::Producer {
            client,
            batch_id,
            reason,
        } => {
            let producer = &world.clients.producers[*client];
            if !producer.waits_for(*batch_id) || !is_intact(&producer.partition, 0) {
                return Ok(());
            }
            let message = format!(
                "{NAME}: node {node} refuses batch {batch_id} of client {client}: {reason}"
            );
            Err((Some(producer.partition), message))
        }
        FinalAnswer::Member { group, member } => {
            let member_in = |image: &MetadataImage| {
                let stored = image.consumer_members(group);
                stored
                    .and_then(|members| members.members.get(member))
                    .cloned()
            };
            let is_member = member_in(world.quorum.latest()).is_some();

            // A member that had to give up a partition may have been removed because it was too late.
            let had_to_revoke = |image: &Arc<MetadataImage>| {
                member_in(image).is_some_and(|member| member.revoking().next().is_some())
            };
            let must_stay = is_member && !world.quorum.images.iter().any(had_to_revoke);
            let slots = world.groups.iter().flat_map(|groups| &groups.slots);
            let mut in_session = slots.filter(|slot| slot.in_session(world.now));
            if !must_stay || !in_session.any(|slot| slot.core.id() == member) {
                return Ok(());
            }

            let reason =
                format!("{NAME}: node {node} tells member {member} of {group} that it is unknown");
            Err((None, reason))
        }
    }
}
