//! Metadata: the brokers, topics and leaders. Names each broker by its address of the listener that the client
//! connected to, and creates topics if the client may.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataResponse};
use quorate_auth::Resource;
use quorate_gateway::{NewTopic, TopicKey};
use quorate_metadata::{Broker, BrokerState, MetadataImage, Registration, Topic};
use quorate_types::{
    ErrorCode, NodeId, PartitionId, RequestError, Timestamp, TopicId, TopicPartition,
};
use tokio::time::sleep;

use crate::all_topics::Variant;
use crate::api::{for_each, text, topic_name, uuid};
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::{Body, encode};
use crate::session::{Session, node_number};

/// Authorized operations that were not asked for.
pub(crate) const NOT_ASKED: i32 = i32::MIN;
/// Topics that Kafka keeps for itself. They do not exist here, and no client may create them by asking.
const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// How long a node takes at most to notice that a connection has broken.
const NOTICE_TIME: Duration = Duration::from_millis(10);

/// How long a broker that was stopped in order stays listed: enough for a restart of its machine.
const RESTART_TIME: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Default)]
struct AskedTopic<'a> {
    name: Option<&'a str>,
    id: Option<TopicId>,
}

struct MetadataRequest<'a> {
    /// `None` for all.
    topics: Option<Vec<AskedTopic<'a>>>,
    may_create: bool,
    cluster_operations: bool,
    topic_operations: bool,
}

fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<MetadataRequest<'a>> {
    let mut topics = request.nullable_structs(|topic| {
        Ok(AskedTopic {
            id: match version {
                10.. => topic.topic_id()?,
                _ => None,
            },
            name: match version {
                10.. => topic.nullable_string()?,
                _ => Some(topic.string()?),
            },
        })
    })?;
    // A topic is described once, however often it is named. The name beside an id is ignored.
    let mut named = BTreeSet::new();
    if let Some(asked) = &mut topics {
        asked.retain(|topic| named.insert(topic.id.ok_or(topic.name)));
    }
    let decoded = MetadataRequest {
        // Version 0 has no null, and means all topics with an empty list.
        topics: topics.filter(|asked| version > 0 || !asked.is_empty()),
        may_create: version < 4 || request.bool()?,
        cluster_operations: (8..=10).contains(&version) && request.bool()?,
        topic_operations: version >= 8 && request.bool()?,
    };
    request.tags()?;
    Ok(decoded)
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let requested = decode(version, &mut request)?;
    if session.is_established {
        // The client may have just lost its connection to a leader. This node lost its own at the same moment, and
        // needs a little time to notice.
        sleep(NOTICE_TIME).await;
    }
    if requested.topics.is_none() && session.caller.authorize_list().await.is_err() {
        return Ok(Body::closing());
    }
    session.caller.topics().wait_for_new_leaders().await;
    let may_create = requested.may_create && session.shared.auto_create_topics;
    let topics = requested.topics.as_deref().unwrap_or_default();
    let lookups = for_each(topics, |topic| {
        find(session, topic, may_create).map_ok(Box::new)
    })
    .await;
    let found = topics.iter().copied().zip(lookups);
    let image = session.caller.metadata();
    let restarting = restarting(session, &image);
    if requested.topics.is_some() {
        let response = respond(session, &image, version, &requested, found, &restarting);
        return Ok(Body::of(&response, version));
    }
    let variant = Variant {
        version,
        listener: Arc::clone(&session.listener),
        topic_operations: requested.topic_operations,
        cluster_operations: requested.cluster_operations,
        restarting: restarting.clone(),
    };
    let encode_all = || {
        let shown = image
            .topics()
            .values()
            .filter(|topic| session.caller.topics().shows(topic));
        let mut topics: Vec<Topic> = shown.cloned().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        let found = topics
            .into_iter()
            .map(|topic| (AskedTopic::default(), Ok(Box::new(topic))));
        let response = respond(session, &image, version, &requested, found, &restarting);
        encode(&response, version)
    };
    if !session.caller.may_do_everything() {
        return Ok(Body::encoded(encode_all()));
    }
    let all_topics = &session.shared.all_topics;
    Ok(Body::encoded(
        all_topics.response(&image, variant, encode_all),
    ))
}

/// A topic, or why there is none, with how it was requested.
type FoundTopic<'a> = (AskedTopic<'a>, Result<Box<Topic>, RequestError>);

fn respond<'a>(
    session: &Session,
    image: &MetadataImage,
    version: i16,
    requested: &MetadataRequest<'_>,
    found: impl Iterator<Item = FoundTopic<'a>>,
    restarting: &[NodeId],
) -> MetadataResponse {
    let described = found.map(|(asked, lookup)| {
        let mut topic = match lookup {
            Ok(topic) => describe(session, image, &topic, version),
            Err(error) => {
                let code = errors::code(ErrorsOf::Metadata, error.code);
                // Versions before 12 have no null here.
                let name = asked.name.or((version < 12).then_some(""));
                MetadataResponseTopic::default()
                    .with_error_code(code.number())
                    .with_name(name.map(topic_name))
                    .with_topic_id(asked.id.map(uuid).unwrap_or_default())
            }
        };
        let name = topic.name.as_ref().map_or("", |name| name.as_str());
        topic.topic_authorized_operations = if requested.topic_operations {
            session.caller.operations_on(Resource::topic(name))
        } else {
            NOT_ASKED
        };
        topic
    });
    let mut response = MetadataResponse::default()
        .with_topics(described.collect())
        .with_brokers(brokers(session, image, restarting))
        // Any broker takes a change, so clients may send it to the one that they know.
        .with_controller_id(BrokerId(node_number(Some(session.gateway().me()))))
        .with_cluster_id(image.cluster_id().map(|id| text(&id.to_string())));
    response.cluster_authorized_operations = if requested.cluster_operations {
        session.caller.operations_on(Resource::CLUSTER)
    } else {
        NOT_ASKED
    };
    response
}

/// A requested topic, created if it does not exist and the client may do so.
async fn find(
    session: &Session,
    requested: &AskedTopic<'_>,
    may_create: bool,
) -> Result<Topic, RequestError> {
    let topics = session.caller.topics();
    let key = match requested.id {
        Some(id) => TopicKey::Id(id),
        None => TopicKey::Name(requested.name.unwrap_or_default()),
    };
    let found = topics.find(key).await;
    let is_missing = |error: &RequestError| error.code == ErrorCode::UnknownTopicOrPartition;
    let new = match key {
        TopicKey::Name(name) if may_create && !INTERNAL_TOPICS.contains(&name) => name,
        _ => return found,
    };
    if !found.as_ref().is_err_and(is_missing) {
        return found;
    }
    let creation = NewTopic {
        name: new.to_owned(),
        ..NewTopic::default()
    };
    match topics.create(creation, false).await {
        Ok(Some(topic)) => Ok(topic),
        // Another client was faster.
        Err(error) if error.code == ErrorCode::TopicAlreadyExists => topics.find(key).await,
        Err(error) => Err(error),
        Ok(None) => found,
    }
}

/// Brokers that do not serve, but stay listed because they were stopped in order a moment ago. Members of groups that
/// name their rack are assigned partitions by the racks of the replicas (KIP-881), which clients know from the listed
/// brokers. So each restart would be two rebalances.
///
/// A silent broker is never listed: clients leave it only then. Nor does a new connection list any, because its client may
/// have no other one, and could wait for an address that does not answer.
fn restarting(session: &Session, image: &MetadataImage) -> Vec<NodeId> {
    let now = Timestamp::now().millis();
    let stopped_lately = |broker: &&Broker| {
        let stopped = image.stopped_at(broker.node);
        stopped.is_some_and(|at| u128::from(now.abs_diff(at.millis())) < RESTART_TIME.as_millis())
    };
    let brokers = image.brokers().values();
    let fenced =
        brokers.filter(|broker| broker.state == BrokerState::Fenced && broker.rack.is_some());
    let listed = fenced.filter(|_| session.is_established);
    listed
        .filter(stopped_lately)
        .map(|broker| broker.node)
        .collect()
}

/// The brokers that clients of the listener can use, and those that are restarting.
fn brokers(
    session: &Session,
    image: &MetadataImage,
    restarting: &[NodeId],
) -> Vec<MetadataResponseBroker> {
    let serving = image.brokers().values().filter_map(|broker| {
        let address = if restarting.contains(&broker.node) {
            session.address(image, broker.node)
        } else {
            session.active_address(image, broker.node)
        }?;
        let described = MetadataResponseBroker::default()
            .with_node_id(BrokerId(node_number(Some(broker.node))))
            .with_host(text(&address.host))
            .with_port(address.port.into())
            .with_rack(broker.rack.as_deref().map(text));
        Some(described)
    });
    serving.collect()
}

pub(crate) fn ids(nodes: impl IntoIterator<Item = NodeId>) -> Vec<BrokerId> {
    nodes
        .into_iter()
        .map(|node| BrokerId(node_number(Some(node))))
        .collect()
}

/// Replicas whose brokers do not serve.
pub(crate) fn offline(image: &MetadataImage, partition: &Registration) -> Vec<BrokerId> {
    let replicas = partition.replicas.iter().map(|replica| replica.node);
    ids(replicas.filter(|node| {
        image
            .broker(*node)
            .is_none_or(|broker| broker.state == BrokerState::Fenced)
    }))
}

/// A partition's leader for clients of the listener, or the error in its place.
pub(crate) fn leader(
    session: &Session,
    image: &MetadataImage,
    partition: &Registration,
) -> Result<NodeId, ErrorCode> {
    let leader = partition.leader.ok_or(ErrorCode::LeaderNotAvailable)?;
    match session.active_address(image, leader) {
        Some(_) => Ok(leader),
        None if session.address(image, leader).is_some() => Err(ErrorCode::LeaderNotAvailable),
        None => Err(ErrorCode::ListenerNotFound),
    }
}

fn describe(
    session: &Session,
    image: &MetadataImage,
    topic: &Topic,
    version: i16,
) -> MetadataResponseTopic {
    let partitions = (0..topic.partitions)
        .map(PartitionId::new)
        .filter_map(|number| {
            let partition = image.partition(&TopicPartition::new(topic.id, number))?;
            let leader = leader(session, image, partition);
            let code = match leader {
                Ok(_) => NONE,
                // Older clients do not know the other code.
                Err(_) if version <= 5 => ErrorCode::LeaderNotAvailable.number(),
                Err(code) => code.number(),
            };
            let described = MetadataResponsePartition::default()
                .with_error_code(code)
                .with_partition_index(number.to_signed())
                .with_leader_id(BrokerId(node_number(leader.ok())))
                .with_leader_epoch(partition.leader_epoch.to_signed())
                .with_replica_nodes(ids(partition.replicas.iter().map(|replica| replica.node)))
                .with_isr_nodes(ids(partition.isr.iter().copied()))
                .with_offline_replicas(offline(image, partition));
            Some(described)
        });
    MetadataResponseTopic::default()
        .with_name(Some(topic_name(topic.name.as_str())))
        .with_topic_id(uuid(topic.id))
        .with_partitions(partitions.collect())
}
