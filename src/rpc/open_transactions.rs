//! Open transactions as messages, and back.

use std::time::Duration;

use quorate_broker::PartitionTransaction;
use quorate_gateway::DescribedTransaction;
use quorate_metadata::MetadataImage;
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId, TopicPartition};
use quorate_wire::transaction_key;

pub(crate) fn to_proto(open: &DescribedTransaction, image: &MetadataImage) -> v1::OpenTransaction {
    let partitions = open.partitions.iter().filter_map(|part| {
        let topic = image.topic(part.partition.topic_id)?;
        Some(v1::open_transaction::Partition {
            topic: topic.name.to_string(),
            topic_id: topic.id.as_bytes().to_vec().into(),
            partition: part.partition.partition.to_signed(),
            first_offset: part.first_offset.to_signed(),
            held_back: part.held_back,
        })
    });
    let producer = open.producer.as_ref();
    v1::OpenTransaction {
        transactional_id: open.name().map(ToString::to_string).unwrap_or_default(),
        producer_id: open.key.id.to_signed(),
        producer_epoch: open.key.epoch.to_signed().into(),
        client: producer
            .map(|known| known.client.clone())
            .unwrap_or_default(),
        age_ms: open.age.as_millis() as u64,
        timeout_ms: producer.map_or(0, |known| known.timeout_ms),
        partitions: partitions.collect(),
    }
}

/// The partitions of a transaction in another node's list, without malformed ones.
pub(crate) fn partitions_of(
    open: &v1::OpenTransaction,
) -> impl Iterator<Item = PartitionTransaction> {
    open.partitions.iter().filter_map(|part| {
        let topic = quorate_wire::topic_id(&part.topic_id).ok()?;
        Some(PartitionTransaction {
            partition: TopicPartition::new(topic, PartitionId::from_signed(part.partition).ok()?),
            key: transaction_key(open.producer_id, open.producer_epoch).ok()?,
            first_offset: Offset::from_signed(part.first_offset).ok()?,
            held_back: part.held_back,
            age: Duration::from_millis(open.age_ms),
        })
    })
}
