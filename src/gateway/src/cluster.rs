//! Cluster administration: requested leader elections, the feature level, and the metadata quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage};
use quorate_quorum::{QuorumDescription, VoterSet};
use quorate_types::{ErrorCode, NodeId, RequestError, TopicPartition};

use crate::caller::{Caller, Replicas, Topics};

/// How long the quorum may take to decide a change of the feature level.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the quorum may take to record the event for a change of voters.
const VOTERS_EVENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of partitions in one election command.
const ELECTIONS_PER_COMMAND: usize = 1_000;

/// The type of a requested leader election (KIP-460).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Election {
    /// Elects the first replica in the assignment.
    Preferred,
    /// Elects any replica, if the partition has no leader.
    Unclean,
}

impl Election {
    /// Checks that this election would change the partition's leader.
    ///
    /// # Errors
    /// `ELECTION_NOT_NEEDED` if the partition already has a suitable leader; `UNKNOWN_TOPIC_OR_PARTITION`; the error of
    /// [`Self::failure`] if every replica that could lead has a failed disk (R13).
    fn check_needed(self, image: &MetadataImage, id: &TopicPartition) -> Result<(), RequestError> {
        let Some(partition) = image.partition(id) else {
            let why = "there is no such partition";
            return Err(RequestError::new(ErrorCode::UnknownTopicOrPartition, why));
        };

        let preferred = partition.replicas.first().map(|replica| replica.node);
        match (self, partition.leader) {
            // A replica whose disk has failed accepts leadership again only if its acknowledged records were synced.
            (_, None) if partition.fsync_established => Ok(()),
            (_, None) => Err(self.failure()),
            (Self::Preferred, leader) if leader != preferred => Ok(()),
            (_, Some(leader)) => {
                let why = format!("node {leader} is already the leader");
                Err(RequestError::new(ErrorCode::ElectionNotNeeded, why))
            }
        }
    }

    /// The error for an election that did not produce the requested leader.
    fn failure(self) -> RequestError {
        let (code, why) = match self {
            Self::Preferred => (
                ErrorCode::PreferredLeaderNotAvailable,
                "the preferred replica is not in sync, or its node is down",
            ),
            Self::Unclean => (
                ErrorCode::EligibleLeadersNotAvailable,
                "no replica is up, or one with all acknowledged records is about to return",
            ),
        };
        RequestError::new(code, why)
    }
}

impl<'a> Topics<'a> {
    /// Elects leaders, and returns one result for each partition, in order. An unclean election chooses the most recent
    /// log, even if that replica was added by a move and has never caught up (OPS-8).
    ///
    /// # Errors
    /// For a partition: `ELECTION_NOT_NEEDED`, `PREFERRED_LEADER_NOT_AVAILABLE`, `ELIGIBLE_LEADERS_NOT_AVAILABLE` or
    /// `UNKNOWN_TOPIC_OR_PARTITION`. For the whole request: `REQUEST_TIMED_OUT`.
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
        let elected = match election {
            Election::Unclean => {
                self.caller
                    .replicas()
                    .elect_uncleanly(&before, partitions)
                    .await?
            }
            Election::Preferred => BTreeSet::new(),
        };

        let check = |id: &TopicPartition| {
            if elected.contains(id) {
                Ok(())
            } else {
                election.check_needed(&before, id)
            }
        };
        let checks: Vec<_> = partitions.iter().map(check).collect();

        let candidates: BTreeSet<TopicPartition> = partitions
            .iter()
            .zip(&checks)
            .filter(|(_, check)| check.is_ok())
            .map(|(id, _)| *id)
            .collect();
        let remaining: Vec<_> = candidates.difference(&elected).copied().collect();
        for chunk in remaining.chunks(ELECTIONS_PER_COMMAND) {
            let partitions = chunk.to_vec();
            let command = Command::ElectPreferredLeaders { partitions };
            self.caller
                .propose(Operation::Alter, Resource::CLUSTER, command, timeout)
                .await?;
        }

        let after = self.caller.newest_metadata().await;
        let outcomes = partitions.iter().zip(checks).map(|(id, result)| {
            result?;
            // The election has succeeded if it is no longer needed.
            match election.check_needed(&after, id) {
                Ok(()) => Err(election.failure()),
                Err(error) if error.code == ErrorCode::ElectionNotNeeded => Ok(()),
                Err(error) => Err(error),
            }
        });
        Ok(outcomes.collect())
    }
}

impl<'a> Replicas<'a> {
    /// Changes the voters of the metadata quorum (OPS-21). This node must be the active controller.
    ///
    /// # Errors
    /// `INVALID_REQUEST` if a node cannot vote; `NOT_CONTROLLER`; `BROKER_NOT_AVAILABLE` if a new voter does not
    /// respond; `REQUEST_TIMED_OUT`, after which the change may still take effect.
    #[boxed('a)]
    pub async fn set_voters(self, voters: VoterSet) -> Result<(), RequestError> {
        let caller = self.caller;
        caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;

        // An interrupted change gets no event, so the log also says who asked for it.
        tracing::info!(by = %caller.login(), ?voters, "a change of voters was requested");
        let quorum = caller.gateway.quorum();
        let old_voters = quorum.describe().voting_nodes();
        quorum.set_voters(&voters).await?;
        if old_voters == *voters.nodes() {
            return Ok(());
        }

        let command = Command::ReportVoters {
            voters: voters.nodes().iter().copied().collect(),
            replaced: None,
        };
        let report = caller.propose(
            Operation::Alter,
            Resource::CLUSTER,
            command,
            VOTERS_EVENT_TIMEOUT,
        );
        if let Err(error) = report.await {
            tracing::warn!(%error, "the voters were changed, but the event may be missing");
        }
        Ok(())
    }
}

impl Caller {
    /// Raises the feature level of the cluster.
    ///
    /// # Errors
    /// The error with which the quorum rejects the change, or `REQUEST_TIMED_OUT`.
    #[boxed]
    pub async fn set_feature(&self, level: u32) -> Result<(), RequestError> {
        let command = Command::SetFeature { level };
        self.propose(
            Operation::Alter,
            Resource::CLUSTER,
            command,
            FEATURE_TIMEOUT,
        )
        .await?;
        Ok(())
    }

    /// Describes the metadata quorum. The request is forwarded to its leader, which alone knows the members' progress.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE` if there is no leader or it has just changed; `BROKER_NOT_AVAILABLE` if the leader does
    /// not respond.
    #[boxed]
    pub async fn describe_quorum(&self) -> Result<QuorumDescription, RequestError> {
        self.authorize(Operation::Describe, Resource::CLUSTER)
            .await?;

        let image = self.metadata();
        let leader = self
            .gateway
            .quorum()
            .controller()
            .and_then(|leader| image.broker(leader));
        let leader = leader.ok_or_else(|| {
            let why = "the metadata quorum currently has no leader";
            RequestError::new(ErrorCode::LeaderNotAvailable, why)
        })?;

        let description = if leader.node == self.gateway.me() {
            self.gateway.quorum().describe()
        } else {
            let response = self
                .gateway
                .forward()
                .describe_quorum(&leader.internal, self.login());
            response
                .await
                .map_err(|error| error.into_node_error(leader.node))?
        };

        check_still_leader(leader.node, &description)?;
        Ok(description)
    }
}

/// Checks that `node` was still the leader when it described the quorum. A former leader names another leader or none,
/// and does not know the members' progress.
fn check_still_leader(node: NodeId, description: &QuorumDescription) -> Result<(), RequestError> {
    if description.leader.is_some_and(|leader| leader.node == node) {
        return Ok(());
    }

    let why = format!("node {node} is no longer the leader of the metadata quorum; try again");
    Err(RequestError::new(ErrorCode::LeaderNotAvailable, why))
}

#[cfg(test)]
mod tests {
    use quorate_quorum::RaftId;
    use quorate_types::{DirectoryId, Term};

    use super::*;

    #[test]
    fn a_former_leader_does_not_describe_the_quorum() {
        let check = |leader: Option<u32>| {
            let description = QuorumDescription {
                term: Term::new(2),
                leader: leader.map(|node| RaftId {
                    node: NodeId::new(node),
                    directory: DirectoryId::from_bytes([1; 16]),
                }),
                voters: Vec::new(),
                observers: Vec::new(),
                last_log: None,
                snapshot: None,
                purged: None,
                outage: None,
                controller_list_mismatch: None,
            };
            check_still_leader(NodeId::new(1), &description).map_err(|error| error.code)
        };

        assert_eq!(check(Some(1)), Ok(()));
        assert_eq!(check(Some(2)), Err(ErrorCode::LeaderNotAvailable));
        assert_eq!(check(None), Err(ErrorCode::LeaderNotAvailable));
    }
}
