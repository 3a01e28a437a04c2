//! The `Cluster` service: the state of the cluster, its events, and the settings of nodes.

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use futures::future::OptionFuture;
use quorate_auth::{Operation, Resource};
use quorate_config::Retention;
use quorate_gateway::{Caller, Clients, LeadersVersion, metadata_for_backup};
use quorate_insight::ClusterHistory;
use quorate_macros::boxed_methods;
use quorate_metadata::{MetadataImage, Topic};
use quorate_proto::v1;
use quorate_proto::v1::cluster_server::Cluster;
use quorate_quorum::{QuorumDescription, VoterSet};
use quorate_types::{ErrorCode, NodeId, RaftIndex, RequestError, TopicName};
use quorate_wire::ErrorInfo;
use tokio::sync::{broadcast, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::convert::clients;
use crate::convert::describe;
use crate::convert::history;
use crate::convert::status::{into_status, to_status};
use crate::forwarding::peers::NETWORK_TIMEOUT;
use crate::server::access::caller_of;
use crate::services::GrpcServices;
use crate::services::protection::{DESCRIBE_PROTECTION, UPLOAD_RECORDS};

const LOG_LEVEL: &str = "/quorate.v1.Cluster/LogLevel";
const SET_VOTERS: &str = "/quorate.v1.Cluster/SetVoters";
/// The longest time that the active controller takes for a change of voters.
const SET_VOTERS_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a description waits for the quorum's leader. It is short, because the leader may be the node that has failed.
const QUORUM_PROGRESS_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the requested topics that exist and that the caller may describe. Topics requested by name are sorted by
/// name.
fn requested_topics<'a>(
    image: &'a MetadataImage,
    request: &v1::DescribeClusterRequest,
    caller: &Caller,
) -> Vec<&'a Topic> {
    let is_visible = |topic: &&Topic| caller.topics().is_visible(topic);
    if request.all_topics {
        return image.topics().values().filter(is_visible).collect();
    }

    let names: BTreeSet<&String> = request.topics.iter().collect();
    let names = names
        .into_iter()
        .filter_map(|name| TopicName::new(name).ok());
    names
        .filter_map(|name| image.topic_by_name(&name))
        .filter(is_visible)
        .collect()
}

/// Checks the permissions that a request needs. Any caller may learn the brokers' addresses. Returns the requested
/// topics that the caller may not describe, with the reasons.
async fn authorize_describe(
    request: &v1::DescribeClusterRequest,
    caller: &Caller,
) -> Result<HashMap<String, String>, Status> {
    if request.state {
        caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await
            .map_err(into_status)?;
    } else if request.all_topics {
        caller.authorize_list().await.map_err(into_status)?;
    }

    let mut denials = HashMap::new();
    for name in &request.topics {
        let topic = Resource::topic(name);
        // `authorize` confirms with the quorum that the image is current before it denies access. After one denial,
        // the other topics therefore need only a local check.
        let authorization = if denials.is_empty() {
            caller.authorize(Operation::Describe, topic).await
        } else {
            caller.check(Operation::Describe, topic)
        };
        match authorization {
            Err(error) if error.code.is_access_refused() => {
                denials.insert(name.clone(), error.message);
            }
            other => other.map_err(into_status)?,
        }
    }
    Ok(denials)
}

/// Reduces a response to what any caller may see: the brokers' addresses, and the topics that the caller may describe.
fn public_part(full: v1::DescribeClusterResponse) -> v1::DescribeClusterResponse {
    let address = |broker: v1::BrokerDescription| v1::BrokerDescription {
        node_id: broker.node_id,
        endpoint: broker.endpoint,
        state: broker.state,
        ..v1::BrokerDescription::default()
    };
    v1::DescribeClusterResponse {
        brokers: full.brokers.into_iter().map(address).collect(),
        quorum: None,
        not_ready: None,
        warnings: Vec::new(),
        ..full
    }
}

/// Adds the progress of the members, which only the quorum's leader knows, to another node's view.
fn copy_progress(leader_view: &QuorumDescription, view: &mut QuorumDescription) {
    for member in view.voters.iter_mut().chain(&mut view.observers) {
        let mut members = leader_view.voters.iter().chain(&leader_view.observers);
        let same_member = members.find(|other| other.id == member.id);
        member.matched = same_member.and_then(|other| other.matched);
    }
}

#[boxed_methods]
impl Cluster for GrpcServices {
    async fn describe(
        &self,
        request: Request<v1::DescribeClusterRequest>,
    ) -> Result<Response<v1::DescribeClusterResponse>, Status> {
        let caller = caller_of(&request)?;
        let message = request.into_inner();
        let refused_topics = authorize_describe(&message, &caller).await?;

        let wants_reports = caller.may_forward() && message.state;
        let leader_view = || timeout(QUORUM_PROGRESS_TIMEOUT, caller.describe_quorum());
        let (reports, leader_view) = tokio::join!(
            OptionFuture::from(wants_reports.then(|| self.insight().reports())),
            OptionFuture::from(wants_reports.then(leader_view)),
        );

        let version = |image: &MetadataImage| {
            LeadersVersion::new(image, requested_topics(image, &message, &caller))
        };
        let image = match message.newer_than {
            Some(requested_version) => {
                let client_version = LeadersVersion {
                    applied: RaftIndex::from_signed(requested_version.applied_index)
                        .unwrap_or(RaftIndex::ZERO),
                    epochs: requested_version.epochs,
                };
                caller.newer_leaders(client_version, version).await
            }
            None => caller.metadata(),
        };

        let topics = requested_topics(&image, &message, &caller).into_iter();
        let topics = topics.map(|topic| describe::topic(&caller, &image, topic));
        let counts = self.insight().counts(&image);
        let shared = image.shared_addresses();
        let failure_detection = reports.as_ref().map(|_| self.insight().failure_detection());
        let store = reports
            .as_ref()
            .and_then(|_| self.insight().store_summary(&image));
        let moves = OptionFuture::from(wants_reports.then(|| self.summarize_moves(&image))).await;
        let findings = OptionFuture::from(wants_reports.then(|| self.insight().findings(&image)));
        let findings = findings.await.into_iter().flatten().map(describe::finding);

        let mut quorum = self.insight().quorum();
        if let Some(Ok(Ok(leader_view))) = &leader_view {
            copy_progress(leader_view, &mut quorum);
        }

        let response = v1::DescribeClusterResponse {
            cluster_id: image
                .cluster_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
            controller: self.insight().controller().map(NodeId::get),
            brokers: image
                .brokers()
                .values()
                .map(|broker| {
                    let report = reports
                        .as_ref()
                        .and_then(|reports| reports.get(&broker.node));
                    let state = self.insight().state_of(broker);
                    describe::broker(&image, &counts, broker, state, report)
                })
                .collect(),
            quorum: Some(describe::quorum(&image, &quorum)),
            applied_index: image.applied().index.to_signed(),
            topics: topics.collect(),
            node_id: self.me().get(),
            feature_level: image.feature_level(),
            not_ready: self.insight().ready().err().map(|error| error.to_string()),
            warnings: shared.iter().map(ToString::to_string).collect(),
            findings: findings.collect(),
            failure_detection: failure_detection.unwrap_or_default(),
            outage: self.insight().outage_reason(),
            leaders: Some(v1::LeadersVersion {
                applied_index: image.applied().index.to_signed(),
                epochs: version(&image).epochs,
            }),
            refused_topics,
            moves: moves.unwrap_or_default(),
            store,
        };

        if caller.may(Operation::Describe, Resource::CLUSTER) {
            return Ok(Response::new(response));
        }
        Ok(Response::new(public_part(response)))
    }

    async fn describe_partitions(
        &self,
        request: Request<v1::DescribePartitionsRequest>,
    ) -> Result<Response<v1::DescribePartitionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self
            .describe_partitions_of(request.get_ref(), &caller)
            .await;
        result.map(Response::new).map_err(|error| to_status(&error))
    }

    async fn describe_node(
        &self,
        request: Request<v1::DescribeNodeRequest>,
    ) -> Result<Response<v1::NodeDescription>, Status> {
        let node = request.get_ref().node_id.map_or(self.me(), NodeId::new);
        let report = self.insight().report_of(node).await;
        Ok(Response::new(describe::node(report.map_err(into_status)?)))
    }

    async fn read_history(
        &self,
        request: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::History>, Status> {
        let query = history::query(request.get_ref());
        let span = query.span;
        // A client gets the history of all nodes. A request from another node asks only for this node's part.
        let cluster_history = if caller_of(&request)?.may_forward() {
            self.insight().history(query).await
        } else {
            Arc::new(ClusterHistory {
                combined: self.insight().history_here(&query),
                missing: Vec::new(),
            })
        };
        Ok(Response::new(history::history(&cluster_history, span)))
    }

    async fn list_incidents(
        &self,
        _: Request<v1::ListIncidentsRequest>,
    ) -> Result<Response<v1::ListIncidentsResponse>, Status> {
        let incident_log = self.insight().incidents().lock();
        let incidents = incident_log
            .newest_first()
            .map(describe::incident)
            .collect();
        Ok(Response::new(v1::ListIncidentsResponse { incidents }))
    }

    async fn list_clients(
        &self,
        request: Request<v1::ListClientsRequest>,
    ) -> Result<Response<v1::ListClientsResponse>, Status> {
        let caller = caller_of(&request)?;
        let query = clients::query_from_proto(request.get_ref()).map_err(into_status)?;
        let result = Clients::new(self.gateway()).list(&caller, &query).await;
        let list = result.map_err(into_status)?;
        Ok(Response::new(clients::list_to_proto(list)))
    }

    async fn set_voters(
        &self,
        request: Request<v1::SetVotersRequest>,
    ) -> Result<Response<v1::QuorumDescription>, Status> {
        let caller = caller_of(&request)?;
        let message = request.into_inner();
        let voters = VoterSet::new(message.voters.iter().copied().map(NodeId::new));
        let voters = voters.map_err(|error| into_status(RequestError::from(error)))?;

        let image = caller.metadata();
        if let Some(controller) = self.insight().controller()
            && controller != self.me()
            && caller.may_forward()
            && let Some(broker) = image.broker(controller)
        {
            let timeout = SET_VOTERS_TIMEOUT + NETWORK_TIMEOUT;
            let peers = self.peers();
            let call = peers.call(
                &broker.internal,
                SET_VOTERS,
                message,
                timeout,
                caller.login(),
            );
            let result = call
                .await
                .map_err(|error| error.into_node_error(controller));
            return result.map(Response::new).map_err(into_status);
        }

        let result = caller.replicas().set_voters(voters).await;
        result.map_err(into_status)?;
        Ok(Response::new(describe::quorum(
            &image,
            &self.insight().quorum(),
        )))
    }

    async fn describe_log(
        &self,
        request: Request<v1::DescribeLogRequest>,
    ) -> Result<Response<v1::PartitionLog>, Status> {
        let caller = caller_of(&request)?;
        let message = request.into_inner();
        let topic_id = message.topic_id.as_deref();
        let partition = self
            .find_partition(caller.topics(), &message.topic, topic_id, message.partition)
            .await
            .map_err(into_status)?;

        let retention = message.retention.map(|limits| Retention {
            ms: limits.ms,
            bytes: limits.bytes,
        });
        let description = caller.logs().describe_log(&partition, retention).await;
        Ok(Response::new(describe::log(
            &description.map_err(into_status)?,
        )))
    }

    async fn set_feature(
        &self,
        request: Request<v1::SetFeatureRequest>,
    ) -> Result<Response<v1::SetFeatureResponse>, Status> {
        let level = request.get_ref().level;
        let result = caller_of(&request)?.set_feature(level).await;
        result.map_err(into_status)?;
        Ok(Response::new(v1::SetFeatureResponse { level }))
    }

    async fn log_level(
        &self,
        request: Request<v1::LogLevelRequest>,
    ) -> Result<Response<v1::LogLevelResponse>, Status> {
        let caller = caller_of(&request)?;
        if request.get_ref().level.is_some() || request.get_ref().recent_lines {
            caller
                .authorize(Operation::AlterConfigs, Resource::CLUSTER)
                .await
                .map_err(into_status)?;
        }

        let node = request.get_ref().node_id.map_or(self.me(), NodeId::new);
        if node != self.me() && caller.may_forward() {
            let image = caller.metadata();
            let Some(broker) = image.broker(node) else {
                let message = format!("there is no node {node}");
                let code = ErrorCode::BrokerIdNotRegistered;
                return Err(to_status(&ErrorInfo::new(code, message)));
            };
            let call = self.peers().call_node(
                node,
                &broker.internal,
                LOG_LEVEL,
                request.into_inner(),
                caller.login(),
            );
            return call.await.map(Response::new).map_err(into_status);
        }

        let error_status = |code, why: String| to_status(&ErrorInfo::new(code, why));
        let Some(control) = &self.config().log_level else {
            let why = "the log level of this process cannot be changed".to_owned();
            return Err(error_status(ErrorCode::InvalidRequest, why));
        };
        let result = control(request.get_ref().level.as_deref());
        let level =
            result.map_err(|error| error_status(ErrorCode::InvalidConfig, error.to_string()))?;
        let recent_lines = match &self.config().recent_log {
            Some(read) if request.get_ref().recent_lines => read(),
            _ => String::new(),
        };
        Ok(Response::new(v1::LogLevelResponse {
            node_id: self.me().get(),
            level,
            recent_lines,
        }))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<v1::BackupChunk, Status>> + Send>>;

    async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let caller = caller_of(&request)?;
        let image = metadata_for_backup(&caller).await.map_err(into_status)?;
        Ok(Response::new(Box::pin(self.stream_backup(image))))
    }

    async fn describe_protection(
        &self,
        request: Request<v1::DescribeProtectionRequest>,
    ) -> Result<Response<v1::Protection>, Status> {
        let caller = caller_of(&request)?;
        let result = self
            .collect_protection(&caller, DESCRIBE_PROTECTION, request.into_inner())
            .await;
        result.map(Response::new).map_err(into_status)
    }

    async fn upload_records(
        &self,
        request: Request<v1::UploadRecordsRequest>,
    ) -> Result<Response<v1::Protection>, Status> {
        let caller = caller_of(&request)?;
        let result = caller.replicas().upload_own_records().await;
        result.map_err(into_status)?;

        let result = self
            .collect_protection(&caller, UPLOAD_RECORDS, request.into_inner())
            .await;
        result.map(Response::new).map_err(into_status)
    }

    async fn upload_metadata(
        &self,
        request: Request<v1::UploadMetadataRequest>,
    ) -> Result<Response<v1::UploadMetadataResponse>, Status> {
        let caller = caller_of(&request)?;
        let _turn = self.backup_turn().lock().await;
        let path = caller.replicas().upload_metadata().await;
        let path = path.map_err(into_status)?;
        Ok(Response::new(v1::UploadMetadataResponse { path }))
    }

    type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<v1::ClusterEvent, Status>> + Send>>;

    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let caller = caller_of(&request)?;
        let follow = request.into_inner().follow;

        // Subscribe before reading the past events, so that no event is missed in between.
        let mut live_events = self.insight().subscribe_events();
        let past_events = self.insight().events();

        let (sender, events) = mpsc::channel(64);
        // The task ends after the past events unless the client follows, and whenever the client disconnects.
        tokio::spawn(async move {
            let last_index = past_events.last().map(|event| event.index);
            for event in &past_events {
                if sender.send(Ok(describe::event(event))).await.is_err() {
                    return;
                }
            }

            if !follow {
                return;
            }
            loop {
                let result = tokio::select! {
                    event = live_events.recv() => event,
                    // Without this branch, the task would notice a disconnect only at the next event.
                    () = sender.closed() => return,
                };
                let event = match result {
                    Ok(event) if Some(event.index) <= last_index => continue,
                    Ok(event) => {
                        let authorization = caller
                            .authorize(Operation::Describe, Resource::CLUSTER)
                            .await;
                        authorization
                            .map(|()| describe::event(&event))
                            .map_err(into_status)
                    }
                    Err(broadcast::error::RecvError::Lagged(missed)) => {
                        let message = format!("{missed} events were missed; start a new watch");
                        let code = ErrorCode::ThrottlingQuotaExceeded;
                        Err(to_status(&ErrorInfo::new(code, message)))
                    }
                    Err(broadcast::error::RecvError::Closed) => return,
                };

                let is_last = event.is_err();
                if sender.send(event).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(events))))
    }
}
