//! Changes the voters among five members while clients propose, and interrupts each change with a fault (OPS-21).
//!
//! Besides the checks of every script, which show that no committed entry is lost, these check the rest of I55:
//! - Every committed membership contains every running member.
//! - After each change, the voters are the old or the new ones, as the caller was told, and one of them leads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_metadata::{BrokerMark, Command};
use quorate_types::NodeId;
use quorate_types::words::node_list;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::clients::allocate;
use super::net::Cut;
use super::power::End;
use super::record::Record;
use super::script::{Script, eventually};
use super::voter::Voter;
use super::{TEST_TIMEOUT, run_seeds};
use crate::ids::{Metrics, RaftId};
use crate::membership::voters::{
    ChangeVotersError, IneligibleVoters, VoterSet, is_membership_committed,
};

const MEMBERS: usize = 5;
const CHANGES: usize = 5;

type Nodes = BTreeSet<NodeId>;
type PendingChange = JoinHandle<Result<(), ChangeVotersError>>;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The caller goes away.
    Cancel,
    /// The member at this index ends, and starts again.
    End(usize, End),
    PowerLossOfAll,
    /// The member at this index is cut off for a while.
    Cut(usize, Cut),
}

impl Fault {
    fn ends(self, member: usize) -> bool {
        match self {
            Self::End(at, _) => at == member,
            Self::PowerLossOfAll => true,
            Self::Cancel | Self::Cut(..) => false,
        }
    }

    fn draw(rng: &mut StdRng, leader: usize) -> Self {
        let at = if rng.random_bool(0.6) {
            leader
        } else {
            rng.random_range(0..MEMBERS)
        };
        match rng.random_range(0..10) {
            0 | 1 => Self::Cancel,
            2 | 3 => Self::End(at, End::KilledBeforeSync),
            4 => Self::End(at, End::KilledAfterSync),
            5 => Self::End(at, End::PowerLoss),
            6 => Self::PowerLossOfAll,
            kind => Self::Cut(
                at,
                [Cut::Refused, Cut::Swallowed, Cut::AnswerLost][kind - 7],
            ),
        }
    }
}

fn id_of(member: &Voter) -> RaftId {
    RaftId {
        node: member.node,
        directory: member.directory,
    }
}

fn is_joint(metrics: &Metrics) -> bool {
    let membership = metrics.membership_config.membership();
    membership.get_joint_config().len() > 1
}

fn voter_set(nodes: &[u32]) -> VoterSet {
    VoterSet::new(nodes.iter().copied().map(NodeId::new)).unwrap()
}

impl Script {
    /// Starts three voters and two observers.
    async fn begin_with_observers(record: Arc<Record>) -> Self {
        let mut script = Self::begin(record).await;
        for at in script.voters.len()..MEMBERS {
            let observer = Voter::new(at as u32 + 1, &script.net, &script.record);
            script.voters.push(observer);
            script.start(at).await;
        }
        script
    }

    /// The voters and the index of their entry, if all members agree on them and one of the voters leads.
    fn agreed_voters(&self) -> Option<(Nodes, u64)> {
        let handles: Vec<_> = (0..MEMBERS).map(|at| self.handle(at)).collect();
        let leader = handles.iter().find(|it| it.leadership().borrow().is_self)?;
        let metrics = leader.core.metrics();
        let membership = &metrics.membership_config;

        let running: BTreeSet<RaftId> = self.voters.iter().map(id_of).collect();
        let is_agreed = !is_joint(&metrics)
            && is_membership_committed(&metrics)
            && leader.core.is_voter()
            && membership.voter_ids().all(|id| running.contains(&id))
            && running.iter().all(|id| membership.get_node(id).is_some())
            && handles
                .iter()
                .all(|it| it.core.metrics().membership_config == *membership);
        let voters = membership.voter_ids().map(|id| id.node).collect();
        is_agreed.then_some((voters, membership.log_id().as_ref()?.index))
    }

    /// Waits until the quorum works and no change is in progress, and returns the voters. From then on, no membership
    /// may lack any of the members.
    async fn wait_for_voters(&self) -> Nodes {
        for at in 0..MEMBERS {
            self.wait_until_active(at).await;
        }

        let mut agreed = None;
        eventually("all members to agree on the voters", || {
            agreed = self.agreed_voters();
            agreed.is_some()
        })
        .await;
        let (voters, index) = agreed.unwrap();
        for member in &self.voters {
            self.record.require_member(id_of(member), index);
        }
        voters
    }

    /// Replaces a member's disk, but does not wait until its vote has moved to the new one.
    async fn replace_disk(&mut self, at: usize) {
        self.record.release_member(id_of(&self.voters[at]));
        self.end(at, End::KilledAfterSync).await;
        self.voters[at].wipe();
        self.start(at).await;
        self.wait_until_active(at).await;
    }

    /// Returns when the leader has appended the joint membership, or the change has ended.
    async fn wait_until_joint(&self, leader: usize, change: &PendingChange) {
        let core = self.handle(leader).core;
        while !is_joint(&core.metrics()) && !change.is_finished() {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until the leader's metrics show a change that Raft has been asked for. A cancelled request may still be in
    /// Raft's queue, and until it is handled, all members agree on the old voters.
    async fn wait_for_queued_change(&self, leader: usize) {
        let core = self.handle(leader).core;
        // This call passes through the same queue.
        let membership = core
            .raft
            .with_raft_state(|state| *state.membership_state.effective().log_id());
        let appended = membership.await.unwrap();

        eventually("the metrics to show the last membership", || {
            *core.metrics().membership_config.log_id() >= appended
        })
        .await;
    }

    /// Injects a fault, and repairs it after `pause`.
    async fn interrupt(&mut self, change: &PendingChange, fault: Fault, pause: Duration) {
        match fault {
            Fault::Cancel => change.abort(),
            Fault::End(at, end) => {
                self.end(at, end).await;
                sleep(pause).await;
                self.start(at).await;
            }
            Fault::PowerLossOfAll => {
                self.end_all(End::PowerLoss).await;
                for at in 0..MEMBERS {
                    self.start(at).await;
                }
            }
            Fault::Cut(at, how) => {
                let node = self.voters[at].node;
                for other in self.voters.iter().filter(|other| other.node != node) {
                    self.net.cut(node, other.node, how);
                    self.net.cut(other.node, node, how);
                }
                sleep(pause * 3).await;
                self.net.heal();
            }
        }
    }

    /// Makes one random change with one fault, checks its outcome, and returns a description.
    async fn change_voters(&mut self, rng: &mut StdRng) -> String {
        let old = self.wait_for_voters().await;
        let all: Vec<NodeId> = self.voters.iter().map(|member| member.node).collect();
        let new = loop {
            let count = [1, 3, 3, 5][rng.random_range(0..4)];
            let nodes: Nodes = all.sample(rng, count).copied().collect();
            if nodes != old {
                break nodes;
            }
        };
        let mut description = format!("{} to {}", node_list(&old), node_list(&new));

        // The only voter must keep its disk.
        if old.len() > 1 && rng.random_bool(0.2) {
            let at = rng.random_range(0..MEMBERS);
            self.replace_disk(at).await;
            description.push_str(&format!(" after a wipe of {}", at + 1));
        }

        let leader = self.leader().await;
        let handle = self.handle(leader);
        let voters = VoterSet::new(new.iter().copied()).unwrap();
        let change = tokio::spawn(async move { handle.set_voters(&voters).await });

        // The joint membership lasts only milliseconds, so a random moment would rarely hit it.
        if rng.random_bool(0.7) {
            self.wait_until_joint(leader, &change).await;
        } else {
            sleep(Duration::from_millis(rng.random_range(0..30))).await;
        }
        let fault = Fault::draw(rng, leader);
        let pause = Duration::from_millis(rng.random_range(0..500));
        self.interrupt(&change, fault, pause).await;

        let result = change.await;
        if matches!(fault, Fault::Cancel) {
            self.wait_for_queued_change(leader).await;
        }
        let voters = self.wait_for_voters().await;
        let is_allowed = match &result {
            Ok(Ok(())) => voters == new,
            Ok(Err(ChangeVotersError::Undecided(_))) => voters == old || voters == new,
            Ok(Err(_)) => voters == old,
            // openraft may panic in a call that is waiting when its storage fails, which is how a member is ended here.
            Err(error) => {
                (error.is_cancelled() || fault.ends(leader)) && (voters == old || voters == new)
            }
        };
        if !is_allowed {
            self.record.report_violation(format!(
                "the change from {description} ended with {result:?}, and the voters are {voters:?}"
            ));
        }
        let outcome = if voters == new { "new" } else { "old" };
        format!("{description} with {fault:?}: {outcome}")
    }
}

async fn run(seed: u64, record: Arc<Record>, drops_old_voters: bool) -> String {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut script = Script::begin_with_observers(record).await;
    let load = script.start_clients(&mut rng);

    let mut changes = Vec::new();
    while changes.len() < CHANGES && script.record.violations().is_empty() {
        for at in 0..MEMBERS {
            let core = script.handle(at).core;
            core.drops_old_voters.store(drops_old_voters, Relaxed);
        }
        changes.push(script.change_voters(&mut rng).await);
    }
    script.finish(load, &changes).await
}

#[test]
fn interrupted_changes_of_voters_lose_no_entry_and_no_member() {
    let drops_old_voters = false;
    run_seeds(0..2, |seed, record| run(seed, record, drops_old_voters));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: tries seeds until one shows the injected bug"]
async fn a_finished_change_that_drops_the_old_voters_is_found() {
    for seed in 0..20 {
        let record = Arc::new(Record::default());
        let drops_old_voters = true;
        let lost_member = || {
            let mut violations = record.violations().into_iter();
            violations.find(|it| it.contains("running member"))
        };
        let detection = async {
            while lost_member().is_none() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        // A quorum that has dropped its own leader may never recover, so the script does not have to finish.
        tokio::select! {
            _ = run(seed, Arc::clone(&record), drops_old_voters) => {}
            () = detection => {}
        }

        if let Some(violation) = lost_member() {
            return println!("seed {seed}: {violation}");
        }
    }
    panic!("no seed found the injected bug");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_cannot_vote_are_refused_and_nothing_changes() {
    let script = Script::begin_with_observers(Arc::new(Record::default())).await;
    let voters = script.wait_for_voters().await;
    let leader = script.leader().await;
    let handle = script.handle(leader);

    // The image still shows node 4 as active. Making it the only voter would end the quorum.
    let [four, five] = [4, 5].map(NodeId::new);
    script.net.cut(handle.node(), four, Cut::Swallowed);
    let error = handle.set_voters(&voter_set(&[4])).await.unwrap_err();
    assert_eq!(error, ChangeVotersError::NotCaughtUp(vec![four]));

    let fence = Command::FenceBroker {
        node: four,
        epoch: handle.image().broker(four).unwrap().epoch,
        cause: "by the test".to_owned(),
    };
    let drain = Command::MarkBroker {
        node: five,
        mark: BrokerMark::Draining,
    };
    let proposal = handle.propose(vec![fence, drain], TEST_TIMEOUT);
    proposal.await.unwrap();
    let error = handle.set_voters(&voter_set(&[1, 4, 5, 8, 9])).await;
    let ineligible = IneligibleVoters {
        unknown: vec![NodeId::new(8), NodeId::new(9)],
        down: vec![four],
        marked: vec![five],
    };
    assert_eq!(error, Err(ChangeVotersError::Ineligible(ineligible)));

    let follower = script.handle((leader + 1) % 3);
    let error = follower.set_voters(&voter_set(&[1])).await;
    assert_eq!(error, Err(ChangeVotersError::NotLeader));

    assert_eq!(handle.describe().voting_nodes(), voters);
    allocate(&handle, TEST_TIMEOUT).await.expect("a quorum");
}
