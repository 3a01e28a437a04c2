//! R18: a client that follows the protocol never gets an answer that makes it give up. No reader hears
//! that it must go back, which would let its group's offsets fall (I12). No producer
//! hears that its batch does not follow the acknowledged ones. No member in its session hears that it is
//! unknown.
//!
//! Not verified: clients that an unclean election or retention has affected, and members that ever had
//! to give up a partition.

use std::sync::Arc;

use quorate_metadata::MetadataImage;
use quorate_types::{NodeId, TopicPartition};

use crate::checks::observation::FinalAnswer;
use crate::invariants::checker::Violation;
use crate::world::World;

const NAME: &str = "R18 final answers";

/// # Errors
/// The client does not deserve this answer.
pub(crate) fn check(world: &World, node: NodeId, answer: &FinalAnswer) -> Result<(), Violation> {
    let is_whole = |id: &TopicPartition, next: u64| {
        let monitor = world.partitions.get(id);
        monitor.is_some_and(|known| known.unclean.is_none() && known.highest_log_start <= next)
    };
    match answer {
        FinalAnswer::Reader {
            id,
            position,
            resume_at,
        } => {
            let next = position.offset;
            if *resume_at >= next || !is_whole(id, next.get()) {
                return Ok(());
            }
            let why = format!(
                "{NAME}: node {node} tells a reader that has read up to {next} to read on at {resume_at}"
            );
            Err((Some(*id), why))
        }
        FinalAnswer::Producer {
            client,
            batch_id,
            why,
        } => {
            let producer = &world.clients.producers[*client];
            if !producer.waits_for(*batch_id) || !is_whole(&producer.to, 0) {
                return Ok(());
            }
            let message =
                format!("{NAME}: node {node} refuses batch {batch_id} of client {client}: {why}");
            Err((Some(producer.to), message))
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
            let had_to_give_up = |image: &Arc<MetadataImage>| {
                member_in(image).is_some_and(|member| member.revoking().next().is_some())
            };
            let stays = is_member && !world.quorum.images.iter().any(had_to_give_up);
            let seats = world.groups.iter().flat_map(|groups| &groups.seats);
            let mut in_session = seats.filter(|seat| seat.in_session(world.now));
            if !stays || !in_session.any(|seat| seat.core.id() == member) {
                return Ok(());
            }
            let why =
                format!("{NAME}: node {node} tells member {member} of {group} that it is none");
            Err((None, why))
        }
    }
}
