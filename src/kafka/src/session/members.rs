//! The group members that send ConsumerGroupHeartbeat requests on a connection (G1).

use quorate_gateway::PatternMatches;
use quorate_group::Completion;
use quorate_net::SharedPermit;
use quorate_types::{CoordinatorEpoch, GroupId, MemberId};

/// The memory in bytes that all connections of a node may use for their members.
pub(crate) const MEMBER_MEMORY_BYTES: usize = 256 << 20;
/// The maximum number of members that one connection remembers. Real clients have one.
const MAX_MEMBERS: usize = 64;

/// The members of one connection, starting with the least recently used. A member that is forgotten because of a limit
/// continues as after a reconnection (G2).
#[derive(Default)]
pub(crate) struct ConnectionMembers(Vec<(ConnectionMember, SharedPermit)>);

/// What a connection knows about one member.
pub(crate) struct ConnectionMember {
    pub(crate) group: GroupId,
    pub(crate) id: MemberId,
    /// The coordinator epoch in which the member's requests arrived.
    coordinator_epoch: CoordinatorEpoch,
    pub(crate) completion: Completion,
    pub(crate) matches: PatternMatches,
}

impl ConnectionMembers {
    /// Removes and returns a member's state. That is empty if the member is unknown, or if the group has had another
    /// coordinator in between, whose responses this connection has not seen (G2).
    pub(crate) fn take(
        &mut self,
        group: GroupId,
        id: MemberId,
        coordinator_epoch: CoordinatorEpoch,
    ) -> ConnectionMember {
        let mut members = self.0.iter();
        let index = members.position(|(member, _)| member.id == id && member.group == group);
        match index.map(|index| self.0.remove(index)) {
            Some((member, _)) if member.coordinator_epoch == coordinator_epoch => member,
            _ => ConnectionMember {
                group,
                id,
                coordinator_epoch,
                completion: Completion::default(),
                matches: PatternMatches::default(),
            },
        }
    }

    pub(crate) fn insert(&mut self, member: ConnectionMember, memory: SharedPermit) {
        if self.0.len() == MAX_MEMBERS {
            drop(self.0.remove(0));
        }
        self.0.push((member, memory));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use quorate_auth::Tenant;
    use quorate_group::{GroupError, PartialHeartbeat};
    use quorate_net::SharedLimit;
    use quorate_types::GroupEpoch;

    use super::*;

    /// Passes a request to a member's state on a connection.
    fn send(
        members: &mut ConnectionMembers,
        id: usize,
        coordinator_epoch: CoordinatorEpoch,
        request: PartialHeartbeat,
    ) -> Result<(), GroupError> {
        let id = MemberId::new(&id.to_string()).unwrap();
        let mut member = members.take(GroupId::new("g").unwrap(), id, coordinator_epoch);
        let result = member.completion.on_request(request);

        let memory = SharedLimit::new(MEMBER_MEMORY_BYTES).try_acquire(&Tenant::Privileged, 1);
        members.insert(member, memory.unwrap());
        result
    }

    #[test]
    fn a_connection_forgets_its_oldest_member_and_those_of_an_earlier_coordinator_epoch() {
        let join = PartialHeartbeat {
            rebalance_timeout: Some(Duration::ZERO),
            topics: Some(BTreeSet::new()),
            ..PartialHeartbeat::default()
        };
        let partial = || PartialHeartbeat {
            epoch: GroupEpoch::new(1),
            ..PartialHeartbeat::default()
        };
        let members = &mut ConnectionMembers::default();
        let epoch = CoordinatorEpoch::new(1);
        for id in 0..=MAX_MEMBERS {
            send(members, id, epoch, join.clone()).unwrap();
        }

        let forgotten = Err(GroupError::Incomplete);
        assert_eq!(send(members, 1, epoch, partial()), Ok(()));
        assert_eq!(send(members, 0, epoch, partial()), forgotten);
        assert_eq!(send(members, 1, epoch.next(), partial()), forgotten);
    }
}
