//! Reassigns partitions, marks brokers for draining or removal, and changes cluster settings on request (OPS-3). Each
//! call returns once the quorum has decided the change and this node's image shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_balance::{BrokerLoad, Loads, check_room, with_factor};
use quorate_controller::gather_loads;
use quorate_macros::boxed;
use quorate_metadata::{BrokerMark, Command, MetadataImage, Outcome, Refusal, ReplicaChange};
use quorate_types::{ErrorCode, NodeId, PartitionId, RequestError, TopicName, TopicPartition};

use crate::admin::remote_storage::wait_for_store;
use crate::admin::{ChangeMode, preview_image, requested_settings};
use crate::caller::Replicas;
use crate::calls::TopicKey;

/// How long the metadata quorum may take to decide one command.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a broker may take to report its load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The requested replica assignment of a partition.
#[derive(Debug, Clone)]
pub struct Target {
    /// The topic's name.
    pub topic: String,
    /// The partition's number.
    pub partition: i32,
    /// The brokers, the preferred leader first. `None` cancels the move.
    pub replicas: Option<Vec<NodeId>>,
}

/// Options for validating a reassignment.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReassignOptions {
    /// Skips the check for free disk space.
    pub force: bool,
    /// Accepts new replicas on brokers that are down, as Kafka does. The move then waits for them.
    pub allow_down_brokers: bool,
    /// Only validates the reassignment.
    pub dry_run: bool,
    /// Rejects a change of the replication factor (KIP-860).
    pub keeps_factor: bool,
    /// Leaves it to an election to replace the leader, if nothing has to be copied and the leader remains a replica.
    pub keeps_leader: bool,
}

/// A partition's replicas before and after its move, or the reason why it cannot be moved.
pub type Reassigned = Result<(Vec<NodeId>, Vec<NodeId>), RequestError>;

fn refusal_error(refusal: Refusal) -> RequestError {
    RequestError::new(refusal.code, refusal.message)
}

/// The command for a request to change cluster settings, with the defaults for topics in their canonical spelling.
///
/// # Errors
/// `INVALID_CONFIG`.
pub(crate) fn alter_cluster(
    set: BTreeMap<String, String>,
    unset: Vec<String>,
) -> Result<Command, RequestError> {
    let set = requested_settings(set)?;
    Ok(Command::AlterCluster { set, unset })
}

fn find_partition(image: &MetadataImage, target: &Target) -> Option<TopicPartition> {
    let topic = image.topic_by_name(&TopicName::new(&target.topic).ok()?)?;
    let number = PartitionId::from_signed(target.partition).ok()?;
    Some(TopicPartition::new(topic.id, number))
}

fn validate_change(image: &MetadataImage, change: &ReplicaChange) -> Reassigned {
    let target = image.check_change(change).map_err(refusal_error)?;
    let registration = image.partition(&change.partition).into_iter();
    let current = registration.flat_map(|registration| registration.nodes_before());
    Ok((current.collect(), target))
}

/// Rejects a target that adds a replica on a broker that is down.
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
    /// Authorizes an operation on the cluster, and returns the newest image.
    pub(crate) async fn begin(
        self,
        operation: Operation,
    ) -> Result<Arc<MetadataImage>, RequestError> {
        self.caller.authorize(operation, Resource::CLUSTER).await?;
        Ok(self.caller.newest_metadata().await)
    }

    pub(crate) async fn loads(self, image: &MetadataImage) -> Loads {
        let mut loads = Loads::default();
        let nodes = image.brokers().keys().copied().collect();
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

    /// Reports this node's disk space and log sizes.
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

    /// Starts or cancels partition moves, and returns one result for each target, in order.
    ///
    /// # Errors
    /// For a partition: those of [`MetadataImage::check_change`], and `INVALID_REPLICA_ASSIGNMENT` if a disk is too full.
    /// For the whole request: `CLUSTER_AUTHORIZATION_FAILED`, and `REQUEST_TIMED_OUT`, after which some moves may start.
    #[boxed('a)]
    pub async fn reassign(
        self,
        targets: &[Target],
        options: ReassignOptions,
    ) -> Result<Vec<Reassigned>, RequestError> {
        let image = self.begin(Operation::Alter).await?;
        let ids: Vec<_> = targets
            .iter()
            .map(|target| find_partition(&image, target))
            .collect();
        let changes = targets.iter().zip(&ids).filter_map(|(target, id)| {
            Some(ReplicaChange {
                keeps_factor: options.keeps_factor,
                keeps_leader: options.keeps_leader,
                ..ReplicaChange::asked((*id)?, target.replicas.clone())
            })
        });
        let changes: Vec<_> = changes.collect();

        let mut outcomes: Vec<_> = changes
            .iter()
            .map(|change| validate_change(&image, change))
            .collect();
        if !options.allow_down_brokers {
            for (outcome, change) in outcomes.iter_mut().zip(&changes) {
                if let (Ok(_), Err(error)) = (&outcome, check_targets_are_up(&image, change)) {
                    *outcome = Err(error);
                }
            }
        }

        if !options.force && changes.iter().any(|change| change.target.is_some()) {
            let refusals = check_room(&image, &self.loads(&image).await, &changes);
            assert_eq!(
                refusals.len(),
                changes.len(),
                "every move must be checked for disk space"
            );
            for (outcome, refusal) in outcomes.iter_mut().zip(refusals) {
                if let Some(refusal) = refusal {
                    *outcome = Err(refusal_error(refusal));
                }
            }
        }

        if !options.dry_run {
            self.set_targets(&changes, &mut outcomes).await?;
        }

        // Only the targets whose topics were found have an outcome.
        let mut outcomes = outcomes.into_iter();
        let unknown_partition = || {
            Err(RequestError::new(
                ErrorCode::UnknownTopicOrPartition,
                "the partition does not exist",
            ))
        };
        Ok(ids
            .iter()
            .map(|id| {
                id.and_then(|_| outcomes.next())
                    .unwrap_or_else(unknown_partition)
            })
            .collect())
    }

    /// Proposes the changes whose outcomes are `Ok`, and replaces the outcomes of those that the quorum rejects.
    async fn set_targets(
        self,
        changes: &[ReplicaChange],
        outcomes: &mut [Reassigned],
    ) -> Result<(), RequestError> {
        assert_eq!(
            changes.len(),
            outcomes.len(),
            "a move must be proposed only on the strength of its own validation"
        );

        let valid_indexes: Vec<usize> = (0..changes.len())
            .filter(|index| outcomes[*index].is_ok())
            .collect();
        for indexes in valid_indexes.chunks(ReplicaChange::MAX_IN_COMMAND) {
            let command = Command::AlterReplicas {
                changes: indexes
                    .iter()
                    .map(|index| changes[*index].clone())
                    .collect(),
            };
            if let Outcome::ItemResults { refused } = self
                .caller
                .propose(
                    Operation::Alter,
                    Resource::CLUSTER,
                    command,
                    DECISION_TIMEOUT,
                )
                .await?
            {
                // `item.group` is the index of the rejected change in the command.
                for item in refused {
                    let error =
                        RequestError::new(item.code, "a concurrent change was applied first");
                    outcomes[indexes[item.group as usize]] = Err(error);
                }
            }
        }

        self.caller.fresh_metadata().await;
        Ok(())
    }

    /// Changes a topic's replication factor (OPS-19). Returns the partitions whose replicas change.
    ///
    /// # Errors
    /// `INVALID_REPLICATION_FACTOR`, `UNKNOWN_TOPIC_OR_PARTITION`, and the request-level errors of [`Self::reassign`].
    #[boxed('a)]
    pub async fn set_factor(
        self,
        topic: &str,
        factor: u32,
        mode: ChangeMode,
    ) -> Result<Vec<(PartitionId, Reassigned)>, RequestError> {
        let image = self.begin(Operation::Alter).await?;
        let topic = self.caller.topics().find(TopicKey::Name(topic)).await?;

        let loads = self.loads(&image).await;
        let changes =
            with_factor(&image, &loads, topic.id, factor as usize).map_err(refusal_error)?;
        let mut outcomes: Vec<_> = changes
            .iter()
            .map(|change| validate_change(&image, change))
            .collect();
        if mode == ChangeMode::Apply {
            self.set_targets(&changes, &mut outcomes).await?;
        }

        Ok(changes
            .iter()
            .map(|change| change.partition.partition)
            .zip(outcomes)
            .collect())
    }

    /// Validates a command, and proposes it if `mode` says so.
    async fn change(
        self,
        operation: Operation,
        command: Command,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        let image = self.begin(operation).await?;
        preview_image(self.gateway, image, command.clone()).await?;

        if mode == ChangeMode::Apply {
            self.caller
                .propose(operation, Resource::CLUSTER, command, DECISION_TIMEOUT)
                .await?;
            self.caller.fresh_metadata().await;
        }
        Ok(())
    }

    /// Sets the mark that controls whether a broker may host replicas, for example to drain it (OPS-12).
    ///
    /// # Errors
    /// `BROKER_ID_NOT_REGISTERED`, and the request-level errors of [`Self::reassign`].
    #[boxed('a)]
    pub async fn mark(
        self,
        node: NodeId,
        mark: BrokerMark,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        self.change(Operation::Alter, Command::MarkBroker { node, mark }, mode)
            .await
    }

    /// Changes settings of the cluster (OPS-29), and the dynamic defaults of topic settings (M34).
    ///
    /// # Errors
    /// `INVALID_CONFIG`, and the request-level errors of [`Self::reassign`].
    #[boxed('a)]
    pub async fn alter_settings(
        self,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        self.caller
            .authorize(Operation::AlterConfigs, Resource::CLUSTER)
            .await?;
        wait_for_store(self.gateway, &set).await;
        self.change(Operation::AlterConfigs, alter_cluster(set, unset)?, mode)
            .await
    }

    /// Holds an unclean election in each of these partitions that has no leader, whatever its topic's settings. It elects
    /// the live replica with the most recent log, even one that has never caught up (OPS-8). Returns the partitions that got
    /// a leader.
    pub(crate) async fn elect_uncleanly(
        self,
        image: &MetadataImage,
        partitions: &[TopicPartition],
    ) -> Result<BTreeSet<TopicPartition>, RequestError> {
        let registrations = partitions
            .iter()
            .filter_map(|id| Some((*id, image.partition(id)?)));
        let offline: BTreeMap<_, _> = registrations
            .filter(|(_, registration)| registration.leader.is_none())
            .collect();
        let mut elected = BTreeSet::new();
        if offline.is_empty() {
            return Ok(elected);
        }

        let loads = self.loads(image).await;
        for (partition, registration) in offline {
            let live_nodes = registration.nodes().filter(|node| image.is_active(*node));
            let live_nodes: Vec<NodeId> = live_nodes.collect();
            if let Some(node) = live_nodes.iter().find(|node| loads.of(**node).is_none()) {
                let why =
                    format!("node {node} has not reported the length of its log yet; try again");
                return Err(RequestError::new(ErrorCode::RequestTimedOut, why));
            }

            let log_ends = live_nodes.into_iter().filter_map(|node| {
                let load = loads.of_replica(node, &partition)?;
                Some((node, (load.last_epoch, load.log_end)))
            });
            // Among equal logs, `max_by_key` returns the last one, so reverse the order to prefer the first replica.
            let Some((node, _)) = log_ends.rev().max_by_key(|(_, end)| *end) else {
                continue;
            };
            match self
                .caller
                .propose(
                    Operation::Alter,
                    Resource::CLUSTER,
                    Command::ElectUncleanLeader { partition, node },
                    DECISION_TIMEOUT,
                )
                .await
            {
                Ok(_) => {
                    elected.insert(partition);
                }
                Err(error) if error.code == ErrorCode::RequestTimedOut => return Err(error),
                // The regular election that follows reports why the partition has no leader.
                Err(_) => {}
            }
        }
        Ok(elected)
    }
}
