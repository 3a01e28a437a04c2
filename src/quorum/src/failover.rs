//! Elects a new metadata leader as soon as the old one's process is gone, without waiting for the election timeout
//! (M18).
//!
//! 1. Every voter keeps a `Hold` call open to the leader, which a live process never ends. When the call ends, or
//!    when another voter starts an election, the voter probes the leader's address. The process is gone if two
//!    connections 10 ms apart are refused. A leader is also replaced if it has *vanished*, which means that a
//!    majority of the voters miss its pulses, the direct heartbeats between nodes (M27).
//! 2. The voter asks all voters where their logs end, and ranks those that could win, longest log first. Each round
//!    tries the next candidate in that ranking: the voter tells the other voters to drop the dead leader's lease,
//!    during which they would refuse to vote, and tells the candidate to start an election.
//! 3. If two voters campaign in the same term, both may lose. They then retry, the one with the longer log first.
//!
//! This module only ends a lease and starts elections early. Raft still decides the votes and checks the logs.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use openraft::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use quorate_proto::internal as proto;
use tokio::time::{Instant, sleep_until};

use crate::core::{Core, DeadLeader, Leader};
use crate::ids::{Peer, RaftId, RaftLogId, TypeConfig, Vote};
use crate::network::Network;
use crate::network::peers::{process_is_gone, to_proto};

/// The minimum duration of a round. Between distant nodes, a round takes two round trips.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// After this many rounds without a new leader, the old one is probed again.
const MAX_ROUNDS: usize = 40;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Replaces each leader whose process ends, until the member is stopped.
pub(crate) async fn watch_leader(core: Arc<Core>) {
    let mut leaders = core.leader.subscribe();
    loop {
        let remote_leader = leaders
            .borrow_and_update()
            .clone()
            .filter(|leader| leader.id != core.me());
        let has_leader = tokio::select! {
            () = core.cancel.cancelled() => return,
            // The leader becomes unknown when another voter requests votes. The old leader may be gone, and that
            // election may fail, so probe it in this case too.
            _ = leaders.changed() => leaders.borrow().is_some(),
            () = wait_for_disconnect(&core, remote_leader.as_ref()) => false,
            () = wait_until_vanished(&core, remote_leader.as_ref()) => false,
        };

        if !has_leader && let Some(leader) = remote_leader {
            if core.is_voter() {
                tokio::select! {
                    () = core.cancel.cancelled() => return,
                    () = replace_if_gone(&core, &leader) => {}
                    () = wait_until_vanished(&core, Some(&leader)) => {
                        let replacement = replace_vanished(&core, &leader);
                        core.cancel.run_until_cancelled(replacement).await;
                    }
                }
            }

            // Non-voters also pause here. Otherwise they would call a dead leader in a busy loop.
            tokio::select! {
                () = core.cancel.cancelled() => return,
                _ = leaders.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }
}

/// Returns when the `Hold` call to the leader ends or fails.
async fn wait_for_disconnect(core: &Core, leader: Option<&Leader>) {
    let Some(leader) = leader else {
        return std::future::pending().await;
    };
    let request = proto::HoldRequest {
        sender: Some(to_proto(core.me())),
    };
    let Ok(mut client) = core.peers.client(Some(leader.id.node), &leader.address) else {
        return std::future::pending().await;
    };

    if let Ok(response) = client.hold(request).await {
        let mut stream = response.into_inner();
        while let Ok(Some(_)) = stream.message().await {}
    }
}

/// Returns when the leader has vanished.
async fn wait_until_vanished(core: &Core, leader: Option<&Leader>) {
    let mut vanished = core.vanished_leader.subscribe();
    let is_leader = |id: &Option<RaftId>| id.is_some() && *id == leader.map(|leader| leader.id);
    if vanished.wait_for(is_leader).await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn replace_vanished(core: &Core, leader: &Leader) {
    tracing::info!(leader = %leader.id, "most voters are no longer receiving heartbeats from the metadata leader");
    replace(core, leader).await;
}

async fn replace_if_gone(core: &Core, leader: &Leader) {
    let is_connected = || core.pulse_senders.contains(leader.id.node);
    if !process_is_gone(&leader.address, is_connected).await {
        return;
    }

    tracing::info!(leader = %leader.id, "the metadata leader's process is gone");
    let node = leader.id.node;
    let broker_epoch = core.view.image().broker(node).map(|broker| broker.epoch);
    core.dead_leader
        .send_replace(broker_epoch.map(|broker_epoch| DeadLeader {
            node,
            broker_epoch,
            at: Instant::now(),
        }));

    replace(core, leader).await;
}

/// Runs election rounds until `leader` has been replaced, for at most [`MAX_ROUNDS`].
async fn replace(core: &Core, leader: &Leader) {
    let dead_leader_vote = core
        .leader_vote()
        .filter(|(id, _)| *id == leader.id)
        .map(|(_, vote)| vote);

    let round_trip = core.with_pulses(|pulses, _| pulses.longest_round_trip());
    let interval = ROUND_INTERVAL.max(round_trip * 2);
    let mut stalled = StalledElection::new(core.metrics().vote, interval);

    for round in 0..MAX_ROUNDS {
        let vote = core.metrics().vote;
        if vote.is_committed() && Some(vote) != dead_leader_vote {
            return;
        }

        let ranking = rank_candidates(core, leader.id, vote, interval).await;
        let next_round = Instant::now() + interval;
        let result = if vote.is_committed() {
            // A leadership transfer makes each voter drop the lease, and starts an election at the target. If no voter
            // can win, the dead leader is made the target, so that no election starts.
            let target = ranking.candidate(round).unwrap_or(leader.id);
            let request = TransferLeaderRequest::new(vote, target, None);
            let transfers = other_voters(core, leader.id).map(|(id, node)| {
                let message = request.clone();
                async move {
                    let mut connection = Network(core.peers.clone()).new_client(id, &node).await;
                    // A voter that does not respond detects the failure on its own.
                    let option = RPCOption::new(interval);
                    let _silent = connection.transfer_leader(message, option).await;
                }
            });
            let local_transfer = core.raft.handle_transfer_leader(request.clone());
            let (local_result, _) = join(local_transfer, join_all(transfers)).await;
            local_result.map(|_| ())
        } else if stalled.try_begin_attempt(vote, Instant::now(), ranking.rank(core.me())) {
            tracing::info!(%vote, "no candidate won the election; starting another one");
            core.raft.trigger().elect(true).await
        } else {
            Ok(())
        };

        if let Err(error) = result {
            tracing::debug!(%error, "Raft has stopped");
            return;
        }
        sleep_until(next_round).await;
    }
}

/// All voters except this node and the dead leader.
fn other_voters(core: &Core, dead_leader: RaftId) -> impl Iterator<Item = (RaftId, Peer)> {
    let membership = core.metrics().membership_config;
    let ids: Vec<RaftId> = membership.voter_ids().collect();
    let others = ids
        .into_iter()
        .filter(move |id| *id != dead_leader && *id != core.me());
    others.map(move |id| (id, membership.get_node(&id).cloned().unwrap_or_default()))
}

/// Decides when to retry an election that no candidate has won.
struct StalledElection {
    vote: Vote,
    since: Instant,
    /// The duration of one round.
    interval: Duration,
    /// The number of elections that this node has started.
    attempts: u32,
}

impl StalledElection {
    fn new(vote: Vote, interval: Duration) -> Self {
        Self {
            vote,
            interval,
            since: Instant::now(),
            attempts: 0,
        }
    }

    /// Whether a voter with this rank should start another election, because `vote` has not changed for long enough.
    /// If so, the attempt is recorded and the wait starts again.
    ///
    /// Voters further down the ranking wait longer, so that two voters do not campaign at the same time again. Each
    /// attempt doubles the wait, up to a factor of 16, because the disks may be slow.
    fn try_begin_attempt(&mut self, vote: Vote, now: Instant, rank: Option<usize>) -> bool {
        if self.vote != vote {
            self.vote = vote;
            self.since = now;
        }

        let Some(rank) = rank else { return false };
        let rounds = u32::try_from(rank + 1).unwrap_or(u32::MAX);
        let wait = self.interval.saturating_mul(rounds << self.attempts.min(4));

        let is_due = now.saturating_duration_since(self.since) >= wait;
        if is_due {
            self.attempts += 1;
            self.since = now;
        }
        is_due
    }
}

/// The last entry of a voter's log: `Some(None)` if the log is empty, and `None` if the voter did not respond.
type LogEnd = Option<Option<RaftLogId>>;

/// The voters that could win an election, longest log first.
struct CandidateRanking(Vec<RaftId>);

impl CandidateRanking {
    /// Ranks the voters that `majority` of them could vote for. A voter that did not respond is assumed to vote for any
    /// candidate. If that assumption is wrong, only one round is lost.
    fn new(majority: usize, voters: Vec<(LogEnd, RaftId)>) -> Self {
        let can_vote_for = |voter_end: &LogEnd, candidate_last: &Option<RaftLogId>| {
            voter_end.is_none_or(|voter_end| voter_end <= *candidate_last)
        };
        let can_win = |candidate_last: &Option<RaftLogId>| {
            let votes = voters
                .iter()
                .filter(|(voter_end, _)| can_vote_for(voter_end, candidate_last));
            votes.count() >= majority
        };

        let mut candidates: Vec<_> = voters
            .iter()
            .filter_map(|(voter_end, id)| {
                voter_end
                    .filter(&can_win)
                    .map(|candidate_last| (Reverse(candidate_last), *id))
            })
            .collect();
        candidates.sort();
        Self(candidates.into_iter().map(|(_, id)| id).collect())
    }

    /// The candidate for this round.
    fn candidate(&self, round: usize) -> Option<RaftId> {
        self.0.get(round % self.0.len().max(1)).copied()
    }

    fn rank(&self, voter: RaftId) -> Option<usize> {
        self.0.iter().position(|id| *id == voter)
    }
}

async fn rank_candidates(
    core: &Core,
    dead_leader: RaftId,
    vote: Vote,
    timeout: Duration,
) -> CandidateRanking {
    let membership = core.metrics().membership_config;
    let request = VoteRequest::new(Vote::new(vote.leader_id.term + 1, core.me()), None);
    let voter_count = membership.voter_ids().count();

    let logs = membership
        .voter_ids()
        .filter(|id| *id != dead_leader)
        .map(|id| {
            let node = membership.get_node(&id).cloned().unwrap_or_default();
            let request = request.clone();
            async move { (log_end(core, id, node, request, timeout).await, id) }
        });
    CandidateRanking::new(voter_count / 2 + 1, join_all(logs).await)
}

/// Asks a voter where its log ends. It uses a pre-vote, whose response contains the last log id and which has no side
/// effects.
async fn log_end(
    core: &Core,
    id: RaftId,
    node: Peer,
    request: VoteRequest<TypeConfig>,
    timeout: Duration,
) -> LogEnd {
    let response = if id == core.me() {
        core.raft.pre_vote(request).await.ok()?
    } else {
        let mut connection = Network(core.peers.clone()).new_client(id, &node).await;
        let response = connection.pre_vote(request, RPCOption::new(timeout));
        response.await.ok()?
    };
    Some(response.last_log_id)
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;

    fn voter(node: u64) -> RaftId {
        RaftId::from(node)
    }

    fn end(index: u64) -> LogEnd {
        Some(Some(log_id::<TypeConfig>(6, voter(3), index)))
    }

    #[test]
    fn only_voters_that_a_majority_can_vote_for_stand() {
        let ranked = |ends: [LogEnd; 2]| {
            let voters = ends.into_iter().zip([voter(1), voter(2)]);
            CandidateRanking::new(2, voters.collect()).0
        };
        assert_eq!(ranked([end(74), end(72)]), [voter(1)]);
        assert_eq!(ranked([end(72), end(74)]), [voter(2)]);
        assert_eq!(ranked([end(74), end(74)]), [voter(1), voter(2)]);
        assert_eq!(ranked([Some(None), end(1)]), [voter(2)]);
        // A voter that does not answer does not stand, but may vote.
        assert_eq!(ranked([None, end(72)]), [voter(2)]);
        // Of five voters, with one gone, the second best can also win.
        let four = [end(9), end(8), end(7), end(7)]
            .into_iter()
            .zip([1, 2, 3, 4].map(voter))
            .collect();
        let ranking = CandidateRanking::new(3, four);
        assert_eq!(ranking.0, [voter(1), voter(2)]);
        let rounds = (0..3).map(|round| ranking.candidate(round));
        assert_eq!(
            rounds.collect::<Vec<_>>(),
            [1, 2, 1].map(|node| Some(voter(node)))
        );
        assert_eq!(CandidateRanking::new(2, vec![]).candidate(7), None);
    }

    #[test]
    fn after_a_split_vote_the_first_in_rank_stands_again_before_the_second() {
        let begun = Instant::now();
        let stands_at = |rank: Option<usize>| {
            let mut stalled = StalledElection::new(Vote::new(6, voter(3)), ROUND_INTERVAL);
            let rounds = (0..100).map(|round| begun + ROUND_INTERVAL * round);
            let vote = Vote::new(7, voter(1));
            let stands = rounds.filter(|now| stalled.try_begin_attempt(vote, *now, rank));
            stands.take(3).map(|now| now - begun).collect::<Vec<_>>()
        };
        assert_eq!(
            stands_at(Some(0)),
            [ROUND_INTERVAL, ROUND_INTERVAL * 3, ROUND_INTERVAL * 7]
        );
        assert_eq!(
            stands_at(Some(1)),
            [ROUND_INTERVAL * 2, ROUND_INTERVAL * 6, ROUND_INTERVAL * 14]
        );
        assert!(stands_at(None).is_empty());
    }
}
