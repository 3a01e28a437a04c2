//! The `Cluster` service: the state of the cluster, its events, and the settings of nodes.

use std::collections::{BTreeSet, HashMap};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use futures::future::OptionFuture;
use quorate_auth::{Operation, Resource};
use quorate_gateway::{Caller, LeadersVersion, Route};
use quorate_insight::ClusterHistory;
use quorate_metadata::{MetadataImage, Topic};
use quorate_proto::v1;
use quorate_proto::v1::cluster_server::Cluster;
use quorate_types::{ErrorCode, NodeId, RaftIndex, TopicName};
use quorate_wire::ErrorInfo;
use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::access::caller_of;
use crate::describe;
use crate::edge::Edge;
use crate::forwarding::topic_id_of;
use crate::history;
use crate::peers::{DESCRIBE_LOG, NETWORK_TIMEOUT};
use crate::status::{refused, to_status};

const LOG_LEVEL: &str = "/quorate.v1.Cluster/LogLevel";

/// The topics that a request names, that exist and that the caller may describe, sorted by name; or all of those.
fn requested_topics<'a>(
    image: &'a MetadataImage,
    request: &v1::DescribeClusterRequest,
    caller: &Caller,
) -> Vec<&'a Topic> {
    let is_shown = |topic: &&Topic| caller.topics().shows(topic);
    if request.all_topics {
        return image.topics().values().filter(is_shown).collect();
    }
    let names: BTreeSet<&String> = request.topics.iter().collect();
    let parsed = names
        .into_iter()
        .filter_map(|name| TopicName::new(name).ok());
    parsed
        .filter_map(|name| image.topic_by_name(&name))
        .filter(is_shown)
        .collect()
}

/// Checks the rights that a request needs. Everybody may learn the brokers' addresses. Returns the named topics that the
/// caller may not describe, with the reasons.
async fn authorize_describe(
    request: &v1::DescribeClusterRequest,
    caller: &Caller,
) -> Result<HashMap<String, String>, Status> {
    if request.state {
        caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await
            .map_err(refused)?;
    } else if request.all_topics {
        caller.authorize_list().await.map_err(refused)?;
    }
    let mut refusals = HashMap::new();
    for name in &request.topics {
        let topic = Resource::topic(name);
        // One confirmation is enough for all.
        let allowed = if refusals.is_empty() {
            caller.authorize(Operation::Describe, topic).await
        } else {
            caller.check(Operation::Describe, topic)
        };
        match allowed {
            Err(error) if error.code.is_access_refused() => {
                drop(refusals.insert(name.clone(), error.message))
            }
            other => other.map_err(refused)?,
        }
    }
    Ok(refusals)
}

/// What every caller may know: where the brokers are, and the leaders of the topics that it may describe.
fn for_everybody(full: v1::DescribeClusterResponse) -> v1::DescribeClusterResponse {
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

#[tonic::async_trait]
impl Cluster for Edge {
    async fn describe(
        &self,
        request: Request<v1::DescribeClusterRequest>,
    ) -> Result<Response<v1::DescribeClusterResponse>, Status> {
        let caller = caller_of(&request)?;
        let message = request.into_inner();
        let refused_topics = authorize_describe(&message, &caller).await?;
        let wants_reports = caller.may_forward() && message.state;
        let reports = OptionFuture::from(wants_reports.then(|| self.insight().reports())).await;
        let version = |image: &MetadataImage| {
            LeadersVersion::new(image, requested_topics(image, &message, &caller))
        };
        let image = match message.newer_than {
            Some(told) => {
                let known = LeadersVersion {
                    applied: RaftIndex::from_signed(told.applied_index).unwrap_or(RaftIndex::ZERO),
                    epochs: told.epochs,
                };
                caller.newer_leaders(known, version).await
            }
            None => caller.metadata(),
        };
        let topics = requested_topics(&image, &message, &caller).into_iter();
        let described = topics.map(|topic| describe::topic(&caller, &image, topic));
        let counts = self.insight().counts(&image);
        let shared = image.shared_addresses();
        let failure_detection = reports.as_ref().map(|_| self.insight().failure_detection());
        let moves = OptionFuture::from(wants_reports.then(|| self.summarize_moves(&image))).await;
        let found = OptionFuture::from(wants_reports.then(|| self.insight().findings(&image)));
        let findings = found.await.into_iter().flatten().map(describe::finding);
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
                    let report = reports.as_ref().and_then(|all| all.get(&broker.node));
                    let state = self.insight().state_of(broker);
                    describe::broker(&image, &counts, (broker, state), report)
                })
                .collect(),
            quorum: Some(describe::quorum(&self.insight().quorum())),
            applied_index: image.applied().index.to_signed(),
            topics: described.collect(),
            node_id: self.me().get(),
            feature_level: image.feature_level(),
            not_ready: self.insight().ready().err(),
            warnings: shared.iter().map(ToString::to_string).collect(),
            findings: findings.collect(),
            failure_detection: failure_detection.unwrap_or_default(),
            outage: self.insight().outage_headline(),
            leaders: Some(v1::LeadersVersion {
                applied_index: image.applied().index.to_signed(),
                epochs: version(&image).epochs,
            }),
            refused_topics,
            moves: moves.unwrap_or_default(),
        };
        if caller.may(Operation::Describe, Resource::CLUSTER) {
            return Ok(Response::new(response));
        }
        Ok(Response::new(for_everybody(response)))
    }

    async fn describe_partitions(
        &self,
        request: Request<v1::DescribePartitionsRequest>,
    ) -> Result<Response<v1::DescribePartitionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let described = self
            .describe_partitions_of(request.get_ref(), &caller)
            .await;
        described
            .map(Response::new)
            .map_err(|error| to_status(&error))
    }

    async fn describe_node(
        &self,
        request: Request<v1::DescribeNodeRequest>,
    ) -> Result<Response<v1::NodeDescription>, Status> {
        let node = request.get_ref().node_id.map_or(self.me(), NodeId::new);
        let report = self.insight().report_of(node).await;
        Ok(Response::new(describe::node(report.map_err(refused)?)))
    }

    async fn read_history(
        &self,
        request: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::History>, Status> {
        let query = history::query(request.get_ref());
        let span = query.span;
        let read = if caller_of(&request)?.may_forward() {
            self.insight().history(query).await
        } else {
            Arc::new(ClusterHistory {
                part: self.insight().history_here(&query),
                missing: Vec::new(),
            })
        };
        Ok(Response::new(history::history(&read, span)))
    }

    async fn list_incidents(
        &self,
        _: Request<v1::ListIncidentsRequest>,
    ) -> Result<Response<v1::ListIncidentsResponse>, Status> {
        let recorded = self.insight().incidents().lock();
        let incidents = recorded.newest_first().map(describe::incident).collect();
        Ok(Response::new(v1::ListIncidentsResponse { incidents }))
    }

    async fn describe_log(
        &self,
        request: Request<v1::DescribeLogRequest>,
    ) -> Result<Response<v1::PartitionLog>, Status> {
        let caller = caller_of(&request)?;
        let mut message = request.into_inner();
        let topic_id = message.topic_id.as_deref();
        let found =
            self.find_partition(caller.topics(), &message.topic, topic_id, message.partition);
        let (partition, logs) = (found.await.map_err(refused)?, caller.logs());
        if let Route::Remote(leader) = logs.leader(&partition).map_err(refused)? {
            message.topic_id = topic_id_of(&partition);
            let asked = (message, Duration::ZERO);
            let told = self.to_leader(&leader, DESCRIBE_LOG, asked, &caller).await;
            return told.map(Response::new).map_err(refused);
        }
        let described = logs.describe_log(&partition).await;
        Ok(Response::new(describe::log(&described.map_err(refused)?)))
    }

    async fn set_feature(
        &self,
        request: Request<v1::SetFeatureRequest>,
    ) -> Result<Response<v1::SetFeatureResponse>, Status> {
        let level = request.get_ref().level;
        let set = caller_of(&request)?.set_feature(level).await;
        set.map_err(refused)?;
        Ok(Response::new(v1::SetFeatureResponse { level }))
    }

    async fn log_level(
        &self,
        request: Request<v1::LogLevelRequest>,
    ) -> Result<Response<v1::LogLevelResponse>, Status> {
        let caller = caller_of(&request)?;
        if request.get_ref().level.is_some() {
            caller
                .authorize(Operation::AlterConfigs, Resource::CLUSTER)
                .await
                .map_err(refused)?;
        }
        let node = request.get_ref().node_id.map_or(self.me(), NodeId::new);
        if node != self.me() && caller.may_forward() {
            let image = caller.metadata();
            let Some(broker) = image.broker(node) else {
                let message = format!("there is no node {node}");
                let code = ErrorCode::BrokerIdNotRegistered;
                return Err(to_status(&ErrorInfo::new(code, message)));
            };
            let (message, to) = (request.into_inner(), &broker.internal);
            let passed = self
                .peers()
                .call(to, LOG_LEVEL, message, NETWORK_TIMEOUT, caller.login());
            let answer = passed.await.map_err(|error| refused(error.of_node(node)));
            return answer.map(Response::new);
        }
        let refuse = |code, why: String| to_status(&ErrorInfo::new(code, why));
        let Some(control) = &self.config().log_level else {
            let why = "the log level of this process cannot be changed".to_owned();
            return Err(refuse(ErrorCode::InvalidRequest, why));
        };
        let changed = control(request.get_ref().level.as_deref());
        let level = changed.map_err(|why| refuse(ErrorCode::InvalidConfig, why))?;
        Ok(Response::new(v1::LogLevelResponse {
            node_id: self.me().get(),
            level,
        }))
    }

    type WatchEventsStream = Pin<Box<dyn Stream<Item = Result<v1::ClusterEvent, Status>> + Send>>;

    async fn watch_events(
        &self,
        request: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let (caller, follow) = (caller_of(&request)?, request.into_inner().follow);
        // Subscribed before the past events are read, so that none is missed in between.
        let mut live = self.insight().subscribe_events();
        let past = self.insight().events();
        let (sender, events) = mpsc::channel(64);
        // Ends after the past events unless the client follows, or when it stops reading.
        tokio::spawn(async move {
            let last = past.last().map(|event| event.index);
            for event in &past {
                if sender.send(Ok(describe::event(event))).await.is_err() {
                    return;
                }
            }
            if !follow {
                return;
            }
            loop {
                let received = tokio::select! {
                    event = live.recv() => event,
                    // Without this the task would find out only at the next event.
                    () = sender.closed() => return,
                };
                let event = match received {
                    Ok(event) if Some(event.index) <= last => continue,
                    Ok(event) => {
                        let allowed = caller
                            .authorize(Operation::Describe, Resource::CLUSTER)
                            .await;
                        allowed.map(|()| describe::event(&event)).map_err(refused)
                    }
                    Err(broadcast::error::RecvError::Lagged(missed)) => {
                        let message = format!("{missed} events were missed; start a new watch");
                        let code = ErrorCode::ThrottlingQuotaExceeded;
                        Err(to_status(&ErrorInfo::new(code, message)))
                    }
                    Err(broadcast::error::RecvError::Closed) => return,
                };
                let ends = event.is_err();
                if sender.send(event).await.is_err() || ends {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(events))))
    }
}
