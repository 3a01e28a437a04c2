//! Completes the heartbeats of Kafka's clients (G1 to G3).
//!
//! The coordinator expects every heartbeat to carry the member's subscription and all partitions that it may be reading.
//! Kafka's clients send each field once per connection, and report their partitions only after they have acted on a new
//! assignment. A connection therefore keeps a [`Completion`] for each of its members.
//!
//! Invariant: a completed heartbeat lists every partition that the client may be reading or may still start to read.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_metadata::{MemberProfile, MemberProtocol, Tenant};
use quorate_types::{
    Assignor, Bug, GroupEpoch, GroupId, InstanceId, MemberId, TopicName, TopicPartition,
    is_injected,
};

use crate::events::{Answer, GroupError, Heartbeat, Leave};
use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};
use crate::timing::milliseconds;

/// A ConsumerGroupHeartbeat request (KIP-848). A field that is `None` has not changed since the last request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartialHeartbeat {
    /// The member epoch that the member knows; 0 to join. Ignored if the member leaves.
    pub epoch: GroupEpoch,
    /// Whether the member leaves.
    pub leave: Leave,
    /// The instance ID of a static member.
    pub instance: Option<InstanceId>,
    /// How long the member may take to revoke a partition.
    pub rebalance_timeout: Option<Duration>,
    /// The topics that the member subscribes to by name.
    pub topics: Option<BTreeSet<TopicName>>,
    /// The regular expression that the member subscribes to. An empty one removes the previous one.
    pub pattern: Option<String>,
    /// The assignor that the member prefers.
    pub assignor: Option<Assignor>,
    /// The partitions that the member reads.
    pub owned: Option<BTreeSet<TopicPartition>>,
}

impl PartialHeartbeat {
    /// Whether the request carries the member's whole state, as it does to join and after an error.
    fn is_full(&self) -> bool {
        self.rebalance_timeout.is_some()
            && (self.topics.is_some() || self.pattern.is_some())
            && (self.owned.is_some() || self.epoch == GroupEpoch::ZERO)
    }
}

/// The parts of a heartbeat that come from the connection and from the group's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeartbeatSender {
    /// The group ID.
    pub group: GroupId,
    /// The member ID.
    pub member: MemberId,
    /// The client ID, for display only.
    pub client_id: String,
    /// The client's address, for display only.
    pub client_host: String,
    /// The user to whom the group is charged.
    pub tenant: Tenant,
    /// The group's session timeout.
    pub session_timeout: Duration,
    /// The group's heartbeat interval.
    pub heartbeat_interval: Duration,
    /// Whether the request is a ShareGroupHeartbeat (Q1).
    pub is_worker: bool,
}

/// The fields of a member's profile that its client sends.
#[derive(Debug, Clone, Default)]
struct ClientFields {
    instance: Option<InstanceId>,
    rebalance_timeout: Duration,
    topics: BTreeSet<TopicName>,
    pattern: Option<String>,
    assignor: Assignor,
}

/// What one connection knows about one member.
///
/// For each request, call [`Self::on_request`], pass [`Self::heartbeat`] to the coordinator, and call [`Self::on_answer`]
/// if that succeeds.
#[derive(Debug, Clone, Default)]
pub struct Completion {
    /// `None` until the client has sent a full request on this connection.
    fields: Option<ClientFields>,
    /// Whether the client has been asked for a full request.
    has_requested_all: bool,
    /// The epoch of the last request that was not a leave.
    request_epoch: GroupEpoch,
    leave: Leave,
    has_reported: bool,
    /// Whether a full request has not been answered yet.
    owes_assignment: bool,
    /// The partitions that the client may be reading or may still start to read.
    owned: BTreeSet<TopicPartition>,
    answer_epoch: GroupEpoch,
    answer_assignment: Vec<TopicPartition>,
    /// Whether the last answer had a new assignment but no new epoch, so that only a report shows that it has arrived.
    has_unconfirmed_assignment: bool,
}

impl Completion {
    /// Whether a partial request on another connection may continue this state. It must show that the client knows the last
    /// assignment, because the response may have been lost with the old connection (G2).
    pub fn is_continued_by(&self, request: &PartialHeartbeat) -> bool {
        let reports_assignment = request
            .owned
            .as_ref()
            .is_some_and(|owned| *owned == self.answer_assignment.iter().copied().collect());
        self.fields.is_some()
            && !request.is_full()
            && request.epoch == self.answer_epoch
            && (reports_assignment || !self.has_unconfirmed_assignment)
    }

    /// Records a request.
    ///
    /// # Errors
    /// [`GroupError::Invalid`] if a member joins without a subscription. [`GroupError::Incomplete`] for the first partial
    /// request of a member that has sent no full one, which makes clients send everything (G2).
    pub fn on_request(&mut self, request: PartialHeartbeat) -> Result<(), GroupError> {
        self.leave = request.leave;
        if request.leave != Leave::None {
            return Ok(());
        }

        let is_full = request.is_full();
        if request.epoch == GroupEpoch::ZERO {
            if !is_full {
                let message =
                    "a joining member must specify its subscription and its rebalance timeout";
                return Err(GroupError::Invalid(message.to_owned()));
            }
            // A member that joins has given up all partitions, and has forgotten all earlier responses.
            *self = Self::default();
        }
        if is_full {
            self.fields = Some(ClientFields::default());
            self.owes_assignment = true;
        }
        self.request_epoch = request.epoch;
        self.has_reported = request.owned.is_some();

        let Some(fields) = &mut self.fields else {
            let is_first = !std::mem::replace(&mut self.has_requested_all, true);
            return if is_first {
                Err(GroupError::Incomplete)
            } else {
                Ok(())
            };
        };
        if let Some(instance) = request.instance {
            fields.instance = Some(instance);
        }
        if let Some(timeout) = request.rebalance_timeout {
            fields.rebalance_timeout = timeout;
        }
        if let Some(topics) = request.topics {
            fields.topics = topics;
        }
        if let Some(pattern) = request.pattern {
            fields.pattern = (!pattern.is_empty()).then_some(pattern);
        }
        if let Some(assignor) = request.assignor {
            fields.assignor = assignor;
        }

        if let Some(owned) = request.owned
            && request.epoch != GroupEpoch::ZERO
        {
            self.owned = owned;
            // The report may acknowledge an older assignment, while the client is about to act on the last one.
            if !is_injected(Bug::OwnedWithoutLastAnswer) {
                self.owned.extend(&self.answer_assignment);
            }
        }
        Ok(())
    }

    /// The last request as a heartbeat for the coordinator. If its profile has a pattern, the caller must add the matching
    /// topics. It has no profile if the member leaves, or if the heartbeat only extends the session (G2).
    pub fn heartbeat(&self, sender: HeartbeatSender) -> Heartbeat {
        let mut heartbeat = Heartbeat {
            group: sender.group,
            member: sender.member,
            epoch: self.request_epoch,
            owned: BTreeSet::new(),
            in_use: BTreeSet::new(),
            profile: None,
            leave: self.leave,
            wait: Duration::ZERO,
            tenant: sender.tenant,
        };
        if self.leave != Leave::None {
            heartbeat.epoch = self.answer_epoch;
            return heartbeat;
        }
        if !self.has_reported && is_injected(Bug::NullReleasesNothing) {
            return heartbeat;
        }

        heartbeat.owned.clone_from(&self.owned);
        heartbeat.profile = self.fields.as_ref().map(|fields| MemberProfile {
            instance: fields.instance.clone(),
            client_id: sender.client_id,
            client_host: sender.client_host,
            topics: fields.topics.clone(),
            session_timeout_ms: milliseconds(sender.session_timeout),
            // The member hears of a revocation up to one interval after the coordinator has started the timer.
            rebalance_timeout_ms: milliseconds(
                fields.rebalance_timeout + sender.heartbeat_interval,
            ),
            assignor: fields.assignor,
            protocol: MemberProtocol::Consumer,
            pattern: fields.pattern.clone(),
            is_away: false,
            is_worker: sender.is_worker,
            assignment_checksum: None,
        });
        heartbeat
    }

    /// Records the coordinator's answer to a member that stays, and returns whether the response must carry the
    /// assignment (G3).
    pub fn on_answer(&mut self, answer: &Answer) -> bool {
        // A client loses nothing with a response that repeats what it has reported.
        let is_redundant = self.has_reported && self.owned.iter().eq(&answer.assigned);
        let has_changed = answer.epoch != self.answer_epoch
            || answer.epoch != self.request_epoch
            || answer.assigned != self.answer_assignment;
        if has_changed {
            self.answer_epoch = answer.epoch;
            self.answer_assignment.clone_from(&answer.assigned);
            self.owned.extend(&answer.assigned);
        }

        let has_assignment = std::mem::take(&mut self.owes_assignment) || has_changed;
        self.has_unconfirmed_assignment =
            has_assignment && !is_redundant && answer.epoch == self.request_epoch;
        has_assignment
    }

    /// The approximate number of bytes that this state holds.
    pub fn memory(&self) -> usize {
        let subscription = self.fields.as_ref().map_or(0, |fields| {
            let topics = fields.topics.iter();
            let topics = topics.map(|name| ITEM_MEMORY + name.as_str().len());
            topics.sum::<usize>() + fields.pattern.as_ref().map_or(0, String::len)
        });
        // A B-tree's nodes may be half empty.
        let partitions = 2 * self.owned.len() + self.answer_assignment.len();
        MEMBER_MEMORY + subscription + partitions * size_of::<TopicPartition>()
    }
}
