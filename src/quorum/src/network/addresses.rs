//! Tracks the address at which to reach each member (M3). Normally that is its address in the membership. After a
//! member has moved, it is the address at which it was last seen, until the membership is updated.
//!
//! Invariant: an address never determines who votes. Every RPC identifies its receiver, and any other node rejects
//! it.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Membership, Peer, RaftId};

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    members: BTreeMap<RaftId, Peer>,
    /// The addresses from which members have called or at which they have responded, where these differ from the
    /// membership.
    observed: BTreeMap<RaftId, String>,
}

impl Addresses {
    /// Replaces the membership. An observed address is kept until the membership contains it.
    pub(crate) fn update_membership(&mut self, membership: &Membership) {
        if self.members.iter().eq(membership.nodes()) {
            return;
        }

        let nodes = membership.nodes();
        self.members = nodes.map(|(id, node)| (*id, node.clone())).collect();
        let members = &self.members;
        self.observed
            .retain(|id, address| members.get(id).is_some_and(|node| node.address != *address));
    }

    /// Records that a member has called from this address or responded there. Returns whether the address to dial has
    /// changed.
    pub(crate) fn note_address(&mut self, member: RaftId, address: &str) -> bool {
        let Some(registered) = self.members.get(&member) else {
            return false;
        };

        if registered.address == address {
            return self.observed.remove(&member).is_some();
        }
        if self
            .observed
            .get(&member)
            .is_some_and(|current| current == address)
        {
            return false;
        }
        self.observed.insert(member, address.to_owned());
        true
    }

    pub(crate) fn is_member(&self, id: RaftId) -> bool {
        self.members.contains_key(&id)
    }

    /// The address to dial.
    pub(crate) fn of(&self, member: RaftId) -> Option<&str> {
        let registered = self.members.get(&member).map(|node| &node.address);
        let address = self.observed.get(&member).or(registered);
        address.map(String::as_str)
    }

    /// The other addresses at which an unresponsive member may be: the one in the membership, the one in this node's
    /// `--controllers` (`listed`), and those in the other members' lists.
    pub(crate) fn alternatives(&self, member: RaftId, listed: Option<&str>) -> BTreeSet<String> {
        let current = self.of(member);
        let registered = self.members.get(&member).map(|node| &node.address);
        let lists = self
            .members
            .values()
            .filter_map(|node| node.controllers.get(&member.node));

        let addresses = registered
            .into_iter()
            .chain(lists)
            .map(String::as_str)
            .chain(listed)
            .filter(|address| Some(*address) != current);
        addresses.map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(addresses: [&str; 2]) -> Membership {
        let peers = (1..).zip(addresses).map(|(number, address)| {
            let peer = Peer {
                address: address.to_owned(),
                ..Peer::default()
            };
            (RaftId::from(number), peer)
        });
        let nodes: BTreeMap<RaftId, Peer> = peers.collect();
        let voters: BTreeSet<RaftId> = nodes.keys().copied().collect();
        Membership::new(vec![voters], nodes).unwrap()
    }

    #[test]
    fn a_member_that_moved_is_dialled_where_it_was_seen_until_the_membership_has_that_address() {
        let (one, two, stranger) = (RaftId::from(1), RaftId::from(2), RaftId::from(3));
        let mut addresses = Addresses::default();
        addresses.update_membership(&membership(["a:1", "b:1"]));
        assert!(!addresses.note_address(one, "a:1"), "it has not moved");
        assert!(addresses.note_address(two, "c:1"));
        assert!(!addresses.note_address(two, "c:1"));
        assert!(
            !addresses.note_address(stranger, "d:1"),
            "only members are dialled"
        );
        assert_eq!(addresses.of(two), Some("c:1"));
        assert_eq!(addresses.of(stranger), None);

        // An older membership that is applied late does not bring the old address back.
        addresses.update_membership(&membership(["a:1", "x:1"]));
        assert_eq!(addresses.of(two), Some("c:1"));
        addresses.update_membership(&membership(["a:1", "c:1"]));
        assert_eq!(addresses.of(two), Some("c:1"));
        addresses.update_membership(&membership(["a:1", "e:1"]));
        assert_eq!(addresses.of(two), Some("e:1"));
    }

    #[test]
    fn a_silent_member_is_searched_at_its_addresses_in_the_membership_and_all_lists() {
        let (one, two) = (RaftId::from(1), RaftId::from(2));
        let mut addresses = Addresses::default();
        addresses.update_membership(&membership(["a:1", "b:1"]));
        let set = |places: &[&str]| places.iter().copied().map(str::to_owned).collect();
        assert_eq!(addresses.alternatives(two, Some("b:1")), set(&[]));
        assert_eq!(addresses.alternatives(two, None), set(&[]));
        assert_eq!(addresses.alternatives(two, Some("c:1")), set(&["c:1"]));
        addresses.note_address(two, "d:1");
        assert_eq!(
            addresses.alternatives(two, Some("c:1")),
            set(&["b:1", "c:1"])
        );
        // Another member has a newer list than this node.
        let list = BTreeMap::from([(two.node, "e:1".to_owned())]);
        addresses.members.get_mut(&one).unwrap().controllers = list;
        assert_eq!(addresses.alternatives(two, None), set(&["b:1", "e:1"]));
    }
}
