//! Places the replicas of new partitions (M10). Leaders are assigned round-robin, and the replicas of each partition are
//! spread over as many racks as possible.

use quorate_types::{InvalidValue, NodeId};

/// The brokers on which the replicas of new partitions can be placed.
pub(crate) struct Candidates<'a> {
    /// The active brokers with their racks, sorted by node ID. There is at least one.
    pub(crate) active: Vec<(NodeId, Option<&'a str>)>,
    /// The inactive brokers, most recently active first. They get replicas only if there are too few active brokers.
    pub(crate) down: Vec<NodeId>,
}

impl Candidates<'_> {
    /// The highest possible replication factor. It is 0 if no broker is active, because a partition needs a leader.
    pub(crate) fn count(&self) -> usize {
        match self.active.len() {
            0 => 0,
            active => active + self.down.len(),
        }
    }
}

/// Returns the replicas of each partition, preferred leader first.
///
/// `factor` must be between 1 and the number of brokers. When partitions are added to a topic, `last_leader` is the
/// preferred leader of its last existing partition.
pub(crate) fn place_replicas(
    brokers: &Candidates<'_>,
    partitions: u32,
    factor: usize,
    seed: u64,
    last_leader: Option<NodeId>,
) -> Vec<Vec<NodeId>> {
    let Candidates { active, down } = brokers;
    let active_replicas = factor.min(active.len());
    let mut assignment = place_on_active(active, partitions, active_replicas, seed, last_leader);
    for replicas in &mut assignment {
        replicas.extend(down.iter().take(factor - active_replicas));
    }
    assignment
}

fn place_on_active(
    brokers: &[(NodeId, Option<&str>)],
    partitions: u32,
    factor: usize,
    seed: u64,
    last_leader: Option<NodeId>,
) -> Vec<Vec<NodeId>> {
    let order = interleave(brokers);
    let count = order.len();
    let last_position = order
        .iter()
        .position(|(node, _)| Some(*node) == last_leader);
    let start = last_position.map_or((seed % count as u64) as usize, |position| position + 1);
    let shift = (seed / count as u64 % count as u64) as usize;

    (0..partitions as usize)
        .map(|partition| {
            let first = (start + partition) % count;
            // The followers shift after each round over all brokers, so that the partitions of one
            // leader have different followers.
            let gap = 1 + (shift + partition / count) % (count - 1).max(1);
            choose_replicas(&order, first, gap, factor)
        })
        .collect()
}

/// Validates an explicit replica assignment as Kafka does.
///
/// Each partition must have `factor` distinct, registered brokers, at least one of which is active. `is_active` returns
/// `None` for a broker that is not registered.
pub(crate) fn check_assignment(
    assignment: &[Vec<NodeId>],
    factor: usize,
    is_active: impl Fn(NodeId) -> Option<bool>,
) -> Result<(), InvalidValue> {
    for replicas in assignment {
        if replicas.is_empty() || replicas.len() != factor {
            let count = replicas.len();
            return Err(format!(
                "a partition has {count} replicas, but the first partition has {factor}"
            )
            .into());
        }

        for (index, node) in replicas.iter().enumerate() {
            if is_active(*node).is_none() {
                return Err(format!("there is no node {node}").into());
            }
            if replicas[..index].contains(node) {
                return Err(format!("node {node} is listed twice for one partition").into());
            }
        }

        if !replicas.iter().any(|node| is_active(*node) == Some(true)) {
            return Err(format!("none of the nodes {replicas:?} is active").into());
        }
    }
    Ok(())
}

/// Returns the broker at `first` and `factor - 1` followers. The search for followers starts `gap`
/// brokers after the leader.
fn choose_replicas(
    order: &[(NodeId, Option<&str>)],
    first: usize,
    gap: usize,
    factor: usize,
) -> Vec<NodeId> {
    let count = order.len();
    // All brokers except the leader, starting `gap` positions after it and wrapping around.
    let other_count = count - 1;
    let others = (0..other_count).map(|i| {
        let distance = 1 + (gap - 1 + i) % other_count.max(1);
        (first + distance) % count
    });
    let ring: Vec<usize> = std::iter::once(first).chain(others).collect();

    let mut replicas: Vec<usize> = Vec::with_capacity(factor);
    // The first pass takes at most one broker from each rack. The second fills up with brokers from any rack.
    for unused_racks_only in [true, false] {
        for index in &ring {
            let rack = order[*index].1;
            let is_rack_used =
                rack.is_some() && replicas.iter().any(|other| order[*other].1 == rack);
            if replicas.len() < factor
                && !replicas.contains(index)
                && !(unused_racks_only && is_rack_used)
            {
                replicas.push(*index);
            }
        }
    }

    replicas.into_iter().map(|index| order[index].0).collect()
}

/// Orders the brokers so that neighbors are in different racks if possible.
fn interleave<'a>(brokers: &[(NodeId, Option<&'a str>)]) -> Vec<(NodeId, Option<&'a str>)> {
    let mut racks: Vec<Vec<(NodeId, Option<&'a str>)>> = Vec::new();
    for broker in brokers {
        match racks.iter_mut().find(|members| members[0].1 == broker.1) {
            Some(members) => members.push(*broker),
            None => racks.push(vec![*broker]),
        }
    }

    let longest = racks.iter().map(Vec::len).max().unwrap_or(0);
    (0..longest)
        .flat_map(|index| {
            racks
                .iter()
                .filter_map(move |members| members.get(index).copied())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn nodes(racks: &[&'static str]) -> Vec<(NodeId, Option<&'static str>)> {
        let rack = |name: &'static str| (!name.is_empty()).then_some(name);
        (1..)
            .zip(racks)
            .map(|(id, name)| (NodeId::new(id), rack(name)))
            .collect()
    }

    #[test]
    fn brokers_that_are_down_get_only_the_replicas_that_active_ones_cannot_have() {
        let mut brokers = Candidates {
            active: nodes(&["", ""]),
            down: vec![NodeId::new(3), NodeId::new(4)],
        };
        for replicas in place_replicas(&brokers, 4, 3, 0, None) {
            assert_eq!(replicas[2].get(), 3);
            assert_eq!(replicas[0].get() + replicas[1].get(), 3);
        }
        let two = place_replicas(&brokers, 4, 2, 0, None);
        assert!(two.iter().flatten().all(|node| node.get() < 3));
        brokers.active.clear();
        assert_eq!(brokers.count(), 0, "nobody could lead");
    }

    #[test]
    fn chosen_replicas_are_existing_brokers_each_once_and_one_is_active() {
        let check = |brokers: &[&[u32]]| {
            let replicas = |nodes: &&[u32]| nodes.iter().copied().map(NodeId::new).collect();
            let assignment: Vec<Vec<NodeId>> = brokers.iter().map(replicas).collect();
            // Broker 3 is fenced.
            let is_active = |node: NodeId| (node.get() <= 3).then(|| node.get() < 3);
            check_assignment(&assignment, assignment[0].len(), is_active).is_ok()
        };
        assert!(check(&[&[1, 2], &[3, 1]]));
        for wrong in [
            &[&[][..]][..],
            &[&[1], &[1, 2]],
            &[&[4]],
            &[&[1, 1]],
            &[&[3]],
        ] {
            assert!(!check(wrong), "{wrong:?}");
        }
    }

    #[test]
    fn leaders_and_replicas_are_spread_evenly() {
        for (brokers, partitions, factor) in
            [(3, 6, 3), (5, 10, 3), (4, 12, 2), (1, 3, 1), (2, 4, 2)]
        {
            for seed in 0..50 {
                let placed =
                    place_on_active(&nodes(&vec![""; brokers]), partitions, factor, seed, None);
                let mut leaders = BTreeMap::new();
                let mut replicas = BTreeMap::new();
                for partition in &placed {
                    assert_eq!(partition.iter().collect::<BTreeSet<_>>().len(), factor);
                    *leaders.entry(partition[0]).or_insert(0) += 1;
                    for node in partition {
                        *replicas.entry(*node).or_insert(0) += 1;
                    }
                }
                let even = partitions as usize / brokers;
                assert!(leaders.values().all(|led| *led == even), "{leaders:?}");
                assert!(
                    replicas.values().all(|n| *n == even * factor),
                    "{replicas:?}"
                );
            }
        }
    }

    #[test]
    fn replicas_are_on_different_racks_if_there_are_enough() {
        let brokers = nodes(&["a", "a", "b", "b", "c", "c"]);
        for seed in 0..50 {
            for partition in place_on_active(&brokers, 12, 3, seed, None) {
                let rack = |node: &NodeId| brokers[node.get() as usize - 1].1;
                assert_eq!(partition.iter().map(rack).collect::<BTreeSet<_>>().len(), 3);
            }
        }
    }
}
