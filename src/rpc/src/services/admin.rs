//! The `Admin` service: creates, alters, deletes and describes topics.

use quorate_auth::Operation;
use quorate_gateway::{Caller, ChangeMode, Deletion, NewTopic, RestorableTopic, TopicKey};
use quorate_macros::boxed_methods;
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin;
use quorate_types::{Offset, PartitionId, TopicPartition};
use quorate_wire::ErrorInfo;
use tonic::{Request, Response, Status};

use crate::convert::describe;
use crate::convert::status::{into_status, invalid_request};
use crate::server::access::caller_of;
use crate::services::GrpcServices;

fn deleted_topic(deleted: &RestorableTopic) -> v1::DeletedTopic {
    v1::DeletedTopic {
        name: deleted.topic.name.to_string(),
        partitions: deleted.topic.partitions,
        size: deleted.size,
        deleted_at_ms: deleted.deleted_at.millis(),
        remaining_ms: u64::try_from(deleted.remaining.as_millis()).unwrap_or(u64::MAX),
    }
}

impl GrpcServices {
    async fn create_and_describe_topic(
        &self,
        request: v1::CreateTopicRequest,
        caller: &Caller,
    ) -> Result<v1::TopicDescription, ErrorInfo> {
        let if_positive = |number: u32| (number > 0).then_some(number);
        let new = NewTopic {
            name: request.name,
            partitions: if_positive(request.partitions),
            replication_factor: if_positive(request.replication_factor),
            config: request.config.into_iter().collect(),
            ..NewTopic::default()
        };

        let topic = caller.topics().create(new, ChangeMode::Apply).await?;
        let description = topic.map(|topic| describe::topic(caller, &caller.metadata(), &topic));
        Ok(description.unwrap_or_default())
    }

    async fn delete_records_before(
        &self,
        request: v1::DeleteRecordsRequest,
        caller: &Caller,
    ) -> Result<v1::DeleteRecordsResponse, ErrorInfo> {
        let topics = caller.topics().for_operation(Operation::Delete);
        let partition = self
            .find_partition(
                topics,
                &request.topic,
                request.topic_id.as_deref(),
                request.partition,
            )
            .await?;
        let before = request.before.map(Offset::from_signed);
        let before = before.transpose().map_err(invalid_request)?;
        let unreadable = request.unreadable.map(Offset::from_signed);
        let unreadable = unreadable.transpose().map_err(invalid_request)?;
        let deletion = match (before, unreadable) {
            (before, None) => Deletion::Before(before),
            (None, Some(offset)) => Deletion::UnreadableAt(offset),
            _ => {
                return Err(invalid_request(
                    "set either `before` or `unreadable`, not both",
                ));
            }
        };
        let timeout = self.gateway().request_timeout(request.timeout_ms);

        let logs = caller.logs();
        let offsets = logs.delete_records(&partition, deletion, timeout).await?;
        Ok(match deletion {
            Deletion::Before(_) => v1::DeleteRecordsResponse {
                log_start_offset: offsets.end.to_signed(),
                ..v1::DeleteRecordsResponse::default()
            },
            Deletion::UnreadableAt(_) => v1::DeleteRecordsResponse {
                skipped_from: offsets.start.to_signed(),
                skipped_to: offsets.end.to_signed(),
                ..v1::DeleteRecordsResponse::default()
            },
        })
    }

    /// Describes a topic, including the log of each partition whose leader responds.
    async fn topic_with_logs(
        &self,
        name: &str,
        caller: &Caller,
    ) -> Result<v1::TopicDescription, ErrorInfo> {
        let topic = caller.topics().find(TopicKey::Name(name)).await?;
        let image = caller.metadata();
        let mut description = describe::topic(caller, &image, &topic);

        let numbers: Vec<_> = (0..topic.partitions).map(PartitionId::new).collect();
        for (number, partition) in numbers.iter().zip(&mut description.partitions) {
            if let Some(registration) = image.partition(&TopicPartition::new(topic.id, *number)) {
                *partition = describe::partition(
                    *number,
                    &self.insight().effective_registration(registration),
                );
            }
        }

        let logs = caller.logs().describe_logs(&topic, &numbers).await;
        for (partition, log) in description.partitions.iter_mut().zip(&logs) {
            partition.high_watermark = log.map(|log| log.high_watermark.to_signed());
            partition.log = log.as_ref().map(describe::log);
        }
        Ok(description)
    }
}

#[boxed_methods]
impl Admin for GrpcServices {
    async fn create_topic(
        &self,
        request: Request<v1::CreateTopicRequest>,
    ) -> Result<Response<v1::CreateTopicResponse>, Status> {
        let caller = caller_of(&request)?;
        let creation = self.create_and_describe_topic(request.into_inner(), &caller);
        let topic = creation.await.map_err(into_status)?;
        Ok(Response::new(v1::CreateTopicResponse {
            topic: Some(topic),
        }))
    }

    async fn alter_topic(
        &self,
        request: Request<v1::AlterTopicRequest>,
    ) -> Result<Response<v1::AlterTopicResponse>, Status> {
        let caller = caller_of(&request)?;
        let v1::AlterTopicRequest { name, set, unset } = request.into_inner();
        let values = set.into_iter().collect();
        let result = caller
            .topics()
            .alter(&name, values, unset, ChangeMode::Apply)
            .await;
        let topic = describe::topic(&caller, &caller.metadata(), &result.map_err(into_status)?);
        Ok(Response::new(v1::AlterTopicResponse { topic: Some(topic) }))
    }

    async fn preview_deletions(
        &self,
        request: Request<v1::PreviewDeletionsRequest>,
    ) -> Result<Response<v1::PreviewDeletionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let v1::PreviewDeletionsRequest { topic, set, unset } = request.into_inner();
        let name = (!topic.is_empty()).then_some(topic.as_str());
        let preview = caller
            .topics()
            .preview_deletions(name, set.into_iter().collect(), unset)
            .await
            .map_err(into_status)?;

        Ok(Response::new(v1::PreviewDeletionsResponse {
            deleted_records: preview.deleted_records,
            compacted_records: preview.compacted_records,
            uncounted_partitions: preview.uncounted_partitions,
            topic_count: preview.topic_count,
            topics: preview.topics.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn add_partitions(
        &self,
        request: Request<v1::AddPartitionsRequest>,
    ) -> Result<Response<v1::AddPartitionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let v1::AddPartitionsRequest { name, partitions } = request.into_inner();
        let topics = caller.topics();
        let addition = topics.add_partitions(&name, partitions, Vec::new(), ChangeMode::Apply);
        let topic = addition.await.map_err(into_status)?;
        // Read the image only now, because an earlier one would lack the new partitions.
        let topic = describe::topic(&caller, &caller.metadata(), &topic);
        Ok(Response::new(v1::AddPartitionsResponse {
            topic: Some(topic),
        }))
    }

    async fn delete_topic(
        &self,
        request: Request<v1::DeleteTopicRequest>,
    ) -> Result<Response<v1::DeleteTopicResponse>, Status> {
        let caller = caller_of(&request)?;
        let name = TopicKey::Name(&request.get_ref().name);
        let topic = caller.topics().delete(name).await.map_err(into_status)?;

        let topics = caller.topics().restorable(&caller.metadata());
        let restorable = topics.iter().find(|deleted| deleted.topic.id == topic.id);
        Ok(Response::new(v1::DeleteTopicResponse {
            restorable: restorable.map(deleted_topic),
        }))
    }

    async fn restore_topic(
        &self,
        request: Request<v1::RestoreTopicRequest>,
    ) -> Result<Response<v1::RestoreTopicResponse>, Status> {
        let caller = caller_of(&request)?;
        let v1::RestoreTopicRequest { name, new_name } = request.get_ref();
        let new_name = if new_name.is_empty() { name } else { new_name };
        let result = caller.topics().restore(name, new_name).await;
        let topic = describe::topic(&caller, &caller.metadata(), &result.map_err(into_status)?);
        Ok(Response::new(v1::RestoreTopicResponse {
            topic: Some(topic),
        }))
    }

    async fn list_deleted_topics(
        &self,
        request: Request<v1::ListDeletedTopicsRequest>,
    ) -> Result<Response<v1::ListDeletedTopicsResponse>, Status> {
        let caller = caller_of(&request)?;
        let image = caller.newest_metadata().await;
        let topics = caller.topics().restorable(&image);
        Ok(Response::new(v1::ListDeletedTopicsResponse {
            topics: topics.iter().map(deleted_topic).collect(),
        }))
    }

    async fn delete_records(
        &self,
        request: Request<v1::DeleteRecordsRequest>,
    ) -> Result<Response<v1::DeleteRecordsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.delete_records_before(request.into_inner(), &caller);
        result.await.map(Response::new).map_err(into_status)
    }

    async fn list_topics(
        &self,
        request: Request<v1::ListTopicsRequest>,
    ) -> Result<Response<v1::ListTopicsResponse>, Status> {
        let caller = caller_of(&request)?;
        caller.authorize_list().await.map_err(into_status)?;

        let image = caller.metadata();
        let mut topics: Vec<_> = image
            .topics()
            .values()
            .filter(|topic| caller.topics().is_visible(topic))
            .map(|topic| describe::topic_summary(&image, topic))
            .collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(v1::ListTopicsResponse { topics }))
    }

    async fn describe_topic(
        &self,
        request: Request<v1::DescribeTopicRequest>,
    ) -> Result<Response<v1::DescribeTopicResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.topic_with_logs(&request.get_ref().name, &caller).await;
        let topic = result.map_err(into_status)?;
        Ok(Response::new(v1::DescribeTopicResponse {
            topic: Some(topic),
        }))
    }
}
