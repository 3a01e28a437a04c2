//! What this node knows about the group members that send it ConsumerGroupHeartbeat or ShareGroupHeartbeat requests (G1, G2).

use std::collections::{BTreeMap, BTreeSet};

use quorate_gateway::PatternMatches;
use quorate_group::{Completion, PartialHeartbeat};
use quorate_net::SharedPermit;
use quorate_types::{CoordinatorEpoch, GroupId, MemberId};
use tokio::time::Instant;

/// The memory in bytes that a node may use for its members.
pub(crate) const MEMBER_MEMORY_BYTES: usize = 256 << 20;

type MemberKey = (GroupId, MemberId);

/// The members of all connections. A member is forgotten when its session would have ended.
#[derive(Default)]
pub(crate) struct Members {
    entries: BTreeMap<MemberKey, Entry>,
    by_deadline: BTreeSet<(Instant, MemberKey)>,
}

struct Entry {
    // Boxed, because the nodes of a B-tree reserve space for further entries.
    member: Box<ConnectionMember>,
    deadline: Instant,
    _memory: SharedPermit,
}

/// What a member's current connection knows about it.
pub(crate) struct ConnectionMember {
    pub(crate) group: GroupId,
    pub(crate) id: MemberId,
    /// The coordinator epoch in which the member's requests arrived.
    coordinator_epoch: CoordinatorEpoch,
    /// The number of the connection.
    connection: u64,
    /// The highest number of any connection of the member. If `connection` is lower, the state may come from a late request.
    newest_connection: u64,
    /// Whether the coordinator has accepted the current request.
    pub(crate) is_accepted: bool,
    pub(crate) completion: Completion,
    pub(crate) matches: PatternMatches,
}

impl ConnectionMember {
    pub(crate) fn new(
        group: GroupId,
        id: MemberId,
        coordinator_epoch: CoordinatorEpoch,
        connection: u64,
    ) -> Self {
        Self {
            group,
            id,
            coordinator_epoch,
            connection,
            newest_connection: connection,
            is_accepted: false,
            completion: Completion::default(),
            matches: PatternMatches::default(),
        }
    }

    fn key(&self) -> MemberKey {
        (self.group.clone(), self.id.clone())
    }
}

impl Members {
    /// Gives the new `member` the state that is valid for its request. None is valid if the group has had another coordinator
    /// in between, whose responses this node has not seen (G2).
    pub(crate) fn restore(&mut self, member: &mut ConnectionMember, request: &PartialHeartbeat) {
        let Some(Entry { member: old, .. }) = self.entries.get(&member.key()) else {
            return;
        };
        member.newest_connection = member.connection.max(old.newest_connection);
        if old.coordinator_epoch != member.coordinator_epoch {
            return;
        }

        if old.connection == member.connection {
            let old = self.remove(member.key()).expect("the entry exists");
            member.completion = old.completion;
            member.matches = old.matches;
        } else if old.connection == old.newest_connection
            && old.connection < member.connection
            && old.completion.is_continued_by(request)
        {
            // The matches are not copied, because they depend on the permissions of the connection's user.
            member.completion = old.completion.clone();
        }
    }

    /// Remembers a member until `deadline`. Without `memory`, it forgets the member instead.
    pub(crate) fn insert(
        &mut self,
        mut member: ConnectionMember,
        deadline: Instant,
        memory: Option<SharedPermit>,
    ) {
        // A rejected request may come from a stale client, which must not disturb the member's own connection.
        if !member.is_accepted && self.entries.contains_key(&member.key()) {
            return;
        }
        if let Some(other) = self.remove(member.key()) {
            member.newest_connection = member.newest_connection.max(other.newest_connection);
        }
        let Some(memory) = memory else { return };

        let key = member.key();
        self.by_deadline.insert((deadline, key.clone()));
        let entry = Entry {
            member: Box::new(member),
            deadline,
            _memory: memory,
        };
        self.entries.insert(key, entry);
    }

    /// Forgets a few members whose deadlines have passed. It is called for every heartbeat, which adds at most one.
    pub(crate) fn expire(&mut self, now: Instant) {
        for _ in 0..16 {
            match self.by_deadline.first() {
                Some((deadline, key)) if *deadline <= now => self.remove(key.clone()),
                _ => return,
            };
        }
    }

    fn remove(&mut self, key: MemberKey) -> Option<Box<ConnectionMember>> {
        let entry = self.entries.remove(&key)?;
        self.by_deadline.remove(&(entry.deadline, key));
        Some(entry.member)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_auth::Tenant;
    use quorate_group::Answer;
    use quorate_net::SharedLimit;
    use quorate_types::GroupEpoch;

    use super::*;

    const EPOCH: CoordinatorEpoch = CoordinatorEpoch::new(1);

    fn partial() -> PartialHeartbeat {
        PartialHeartbeat {
            epoch: GroupEpoch::new(1),
            ..PartialHeartbeat::default()
        }
    }

    fn join() -> PartialHeartbeat {
        PartialHeartbeat {
            rebalance_timeout: Some(Duration::ZERO),
            topics: Some(BTreeSet::new()),
            ..PartialHeartbeat::default()
        }
    }

    /// Handles a request, and returns whether it could be completed.
    fn send(
        members: &mut Members,
        epoch: CoordinatorEpoch,
        connection: u64,
        request: PartialHeartbeat,
    ) -> bool {
        let group = GroupId::new("g").unwrap();
        let id = MemberId::new("m").unwrap();
        let mut member = ConnectionMember::new(group, id, epoch, connection);
        members.restore(&mut member, &request);
        let is_complete = member.completion.on_request(request).is_ok();
        member.is_accepted = true;
        if is_complete {
            member.completion.on_answer(&Answer {
                epoch: GroupEpoch::new(1),
                assigned: Vec::new(),
                heartbeat_interval: Duration::ZERO,
                session_timeout: Duration::ZERO,
            });
        }

        let memory = SharedLimit::new(MEMBER_MEMORY_BYTES).try_acquire(&Tenant::Privileged, 1);
        members.insert(member, Instant::now(), memory);
        is_complete
    }

    #[test]
    fn a_member_is_forgotten_at_its_deadline_and_in_a_new_coordinator_epoch() {
        let members = &mut Members::default();
        assert!(send(members, EPOCH, 1, join()));
        assert!(send(members, EPOCH, 1, partial()));
        assert!(!send(members, EPOCH.next(), 1, partial()));

        members.expire(Instant::now());
        assert!(members.entries.is_empty() && members.by_deadline.is_empty());
    }

    #[test]
    fn a_new_connection_continues_the_newest_one_but_not_a_late_request() {
        let members = &mut Members::default();
        assert!(send(members, EPOCH, 1, join()));
        assert!(send(members, EPOCH, 2, partial()));
        assert!(!send(members, EPOCH, 1, partial()));

        assert!(send(members, EPOCH, 1, join()));
        assert!(!send(members, EPOCH, 3, partial()));
    }
}
