//! DescribeQuorum (KIP-595): the members of the metadata quorum and how far each has copied its log.

use kafka_protocol::messages::describe_quorum_response::{
    Listener, Node, PartitionData, ReplicaState, TopicData,
};
use kafka_protocol::messages::{BrokerId, DescribeQuorumResponse};
use quorate_quorum::{QuorumDescription, QuorumMember};
use quorate_types::{Endpoint, ErrorCode, Timestamp};

use crate::api::{distinct_partitions, text, topic_name};
use crate::errors::NONE;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// The name that Kafka gives the log of the metadata quorum.
const METADATA: &str = "__cluster_metadata";
/// An offset or a time that is not known.
const UNKNOWN: i64 = -1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let requested = request.structs(|topic| {
        let (name, numbers) = (topic.string()?, topic.structs(Reader::i32)?);
        Ok((name, numbers))
    })?;
    request.tags()?;
    let requested = distinct_partitions(requested);
    // First, because the leader goes on.
    let committed = session.caller.metadata().applied().index.to_signed() + 1;
    let described = session.caller.describe_quorum().await;
    if let Some(error) = described
        .as_ref()
        .err()
        .filter(|it| it.code.is_access_refused())
    {
        let refused = DescribeQuorumResponse::default().with_error_code(error.code.number());
        return Ok(Body::of(
            &refused.with_error_message(Some(text(&error.message))),
            version,
        ));
    }
    let topics = requested.iter().map(|(name, numbers)| {
        let partitions = numbers.iter().map(|number| match (*name, *number) {
            (METADATA, 0) => match &described {
                Ok(quorum) => partition(version, quorum, committed),
                Err(error) => {
                    let refused = PartitionData::default()
                        .with_error_code(ErrorCode::NotLeaderOrFollower.number());
                    let message = Some(text(&error.message)).filter(|_| version >= 2);
                    refused.with_error_message(message)
                }
            },
            _ => PartitionData::default()
                .with_partition_index(*number)
                .with_error_code(ErrorCode::UnknownTopicOrPartition.number()),
        });
        TopicData::default()
            .with_topic_name(topic_name(name))
            .with_partitions(partitions.collect())
    });
    let members = described
        .iter()
        .filter(|_| version >= 2)
        .flat_map(|quorum| quorum.voters.iter().chain(&quorum.observers));
    let nodes = members.filter_map(node);
    let response = DescribeQuorumResponse::default()
        .with_error_code(NONE)
        .with_topics(topics.collect())
        .with_nodes(nodes.collect());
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
        let leads = quorum.leader == Some(member.id);
        let last = if leads {
            quorum.last_log
        } else {
            member.matched
        };
        // Followers fetch from Kafka's leader. Here the leader sends, and it keeps no times.
        let time = if leads {
            Timestamp::now().millis()
        } else {
            UNKNOWN
        };
        let mut state = ReplicaState::default()
            .with_replica_id(BrokerId(node_number(Some(member.id.node))))
            .with_log_end_offset(last.map_or(UNKNOWN, |index| index.to_signed() + 1));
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
