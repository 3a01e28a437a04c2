//! Warns about members whose `--controllers` list does not match the voters (M3).
//!
//! The list does not change who votes. If an operator replaces a lost voter only in the list, the lost node
//! remains a voter, and the next failure may leave no quorum. The warning is in
//! the log and in [`QuorumDescription`](crate::QuorumDescription).

use std::collections::{BTreeMap, BTreeSet};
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
                None => tracing::info!("all --controllers lists match the voters again"),
            }
            last_warning = warning;
        }

        tokio::select! {
            () = core.cancel.cancelled() => return,
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
}

/// Names the nodes whose list differs from the voters, and says what to do. `None` if all lists
/// agree.
pub(crate) fn describe_list_mismatch(membership: &Membership) -> Option<String> {
    let voters: Nodes = membership.voter_ids().map(|id| id.node).collect();
    let mut nodes_by_list: BTreeMap<Nodes, Nodes> = BTreeMap::new();
    for (id, member) in membership.nodes() {
        let list: Nodes = member.controllers.keys().copied().collect();
        if !list.is_empty() && list != voters {
            nodes_by_list.entry(list).or_default().insert(id.node);
        }
    }
    if nodes_by_list.is_empty() {
        return None;
    }

    let unlisted: Nodes = voters
        .iter()
        .filter(|voter| nodes_by_list.keys().any(|list| !list.contains(voter)))
        .copied()
        .collect();
    let sentences = nodes_by_list.iter().map(|(list, nodes)| {
        let subject = match nodes.len() {
            1 => format!("node {} was", join_nodes(nodes, ", ")),
            _ => format!("nodes {} were", join_nodes(nodes, ", ")),
        };
        format!(
            "{subject} started with --controllers {}",
            join_nodes(list, ",")
        )
    });

    let sentences: Vec<String> = sentences.collect();
    let names = words::nodes(voters.iter().copied(), "and");
    let mut warning = format!(
        "{}, but the metadata quorum consists of {names}. Changing --controllers does not add or remove controllers",
        sentences.join(" and ")
    );

    if !unlisted.is_empty() {
        warning.push_str(&format!(
            ". To replace the machine of node {0}, start the new one with --node-id {0} and an \
             empty data directory",
            join_nodes(&unlisted, " or ")
        ));
    }
    warning.push_str(&format!(
        ". Start every node with exactly {names} in --controllers"
    ));
    Some(warning)
}

fn join_nodes(nodes: &Nodes, separator: &str) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    names.join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Peer, RaftId};

    /// The warning for members 1, 2, … with these lists. The first three are the voters.
    fn warning(lists: &[&[u32]]) -> Option<String> {
        let peers = (1..).zip(lists).map(|(number, list)| {
            let peer = Peer {
                controllers: list
                    .iter()
                    .map(|node| (NodeId::new(*node), format!("host{node}:7071")))
                    .collect(),
                ..Peer::default()
            };
            (RaftId::from(number), peer)
        });
        let nodes: BTreeMap<RaftId, Peer> = peers.collect();
        let voters = nodes.keys().copied().take(3).collect();
        describe_list_mismatch(&Membership::new(vec![voters], nodes).unwrap())
    }

    #[test]
    fn a_voter_replaced_only_in_a_list_is_named_with_advice() {
        let voters: &[u32] = &[1, 2, 3];
        assert_eq!(warning(&[voters, voters, voters, voters]), None);
        assert_eq!(
            warning(&[voters, voters, voters, &[1, 2, 4]]).unwrap(),
            "node 4 was started with --controllers 1,2,4, but the metadata quorum consists of nodes 1, 2 and 3. \
             Changing --controllers does not add or remove controllers. To replace the machine of node 3, start \
             the new one with --node-id 3 and an empty data directory. Start every node with exactly nodes 1, 2 \
             and 3 in --controllers"
        );
    }

    #[test]
    fn a_longer_list_leads_to_no_advice_to_replace_a_machine() {
        let (voters, more): (&[u32], &[u32]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        let warning = warning(&[more, voters, more, more]).unwrap();
        assert!(
            warning.starts_with("nodes 1, 3, 4 were started with --controllers 1,2,3,4,5, but")
        );
        assert!(!warning.contains("replace"), "{warning}");
    }
}
