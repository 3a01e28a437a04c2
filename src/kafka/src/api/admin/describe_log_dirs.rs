//! DescribeLogDirs: reports this node's data directory and the sizes of its logs.

use std::collections::BTreeMap;

use kafka_protocol::messages::DescribeLogDirsResponse;
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use quorate_auth::{Operation, Resource};

use crate::api::{PartitionFilter, outcome, text, topic_name};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// Reported if the size of the disk is unknown.
const UNKNOWN: i64 = -1;

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let filter = PartitionFilter::read(&mut request)?;
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    if authorization.is_err() {
        // Versions before 3 have no error field. Their clients interpret an empty list as an authorization failure.
        let code = if version >= 3 {
            outcome(authorization).0
        } else {
            0
        };
        let response = DescribeLogDirsResponse::default().with_error_code(code);
        return Ok(Body::of(&response, version));
    }

    let image = session.caller.metadata();
    let logs = session.caller.logs();
    let mut by_topic: BTreeMap<&str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (id, size) in logs.hosted() {
        // The log of a deleted topic is about to be removed.
        let Some(topic) = image.topic(id.topic_id) else {
            continue;
        };
        let name = topic.name.as_str();
        let index = id.partition.to_signed();
        if !filter.contains(name, index) {
            continue;
        }

        // The lag stays 0. In Kafka, only a replica that is moving between directories reports a lag.
        let partition = DescribeLogDirsPartition::default()
            .with_partition_index(index)
            .with_partition_size(signed(size));
        by_topic.entry(name).or_default().push(partition);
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

    // Like a cordoned directory in Kafka (KIP-1066), a node that is being drained receives no new replicas.
    let broker = image.broker(session.gateway().me());
    let is_cordoned = version >= 5 && broker.is_some_and(|broker| !broker.mark.stays());
    let results = vec![directory.with_is_cordoned(is_cordoned)];
    let response = DescribeLogDirsResponse::default().with_results(results);
    Ok(Body::of(&response, version))
}
