//! DescribeQuorum (KIP-595): reports the members of the metadata quorum and their replication progress.

use kafka_protocol::messages::describe_quorum_response::{
    Listener, Node, PartitionData, ReplicaState, TopicData,
};
use kafka_protocol::messages::{BrokerId, DescribeQuorumResponse};
use quorate_gateway::METADATA_TOPIC;
use quorate_quorum::{QuorumDescription, QuorumMember};
use quorate_types::{Endpoint, ErrorCode, Timestamp};

use crate::api::{distinct_partitions, text, topic_name};
use crate::errors::{NONE, reported};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// Reported for an unknown offset or timestamp.
const UNKNOWN: i64 = -1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(|topic| Ok((topic.string()?, topic.structs(Reader::i32)?)))?;
    request.tags()?;
    let topics = distinct_partitions(topics);

    // Read the committed offset before describing the quorum. The log keeps growing, so an offset that was read later
    // could exceed the log end that the leader reports.
    let committed = session.caller.metadata().applied().index.to_signed() + 1;
    let description = session.caller.describe_quorum().await;
    if let Err(error) = &description
        && error.code.is_access_refused()
    {
        let response = DescribeQuorumResponse::default()
            .with_error_code(reported(error.code))
            .with_error_message(Some(text(&error.message)));
        return Ok(Body::of(&response, version));
    }

    let topics = topics.iter().map(|(name, indexes)| {
        let partitions = indexes.iter().map(|index| match (*name, *index) {
            (METADATA_TOPIC, 0) => match &description {
                Ok(quorum) => partition(version, quorum, committed),
                Err(error) => PartitionData::default()
                    .with_error_code(reported(ErrorCode::NotLeaderOrFollower))
                    .with_error_message((version >= 2).then(|| text(&error.message))),
            },
            _ => PartitionData::default()
                .with_partition_index(*index)
                .with_error_code(reported(ErrorCode::UnknownTopicOrPartition)),
        });
        TopicData::default()
            .with_topic_name(topic_name(name))
            .with_partitions(partitions.collect())
    });

    let nodes = match &description {
        Ok(quorum) if version >= 2 => {
            let members = quorum.voters.iter().chain(&quorum.observers);
            members.filter_map(node).collect()
        }
        _ => Vec::new(),
    };
    let response = DescribeQuorumResponse::default()
        .with_error_code(NONE)
        .with_topics(topics.collect())
        .with_nodes(nodes);
    Ok(Body::of(&response, version))
}

fn node(member: &QuorumMember) -> Option<Node> {
    let address: Endpoint = member.address.parse().ok()?;
    let listener = Listener::default()
        .with_name(text("CONTROLLER"))
        .with_host(text(&address.host))
        .with_port(address.port);
    let id = BrokerId(node_number(Some(member.id.node)));
    Some(
        Node::default()
            .with_node_id(id)
            .with_listeners(vec![listener]),
    )
}

fn partition(version: i16, quorum: &QuorumDescription, committed: i64) -> PartitionData {
    let member = |member: &QuorumMember| {
        let is_leader = quorum.leader == Some(member.id);
        let last_index = if is_leader {
            quorum.last_log
        } else {
            member.matched
        };
        // Kafka reports when each follower last fetched. Our leader pushes entries and records no such times.
        let time = if is_leader {
            Timestamp::now().millis()
        } else {
            UNKNOWN
        };

        let mut state = ReplicaState::default()
            .with_replica_id(BrokerId(node_number(Some(member.id.node))))
            .with_log_end_offset(last_index.map_or(UNKNOWN, |index| index.to_signed() + 1));
        if version >= 1 {
            state = state
                .with_last_fetch_timestamp(time)
                .with_last_caught_up_timestamp(time);
        }
        if version >= 2 {
            let directory = uuid::Uuid::from_bytes(*member.id.directory.as_bytes());
            state = state.with_replica_directory_id(directory);
        }
        state
    };

    PartitionData::default()
        .with_leader_id(BrokerId(node_number(quorum.leader.map(|id| id.node))))
        .with_leader_epoch(i32::try_from(quorum.term.get()).unwrap_or(i32::MAX))
        .with_high_watermark(committed)
        .with_current_voters(quorum.voters.iter().map(member).collect())
        .with_observers(quorum.observers.iter().map(member).collect())
}
