//! Administrative calls about topics, the cluster and its events, and the retry loop for calls that any node can serve.

mod backup;
mod clients;
mod deleted_topics;
mod diagnostics;
mod links;
mod replicas;
pub(crate) mod security;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{NodeId, Offset, PartitionId, Timestamp, TopicId};
use quorate_wire::was_not_sent;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status, Streaming};

use crate::client::{Client, RetryBudget, node_error};
use crate::credentials::Channel;
use crate::error::ClientError;
use crate::failed_attempts::FailedAttempts;
use crate::producer::types::ProducerRecord;
use crate::waiting::REPORT_WAIT_AFTER;

/// How long to wait for one node's response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);
/// A shorter timeout for the first round over the nodes of a call that may be resent, so that frozen nodes do not use up
/// the time limit of the whole call.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a single record may take to be acknowledged. It is below [`ATTEMPT_TIMEOUT`], so that the node responds before
/// the client gives up.
const RECORD_TIMEOUT_MS: u32 = 10_000;
/// The pause before all nodes are tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// Whether a call may be sent again after a node may have received it. A call that was never sent is always retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resend {
    /// After any retriable error.
    Allowed,
    /// Unless a node has refused the call with an error code. This suits a lookup of a topic by name, because
    /// `UNKNOWN_TOPIC_OR_PARTITION` is retriable: with `Allowed`, a missing topic would be reported only at the deadline.
    UnlessRefused,
    Forbidden,
}

impl Resend {
    /// Whether to send the call again after it has failed with `error` on a node that may have received it.
    fn allows(self, error: &ClientError) -> bool {
        match self {
            Self::Allowed => error.is_retriable() && !error.is_topic_gone(),
            Self::UnlessRefused => matches!(error, ClientError::Connection(_)),
            Self::Forbidden => false,
        }
    }
}

/// How much a description includes. Each method says what [`Detail::Full`] adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Only what is cheap to collect.
    Summary,
    /// Everything.
    Full,
}

/// Which events [`Client::watch_events`] streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventRange {
    /// The events that the node remembers.
    Past,
    /// Those, and then new ones as they happen.
    PastAndFuture,
}

impl Client {
    /// Calls one node after the other until one accepts or refuses. A call that a node may have
    /// received is sent again only if `resend` allows it.
    pub(crate) fn call<T, F>(
        &self,
        resend: Resend,
        call: impl Fn(Channel) -> F,
    ) -> impl Future<Output = Result<T, ClientError>>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_slow(resend, Duration::ZERO, call)
    }

    /// Like [`Self::call`], for a call on which a node may work for `duration` before it responds.
    pub(crate) async fn call_slow<T, F>(
        &self,
        resend: Resend,
        duration: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut budget = RetryBudget::new(self.options().call_timeout);
        let mut wait_reason = self.new_wait_reason();
        let mut attempt_timeout = match resend {
            Resend::Allowed | Resend::UnlessRefused => FIRST_ATTEMPT_TIMEOUT,
            Resend::Forbidden => ATTEMPT_TIMEOUT,
        };

        self.choose_cluster().await?;
        loop {
            let mut failures = FailedAttempts::default();
            for node in self.nodes() {
                let attempt = timeout(attempt_timeout + duration, call(self.channel(&node)?));
                tokio::pin!(attempt);
                let result = match timeout(REPORT_WAIT_AFTER + duration, &mut attempt).await {
                    Ok(result) => result,
                    Err(_) => {
                        wait_reason.set(format_args!("{node} has not responded yet"));
                        attempt.await
                    }
                };

                let (error, is_unsent) = match result {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => {
                        let is_unsent = was_not_sent(&status);
                        (node_error(&node, status), is_unsent)
                    }
                    Err(_) => {
                        let message = format!("{node}: no response in time");
                        (ClientError::Connection(message), false)
                    }
                };

                let may_retry = is_unsent || resend.allows(&error);
                if !may_retry {
                    self.detect_foreign_server(&mut budget, &error).await?;
                    return Err(error);
                }
                failures.add(&node, error);
            }

            let error = failures.into_error();
            self.detect_foreign_server(&mut budget, &error).await?;
            // A cluster that reports an outage is treated as unreachable, because its nodes cannot serve the call.
            let is_cluster_available = !matches!(error, ClientError::Unreachable(_))
                && !matches!(self.refresh().await, Ok(metadata) if metadata.outage.is_some());
            if budget.give_up_after_attempt(is_cluster_available) {
                return Err(self.explain_error(error));
            }

            wait_reason.set(error);
            attempt_timeout = ATTEMPT_TIMEOUT;
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Creates a topic. With 0 for partitions or replication factor, the cluster's default applies.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the topic may or
    /// may not exist.
    #[boxed]
    pub async fn create_topic(
        &self,
        name: &str,
        partitions: u32,
        replication_factor: u32,
        config: BTreeMap<String, String>,
    ) -> Result<v1::TopicDescription, ClientError> {
        let request = v1::CreateTopicRequest {
            name: name.to_owned(),
            partitions,
            replication_factor,
            config: config.into_iter().collect(),
        };

        let response = self
            .call(Resend::Forbidden, |channel| {
                let message = request.clone();
                async move { AdminClient::new(channel).create_topic(message).await }
            })
            .await?;

        response.topic.ok_or_else(missing_topic)
    }

    /// Changes a topic's settings; those in `unset` return to the cluster's defaults. The topic may
    /// be in use. Either all changes are applied or none.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn alter_topic(
        &self,
        name: &str,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
    ) -> Result<v1::TopicDescription, ClientError> {
        let request = v1::AlterTopicRequest {
            name: name.to_owned(),
            set: set.into_iter().collect(),
            unset,
        };
        // Setting the same values twice does no harm.
        let response = self
            .call(Resend::Allowed, |channel| {
                let message = request.clone();
                async move {
                    let mut client =
                        AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                    client.alter_topic(message).await
                }
            })
            .await?;

        response.topic.ok_or_else(missing_topic)
    }

    /// Counts the records that [`Self::alter_topic`] or [`Self::cluster_settings`] would remove at once with the same
    /// settings. It changes nothing.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the change itself would be refused.
    #[boxed]
    pub async fn preview_deletions(
        &self,
        request: &v1::PreviewDeletionsRequest,
    ) -> Result<v1::PreviewDeletionsResponse, ClientError> {
        // Resending would be safe, but such a call gets only 3 s at first, and the node may need 8 s.
        self.call(Resend::Forbidden, |channel| async move {
            AdminClient::new(channel)
                .preview_deletions(request.clone())
                .await
        })
        .await
    }

    /// Adds partitions to a topic until it has `partitions`. Groups that read the topic read the new ones from
    /// their first record. Records with a key may go to another partition than before.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn add_partitions(
        &self,
        name: &str,
        partitions: u32,
    ) -> Result<v1::TopicDescription, ClientError> {
        let request = v1::AddPartitionsRequest {
            name: name.to_owned(),
            partitions,
        };
        // Never resend: if the first attempt succeeded, a second one would be refused.
        let response = self
            .call(Resend::Forbidden, |channel| {
                let message = request.clone();
                async move {
                    let mut client =
                        AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                    client.add_partitions(message).await
                }
            })
            .await?;

        response.topic.ok_or_else(missing_topic)
    }

    /// Deletes a topic and its data. Returns a description of the deleted topic if [`Self::restore_topic`] can restore it.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the topic may or
    /// may not exist.
    #[boxed]
    pub async fn delete_topic(&self, name: &str) -> Result<Option<v1::DeletedTopic>, ClientError> {
        let request = v1::DeleteTopicRequest {
            name: name.to_owned(),
        };
        self.call(Resend::Forbidden, |channel| {
            let message = request.clone();
            async move { AdminClient::new(channel).delete_topic(message).await }
        })
        .await
        .map(|response| response.restorable)
    }

    /// Deletes the records of a partition before an offset, or all committed records. Returns the new log start offset.
    /// The deleted records do not reappear after a leader change.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn delete_records(
        &self,
        topic: &str,
        partition: PartitionId,
        before: Option<Offset>,
    ) -> Result<i64, ClientError> {
        let request = v1::DeleteRecordsRequest {
            topic: topic.to_owned(),
            partition: partition.to_signed(),
            before: before.map(Offset::to_signed),
            ..v1::DeleteRecordsRequest::default()
        };

        Ok(self.send_deletion(request).await?.log_start_offset)
    }

    /// Gives up the records of the missing or damaged objects at an offset of a topic with remote storage, so that readers
    /// can advance past them. All other records stay. Returns the offsets that were given up.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason, also if the records can be read.
    #[boxed]
    pub async fn skip_unreadable_records(
        &self,
        topic: &str,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Range<i64>, ClientError> {
        let request = v1::DeleteRecordsRequest {
            topic: topic.to_owned(),
            partition: partition.to_signed(),
            unreadable: Some(offset.to_signed()),
            ..v1::DeleteRecordsRequest::default()
        };

        let response = self.send_deletion(request).await?;
        Ok(response.skipped_from..response.skipped_to)
    }

    async fn send_deletion(
        &self,
        request: v1::DeleteRecordsRequest,
    ) -> Result<v1::DeleteRecordsResponse, ClientError> {
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { AdminClient::new(channel).delete_records(message).await }
        })
        .await
    }

    /// Writes one record through any node, which forwards it to the partition's leader. This works without a metadata
    /// quorum, but does not retry once a node may have received the record. For retries and batching, use a
    /// [`Producer`](crate::Producer).
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the record may or may not be in the log.
    #[boxed]
    pub async fn produce_record(
        &self,
        topic: &str,
        id: Option<TopicId>,
        record: &ProducerRecord<'_>,
    ) -> Result<v1::ProduceResponse, ClientError> {
        let headers = record.headers.iter().map(|header| v1::Header {
            key: header.key.clone(),
            value: header.value.clone(),
        });
        let records = vec![v1::Record {
            key: record.key.map(Bytes::copy_from_slice),
            value: record.value.map(Bytes::copy_from_slice),
            headers: headers.collect(),
            timestamp_ms: record.timestamp.map(Timestamp::millis),
        }];

        let request = v1::ProduceRequest {
            topic: topic.to_owned(),
            topic_id: id.map(|id| Bytes::copy_from_slice(id.as_bytes())),
            partition: record.partition.map(PartitionId::to_signed),
            payload: Some(Payload::Records(v1::RecordList { records })),
            timeout_ms: RECORD_TIMEOUT_MS,
            ..v1::ProduceRequest::default()
        };

        self.call(Resend::Forbidden, |channel| {
            let message = request.clone();
            async move { ProducerClient::new(channel).produce(message).await }
        })
        .await
    }

    /// Lists all topics.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn list_topics(&self) -> Result<Vec<v1::TopicSummary>, ClientError> {
        let response = self
            .call(Resend::Allowed, |channel| async move {
                let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                client.list_topics(v1::ListTopicsRequest {}).await
            })
            .await?;
        Ok(response.topics)
    }

    /// Describes a topic with its partitions and their high watermarks.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such topic.
    #[boxed]
    pub async fn describe_topic(&self, name: &str) -> Result<v1::TopicDescription, ClientError> {
        let request = v1::DescribeTopicRequest {
            name: name.to_owned(),
        };

        let response = self
            .call(Resend::UnlessRefused, |channel| {
                let message = request.clone();
                async move {
                    let mut client =
                        AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                    client.describe_topic(message).await
                }
            })
            .await?;

        response.topic.ok_or_else(missing_topic)
    }

    /// Describes a topic's partitions in full, ordered by number, or only `partition` if that is set. [`Detail::Full`] adds
    /// their recent events. The pages of the result may come from different nodes; the fields about the responding node then
    /// describe the last one.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such topic or partition. [`ClientError::Protocol`]
    /// if the topic was deleted and created again during the call.
    #[boxed]
    pub async fn describe_partitions(
        &self,
        topic: &str,
        partition: Option<PartitionId>,
        detail: Detail,
    ) -> Result<v1::DescribePartitionsResponse, ClientError> {
        let mut request = v1::DescribePartitionsRequest {
            topic: topic.to_owned(),
            partition: partition.map(PartitionId::to_signed),
            first_partition: 0,
            history: detail == Detail::Full,
        };

        let mut partitions = Vec::new();
        let mut topic_id = None;
        loop {
            let mut page = self
                .call(Resend::UnlessRefused, |channel| {
                    let message = request.clone();
                    async move {
                        let mut client =
                            ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                        client.describe_partitions(message).await
                    }
                })
                .await?;

            let first_topic_id = topic_id.get_or_insert(page.topic_id.clone());
            if *first_topic_id != page.topic_id {
                let message =
                    format!("topic {topic} was deleted and recreated during the call; try again");
                return Err(ClientError::Protocol(message));
            }

            partitions.append(&mut page.partitions);
            match page.next_partition {
                // A page that does not advance would repeat forever.
                Some(next) if next > request.first_partition => request.first_partition = next,
                _ => {
                    page.partitions = partitions;
                    return Ok(page);
                }
            }
        }
    }

    /// Describes the cluster with all topics, as one node sees it.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn describe_cluster(&self) -> Result<v1::DescribeClusterResponse, ClientError> {
        self.describe(v1::DescribeClusterRequest {
            all_topics: true,
            ..v1::DescribeClusterRequest::default()
        })
        .await
    }

    /// Describes the cluster without its topics, as one node sees it.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn describe_nodes(&self) -> Result<v1::DescribeClusterResponse, ClientError> {
        self.describe(v1::DescribeClusterRequest::default()).await
    }

    /// Makes exactly these 1, 3 or 5 nodes the voters of the metadata quorum, and returns the quorum after the change.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the number is wrong, or if a node is unknown, down, or being drained or removed.
    /// After an error that is retriable, the change may still take effect.
    #[boxed]
    pub async fn set_voters(
        &self,
        voters: &[NodeId],
    ) -> Result<v1::QuorumDescription, ClientError> {
        self.call(Resend::Allowed, |channel| {
            let voters = voters.iter().map(|node| node.get()).collect();
            let message = v1::SetVotersRequest { voters };
            async move { ClusterClient::new(channel).set_voters(message).await }
        })
        .await
    }

    /// Lists what happened in the cluster, newest first. Events with a common cause form one incident.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn list_incidents(&self) -> Result<Vec<v1::Incident>, ClientError> {
        let response = self.call(Resend::Allowed, |channel| async move {
            let mut client = ClusterClient::new(channel);
            client.list_incidents(v1::ListIncidentsRequest {}).await
        });
        Ok(response.await?.incidents)
    }

    /// Reads the rates, latencies and lag that the nodes have recorded in the last 24 hours.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn read_history(
        &self,
        request: v1::ReadHistoryRequest,
    ) -> Result<v1::History, ClientError> {
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { ClusterClient::new(channel).read_history(message).await }
        })
        .await
    }

    /// Describes the cluster, including its current problems and the brokers' disks. [`Detail::Full`] adds all topics.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn describe_state(
        &self,
        detail: Detail,
    ) -> Result<v1::DescribeClusterResponse, ClientError> {
        self.describe(v1::DescribeClusterRequest {
            all_topics: detail == Detail::Full,
            state: true,
            ..v1::DescribeClusterRequest::default()
        })
        .await
    }

    async fn describe(
        &self,
        request: v1::DescribeClusterRequest,
    ) -> Result<v1::DescribeClusterResponse, ClientError> {
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move {
                let mut client =
                    ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                client.describe(message).await
            }
        })
        .await
    }

    /// Returns a node's log level, after setting it if `level` is given. Without `node`, this is the
    /// level of the node that answers.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn log_level(
        &self,
        node: Option<NodeId>,
        level: Option<String>,
    ) -> Result<v1::LogLevelResponse, ClientError> {
        let request = v1::LogLevelRequest {
            node_id: node.map(NodeId::get),
            level,
            recent_lines: false,
        };
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { ClusterClient::new(channel).log_level(message).await }
        })
        .await
    }

    /// Asks a node for its version, its resource use and its settings.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such node, or if it does not respond.
    #[boxed]
    pub async fn describe_node(&self, node: NodeId) -> Result<v1::NodeDescription, ClientError> {
        let node_id = Some(node.get());
        self.call(Resend::Allowed, |channel| async move {
            let request = v1::DescribeNodeRequest { node_id };
            ClusterClient::new(channel).describe_node(request).await
        })
        .await
    }

    /// Raises the cluster's feature level, which decides how metadata changes are applied. It can
    /// never be lowered.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if a registered broker is down or does not support the level.
    #[boxed]
    pub async fn set_feature(&self, level: u32) -> Result<v1::SetFeatureResponse, ClientError> {
        // Setting the same level twice does no harm.
        self.call(Resend::Allowed, |channel| async move {
            ClusterClient::new(channel)
                .set_feature(v1::SetFeatureRequest { level })
                .await
        })
        .await
    }

    /// Streams the elections, ISR changes and fencings of the cluster.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn watch_events(
        &self,
        range: EventRange,
    ) -> Result<Streaming<v1::ClusterEvent>, ClientError> {
        let follow = range == EventRange::PastAndFuture;
        self.call(Resend::Allowed, |channel| async move {
            ClusterClient::new(channel)
                .watch_events(v1::WatchEventsRequest { follow })
                .await
        })
        .await
    }

    /// Looks up an offset: the log start offset, the high watermark, or that of the first record at
    /// or after a time (`None` if there is none).
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn list_offset(
        &self,
        topic: &str,
        partition: PartitionId,
        position: v1::list_offsets_request::Position,
    ) -> Result<Option<i64>, ClientError> {
        self.list_offset_of(topic, None, partition, position).await
    }

    /// Like [`Self::list_offset`], but only for the topic with this ID, not for a recreated topic with the same name.
    pub(crate) async fn list_offset_of(
        &self,
        topic: &str,
        id: Option<TopicId>,
        partition: PartitionId,
        position: v1::list_offsets_request::Position,
    ) -> Result<Option<i64>, ClientError> {
        let request = v1::ListOffsetsRequest {
            topic: topic.to_owned(),
            topic_id: id.map(|id| Bytes::copy_from_slice(id.as_bytes())),
            partition: partition.to_signed(),
            position: Some(position),
            isolation: self.isolation(),
            ..v1::ListOffsetsRequest::default()
        };

        let response = self
            .call(Resend::Allowed, |channel| {
                let message = request.clone();
                async move { ConsumerClient::new(channel).list_offsets(message).await }
            })
            .await?;
        Ok(response.offset)
    }

    /// Asks one node whether the topic with this ID still exists.
    ///
    /// # Errors
    /// [`ClientError::is_topic_gone`] if it does not. After any other error it is unknown.
    pub(crate) async fn check_topic(
        &self,
        topic: &str,
        id: TopicId,
        partition: PartitionId,
    ) -> Result<(), ClientError> {
        let earliest = v1::list_offsets_request::Earliest {};
        let request = v1::ListOffsetsRequest {
            topic: topic.to_owned(),
            topic_id: Some(Bytes::copy_from_slice(id.as_bytes())),
            partition: partition.to_signed(),
            position: Some(v1::list_offsets_request::Position::Earliest(earliest)),
            // The offset is not used, so the node need not confirm that it is still the leader.
            unconfirmed: true,
            ..v1::ListOffsetsRequest::default()
        };

        // The callers have their own retry loops.
        let response = self.call(Resend::Forbidden, |channel| {
            let message = request.clone();
            async move { ConsumerClient::new(channel).list_offsets(message).await }
        });
        response.await.map(|_| ())
    }
}

/// The error for a response that lacks the description of its topic.
fn missing_topic() -> ClientError {
    ClientError::Protocol("the response contains no topic".into())
}

#[cfg(test)]
mod tests {
    use quorate_types::Endpoint;
    use tokio::net::TcpListener;

    use super::*;
    use crate::ClientOptions;

    #[tokio::test]
    async fn a_call_without_a_connection_may_go_to_the_next_node() {
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = closed.local_addr().unwrap().port();
        drop(closed);
        // `.invalid` never resolves (RFC 6761): a stopped container's name does not either.
        for name in ["127.0.0.1", "stopped.invalid"] {
            let host = name.to_owned();
            let node = Endpoint { host, port };
            let client = Client::new(vec![node.clone()], ClientOptions::default()).unwrap();
            let mut admin = AdminClient::new(client.channel(&node).unwrap());
            let failed = admin.list_topics(v1::ListTopicsRequest {}).await;
            assert!(was_not_sent(&failed.unwrap_err()), "{node}");
        }
        assert!(!was_not_sent(&Status::unavailable("tcp connect error")));
    }
}
