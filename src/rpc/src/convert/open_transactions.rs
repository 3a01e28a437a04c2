//! Converts open transactions to gRPC messages and back.

use std::time::Duration;

use quorate_broker::PartitionTransaction;
use quorate_gateway::DescribedTransaction;
use quorate_metadata::MetadataImage;
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId, TopicPartition};
use quorate_wire::transaction_key_from_proto;

pub(crate) fn to_proto(
    transaction: &DescribedTransaction,
    image: &MetadataImage,
) -> v1::OpenTransaction {
    let partitions = transaction.partitions.iter().filter_map(|partition| {
        let topic = image.topic(partition.partition.topic_id)?;
        Some(v1::open_transaction::Partition {
            topic: topic.name.to_string(),
            topic_id: topic.id.as_bytes().to_vec().into(),
            partition: partition.partition.partition.to_signed(),
            first_offset: partition.first_offset.to_signed(),
            held_back: partition.held_back,
        })
    });

    let producer = transaction.producer.as_ref();
    v1::OpenTransaction {
        transactional_id: transaction
            .name()
            .map(ToString::to_string)
            .unwrap_or_default(),
        producer_id: transaction.key.id.to_signed(),
        producer_epoch: transaction.key.epoch.to_signed().into(),
        client: producer
            .map(|producer| producer.client.clone())
            .unwrap_or_default(),
        age_ms: transaction.age.as_millis() as u64,
        timeout_ms: producer.map_or(0, |producer| producer.timeout_ms),
        partitions: partitions.collect(),
    }
}

/// Parses the partitions of a transaction in another node's response, and skips malformed ones.
pub(crate) fn partitions_of(
    transaction: &v1::OpenTransaction,
) -> impl Iterator<Item = PartitionTransaction> {
    transaction.partitions.iter().filter_map(|partition| {
        let topic = quorate_wire::topic_id_from_proto(&partition.topic_id).ok()?;
        Some(PartitionTransaction {
            partition: TopicPartition::new(
                topic,
                PartitionId::from_signed(partition.partition).ok()?,
            ),
            key: transaction_key_from_proto(transaction.producer_id, transaction.producer_epoch)
                .ok()?,
            first_offset: Offset::from_signed(partition.first_offset).ok()?,
            held_back: partition.held_back,
            age: Duration::from_millis(transaction.age_ms),
        })
    })
}
