//! The replacement of dead and leaving voters (OPS-22).

use std::collections::BTreeSet;
use std::ops::Range;

use super::*;

const REPLACE_AFTER: Duration = Duration::from_secs(15 * 60);

impl Cluster {
    /// The vote that the planner moves after `wait`, as (old, new).
    fn replacement(&mut self, voters: &[u32], wait: Duration) -> Option<(u32, u32)> {
        let voters = nodes(voters).into_iter().collect();
        self.planner.plan_voters(&self.image, &voters, self.now);
        self.now += wait;
        let replacement = self.planner.plan_voters(&self.image, &voters, self.now)?;
        Some((replacement.old.get(), replacement.new.get()))
    }

    fn set_balance(&mut self, mode: &str) {
        self.run(Command::AlterCluster {
            set: BTreeMap::from([("balance".to_owned(), mode.to_owned())]),
            unset: Vec::new(),
        });
    }
}

#[test]
fn a_dead_voter_gives_its_vote_to_an_observer_in_a_rack_without_a_voter() {
    let mut cluster = Cluster::new(&["a", "b", "c", "a", "c", "c"]);
    assert_eq!(cluster.replacement(&[1, 2, 3], REPLACE_AFTER), None);

    cluster.set_up(3, false);
    assert_eq!(cluster.replacement(&[1, 2, 3], REPLACE_AFTER / 2), None);
    let replacement = cluster.replacement(&[1, 2, 3], REPLACE_AFTER / 2);
    assert_eq!(replacement, Some((3, 5)));

    cluster.mark(5, BrokerMark::Draining);
    cluster.set_up(6, false);
    let replacement = cluster.replacement(&[1, 2, 3], Duration::ZERO);
    assert_eq!(replacement, Some((3, 4)), "any rack is better than none");
}

#[test]
fn an_outage_and_balance_off_keep_dead_voters_but_not_leaving_ones() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.create(1, 1, |_| vec![1, 3, 5]);
    cluster.set_up(3, false);
    cluster.set_up(5, false);
    assert_eq!(cluster.replacement(&[1, 2, 3], REPLACE_AFTER), None);

    cluster.set_up(5, true);
    cluster.set_balance("off");
    assert_eq!(cluster.replacement(&[1, 2, 3], REPLACE_AFTER), None);

    cluster.mark(3, BrokerMark::Leaving);
    let replacement = cluster.replacement(&[1, 2, 3], Duration::ZERO);
    assert_eq!(replacement, Some((3, 4)));
}

#[test]
fn a_leaving_voter_waits_for_an_observer_and_for_the_other_voters() {
    let mut cluster = Cluster::new(&[""; 4]);
    let voters = nodes(&[1, 2, 3]).into_iter().collect();
    let successor = |cluster: &Cluster| {
        vote_successor(&cluster.image, &voters, &BTreeSet::new(), NodeId::new(1))
    };
    cluster.mark(1, BrokerMark::Leaving);
    cluster.set_up(2, false);
    cluster.set_up(4, false);
    assert_eq!(successor(&cluster), Err(VoteObstacle::NoObserver));

    cluster.set_up(4, true);
    let obstacle = VoteObstacle::VoterDown(NodeId::new(2));
    assert_eq!(successor(&cluster), Err(obstacle));

    cluster.set_up(2, true);
    assert_eq!(successor(&cluster), Ok(NodeId::new(4)));
}

#[test]
fn two_dead_voters_of_five_are_replaced_in_turn() {
    let mut cluster = Cluster::new(&[""; 7]);
    cluster.set_up(2, false);
    cluster.set_up(4, false);
    let first = cluster.replacement(&[1, 2, 3, 4, 5], REPLACE_AFTER);
    assert_eq!(first, Some((2, 6)));
    let second = cluster.replacement(&[1, 3, 4, 5, 6], Duration::ZERO);
    assert_eq!(second, Some((4, 7)));
}

/// Brokers that fail, return and are marked at random, while the planner moves votes.
struct History {
    cluster: Cluster,
    seed: u64,
    /// The state of the random number generator.
    state: u64,
    voters: BTreeSet<NodeId>,
    down_since: BTreeMap<NodeId, Duration>,
    replacements: u64,
}

impl History {
    /// A number below `bound`, from Knuth's linear congruential generator.
    fn draw(&mut self, bound: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }

    fn new(seed: u64) -> Self {
        let count = [1, 3, 5][seed as usize % 3];
        let racks = ["a", "b", "c", "a", "b", "c", "d", "a"];
        let brokers = count + seed as usize / 3 % 4;
        Self {
            cluster: Cluster::new(&racks[..brokers]),
            seed,
            state: seed,
            voters: (1..=count as u32).map(NodeId::new).collect(),
            down_since: BTreeMap::new(),
            replacements: 0,
        }
    }

    fn disturb(&mut self) {
        let id = self.draw(self.cluster.image.brokers().len()) as u32 + 1;
        let node = NodeId::new(id);
        match self.draw(4) {
            0 if self.down_since.remove(&node).is_some() => self.cluster.set_up(id, true),
            0 => {
                self.down_since.insert(node, self.cluster.now);
                self.cluster.set_up(id, false);
            }
            1 => {
                let marks = [
                    BrokerMark::Unmarked,
                    BrokerMark::Draining,
                    BrokerMark::Leaving,
                ];
                let mark = marks[self.draw(marks.len())];
                self.cluster.mark(id, mark);
            }
            _ => self.cluster.now += REPLACE_AFTER / 2,
        }
    }

    /// Runs the planner until it moves no more votes, and checks each move and the result.
    fn plan(&mut self) {
        let seed = self.seed;
        let Cluster {
            image,
            planner,
            now,
            ..
        } = &mut self.cluster;
        let broker = |node: &NodeId| image.broker(*node).unwrap();
        let is_due = |node: &NodeId| {
            let since = self.down_since.get(node);
            broker(node).mark == BrokerMark::Leaving
                || since.is_some_and(|since| *now >= *since + REPLACE_AFTER)
        };
        let is_awaited = |node: &NodeId| self.down_since.contains_key(node) && !is_due(node);
        let can_vote =
            |node: &NodeId| !self.down_since.contains_key(node) && broker(node).mark.stays();

        while let Some(VoterReplacement { old, new }) =
            planner.plan_voters(image, &self.voters, *now)
        {
            assert!(is_due(&old), "seed {seed}: {old} may keep its vote");
            assert!(can_vote(&new), "seed {seed}: {new} is down or marked");
            let has_awaited_voter = self.voters.iter().any(is_awaited);
            assert!(!has_awaited_voter, "seed {seed}: another voter is down");
            let keeps_size = self.voters.remove(&old) && self.voters.insert(new);
            assert!(keeps_size, "seed {seed}: the number of voters has changed");
            self.replacements += 1;
        }

        let mut observers = image
            .brokers()
            .keys()
            .filter(|node| !self.voters.contains(node));
        let could_move = self.voters.iter().any(is_due)
            && !self.voters.iter().any(is_awaited)
            && observers.any(can_vote);
        assert!(!could_move, "seed {seed}: a vote is stuck");
    }
}

/// The seeds of the histories: those of `SEEDS=FROM..TO`, or the first 1,000.
fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else {
        return 0..1_000;
    };
    text.split_once("..")
        .and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?))
        .filter(|range| !range.is_empty())
        .unwrap_or_else(|| panic!("SEEDS={text}: expected FROM..TO, for example 0..1000"))
}

#[test]
fn in_random_histories_votes_move_exactly_when_they_should() {
    let seeds = seeds();
    let count = seeds.end - seeds.start;
    let mut replacements = 0;
    for seed in seeds {
        let mut history = History::new(seed);
        for _ in 0..40 {
            history.disturb();
            history.plan();
        }
        replacements += history.replacements;
    }

    println!("{count} seeds: {replacements} votes moved");
    assert!(
        replacements >= count / 2,
        "the histories move too few votes"
    );
}
