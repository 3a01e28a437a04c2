//! AlterReplicaLogDirs. A node has one data directory, so a request can only confirm where a replica is.
//! `kafka-reassign-partitions.sh` sends it for a plan that names directories, such as one that the tool has saved for a rollback.

use std::path::Path;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::AlterReplicaLogDirsResponse;
use kafka_protocol::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use quorate_auth::{Operation, Resource};
use quorate_metadata::MetadataImage;
use quorate_types::{NodeId, PartitionId, TopicName, TopicPartition};

use crate::api::topic_name;
use crate::errors::{NONE, reported};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let directories = request.structs(|directory| {
        let path = directory.string()?;
        let topics = directory.structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))?;
        Ok((path, topics))
    })?;
    request.tags()?;

    let caller = &session.caller;
    let authorization = caller.authorize(Operation::Alter, Resource::CLUSTER).await;
    let image = caller.metadata();
    let me = session.gateway().me();
    let (own_path, _) = caller.logs().directory();

    let mut response = AlterReplicaLogDirsResponse::default();
    for (path, topics) in directories {
        let is_own_path = Path::new(path) == own_path;
        for (name, indexes) in topics {
            let partitions = indexes.into_iter().map(|index| {
                let code = match &authorization {
                    Err(error) => reported(error.code),
                    Ok(()) if !is_own_path => ResponseError::LogDirNotFound.code(),
                    Ok(()) if has_replica(&image, me, name, index) => NONE,
                    // The tool retries until a reassignment has added the replica.
                    Ok(()) => ResponseError::ReplicaNotAvailable.code(),
                };
                AlterReplicaLogDirPartitionResult::default()
                    .with_partition_index(index)
                    .with_error_code(code)
            });
            let result = AlterReplicaLogDirTopicResult::default()
                .with_topic_name(topic_name(name))
                .with_partitions(partitions.collect());
            response.results.push(result);
        }
    }
    Ok(Body::of(&response, version))
}

fn has_replica(image: &MetadataImage, node: NodeId, name: &str, index: i32) -> bool {
    let find_partition = || {
        let topic = image.topic_by_name(&TopicName::new(name).ok()?)?;
        let number = PartitionId::from_signed(index).ok()?;
        image.partition(&TopicPartition::new(topic.id, number))
    };
    find_partition().is_some_and(|partition| partition.has_replica(node))
}
