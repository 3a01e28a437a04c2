//! Decides when a coordinator proposes the offset commits that have arrived (M25).
//!
//! An entry of the metadata log costs every node about the same, however many commits it holds. Commits therefore wait
//! briefly for each other. A client that commits continuously must not wait, because that may limit its throughput.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::Committer;
use quorate_types::{GroupId, MemberId};

/// A client commits continuously if it does so again within this many intervals. One thread may wait for the commits of
/// several consumers in turn, so a single interval would be too short.
const CONTINUOUS_INTERVALS: u32 = 5;

/// A client that commits. All that commit from outside a group count as one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitSender {
    group: GroupId,
    member: Option<MemberId>,
}

impl CommitSender {
    /// The sender of a commit for `group`. `committer` is `None` if it is not a member.
    pub fn new(group: &GroupId, committer: Option<&Committer>) -> Self {
        Self {
            group: group.clone(),
            member: committer.map(|committer| committer.member.clone()),
        }
    }
}

/// The earliest time for a coordinator's next proposal of commits.
#[derive(Debug)]
pub struct CommitPacing {
    interval: Duration,
    next_proposal_at: Duration,
    /// The senders in recent proposals, and when the last commit of each was proposed.
    recent_senders: BTreeMap<CommitSender, Duration>,
}

impl CommitPacing {
    /// Starts proposals `interval` apart, unless a client commits continuously.
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            next_proposal_at: Duration::ZERO,
            recent_senders: BTreeMap::new(),
        }
    }

    /// The time from which the waiting commits may be proposed.
    pub fn next_proposal_at(&self) -> Duration {
        self.next_proposal_at
    }

    /// Records that a commit has arrived.
    pub fn on_commit(&mut self, sender: &CommitSender) {
        if self.recent_senders.contains_key(sender) {
            self.next_proposal_at = Duration::ZERO;
        }
    }

    /// Records that the commits of `senders` have been proposed.
    pub fn on_proposal(&mut self, senders: impl Iterator<Item = CommitSender>, now: Duration) {
        let oldest = now.saturating_sub(self.interval * CONTINUOUS_INTERVALS);
        self.recent_senders.retain(|_, at| *at >= oldest);
        self.recent_senders
            .extend(senders.map(|sender| (sender, now)));
        self.next_proposal_at = now + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(10);

    /// One commit arrives in each millisecond of a second. Returns the senders in each proposal.
    fn proposals(member_at: impl Fn(u64) -> u64) -> Vec<Vec<CommitSender>> {
        let mut pacing = CommitPacing::new(INTERVAL);
        let mut proposals = Vec::new();
        let mut waiting = Vec::new();
        for millis in 0..1_000 {
            let member = MemberId::new(&format!("member-{}", member_at(millis))).unwrap();
            let sender = CommitSender {
                group: GroupId::new("g").unwrap(),
                member: Some(member),
            };
            pacing.on_commit(&sender);
            waiting.push(sender);

            let now = Duration::from_millis(millis);
            if now >= pacing.next_proposal_at() {
                pacing.on_proposal(waiting.iter().cloned(), now);
                proposals.push(std::mem::take(&mut waiting));
            }
        }
        proposals
    }

    #[test]
    fn the_commits_of_many_members_share_one_proposal_in_each_interval() {
        let proposals = proposals(|millis| millis);

        assert_eq!(proposals.len(), 100);
        assert_eq!(proposals[0].len(), 1, "the first commit does not wait");
    }

    #[test]
    fn a_thread_that_commits_for_several_groups_in_turn_waits_only_once_for_each() {
        let mut pacing = CommitPacing::new(INTERVAL);
        let mut now = Duration::ZERO;
        for name in ["a", "b", "c"].into_iter().cycle().take(100) {
            let sender = CommitSender::new(&GroupId::new(name).unwrap(), None);
            pacing.on_commit(&sender);
            now = now.max(pacing.next_proposal_at());
            pacing.on_proposal([sender].into_iter(), now);
        }

        assert_eq!(now, 2 * INTERVAL);
    }

    #[test]
    fn a_member_that_commits_continuously_never_waits() {
        assert_eq!(proposals(|_| 0).len(), 1_000);

        let beside_others = proposals(|millis| if millis % 2 == 0 { 0 } else { millis });
        assert_eq!(beside_others.len(), 500);
    }
}
