//! `DescribePartitions`: the state of a topic's partitions, and the events that led to it. Any node responds from its
//! own image, even without a metadata quorum.
//!
//! A response has at most `PARTITIONS_PER_PAGE` partitions, each with at most 64 events.

use quorate_gateway::{Caller, TopicKey};
use quorate_insight::Explanation;
use quorate_metadata::{
    BrokerState, DataLoss, MetadataImage, Registration, ReplicaAssignment, Topic,
};
use quorate_proto::v1;
use quorate_types::{NodeId, Offset, PartitionId, TopicPartition};
use quorate_wire::ErrorInfo;

use crate::convert::describe;
use crate::convert::status::invalid_request;
use crate::services::GrpcServices;

/// With 64 events of about 600 bytes per partition, a response stays below the 4 MiB that gRPC clients accept by
/// default.
const PARTITIONS_PER_PAGE: u32 = 64;

impl GrpcServices {
    pub(crate) async fn describe_partitions_of(
        &self,
        request: &v1::DescribePartitionsRequest,
        caller: &Caller,
    ) -> Result<v1::DescribePartitionsResponse, ErrorInfo> {
        let topics = caller.topics();
        let topic = topics.find(TopicKey::Name(&request.topic)).await?;
        let image = caller.metadata();

        let (start, count) = match request.partition {
            Some(partition) => (
                PartitionId::from_signed(partition).map_err(invalid_request)?,
                1,
            ),
            None => (
                PartitionId::from_signed(request.first_partition).map_err(invalid_request)?,
                PARTITIONS_PER_PAGE,
            ),
        };
        // Fails if the first partition does not exist.
        let first = topics
            .find_cached_partition(topic.clone(), start)?
            .id
            .partition
            .get();
        let end = first.saturating_add(count).min(topic.partitions);
        let numbers: Vec<_> = (first..end).map(PartitionId::new).collect();

        let high_watermarks = caller.logs().high_watermarks(&topic, &numbers).await;
        let entries = numbers.iter().zip(high_watermarks);
        let partitions = entries.filter_map(|(number, high_watermark)| {
            let id = TopicPartition::new(topic.id, *number);
            self.partition_state(&image, &topic, id, request.history, high_watermark)
        });
        let partitions = partitions.collect();

        let has_more = request.partition.is_none() && end < topic.partitions;
        Ok(v1::DescribePartitionsResponse {
            topic: topic.name.to_string(),
            topic_id: topic.id.as_bytes().to_vec().into(),
            partitions,
            next_partition: has_more.then(|| PartitionId::new(end).to_signed()),
            node_id: self.me().get(),
            applied_index: image.applied().index.to_signed(),
            controller: self.insight().controller().map(NodeId::get),
        })
    }

    fn partition_state(
        &self,
        image: &MetadataImage,
        topic: &Topic,
        id: TopicPartition,
        history: bool,
        high_watermark: Option<Offset>,
    ) -> Option<v1::PartitionState> {
        let registration = self.insight().effective_registration(image.partition(&id)?);
        let min_isr = registration.effective_min_isr(&topic.settings);
        let events = if history {
            image.partition_history(&id)
        } else {
            Vec::new()
        };

        let replicas = registration.replicas.iter();
        let partition = v1::PartitionDescription {
            high_watermark: high_watermark.map(Offset::to_signed),
            ..describe::partition(id.partition, &registration)
        };
        let explanation = Explanation::of(self.insight(), image, topic, id.partition)?;

        Some(v1::PartitionState {
            summary: format!("{}-{} {}", topic.name, id.partition, explanation.summary),
            advice: explanation.advice,
            partition: Some(partition),
            effective_min_isr: u32::try_from(min_isr).unwrap_or(u32::MAX),
            last_known_leader: registration.last_known_leader.map(NodeId::get),
            unclean_epoch: registration.unclean_epoch.map(|epoch| epoch.to_signed()),
            fsync_established: registration.fsync_established,
            adding: describe::nodes(&registration.adding),
            removing: describe::nodes(&registration.removing),
            replicas: replicas
                .map(|replica| self.replica_state(image, &registration, replica))
                .collect(),
            history: events.iter().map(describe::event).collect(),
            losses: registration.losses.iter().map(lost_range).collect(),
        })
    }

    fn replica_state(
        &self,
        image: &MetadataImage,
        registration: &Registration,
        replica: &ReplicaAssignment,
    ) -> v1::ReplicaState {
        let node = replica.node;
        let broker = image.broker(node);
        let state = broker.map_or(BrokerState::Fenced, |broker| {
            self.insight().state_of(broker)
        });
        // A broker that failed while there was no quorum has no event for its current state.
        let is_recorded = broker.is_none_or(|broker| broker.state == state);
        let since = if is_recorded {
            image.broker_history(node).pop()
        } else {
            None
        };

        v1::ReplicaState {
            node_id: node.get(),
            state: describe::broker_state(state).into(),
            directory_id: replica.directory.to_string(),
            in_sync: registration.isr.contains(&node),
            since: since.as_ref().map(describe::event),
        }
    }
}

fn lost_range(loss: &DataLoss) -> v1::LostRange {
    v1::LostRange {
        leader_epoch: loss.epoch.to_signed(),
        from: loss.from.to_signed(),
        to: loss.to.map(Offset::to_signed),
    }
}
