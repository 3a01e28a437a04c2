//! DescribeLogDirs: this node's data directory with the sizes of its logs.

use quorate_auth::{Operation, Resource};
use std::collections::BTreeMap;

use kafka_protocol::messages::DescribeLogDirsResponse;
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};

use crate::api::{Wanted, outcome, text, topic_name};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The size of the disk is not known.
const UNKNOWN: i64 = -1;

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let wanted = Wanted::read(&mut request)?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    if allowed.is_err() {
        // Versions before 3 have no place for it. Their clients take an empty list for this error.
        let code = if version >= 3 { outcome(allowed).0 } else { 0 };
        return Ok(Body::of(
            &DescribeLogDirsResponse::default().with_error_code(code),
            version,
        ));
    }
    let (image, logs) = (session.caller.metadata(), session.caller.logs());
    let mut by_topic: BTreeMap<&str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (id, size) in logs.hosted() {
        // The log of a deleted topic is about to be removed.
        let Some(topic) = image.topic(id.topic_id) else {
            continue;
        };
        let (name, number) = (topic.name.as_str(), id.partition.to_signed());
        if !wanted.contains(name, number) {
            continue;
        }
        // The lag stays 0: in Kafka, only a replica that moves between directories can have one.
        let described = DescribeLogDirsPartition::default()
            .with_partition_index(number)
            .with_partition_size(signed(size));
        by_topic.entry(name).or_default().push(described);
    }
    let topics = by_topic.into_iter().map(|(name, partitions)| {
        DescribeLogDirsTopic::default()
            .with_name(topic_name(name))
            .with_partitions(partitions)
    });
    let (path, disk) = logs.directory();
    let directory = DescribeLogDirsResult::default()
        .with_log_dir(text(&path.display().to_string()))
        .with_topics(topics.collect())
        .with_total_bytes(disk.map_or(UNKNOWN, |space| signed(space.size)))
        .with_usable_bytes(disk.map_or(UNKNOWN, |space| signed(space.free)));
    let response = DescribeLogDirsResponse::default().with_results(vec![directory]);
    Ok(Body::of(&response, version))
}
