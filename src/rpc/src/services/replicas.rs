//! The `Replicas` service: replica moves, draining of brokers, balancing, and cluster settings.
//!
//! A broker's *mark* is its decommissioning state: whether it stays, is drained, or is drained and then removed.

use quorate_config::Throttle;
use quorate_gateway::{ChangeMode, ReassignOptions, Reassigned, Target};
use quorate_insight::{Drain, MoveProgress};
use quorate_macros::boxed_methods;
use quorate_metadata::{BrokerMark, MetadataImage, ReplicaChange};
use quorate_proto::v1;
use quorate_proto::v1::replicas_server::Replicas;
use quorate_types::{ErrorCode, NodeId, RequestError};
use tonic::{Request, Response, Status};

use crate::convert::describe;
use crate::convert::describe::{broker_mark, nodes};
use crate::convert::loads::load_to_proto;
use crate::convert::status::{into_status, invalid_request};
use crate::forwarding::peers::NETWORK_TIMEOUT;
use crate::server::access::caller_of;
use crate::services::GrpcServices;
use crate::services::recovery::recovery_to_proto;

const DESCRIBE_BALANCE: &str = "/quorate.v1.Replicas/DescribeBalance";
/// Maximum number of moves in one response.
const MAX_LISTED: usize = 1_000;

fn reassignment(topic: &str, partition: i32, outcome: Reassigned) -> v1::Reassignment {
    let base = v1::Reassignment {
        topic: topic.to_owned(),
        partition,
        ..v1::Reassignment::default()
    };
    match outcome {
        Ok((before, target)) => v1::Reassignment {
            original: nodes(&before),
            target: nodes(&target),
            ..base
        },
        Err(error) => v1::Reassignment {
            error: Some(error.code.name().to_owned()),
            message: error.message,
            ..base
        },
    }
}

fn partition_move(progress: MoveProgress) -> v1::PartitionMove {
    v1::PartitionMove {
        topic: progress.topic.to_string(),
        partition: progress.partition.to_signed(),
        original: nodes(&progress.before),
        target: nodes(&progress.target),
        reason: progress.reason.to_string(),
        since_ms: progress.since.millis(),
        bytes: progress.bytes,
        copied_bytes: progress.copied_bytes,
        wait_reason: progress.wait_reason,
    }
}

fn drain(drain: Drain) -> v1::Drain {
    v1::Drain {
        node_id: drain.node.get(),
        mark: broker_mark(drain.mark).into(),
        replicas: drain.replicas,
        stuck: drain.stuck_replicas,
        obstacles: drain.obstacles,
        is_voter: drain.is_voter,
    }
}

impl GrpcServices {
    /// Summarizes the replica moves and the draining brokers in a few lines of text.
    pub(crate) async fn summarize_moves(&self, image: &MetadataImage) -> Vec<String> {
        let mut lines = self.insight().moves(image).await.summary();
        lines.extend(self.insight().drains(image).iter().map(Drain::summary));
        lines
    }
}

#[boxed_methods]
impl Replicas for GrpcServices {
    async fn reassign(
        &self,
        request: Request<v1::ReassignRequest>,
    ) -> Result<Response<v1::ReassignResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let max_targets = ReplicaChange::MAX_IN_COMMAND;
        if request.targets.len() > max_targets {
            return Err(into_status(invalid_request(format!(
                "a request can have at most {max_targets} targets; split it into several requests"
            ))));
        }

        let targets = request.targets.into_iter().map(|target| Target {
            topic: target.topic,
            partition: target.partition,
            replicas: (!target.cancel)
                .then(|| target.replicas.into_iter().map(NodeId::new).collect()),
        });
        let targets: Vec<_> = targets.collect();
        let options = ReassignOptions {
            force: request.force,
            allow_down_brokers: false,
            dry_run: request.dry_run,
            keeps_factor: false,
            keeps_leader: false,
        };

        let outcomes = caller
            .replicas()
            .reassign(&targets, options)
            .await
            .map_err(into_status)?;
        let results = targets
            .iter()
            .zip(outcomes)
            .map(|(target, outcome)| reassignment(&target.topic, target.partition, outcome));
        Ok(Response::new(v1::ReassignResponse {
            results: results.collect(),
        }))
    }

    async fn set_replication_factor(
        &self,
        request: Request<v1::SetReplicationFactorRequest>,
    ) -> Result<Response<v1::ReassignResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.get_ref();
        let result = caller
            .replicas()
            .set_factor(
                &request.topic,
                request.replication_factor,
                ChangeMode::from_dry_run(request.dry_run),
            )
            .await;
        let outcomes = result.map_err(into_status)?.into_iter();
        let results = outcomes
            .map(|(number, outcome)| reassignment(&request.topic, number.to_signed(), outcome));
        Ok(Response::new(v1::ReassignResponse {
            results: results.collect(),
        }))
    }

    async fn list_moves(
        &self,
        request: Request<v1::ListMovesRequest>,
    ) -> Result<Response<v1::ListMovesResponse>, Status> {
        let image = caller_of(&request)?.newest_metadata().await;
        let topics: std::collections::BTreeSet<&str> = request
            .get_ref()
            .topics
            .iter()
            .map(String::as_str)
            .collect();

        let mut moves = self.insight().moves(&image).await;
        moves
            .0
            .retain(|progress| topics.is_empty() || topics.contains(progress.topic.as_str()));

        let (copied_bytes, bytes) = moves.bytes();
        Ok(Response::new(v1::ListMovesResponse {
            count: u32::try_from(moves.0.len()).unwrap_or(u32::MAX),
            moves: moves
                .0
                .into_iter()
                .take(MAX_LISTED)
                .map(partition_move)
                .collect(),
            bytes,
            copied_bytes,
            drains: self
                .insight()
                .drains(&image)
                .into_iter()
                .map(drain)
                .collect(),
        }))
    }

    async fn mark_broker(
        &self,
        request: Request<v1::MarkBrokerRequest>,
    ) -> Result<Response<v1::Drain>, Status> {
        let caller = caller_of(&request)?;
        let request = request.get_ref();
        let mark = match v1::BrokerMark::try_from(request.mark)
            .map_err(|error| into_status(invalid_request(error)))?
        {
            v1::BrokerMark::Unmarked => BrokerMark::Unmarked,
            v1::BrokerMark::Draining => BrokerMark::Draining,
            v1::BrokerMark::Leaving => BrokerMark::Leaving,
        };

        let node = NodeId::new(request.node_id);
        caller
            .replicas()
            .mark(node, mark, ChangeMode::from_dry_run(request.dry_run))
            .await
            .map_err(into_status)?;

        let status = self.insight().drain(&caller.metadata(), node, mark);
        Ok(Response::new(drain(status)))
    }

    async fn recover_partition(
        &self,
        request: Request<v1::RecoverPartitionRequest>,
    ) -> Result<Response<v1::RecoverPartitionResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.get_ref();
        let partition = self
            .find_partition(caller.topics(), &request.topic, None, request.partition)
            .await
            .map_err(into_status)?;

        let result = caller
            .replicas()
            .recover_partition(partition.id, request.accept_loss)
            .await;
        let recovery = result.map_err(into_status)?;
        Ok(Response::new(recovery_to_proto(&recovery)))
    }

    async fn describe_balance(
        &self,
        request: Request<v1::DescribeBalanceRequest>,
    ) -> Result<Response<v1::DescribeBalanceResponse>, Status> {
        let caller = caller_of(&request)?;
        let image = caller.metadata();

        let remote_controller = self
            .insight()
            .controller()
            .filter(|node| *node != self.me() && caller.may_forward());
        if let Some(controller) = remote_controller.and_then(|node| image.broker(node)) {
            let endpoint = &controller.internal;
            let message = request.into_inner();
            let result = self
                .peers()
                .call(
                    endpoint,
                    DESCRIBE_BALANCE,
                    message,
                    NETWORK_TIMEOUT,
                    caller.login(),
                )
                .await;
            return result
                .map(Response::new)
                .map_err(|error| into_status(error.into_node_error(controller.node)));
        }

        let Some(plan) = self.last_plan().borrow().clone() else {
            let why = "no active controller has run the planner yet; try again";
            return Err(into_status(RequestError::new(
                ErrorCode::NotController,
                why,
            )));
        };

        let brokers = plan.shares.iter().map(|share| v1::BrokerShare {
            node_id: share.node.get(),
            amounts: share.amounts.into(),
            deviations: share.deviations.map(Vec::from).unwrap_or_default(),
        });
        let pause_reason = plan.pause.as_ref().map(ToString::to_string);
        Ok(Response::new(v1::DescribeBalanceResponse {
            brokers: brokers.collect(),
            pause_reason,
            reasons: plan.findings.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn settings(
        &self,
        request: Request<v1::ClusterSettingsRequest>,
    ) -> Result<Response<v1::ClusterSettingsResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        if !request.set.is_empty() || !request.unset.is_empty() {
            let set = request.set.into_iter().collect();
            caller
                .replicas()
                .alter_settings(set, request.unset, ChangeMode::Apply)
                .await
                .map_err(into_status)?;
        }

        let image = caller.newest_metadata().await;
        let settings = image
            .settings()
            .describe()
            .map(|(name, value, help)| v1::ClusterSetting {
                name: name.to_owned(),
                value,
                is_set: image.config().contains_key(name),
                help: help.to_owned(),
            });

        // Kafka's tools may leave throttles behind, so operators must be able to see them.
        let throttles = image.config().iter().filter_map(|(name, value)| {
            let (throttle, _) = Throttle::from_key(name)?;
            Some(v1::ClusterSetting {
                name: name.clone(),
                value: value.clone(),
                is_set: true,
                help: throttle.help().to_owned(),
            })
        });

        let topic_defaults = image.topic_defaults().all().map(describe::topic_setting);
        Ok(Response::new(v1::ClusterSettingsResponse {
            settings: settings.into_iter().chain(throttles).collect(),
            topic_defaults: topic_defaults.collect(),
        }))
    }

    async fn describe_load(
        &self,
        request: Request<v1::DescribeLoadRequest>,
    ) -> Result<Response<v1::DescribeLoadResponse>, Status> {
        let load = caller_of(&request)?.replicas().own_load().await;
        Ok(Response::new(load_to_proto(load.map_err(into_status)?)))
    }
}
