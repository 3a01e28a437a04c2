//! The response of `Cluster/DescribeProtection` and `Cluster/UploadRecords`, which is collected from all leaders (TS-33).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_broker::{PartitionProtection, StandbyFetch};
use quorate_gateway::Caller;
use quorate_metadata::{MetadataImage, MirrorState, Topic};
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId, RequestError, TopicId, TopicPartition};

use crate::convert::remote_logs::millis;
use crate::services::GrpcServices;

pub(super) const DESCRIBE_PROTECTION: &str = "/quorate.v1.Cluster/DescribeProtection";
pub(super) const UPLOAD_RECORDS: &str = "/quorate.v1.Cluster/UploadRecords";

/// How long to wait for another node. The partitions of a node that times out are missing from the response.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of partitions for which a node reports the error of an upload.
const MAX_ERRORS: usize = 100;

type Partitions = BTreeMap<TopicPartition, v1::PartitionProtection>;

impl GrpcServices {
    /// Describes the partitions of all nodes, which get a call of `method` with `request`. If the request has already been
    /// forwarded, the response has only the partitions that this node leads.
    pub(super) async fn collect_protection<M: prost::Message + Clone + 'static>(
        &self,
        caller: &Caller,
        method: &'static str,
        request: M,
    ) -> Result<v1::Protection, RequestError> {
        let mut partitions = to_proto(caller.replicas().own_protection().await?);
        let image = caller.metadata();

        if caller.may_forward() {
            let brokers = image.brokers().values();
            let others = brokers.filter(|broker| broker.node != self.me() && !broker.is_gone());
            let calls = others.map(|broker| async {
                let to = &broker.internal;
                let call =
                    self.peers()
                        .call(to, method, request.clone(), NODE_TIMEOUT, caller.login());
                (broker.node, call.await)
            });

            for (node, result) in join_all(calls).await {
                let Ok(response) = result else {
                    continue;
                };
                // A node that has been replaced as the leader may not know it yet.
                let led = partitions_of(response).filter(|(id, _)| {
                    image
                        .partition(id)
                        .is_some_and(|registration| registration.leader == Some(node))
                });
                partitions.extend(led);
            }
        }

        let topics = image.topics().values();
        let mut topics: Vec<_> = topics
            .map(|topic| describe_topic(&image, topic, &mut partitions))
            .collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(v1::Protection {
            topics,
            has_store: !image.store().access.is_empty(),
        })
    }
}

fn partitions_of(
    response: v1::Protection,
) -> impl Iterator<Item = (TopicPartition, v1::PartitionProtection)> {
    response.topics.into_iter().flat_map(|topic| {
        let topic_id = TopicId::from_slice(&topic.topic_id);
        topic.partitions.into_iter().filter_map(move |partition| {
            let number = PartitionId::from_signed(partition.partition).ok()?;
            Some((TopicPartition::new(topic_id?, number), partition))
        })
    })
}

/// Describes a topic, and takes its partitions out of `partitions`.
fn describe_topic(
    image: &MetadataImage,
    topic: &Topic,
    partitions: &mut Partitions,
) -> v1::TopicProtection {
    let mirror = image.links().mirror(topic.id);
    // A failed mirror may be the only copy that is left.
    let mut states = image.links().partitions_of(topic.id);
    let has_failed = states.any(|(_, state)| state.failure.is_some());
    let mirror = mirror.filter(|mirror| mirror.state == MirrorState::Copying && !has_failed);
    v1::TopicProtection {
        name: topic.name.to_string(),
        topic_id: topic.id.as_bytes().to_vec().into(),
        partition_count: topic.partitions,
        is_compacted: topic.settings.cleanup.compacts,
        has_remote_storage: topic.settings.remote_storage,
        link: mirror.map(|mirror| mirror.link.to_string()),
        partitions: topic
            .partition_ids()
            .filter_map(|id| partitions.remove(&id))
            .collect(),
    }
}

fn to_proto(partitions: Vec<(TopicPartition, PartitionProtection)>) -> Partitions {
    let standby = |fetch: StandbyFetch| v1::StandbyFetch {
        link: fetch.link.into(),
        age_ms: millis(fetch.age),
        lag: fetch.lag,
        caught_up_age_ms: fetch.caught_up_age.map(millis),
    };

    let mut messages = Partitions::new();
    let mut errors = 0;
    for (id, partition) in partitions {
        let uploads = partition.uploads.map(|uploads| {
            errors += usize::from(uploads.error.is_some());
            v1::PartitionUploads {
                end_offset: uploads.end.to_signed(),
                requested_end_offset: uploads.requested_end.to_signed(),
                open_transaction_offset: uploads.open_transaction.map(Offset::to_signed),
                pending_bytes: uploads.pending_bytes,
                error: if errors <= MAX_ERRORS {
                    uploads.error
                } else {
                    None
                },
            }
        });
        let message = v1::PartitionProtection {
            partition: id.partition.to_signed(),
            high_watermark: partition.high_watermark.to_signed(),
            uploads,
            standbys: partition.standbys.into_iter().map(standby).collect(),
        };
        messages.insert(id, message);
    }
    messages
}
