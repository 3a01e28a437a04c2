//! Converts a running classic group into one whose partitions the coordinator assigns (G9).
//!
//! Invariant: after the conversion, each member owns every partition that it may still be reading.

use std::collections::BTreeSet;

use quorate_metadata::{
    ClassicChange, ClassicMember, ClassicMembers, ConsumerMembers, MemberChange, MemberProfile,
    MemberProtocol, MetadataImage,
};
use quorate_types::{Assignor, Bug, MemberId, TopicName, is_injected};

use super::consumer_protocol::{CONSUMER, MemberAssignment, Subscription, existing_partitions};
use super::{ClassicContext, ClassicState};
use crate::events::GroupError;
use crate::subscription::SubscriptionSize;

/// The assignor of Kafka Streams, which assigns tasks and not only partitions.
const STREAMS_ASSIGNOR: &str = "stream";
/// The assignors that come with Kafka's clients. They work without the user data of an assignment, into which librdkafka
/// copies that of the subscription.
const STANDARD_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];
/// The maximum length in bytes of an assignor's name, which is stored with every member.
const MAX_ASSIGNOR_NAME: usize = 255;
/// The maximum size of a conversion, which is a single entry of the metadata log.
const MAX_CONVERSION_BYTES: usize = 8 << 20;

const CUSTOM_ASSIGNOR: &str = "its members use a custom assignor, as those of Kafka Streams do";
const UNREADABLE: &str = "the subscription or assignment of a member has an unknown format";

impl ClassicState {
    /// Returns the change that converts the group, or `None` if the group is not at rest. During a rebalance, the image
    /// still has members that have left, and does not show what the others read.
    ///
    /// # Errors
    /// [`GroupError::NotConvertible`], [`GroupError::GroupFull`], or the limit for which the quorum refused the last attempt.
    pub(crate) fn conversion(
        &mut self,
        cx: &ClassicContext<'_>,
        image: &MetadataImage,
    ) -> Result<Option<ClassicChange>, GroupError> {
        let Some(members) = cx.members() else {
            return Ok(None);
        };
        if members.protocol_type != CONSUMER {
            let reason = "its members are not consumers but, for example, Kafka Connect workers";
            return Err(GroupError::NotConvertible(reason));
        }
        if members.protocol == STREAMS_ASSIGNOR {
            return Err(GroupError::NotConvertible(CUSTOM_ASSIGNOR));
        }
        if members.members.len() > cx.timing.max_members {
            return Err(GroupError::GroupFull(members.members.len()));
        }
        match &self.conversion_error {
            Some(error @ GroupError::NotConvertible(_)) => return Err(error.clone()),
            Some(GroupError::Undecided) => return Ok(None),
            // A limit may have room at the next attempt.
            _ => self.conversion_error.take().map_or(Ok(()), Err)?,
        }

        let is_at_rest = members.is_assigned
            && self.joining.is_none()
            && self.replacement.is_none()
            && self.in_flight.is_none()
            && self.not_before <= cx.now;
        if !is_at_rest {
            return Ok(None);
        }

        let change = convert(image, members).map_err(GroupError::NotConvertible);
        self.conversion_error = match &change {
            Ok(Some(_)) => None,
            Ok(None) => Some(GroupError::Undecided),
            Err(error) => Some(error.clone()),
        };
        change
    }

    /// The members of the converted group that left or expired while the conversion was being decided.
    pub(crate) fn departed_members<'a>(
        &'a self,
        generation: &'a ClassicMembers,
        converted: &'a ConsumerMembers,
    ) -> impl Iterator<Item = &'a MemberId> {
        let members = generation.members.keys();
        members.filter(|id| converted.members.contains_key(*id) && !self.sessions.contains_key(*id))
    }
}

/// Builds the conversion of a generation that has its assignments, or says why there is none. Returns `None` if that has to
/// wait for the next generation.
fn convert(
    image: &MetadataImage,
    classic: &ClassicMembers,
) -> Result<Option<ClassicChange>, &'static str> {
    let mut partitions_with_owner = BTreeSet::new();
    let mut members = Vec::new();
    for (id, member) in &classic.members {
        let subscription = Subscription::parse(&member.metadata).ok_or(UNREADABLE)?;
        let assignment = MemberAssignment::parse(&member.assignment).ok_or(UNREADABLE)?;
        if !assignment.user_data.is_empty() && !STANDARD_ASSIGNORS.contains(&&*classic.protocol) {
            return Err(CUSTOM_ASSIGNOR);
        }

        let mut change = MemberChange::of(id.clone());
        change.profile = Some(member_profile(member, &classic.protocol, &subscription)?);
        for partition in existing_partitions(image, &assignment.partitions) {
            if !partitions_with_owner.insert(partition) {
                return Err("a partition is assigned to two members");
            }
            change.assign.push(partition);
        }
        members.push((change, subscription));
    }

    // Between the two rounds of a cooperative rebalance, a partition that is moving is assigned to nobody, but its
    // previous owner may still be reading it.
    let mut changes = Vec::new();
    let mut moving = BTreeSet::new();
    for (mut change, subscription) in members {
        if !is_injected(Bug::ConversionForgetsOwned) {
            let owned = existing_partitions(image, &subscription.owned);
            change.revoke = owned.difference(&partitions_with_owner).copied().collect();
        }
        // A member that has missed a generation may list another member's partition. Only one of them could own it, so
        // wait until both have given it up and rejoined.
        if !change
            .revoke
            .iter()
            .all(|partition| moving.insert(*partition))
        {
            return Ok(None);
        }
        changes.push(change);
    }

    let change = ClassicChange::Conversion(changes);
    if change.size() > MAX_CONVERSION_BYTES {
        return Err("its subscriptions and assignments are too large");
    }
    Ok(Some(change))
}

/// Builds the profile of a classic member that prefers `assignor`, or says why the coordinator cannot assign its partitions.
pub(crate) fn member_profile(
    member: &ClassicMember,
    assignor: &str,
    subscription: &Subscription<'_>,
) -> Result<MemberProfile, &'static str> {
    if assignor == STREAMS_ASSIGNOR || assignor.len() > MAX_ASSIGNOR_NAME {
        return Err(CUSTOM_ASSIGNOR);
    }

    // A topic with an illegal name cannot exist.
    let names = subscription.topics.iter();
    let topics: BTreeSet<TopicName> = names.flat_map(|name| TopicName::new(name)).collect();
    SubscriptionSize::of(&topics).map_err(|_| "a member subscribes to too many topics")?;

    Ok(MemberProfile {
        instance: member.instance.clone(),
        client_id: member.client_id.clone(),
        client_host: member.client_host.clone(),
        topics,
        session_timeout_ms: member.session_timeout_ms,
        rebalance_timeout_ms: member.rebalance_timeout_ms,
        assignor: Assignor::from_name(assignor).unwrap_or_default(),
        protocol: MemberProtocol::Classic {
            assignor: assignor.to_owned(),
        },
        pattern: None,
        is_away: false,
        is_worker: false,
        assignment_checksum: None,
    })
}
