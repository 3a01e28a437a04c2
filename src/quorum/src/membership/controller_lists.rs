//! Warns about members whose `--controllers` list is dangerously out of date (OPS-23).
//!
//! Once a cluster exists, the list only says whom to ask, so it may differ from the voters. It matters again when a
//! node starts with an empty disk. The warning is in the log and in [`QuorumDescription`](crate::QuorumDescription).

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_types::{NodeId, words};

use crate::core::Core;
use crate::ids::Membership;

type Nodes = BTreeSet<NodeId>;

/// Logs the warning at the start and whenever it changes, until the member is stopped.
pub(crate) async fn warn_of_differing_lists(core: Arc<Core>) {
    use openraft::async_runtime::WatchReceiver;

    let mut metrics = core.raft.server_metrics();
    let mut last_warning = None;
    loop {
        let membership = metrics.borrow_and_update().membership_config.clone();
        let warning = describe_list_mismatch(membership.membership());
        if warning != last_warning {
            match &warning {
                Some(text) => tracing::warn!("{text}"),
                None => tracing::info!("no --controllers list is out of date anymore"),
            }
            last_warning = warning;
        }

        tokio::select! {
            () = core.cancel.cancelled() => return,
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
}

/// Names the nodes whose list has no voter, or only the node itself although others vote, and gives the list to use.
/// `None` if there are no such nodes.
pub(crate) fn describe_list_mismatch(membership: &Membership) -> Option<String> {
    // During a change, the lists are judged by the new voters.
    let voter_ids = membership.get_joint_config().last()?;
    let voters: Nodes = voter_ids.iter().map(|id| id.node).collect();

    let mut with_only_itself = Nodes::new();
    let mut without_voter = Nodes::new();
    for (id, member) in membership.nodes() {
        let list: Nodes = member.controllers.keys().copied().collect();
        if list.is_empty() || list == voters {
            continue;
        }
        if list == Nodes::from([id.node]) {
            with_only_itself.insert(id.node);
        } else if list.is_disjoint(&voters) {
            without_voter.insert(id.node);
        }
    }

    let mut problems: Vec<String> = with_only_itself
        .iter()
        .map(|node| {
            format!(
                "node {node} lists only itself in --controllers, so with an empty data directory it would \
                 create a second cluster"
            )
        })
        .collect();
    if !without_voter.is_empty() {
        problems.push(format!(
            "the --controllers list of {} names none of the present controllers, so a node that starts with \
             this list and an empty data directory may not find the cluster",
            words::nodes(without_voter, "and")
        ));
    }
    if problems.is_empty() {
        return None;
    }

    let entries = voter_ids.iter().filter_map(|id| {
        let address = &membership.get_node(id)?.address;
        Some(format!("{}@{address}", id.node))
    });
    Some(format!(
        "{}. Change the setting to {} and restart one node at a time",
        problems.join("; "),
        entries.collect::<Vec<_>>().join(",")
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::ids::{Peer, RaftId};

    /// The warning for these voters, if members 1, 2, … have these lists.
    fn warning(voters: &[u64], lists: &[&[u32]]) -> Option<String> {
        let peers = (1..).zip(lists).map(|(number, list)| {
            let peer = Peer {
                address: format!("host{number}:7071"),
                controllers: list
                    .iter()
                    .map(|node| (NodeId::new(*node), format!("host{node}:7071")))
                    .collect(),
            };
            (RaftId::from(number), peer)
        });
        let nodes: BTreeMap<RaftId, Peer> = peers.collect();
        let voters = voters.iter().copied().map(RaftId::from).collect();
        describe_list_mismatch(&Membership::new(vec![voters], nodes).unwrap())
    }

    #[test]
    fn a_list_that_names_another_voter_is_good_enough() {
        assert_eq!(warning(&[1], &[&[1], &[1], &[1, 2, 3]]), None);
        let lists: [&[u32]; 4] = [&[1, 2, 3], &[1], &[1, 2, 3, 4, 5], &[1, 2, 4]];
        assert_eq!(warning(&[1, 2, 3], &lists), None);
    }

    #[test]
    fn the_founder_of_a_grown_cluster_is_warned_with_the_list_to_use() {
        assert_eq!(
            warning(&[1, 2, 3], &[&[1], &[1], &[1]]).unwrap(),
            "node 1 lists only itself in --controllers, so with an empty data directory it would create a second \
             cluster. Change the setting to 1@host1:7071,2@host2:7071,3@host3:7071 and restart one node at a time"
        );
    }

    #[test]
    fn lists_without_a_voter_are_named() {
        let old: &[u32] = &[1, 2, 3];
        let warning = warning(&[4], &[old, &[4], old, &[4]]).unwrap();
        assert!(
            warning.starts_with("the --controllers list of nodes 1 and 3 names none"),
            "{warning}"
        );
        assert!(warning.contains("to 4@host4:7071 and"), "{warning}");
    }
}
