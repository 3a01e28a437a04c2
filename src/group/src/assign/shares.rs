//! Decides how many partitions of each topic the uniform assignor gives to each member (M22).
//!
//! The goals are, in this order, equal loads, an equal spread of each topic, and few moves. Together they are a minimum-cost
//! flow from topics to members. Greedy moves get close to the minimum, and canceling negative cycles reaches it.
//!
//! An approximation would not do. The target is computed again at every step of a rebalance, without the partitions that are
//! being revoked. Only an exact minimum is certain to put those where they cause no further revocation.

use std::collections::VecDeque;

/// The cost of an assignment. The weights are so far apart that no sum of lesser costs outweighs a greater one.
type Cost = i128;
/// The weight of the sum of the squared loads. A member's *load* is its number of partitions.
const LOAD_WEIGHT: Cost = 1 << 80;
/// The weight of the sum of the squared shares.
const SPREAD_WEIGHT: Cost = 1 << 40;
/// The cost of a partition that changes its owner.
const MOVE_WEIGHT: Cost = 1;

/// Bounds the search for cycles, because clients choose the subscriptions. Only groups with thousands of topics and
/// different subscriptions reach it. Their assignment is then valid, and later changes of the group improve it further.
const MAX_SEARCH_STEPS: usize = 20_000_000;

/// A member's share of a topic that it subscribes to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    pub(super) member: usize,
    /// The number of partitions that the member owns now.
    owned: usize,
    /// The number of partitions in the target assignment.
    pub(super) target: usize,
}

impl Share {
    pub(super) fn new(member: usize, owned: usize) -> Self {
        Self {
            member,
            owned,
            target: owned,
        }
    }

    /// What the `number`th partition of this share costs, counting from 1.
    fn cost_of(self, number: usize) -> Cost {
        let move_cost = if number > self.owned { MOVE_WEIGHT } else { 0 };
        square_step(number) * SPREAD_WEIGHT + move_cost
    }
}

/// What a member's `number`th partition costs, counting from 1.
fn load_cost_of(number: usize) -> Cost {
    square_step(number) * LOAD_WEIGHT
}

/// The difference between the squares of `number` and of its predecessor.
fn square_step(number: usize) -> Cost {
    2 * number as Cost - 1
}

/// A topic with the shares of its subscribers. On a tie, the first share gains and the last one loses.
pub(super) struct TopicShares {
    pub(super) shares: Vec<Share>,
    /// The number of partitions without an owner.
    pub(super) free: usize,
}

/// Sets the target of every share. Free partitions are handed out in the order of `topics`.
pub(super) fn distribute(topics: &mut [TopicShares], member_count: usize) {
    let mut loads = vec![0; member_count];
    for share in topics.iter().flat_map(|topic| &topic.shares) {
        loads[share.member] += share.target;
    }

    let mut network = Network { topics, loads };
    network.assign_free_partitions();
    // Moves between shares that differ the most come first, because they also spread the topic.
    for min_difference in [Some(2), Some(1), None] {
        while network.move_greedily(min_difference) {}
    }
    CycleSearch::new(network).run();
}

struct Network<'a> {
    topics: &'a mut [TopicShares],
    loads: Vec<usize>,
}

impl Network<'_> {
    fn add(&mut self, topic: usize, position: usize) {
        let share = &mut self.topics[topic].shares[position];
        share.target += 1;
        self.loads[share.member] += 1;
    }

    fn remove(&mut self, topic: usize, position: usize) {
        let share = &mut self.topics[topic].shares[position];
        share.target -= 1;
        self.loads[share.member] -= 1;
    }

    /// Orders the shares of a topic from the best place for another partition to the worst.
    fn rank(&self, share: &Share) -> (usize, usize) {
        (self.loads[share.member], share.target)
    }

    /// The position of the share that should get the topic's next partition.
    fn receiver(&self, topic: usize) -> Option<usize> {
        let shares = &self.topics[topic].shares;
        (0..shares.len()).min_by_key(|position| self.rank(&shares[*position]))
    }

    fn assign_free_partitions(&mut self) {
        for topic in 0..self.topics.len() {
            for _ in 0..self.topics[topic].free {
                if let Some(receiver) = self.receiver(topic) {
                    self.add(topic, receiver);
                }
            }
        }
    }

    /// Evens out the loads with moves to shares that are smaller by at least `min_difference`. Returns whether anything has
    /// moved. Each move lowers the sum of the squared loads, so repeating this ends.
    fn move_greedily(&mut self, min_difference: Option<usize>) -> bool {
        let mut has_moved = false;
        for topic in 0..self.topics.len() {
            while let Some(receiver) = self.receiver(topic) {
                let shares = &self.topics[topic].shares;
                let (receiver_load, receiver_share) = self.rank(&shares[receiver]);
                let donors = shares.iter().enumerate().filter(|(_, share)| {
                    share.target > 0
                        && self.loads[share.member] > receiver_load + 1
                        && min_difference.is_none_or(|min| share.target >= receiver_share + min)
                });
                let Some((donor, _)) = donors.max_by_key(|(_, share)| self.rank(share)) else {
                    break;
                };

                self.remove(topic, donor);
                self.add(topic, receiver);
                has_moved = true;
            }
        }
        has_moved
    }
}

/// An edge of the residual graph, as seen from the node at which it ends.
#[derive(Debug, Clone, Copy)]
struct Edge {
    from: usize,
    /// For an edge between a topic and a member, the position of the member's share.
    position: Option<usize>,
}

/// Finds cycles of moves that lower the cost with the Bellman-Ford algorithm, and applies each at once.
///
/// The nodes are the topics, then the members, and then the *sink*. An edge from a topic to a member adds a partition to that
/// share, and the opposite edge removes one. An edge to the sink raises a member's load, and the opposite edge lowers it.
struct CycleSearch<'a> {
    network: Network<'a>,
    /// The shares of each member that have had a partition, as the index of the topic and the position in it.
    held_shares: Vec<Vec<(usize, usize)>>,
    distances: Vec<Cost>,
    /// The edge that last lowered each node's distance. These edges never form a cycle.
    parents: Vec<Option<Edge>>,
    /// The nodes whose edges must be checked again.
    queue: VecDeque<usize>,
    is_queued: Vec<bool>,
    steps: usize,
}

impl<'a> CycleSearch<'a> {
    fn new(network: Network<'a>) -> Self {
        let mut held_shares = vec![Vec::new(); network.loads.len()];
        for (index, topic) in network.topics.iter().enumerate() {
            for (position, share) in topic.shares.iter().enumerate() {
                if share.target > 0 {
                    held_shares[share.member].push((index, position));
                }
            }
        }

        let node_count = network.topics.len() + network.loads.len() + 1;
        Self {
            network,
            held_shares,
            distances: vec![0; node_count],
            parents: vec![None; node_count],
            queue: (0..node_count).rev().collect(),
            is_queued: vec![true; node_count],
            steps: 0,
        }
    }

    fn run(mut self) {
        while let Some(node) = self.queue.pop_front()
            && self.steps < MAX_SEARCH_STEPS
        {
            self.is_queued[node] = false;
            self.visit(node);
        }
    }

    /// Relaxes all edges that start at a node.
    fn visit(&mut self, from: usize) {
        let first_member = self.network.topics.len();
        let sink = first_member + self.network.loads.len();
        let edge = |position| Edge { from, position };

        if from < first_member {
            for position in 0..self.network.topics[from].shares.len() {
                let share = self.network.topics[from].shares[position];
                let cost = share.cost_of(share.target + 1);
                self.relax(edge(Some(position)), first_member + share.member, cost);
            }
        } else if from < sink {
            let member = from - first_member;
            let cost = load_cost_of(self.network.loads[member] + 1);
            self.relax(edge(None), sink, cost);

            for index in 0..self.held_shares[member].len() {
                let (topic, position) = self.held_shares[member][index];
                let share = self.network.topics[topic].shares[position];
                if share.target > 0 {
                    self.relax(edge(Some(position)), topic, -share.cost_of(share.target));
                }
            }
        } else {
            for member in 0..self.network.loads.len() {
                let load = self.network.loads[member];
                if load > 0 {
                    self.relax(edge(None), first_member + member, -load_cost_of(load));
                }
            }
        }
    }

    fn relax(&mut self, edge: Edge, to: usize, cost: Cost) {
        self.steps += 1;
        let distance = self.distances[edge.from] + cost;
        if distance >= self.distances[to] {
            return;
        }

        if self.descends_from(edge.from, to) {
            self.parents[to] = Some(edge);
            self.apply_cycle(to);
        } else {
            self.parents[to] = Some(edge);
            self.distances[to] = distance;
            self.enqueue(to);
        }
    }

    fn descends_from(&mut self, mut node: usize, ancestor: usize) -> bool {
        while let Some(edge) = self.parents[node] {
            self.steps += 1;
            if edge.from == ancestor {
                return true;
            }
            node = edge.from;
        }
        false
    }

    /// Applies the moves of the cycle of parents through `node`. That changes the costs of its edges, so they are forgotten.
    fn apply_cycle(&mut self, mut node: usize) {
        let first_member = self.network.topics.len();
        while let Some(edge) = self.parents[node].take() {
            match edge.position {
                Some(position) if node < first_member => self.network.remove(node, position),
                Some(position) => {
                    self.network.add(edge.from, position);
                    if self.network.topics[edge.from].shares[position].target == 1 {
                        self.held_shares[node - first_member].push((edge.from, position));
                    }
                }
                None => {}
            }
            self.enqueue(node);
            node = edge.from;
        }
    }

    fn enqueue(&mut self, node: usize) {
        if !std::mem::replace(&mut self.is_queued[node], true) {
            self.queue.push_back(node);
        }
    }
}
