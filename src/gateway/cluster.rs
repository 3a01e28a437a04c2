//! Leader elections on request, and the metadata quorum with its members' progress.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage};
use quorate_quorum::QuorumDescription;
use quorate_types::{ErrorCode, RequestError, TopicPartition};

use crate::caller::{Caller, Topics};

/// How long the quorum may take to decide a change of the feature level.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(5);
/// Partitions in one command to the metadata quorum.
const ELECTIONS_PER_COMMAND: usize = 1_000;

const ALTER_CLUSTER: (Operation, Resource<'_>) = (Operation::Alter, Resource::CLUSTER);

/// Which leader an election should bring (KIP-460).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Election {
    /// The first of the replicas.
    Preferred,
    /// Any replica, for a partition without a leader.
    Unclean,
}

impl Election {
    /// # Errors
    /// `ELECTION_NOT_NEEDED` if the partition has this leader already, `UNKNOWN_TOPIC_OR_PARTITION`, and the error of
    /// [`Self::failed`] if every replica that could lead has a failed disk (R13).
    fn check_needed(self, image: &MetadataImage, id: &TopicPartition) -> Result<(), RequestError> {
        let Some(partition) = image.partition(id) else {
            let why = "there is no such partition";
            return Err(RequestError::new(ErrorCode::UnknownTopicOrPartition, why));
        };
        let preferred = partition.replicas.first().map(|replica| replica.node);
        match (self, partition.leader) {
            (_, None) if partition.fsync_established => Ok(()),
            (_, None) => Err(self.failed()),
            (Self::Preferred, leader) if leader != preferred => Ok(()),
            (_, Some(leader)) => {
                let why = format!("node {leader} is already the leader");
                Err(RequestError::new(ErrorCode::ElectionNotNeeded, why))
            }
        }
    }

    /// Why the election did not bring the leader.
    fn failed(self) -> RequestError {
        let (code, why) = match self {
            Self::Preferred => (
                ErrorCode::PreferredLeaderNotAvailable,
                "the preferred replica is not in sync, or its node is down",
            ),
            Self::Unclean => (
                ErrorCode::EligibleLeadersNotAvailable,
                "no in-sync replica is up. To elect another replica and accept the loss of records, set \
                 unclean.leader.election.enable=true on the topic",
            ),
        };
        RequestError::new(code, why)
    }
}

impl<'a> Topics<'a> {
    /// Elects leaders of partitions, and returns the outcomes in their order. An unclean election needs the topic's
    /// `unclean.leader.election.enable`. It then takes the longest log, even that of a copy (OPS-8).
    ///
    /// # Errors
    /// For each partition `ELECTION_NOT_NEEDED`, `PREFERRED_LEADER_NOT_AVAILABLE`, `ELIGIBLE_LEADERS_NOT_AVAILABLE`
    /// or `UNKNOWN_TOPIC_OR_PARTITION`; for all of them `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn elect_leaders(
        self,
        election: Election,
        partitions: &[TopicPartition],
        timeout: Duration,
    ) -> Result<Vec<Result<(), RequestError>>, RequestError> {
        self.caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;
        let before = self.caller.newest_metadata().await;
        let chosen = match election {
            Election::Unclean => {
                self.caller
                    .replicas()
                    .elect_copies(&before, partitions)
                    .await?
            }
            Election::Preferred => BTreeSet::new(),
        };
        let checks = partitions.iter().map(|id| {
            let is_chosen = chosen.contains(id);
            if is_chosen {
                Ok(())
            } else {
                election.check_needed(&before, id)
            }
        });
        let checked: Vec<_> = checks.collect();
        let is_needed = |(_, checked): &(_, &Result<(), _>)| checked.is_ok();
        let found = partitions.iter().zip(&checked).filter(is_needed);
        let distinct: BTreeSet<TopicPartition> = found.map(|(id, _)| *id).collect();
        let needed: Vec<_> = distinct.difference(&chosen).copied().collect();
        for chunk in needed.chunks(ELECTIONS_PER_COMMAND) {
            let partitions = chunk.to_vec();
            let command = Command::ElectPreferredLeaders { partitions };
            self.caller.propose(ALTER_CLUSTER, command, timeout).await?;
        }
        let after = self.caller.newest_metadata().await;
        let outcomes = partitions.iter().zip(checked).map(|(id, result)| {
            result?;
            match election.check_needed(&after, id) {
                Ok(()) => Err(election.failed()),
                Err(error) if error.code == ErrorCode::ElectionNotNeeded => Ok(()),
                Err(error) => Err(error),
            }
        });
        Ok(outcomes.collect())
    }
}

impl Caller {
    /// Raises the feature level of the cluster.
    ///
    /// # Errors
    /// Those of a change that the quorum refuses or does not decide in time.
    #[boxed]
    pub async fn set_feature(&self, level: u32) -> Result<(), RequestError> {
        let command = Command::SetFeature { level };
        let decided = self.propose(ALTER_CLUSTER, command, FEATURE_TIMEOUT).await;
        decided.map(|_done| ())
    }

    /// The metadata quorum with the progress of its members, which only its leader knows.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE` without a leader, `BROKER_NOT_AVAILABLE` if it does not answer.
    #[boxed]
    pub async fn describe_quorum(&self) -> Result<QuorumDescription, RequestError> {
        self.authorize(Operation::Describe, Resource::CLUSTER)
            .await?;
        let image = self.metadata();
        let known = self
            .gateway
            .quorum()
            .controller()
            .and_then(|leader| image.broker(leader));
        let leader = known.ok_or_else(|| {
            let why = "the metadata quorum currently has no leader";
            RequestError::new(ErrorCode::LeaderNotAvailable, why)
        })?;
        if leader.node == self.gateway.me() {
            return Ok(self.gateway.quorum().describe());
        }
        let told = self
            .gateway
            .forward()
            .describe_quorum(&leader.internal, self.login());
        told.await.map_err(|error| error.of_node(leader.node))
    }
}
