//! Converts replication messages to protobuf and back.
//!
//! A *beat* is one heartbeat for all partitions on a stream. A `Heartbeat` concerns a single partition.

use std::ops::Range;

use bytes::Bytes;
use quorate_log::{Compacted, Copied, LogSlice, LogStart};
use quorate_proto::internal as proto;
use quorate_record::ProducerStates;
use quorate_replication::{
    Accepted, Ack, Batches, Beat, BeatAnswer, Diverged, FollowerMessage, Heartbeat, LeaderMessage,
    OutOfRange, Subscribe, SubscriptionError, ToFollower, ToLeader, Unsubscribe,
};
use quorate_types::{
    BrokerEpoch, ErrorCode, LeaderEpoch, Offset, PartitionId, SubscriptionId, TopicId,
    TopicPartition,
};
use tonic::Status;

fn partition(topic_id: &[u8], number: u32) -> Result<TopicPartition, Status> {
    let id = TopicId::from_slice(topic_id)
        .ok_or_else(|| Status::invalid_argument("topic_id must be 16 bytes long"))?;
    Ok(TopicPartition::new(id, PartitionId::new(number)))
}

fn id_bytes(partition: TopicPartition) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(partition.topic_id.as_bytes())
}

pub(crate) fn copy_request(
    hello: proto::Hello,
    partition: TopicPartition,
    range: Range<Offset>,
) -> proto::CopyRequest {
    proto::CopyRequest {
        hello: Some(hello),
        topic_id: id_bytes(partition),
        partition: partition.partition.get(),
        from_offset: range.start.get(),
        to_offset: range.end.get(),
    }
}

pub(crate) fn copy_from_proto(
    request: &proto::CopyRequest,
) -> Result<(TopicPartition, Range<Offset>), Status> {
    let partition = partition(&request.topic_id, request.partition)?;
    let range = Offset::new(request.from_offset)..Offset::new(request.to_offset);
    Ok((partition, range))
}

pub(crate) fn copied_to_proto(copied: Copied) -> proto::CopyResponse {
    let Copied { slice, compacted } = copied;
    proto::CopyResponse {
        from_offset: slice.from.get(),
        to_offset: slice.to.get(),
        bytes: slice.bytes,
        clean_end: compacted.clean_end.get(),
        compared_end: compacted.compared_end.get(),
        tombstone_horizon: compacted.horizon.get(),
    }
}

pub(crate) fn copied_from_proto(response: proto::CopyResponse) -> Copied {
    Copied {
        slice: LogSlice {
            from: Offset::new(response.from_offset),
            to: Offset::new(response.to_offset),
            bytes: response.bytes,
        },
        compacted: Compacted {
            clean_end: Offset::new(response.clean_end),
            compared_end: Offset::new(response.compared_end),
            horizon: Offset::new(response.tombstone_horizon),
            ..Compacted::default()
        },
    }
}

fn compacted_to_proto(compacted: Compacted) -> proto::Compacted {
    proto::Compacted {
        compared_end: compacted.compared_end.get(),
        tombstones_complete_from: compacted.tombstones_complete_from.get(),
        copied_at: compacted.copied_at.get(),
        source_clean_end: compacted.source_clean_end.get(),
    }
}

fn compacted_from_proto(message: proto::Compacted) -> Compacted {
    Compacted {
        compared_end: Offset::new(message.compared_end),
        tombstones_complete_from: Offset::new(message.tombstones_complete_from),
        copied_at: LeaderEpoch::new(message.copied_at),
        source_clean_end: Offset::new(message.source_clean_end),
        ..Compacted::default()
    }
}

pub(crate) fn follower_to_proto(message: ToLeader) -> proto::FollowerMessage {
    use proto::follower_message::Message;
    let replica = match message {
        ToLeader::Replica(replica) => replica,
        ToLeader::Beat(BeatAnswer { number, has_all }) => {
            let answer = proto::BeatAnswer { number, has_all };
            return proto::FollowerMessage {
                message: Some(Message::BeatAnswer(answer)),
            };
        }
    };

    let partition = replica.partition();
    let topic_id = id_bytes(partition);
    let number = partition.partition.get();

    let encoded = match replica {
        FollowerMessage::Subscribe(subscribe) => Message::Subscribe(proto::Subscribe {
            subscription_id: subscribe.subscription.get(),
            topic_id,
            partition: number,
            leader_epoch: subscribe.leader_epoch.get(),
            broker_epoch: subscribe.broker_epoch.get(),
            fetch_offset: subscribe.fetch_offset.get(),
            last_fetched_epoch: subscribe.last_fetched_epoch.map(LeaderEpoch::get),
            full_disk: subscribe.full_disk,
            compacted: Some(compacted_to_proto(subscribe.compacted)),
        }),
        FollowerMessage::Ack(ack) => Message::Ack(proto::Ack {
            subscription_id: ack.subscription.get(),
            topic_id,
            partition: number,
            leo: ack.leo.get(),
            flushed_leo: ack.flushed_leo.get(),
            log_start: ack.log_start.get(),
            clean_end: ack.clean_end.get(),
        }),
        FollowerMessage::Unsubscribe(end) => Message::Unsubscribe(proto::Unsubscribe {
            subscription_id: end.subscription.get(),
            topic_id,
            partition: number,
        }),
    };
    proto::FollowerMessage {
        message: Some(encoded),
    }
}

/// Combines one or more messages into one message of the stream.
pub(crate) fn follower_messages(
    mut messages: Vec<proto::FollowerMessage>,
) -> proto::FollowerMessage {
    if messages.len() == 1 {
        return messages.remove(0);
    }
    let several = proto::FollowerMessages { messages };
    proto::FollowerMessage {
        message: Some(proto::follower_message::Message::Several(several)),
    }
}

/// Splits a message of the stream into the messages that it combines.
pub(crate) fn split_follower_message(
    message: proto::FollowerMessage,
) -> Vec<proto::FollowerMessage> {
    match message.message {
        Some(proto::follower_message::Message::Several(several)) => several.messages,
        _ => vec![message],
    }
}

/// The same as [`follower_messages`], for a leader's messages.
pub(crate) fn leader_messages(mut messages: Vec<proto::LeaderMessage>) -> proto::LeaderMessage {
    if messages.len() == 1 {
        return messages.remove(0);
    }
    let several = proto::LeaderMessages { messages };
    proto::LeaderMessage {
        message: Some(proto::leader_message::Message::Several(several)),
    }
}

/// The same as [`split_follower_message`], for a leader's message.
pub(crate) fn split_leader_message(message: proto::LeaderMessage) -> Vec<proto::LeaderMessage> {
    match message.message {
        Some(proto::leader_message::Message::Several(several)) => several.messages,
        _ => vec![message],
    }
}

pub(crate) fn follower_from_proto(message: proto::FollowerMessage) -> Result<ToLeader, Status> {
    use proto::follower_message::Message;

    Ok(ToLeader::Replica(match message.message {
        Some(Message::BeatAnswer(answer)) => {
            return Ok(ToLeader::Beat(BeatAnswer {
                number: answer.number,
                has_all: answer.has_all,
            }));
        }
        Some(Message::Subscribe(subscribe)) => FollowerMessage::Subscribe(Subscribe {
            partition: partition(&subscribe.topic_id, subscribe.partition)?,
            subscription: SubscriptionId::new(subscribe.subscription_id),
            leader_epoch: LeaderEpoch::new(subscribe.leader_epoch),
            broker_epoch: BrokerEpoch::new(subscribe.broker_epoch),
            fetch_offset: Offset::new(subscribe.fetch_offset),
            last_fetched_epoch: subscribe.last_fetched_epoch.map(LeaderEpoch::new),
            full_disk: subscribe.full_disk,
            compacted: compacted_from_proto(subscribe.compacted.unwrap_or_default()),
        }),
        Some(Message::Ack(ack)) => FollowerMessage::Ack(Ack {
            partition: partition(&ack.topic_id, ack.partition)?,
            subscription: SubscriptionId::new(ack.subscription_id),
            leo: Offset::new(ack.leo),
            flushed_leo: Offset::new(ack.flushed_leo),
            log_start: Offset::new(ack.log_start),
            clean_end: Offset::new(ack.clean_end),
        }),
        Some(Message::Unsubscribe(end)) => FollowerMessage::Unsubscribe(Unsubscribe {
            partition: partition(&end.topic_id, end.partition)?,
            subscription: SubscriptionId::new(end.subscription_id),
        }),
        Some(Message::Hello(_) | Message::Several(_)) | None => {
            return Err(Status::invalid_argument(
                "a follower's message without content",
            ));
        }
    }))
}

pub(crate) fn leader_to_proto(message: ToFollower) -> proto::LeaderMessage {
    use proto::leader_message::Message;
    let replica = match message {
        ToFollower::Replica(replica) => replica,
        ToFollower::Beat(beat) => {
            let encoded = proto::Beat {
                number: beat.number,
                subscriptions: beat.subscriptions,
                checksum: beat.checksum,
            };
            return proto::LeaderMessage {
                message: Some(Message::Beat(encoded)),
            };
        }
    };

    let id = replica.partition();
    let subscription_id = replica.subscription().get();
    let topic_id = id_bytes(id);
    let partition = id.partition.get();

    let encoded = match replica {
        LeaderMessage::Accepted(accepted) => Message::Accepted(proto::Accepted {
            subscription_id,
            topic_id,
            partition,
            log_start_offset: accepted.log_start.batch.get(),
            clean_end: accepted.clean_end.get(),
            remote_end: accepted.remote_end.get(),
            producers: if *accepted.producers == ProducerStates::default() {
                Bytes::new()
            } else {
                accepted.producers.encode().into()
            },
        }),
        LeaderMessage::Batches(batches) => Message::Batches(proto::Batches {
            subscription_id,
            topic_id,
            partition,
            high_watermark: batches.high_watermark.get(),
            log_start_offset: batches.log_start.batch.get(),
            deleted_in_batch: deleted_in_batch(batches.log_start),
            from_offset: batches.from.get(),
            to_offset: batches.to.get(),
            bytes: batches.bytes,
            compacted: batches.compacted.map(compacted_to_proto),
            appended_bytes: batches.appended_bytes,
        }),
        LeaderMessage::Heartbeat(heartbeat) => Message::Heartbeat(proto::PartitionHeartbeat {
            subscription_id,
            topic_id,
            partition,
            high_watermark: heartbeat.high_watermark.get(),
            log_start_offset: heartbeat.log_start.batch.get(),
            deleted_in_batch: deleted_in_batch(heartbeat.log_start),
        }),
        LeaderMessage::Diverged(diverged) => Message::Diverged(proto::Diverged {
            subscription_id,
            topic_id,
            partition,
            epoch: diverged.epoch.map(LeaderEpoch::get),
            end_offset: diverged.end_offset.get(),
        }),
        LeaderMessage::OutOfRange(out) => Message::OutOfRange(proto::OutOfRange {
            subscription_id,
            topic_id,
            partition,
            log_start_offset: out.log_start.batch.get(),
        }),
        LeaderMessage::Error(error) => Message::Error(proto::SubscriptionError {
            subscription_id,
            topic_id,
            partition,
            code: error.code.name().to_owned(),
        }),
    };
    proto::LeaderMessage {
        message: Some(encoded),
    }
}

/// The number of offsets that have been deleted from the first batch, if the log starts in the middle of that batch.
fn deleted_in_batch(start: LogStart) -> u64 {
    start.offset.get() - start.batch.get()
}

fn log_start(batch_offset: u64, deleted: u64) -> LogStart {
    let batch = Offset::new(batch_offset);
    LogStart {
        offset: batch.plus(deleted),
        batch,
    }
}

fn producers_from_proto(bytes: &[u8]) -> Result<ProducerStates, Status> {
    if bytes.is_empty() {
        return Ok(ProducerStates::default());
    }
    ProducerStates::decode(bytes).ok_or_else(|| Status::invalid_argument("invalid producer state"))
}

pub(crate) fn leader_from_proto(message: proto::LeaderMessage) -> Result<ToFollower, Status> {
    use proto::leader_message::Message;

    Ok(ToFollower::Replica(match message.message {
        Some(Message::Beat(beat)) => {
            return Ok(ToFollower::Beat(Beat {
                number: beat.number,
                subscriptions: beat.subscriptions,
                checksum: beat.checksum,
            }));
        }
        Some(Message::Accepted(m)) => LeaderMessage::Accepted(Accepted {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            log_start: log_start(m.log_start_offset, 0),
            clean_end: Offset::new(m.clean_end),
            remote_end: Offset::new(m.remote_end),
            producers: Box::new(producers_from_proto(&m.producers)?),
        }),
        Some(Message::Batches(m)) => LeaderMessage::Batches(Batches {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            high_watermark: Offset::new(m.high_watermark),
            log_start: log_start(m.log_start_offset, m.deleted_in_batch),
            from: Offset::new(m.from_offset),
            to: Offset::new(m.to_offset),
            bytes: detached(m.bytes),
            compacted: m.compacted.map(compacted_from_proto),
            appended_bytes: m.appended_bytes,
        }),
        Some(Message::Heartbeat(m)) => LeaderMessage::Heartbeat(Heartbeat {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            high_watermark: Offset::new(m.high_watermark),
            log_start: log_start(m.log_start_offset, m.deleted_in_batch),
        }),
        Some(Message::Diverged(m)) => LeaderMessage::Diverged(Diverged {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            epoch: m.epoch.map(LeaderEpoch::new),
            end_offset: Offset::new(m.end_offset),
        }),
        Some(Message::OutOfRange(m)) => LeaderMessage::OutOfRange(OutOfRange {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            log_start: log_start(m.log_start_offset, 0),
        }),
        Some(Message::Error(m)) => LeaderMessage::Error(SubscriptionError {
            partition: partition(&m.topic_id, m.partition)?,
            subscription: SubscriptionId::new(m.subscription_id),
            code: ErrorCode::from_name(&m.code).unwrap_or(ErrorCode::UnknownServerError),
        }),
        Some(Message::Hello(_) | Message::Several(_)) | None => {
            return Err(Status::invalid_argument(
                "a leader's message without content",
            ));
        }
    }))
}

/// Copies a small payload out of the stream's receive buffer. The log caches its newest batches, and each would
/// otherwise keep that whole buffer alive, including megabytes of another partition's data.
fn detached(bytes: Bytes) -> Bytes {
    const SMALL: usize = 128 << 10;
    if bytes.len() < SMALL {
        Bytes::copy_from_slice(&bytes)
    } else {
        bytes
    }
}
