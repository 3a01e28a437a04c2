//! Queues the responses to the client, in the order of the events.

use std::sync::Arc;

use prost::Message;
use quorate_gateway::ReadResponse;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_response::{self as answer, Message as ServerMessage};
use quorate_types::{Offset, TopicId, TopicPartition};
use quorate_wire::ErrorInfo;

use super::{Call, QueuedResponse};
use crate::convert::describe::by_topic;
use crate::convert::records::response_to_proto;
use crate::subscribe::credit::{Delivery, cost};
use crate::subscribe::readers::AssignmentKey;

impl Call {
    pub(super) fn queue(&mut self, message: ServerMessage) {
        self.outbox.push_back(QueuedResponse {
            response: v1::SubscribeResponse {
                message: Some(message),
            },
            permits: None,
        });
    }

    /// Announces an assigned partition. It is added to the last queued response if that is also an announcement.
    pub(super) fn queue_assigned(
        &mut self,
        topic: String,
        partition: TopicPartition,
        offset: Offset,
    ) {
        let announcement = answer::AssignedPartition {
            topic,
            partition: partition.partition.to_signed(),
            offset: offset.to_signed(),
            topic_id: partition.topic_id.as_bytes().to_vec().into(),
        };

        if let Some(ServerMessage::Assigned(last)) = self
            .outbox
            .back_mut()
            .and_then(|last| last.response.message.as_mut())
        {
            last.partitions.push(announcement);
            return;
        }

        let partitions = vec![announcement];
        self.queue(ServerMessage::Assigned(answer::Assigned { partitions }));
    }

    /// Tells the client that reading a partition failed. `next` is the offset at which reading continues, if it does.
    pub(super) fn queue_interrupted(
        &mut self,
        partition: &TopicPartition,
        why: &ErrorInfo,
        next: Option<Offset>,
    ) {
        let image = self.caller.metadata();
        let topic = image.topic(partition.topic_id);
        let text = why.metadata.get("offset");
        let number = text.and_then(|digits| digits.parse().ok());
        let offset = number.map(Offset::new);

        self.queue(ServerMessage::Interrupted(answer::Interrupted {
            topic: topic.map_or_else(String::new, |topic| topic.name.to_string()),
            partition: partition.partition.to_signed(),
            offset: offset.unwrap_or_default().to_signed(),
            reason: why.code.name().to_owned(),
            message: why.message.clone(),
            next: next.map(Offset::to_signed),
        }));
    }

    pub(super) fn queue_records(&mut self, assigned: AssignmentKey, response: ReadResponse) {
        let image = self.caller.metadata();
        let Some(topic) = image.topic(assigned.0.topic_id) else {
            return;
        };

        let end = (response.next, response.last_epoch);
        let permits = Arc::clone(&response.permits);
        let records = response_to_proto(response);
        let bytes = cost(records.encoded_len());
        // The client had nothing to answer until now, so its time to respond starts with this response.
        if !self.owes_answer() {
            self.member.on_sign_of_life(self.now());
        }

        if records.records.is_empty() {
            self.member.on_returned_nothing(&assigned.0, end);
        } else {
            self.member.on_returned(&assigned.0, end);
        }
        self.credit.spend(bytes, Delivery { assigned, end });

        let message = Some(ServerMessage::Records(answer::Records {
            topic: topic.name.to_string(),
            records: Some(records),
            bytes,
        }));
        let response = v1::SubscribeResponse { message };
        self.outbox.push_back(QueuedResponse {
            response,
            permits: Some(permits),
        });
    }

    /// Tells the client which partitions the member has lost.
    pub(super) fn report_lost(&mut self) {
        self.has_lost_records |= self.member.has_lost_records();
        let lost_partitions = self.member.take_lost();
        for partition in &lost_partitions {
            self.readers.stop(partition);
        }

        if !lost_partitions.is_empty() {
            let mut partitions = by_topic(&self.caller.metadata(), lost_partitions.iter().copied());
            // A deleted topic is no longer in the image, so use the name that was announced to the client.
            for topic in partitions.iter_mut().filter(|topic| topic.topic.is_empty()) {
                let id = TopicId::from_slice(&topic.topic_id);
                topic.topic = id
                    .and_then(|topic_id| self.topic_names.get(&topic_id).cloned())
                    .unwrap_or_default();
            }
            self.queue(ServerMessage::Lost(answer::Lost { partitions }));
        }
    }
}
