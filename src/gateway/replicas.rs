//! Moves partitions, marks brokers and changes the cluster's settings, on request (OPS-3). Each change returns when it is
//! decided and this node's image shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_balance::{BrokerLoad, Loads, check_room, with_factor};
use quorate_controller::gather_loads;
use quorate_macros::boxed;
use quorate_metadata::{BrokerMark, Command, MetadataImage, Outcome, Refusal, ReplicaChange};
use quorate_types::{ErrorCode, NodeId, PartitionId, RequestError, TopicName, TopicPartition};

use crate::caller::Replicas;
use crate::calls::TopicKey;

const ALTER: (Operation, Resource<'_>) = (Operation::Alter, Resource::CLUSTER);
/// How long the metadata quorum may take to decide one command.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a broker may take to report its load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The replicas that a partition is to have.
#[derive(Debug, Clone)]
pub struct Target {
    /// The topic's name.
    pub topic: String,
    /// The partition's number.
    pub partition: i32,
    /// The brokers, the preferred leader first. `None` cancels the move.
    pub replicas: Option<Vec<NodeId>>,
}

/// How targets are checked.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReassignOptions {
    /// Does not check that the disks have room.
    pub force: bool,
    /// Accepts new replicas on brokers that are down, as Kafka does. The move then waits for them.
    pub allows_down: bool,
    /// Changes nothing.
    pub dry_run: bool,
    /// Refuses another number of replicas (KIP-860).
    pub keeps_factor: bool,
}

/// The replicas of a partition before its move and after it, or why it does not move.
pub type Reassigned = Result<(Vec<NodeId>, Vec<NodeId>), RequestError>;

fn refused(refusal: Refusal) -> RequestError {
    RequestError::new(refusal.code, refusal.message)
}

fn find(image: &MetadataImage, target: &Target) -> Option<TopicPartition> {
    let topic = image.topic_by_name(&TopicName::new(&target.topic).ok()?)?;
    let number = PartitionId::from_signed(target.partition).ok()?;
    Some(TopicPartition::new(topic.id, number))
}

fn judge(image: &MetadataImage, change: &ReplicaChange) -> Reassigned {
    let target = image.check_change(change).map_err(refused)?;
    let registration = image.partition(&change.partition).into_iter();
    Ok((
        registration.flat_map(|it| it.nodes_before()).collect(),
        target,
    ))
}

/// Refuses a target that adds a replica on a broker that is down.
fn check_targets_are_up(image: &MetadataImage, change: &ReplicaChange) -> Result<(), RequestError> {
    let registration = image.partition(&change.partition);
    for node in change.target.iter().flatten() {
        let is_new = registration.is_some_and(|registration| !registration.has_replica(*node));
        if is_new && image.broker(*node).is_some_and(|broker| broker.is_gone()) {
            let message = format!("node {node} is down; start it first");
            return Err(RequestError::new(
                ErrorCode::InvalidReplicaAssignment,
                message,
            ));
        }
    }
    Ok(())
}

impl<'a> Replicas<'a> {
    /// Checks the permission. Returns an image that is as new as this call.
    async fn begin(self, operation: Operation) -> Result<Arc<MetadataImage>, RequestError> {
        self.caller.authorize(operation, Resource::CLUSTER).await?;
        Ok(self.caller.newest_metadata().await)
    }

    async fn loads(self, image: &MetadataImage) -> Loads {
        let (mut loads, nodes) = (Loads::default(), image.brokers().keys().copied().collect());
        gather_loads(
            self.gateway.forward(),
            image,
            nodes,
            LOAD_TIMEOUT,
            &mut loads,
            Duration::ZERO,
        )
        .await;
        loads
    }

    /// This node's disk and logs.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    #[boxed('a)]
    pub async fn own_load(self) -> Result<BrokerLoad, RequestError> {
        self.caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await?;
        Ok(self.gateway.broker().load())
    }

    /// Sets or cancels targets, and returns the outcomes in their order.
    ///
    /// # Errors
    /// For each partition those of [`MetadataImage::check_change`], and `INVALID_REPLICA_ASSIGNMENT` if a disk lacks room. For
    /// all of them `CLUSTER_AUTHORIZATION_FAILED`, and `REQUEST_TIMED_OUT`, after which some may move.
    #[boxed('a)]
    pub async fn reassign(
        self,
        targets: &[Target],
        options: ReassignOptions,
    ) -> Result<Vec<Reassigned>, RequestError> {
        let image = self.begin(Operation::Alter).await?;
        let ids: Vec<_> = targets.iter().map(|target| find(&image, target)).collect();
        let known = targets.iter().zip(&ids).filter_map(|(target, id)| {
            Some(ReplicaChange {
                keeps_factor: options.keeps_factor,
                ..ReplicaChange::asked((*id)?, target.replicas.clone())
            })
        });
        let changes: Vec<_> = known.collect();
        let mut outcomes: Vec<_> = changes.iter().map(|change| judge(&image, change)).collect();
        if !options.allows_down {
            for (outcome, change) in outcomes.iter_mut().zip(&changes) {
                if let (Ok(_), Err(error)) = (&outcome, check_targets_are_up(&image, change)) {
                    *outcome = Err(error);
                }
            }
        }
        if !options.force && changes.iter().any(|change| change.target.is_some()) {
            let refusals = check_room(&image, &self.loads(&image).await, &changes);
            for (outcome, refusal) in outcomes.iter_mut().zip(refusals) {
                if let Some(no_room) = refusal {
                    *outcome = Err(refused(no_room));
                }
            }
        }
        if !options.dry_run {
            self.set_targets(&changes, &mut outcomes).await?;
        }
        let mut judged = outcomes.into_iter();
        let unknown = || {
            Err(RequestError::new(
                ErrorCode::UnknownTopicOrPartition,
                "the partition does not exist",
            ))
        };
        Ok(ids
            .iter()
            .map(|id| id.and_then(|_| judged.next()).unwrap_or_else(unknown))
            .collect())
    }

    /// Proposes the changes whose outcomes are good so far.
    async fn set_targets(
        self,
        changes: &[ReplicaChange],
        outcomes: &mut [Reassigned],
    ) -> Result<(), RequestError> {
        let valid: Vec<usize> = (0..changes.len())
            .filter(|at| outcomes[*at].is_ok())
            .collect();
        for places in valid.chunks(ReplicaChange::MAX_IN_COMMAND) {
            let command = Command::AlterReplicas {
                changes: places.iter().map(|at| changes[*at].clone()).collect(),
            };
            if let Outcome::Judged { refused } = self
                .caller
                .propose(ALTER, command, DECISION_TIMEOUT)
                .await?
            {
                for item in refused {
                    let late =
                        RequestError::new(item.code, "a concurrent change was applied first");
                    outcomes[places[item.group as usize]] = Err(late);
                }
            }
        }
        self.caller.fresh_metadata().await;
        Ok(())
    }

    /// Gives each partition of a topic this many replicas (OPS-19). Returns the partitions that change.
    ///
    /// # Errors
    /// `INVALID_REPLICATION_FACTOR`, `UNKNOWN_TOPIC_OR_PARTITION`, and those of [`Self::reassign`] for all partitions.
    #[boxed('a)]
    pub async fn set_factor(
        self,
        topic: &str,
        factor: u32,
        dry_run: bool,
    ) -> Result<Vec<(PartitionId, Reassigned)>, RequestError> {
        let image = self.begin(Operation::Alter).await?;
        let found = self.caller.topics().find(TopicKey::Name(topic)).await?;
        let loads = self.loads(&image).await;
        let changes = with_factor(&image, &loads, found.id, factor as usize).map_err(refused)?;
        let mut outcomes: Vec<_> = changes.iter().map(|change| judge(&image, change)).collect();
        if !dry_run {
            self.set_targets(&changes, &mut outcomes).await?;
        }
        Ok(changes
            .iter()
            .map(|it| it.partition.partition)
            .zip(outcomes)
            .collect())
    }

    /// Carries out a command, or only checks it.
    async fn change(
        self,
        operation: Operation,
        command: Command,
        dry_run: bool,
    ) -> Result<(), RequestError> {
        if let Outcome::Refused(refusal) = self.begin(operation).await?.preview(&command) {
            return Err(refused(refusal));
        }
        if !dry_run {
            self.caller
                .propose((operation, Resource::CLUSTER), command, DECISION_TIMEOUT)
                .await?;
            self.caller.fresh_metadata().await;
        }
        Ok(())
    }

    /// Marks a broker (OPS-12).
    ///
    /// # Errors
    /// `BROKER_ID_NOT_REGISTERED`, and those of [`Self::reassign`] for all partitions.
    #[boxed('a)]
    pub async fn mark(
        self,
        node: NodeId,
        mark: BrokerMark,
        dry_run: bool,
    ) -> Result<(), RequestError> {
        self.change(
            Operation::Alter,
            Command::MarkBroker { node, mark },
            dry_run,
        )
        .await
    }

    /// Changes settings of the cluster (OPS-29).
    ///
    /// # Errors
    /// `INVALID_CONFIG`, and those of [`Self::reassign`] for all partitions.
    #[boxed('a)]
    pub async fn alter_settings(
        self,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        dry_run: bool,
    ) -> Result<(), RequestError> {
        self.change(
            Operation::AlterConfigs,
            Command::AlterCluster { set, unset },
            dry_run,
        )
        .await
    }

    /// Elects the live replica with the longest log in those of these partitions that have no leader and allow unclean
    /// elections (OPS-8). Returns those that got one.
    pub(crate) async fn elect_copies(
        self,
        image: &MetadataImage,
        partitions: &[TopicPartition],
    ) -> Result<BTreeSet<TopicPartition>, RequestError> {
        let allows = |id: &TopicPartition| {
            image
                .topic(id.topic_id)
                .is_some_and(|it| it.settings.unclean_leader_election)
        };
        let known = partitions
            .iter()
            .filter_map(|id| Some((*id, image.partition(id)?)));
        let offline: BTreeMap<_, _> = known
            .filter(|(id, it)| it.leader.is_none() && !it.copies.is_empty() && allows(id))
            .collect();
        let mut elected = BTreeSet::new();
        if offline.is_empty() {
            return Ok(elected);
        }
        let loads = self.loads(image).await;
        for (partition, registration) in offline {
            let live = registration
                .copies
                .iter()
                .copied()
                .filter(|node| image.is_active(*node));
            if let Some(silent) = live.clone().find(|node| loads.of(*node).is_none()) {
                let why = format!(
                    "node {silent} has a copy but has not reported its length yet; try again"
                );
                return Err(RequestError::new(ErrorCode::RequestTimedOut, why));
            }
            let end = |node: &NodeId| loads.of_replica(*node, &partition).map(|it| it.log_end);
            let Some(node) = live.max_by_key(end) else {
                continue;
            };
            match self
                .caller
                .propose(
                    ALTER,
                    Command::ElectCopy { partition, node },
                    DECISION_TIMEOUT,
                )
                .await
            {
                Ok(_) => drop(elected.insert(partition)),
                Err(error) if error.code == ErrorCode::RequestTimedOut => return Err(error),
                // The ordinary election says what the partition waits for.
                Err(_) => {}
            }
        }
        Ok(elected)
    }
}
