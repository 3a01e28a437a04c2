//! Metadata: describes brokers, topics and leaders, and creates missing topics if that is allowed. Each broker is
//! listed with its address for the listener that the client connected to.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{BrokerId, MetadataResponse};
use quorate_auth::Resource;
use quorate_gateway::{ChangeMode, METADATA_TOPIC, NewTopic, TopicKey};
use quorate_metadata::{Broker, BrokerState, MetadataImage, Registration, Topic};
use quorate_types::{
    Endpoint, ErrorCode, NodeId, PartitionId, RequestError, Timestamp, TopicId, TopicPartition,
};
use tokio::time::sleep;

use crate::all_topics::ResponseKey;
use crate::api::{map_concurrently, text, topic_name, uuid};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::{Body, encode};
use crate::session::{Session, node_number};

/// The value of an authorized operations field if the client did not request it.
pub(crate) const OPERATIONS_OMITTED: i32 = i32::MIN;
/// Kafka's internal topics. They do not exist in Quorate, and must never be created automatically.
const INTERNAL_TOPICS: [&str; 4] = [
    "__consumer_offsets",
    "__transaction_state",
    "__share_group_state",
    METADATA_TOPIC,
];

/// The longest time that a node needs to detect that another node's connection has broken.
const FAILURE_DETECTION_TIME: Duration = Duration::from_millis(10);

/// The time for which a broker stays listed after a controlled shutdown. It is long enough to reboot the machine.
const RESTART_TIME: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Default)]
struct MetadataTopic<'a> {
    name: Option<&'a str>,
    id: Option<TopicId>,
}

struct MetadataRequest<'a> {
    /// `None` means all topics.
    topics: Option<Vec<MetadataTopic<'a>>>,
    may_create: bool,
    cluster_operations: bool,
    topic_operations: bool,
}

fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<MetadataRequest<'a>> {
    let mut topics = request.nullable_structs(|topic| {
        Ok(MetadataTopic {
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

    // A topic that is listed several times is described only once. If a topic has an ID, its name is ignored.
    let mut unique = BTreeSet::new();
    if let Some(topics) = &mut topics {
        topics.retain(|topic| {
            let id_or_name = topic.id.ok_or(topic.name);
            unique.insert(id_or_name)
        });
    }

    let decoded = MetadataRequest {
        // Version 0 has no null array, and uses an empty one to request all topics.
        topics: topics.filter(|topics| version > 0 || !topics.is_empty()),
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

    if session.has_served_request {
        // The client may be asking because it has just lost its connection to a leader. In that case, this node lost
        // its own connection to that leader at the same moment, and needs a little time to detect the failure.
        sleep(FAILURE_DETECTION_TIME).await;
    }
    if requested.topics.is_none() && session.caller.authorize_list().await.is_err() {
        return Ok(Body::closing());
    }

    session.caller.topics().wait_for_new_leaders().await;
    let may_create = requested.may_create && session.shared.auto_create_topics;
    let topics = requested.topics.as_deref().unwrap_or_default();
    let lookups = map_concurrently(topics, |topic| {
        find(session, topic, may_create).map_ok(Box::new)
    })
    .await;
    let lookups = topics.iter().copied().zip(lookups);

    let image = session.caller.metadata();
    let mut restarting = restarting_brokers(session, &image);
    restarting.extend(exited_brokers(session, &image, &requested));
    if requested.topics.is_some() {
        let response = respond(session, &image, version, &requested, lookups, &restarting);
        return Ok(Body::of(&response, version));
    }

    let key = ResponseKey {
        version,
        listener: Arc::clone(&session.listener),
        topic_operations: requested.topic_operations,
        cluster_operations: requested.cluster_operations,
        restarting: restarting.clone(),
    };
    let encode_all = || {
        let visible_topics = image
            .topics()
            .values()
            .filter(|topic| session.caller.topics().is_visible(topic));
        let mut topics: Vec<Topic> = visible_topics.cloned().collect();
        topics.sort_by(|a, b| a.name.cmp(&b.name));
        let lookups = topics
            .into_iter()
            .map(|topic| (MetadataTopic::default(), Ok(Box::new(topic))));
        let response = respond(session, &image, version, &requested, lookups, &restarting);
        encode(&response, version)
    };

    if !session.caller.may_do_everything() {
        return Ok(Body::encoded(encode_all()));
    }
    let all_topics = &session.shared.all_topics;
    Ok(Body::encoded(all_topics.response(&image, key, encode_all)))
}

/// A requested topic and the result of looking it up.
type TopicLookup<'a> = (MetadataTopic<'a>, Result<Box<Topic>, RequestError>);

fn respond<'a>(
    session: &Session,
    image: &MetadataImage,
    version: i16,
    requested: &MetadataRequest<'_>,
    lookups: impl Iterator<Item = TopicLookup<'a>>,
    restarting: &[NodeId],
) -> MetadataResponse {
    let topics = lookups.map(|(requested_topic, lookup)| {
        let mut topic = match lookup {
            Ok(topic) => describe(session, image, &topic, version),
            Err(error) => {
                let code = errors::code(ApiFamily::Metadata, error.code);
                // The name cannot be null before version 12.
                let name = requested_topic.name.or((version < 12).then_some(""));
                MetadataResponseTopic::default()
                    .with_error_code(code.number())
                    .with_name(name.map(topic_name))
                    .with_topic_id(requested_topic.id.map(uuid).unwrap_or_default())
            }
        };

        let name = topic.name.as_ref().map_or("", |name| name.as_str());
        topic.topic_authorized_operations = if requested.topic_operations {
            session.caller.operations_on(Resource::topic(name))
        } else {
            OPERATIONS_OMITTED
        };
        topic
    });

    let mut response = MetadataResponse::default()
        .with_topics(topics.collect())
        .with_brokers(brokers(session, image, restarting))
        // Any broker accepts admin requests, so each one names itself as the controller.
        .with_controller_id(BrokerId(node_number(Some(session.gateway().me()))))
        .with_cluster_id(image.cluster_id().map(|id| text(&id.to_string())));
    response.cluster_authorized_operations = if requested.cluster_operations {
        session.caller.operations_on(Resource::CLUSTER)
    } else {
        OPERATIONS_OMITTED
    };
    response
}

/// Looks up a requested topic, and creates it if it does not exist and `may_create` is set.
async fn find(
    session: &Session,
    requested: &MetadataTopic<'_>,
    may_create: bool,
) -> Result<Topic, RequestError> {
    let topics = session.caller.topics();
    let key = match requested.id {
        Some(id) => TopicKey::Id(id),
        None => TopicKey::Name(requested.name.unwrap_or_default()),
    };
    let lookup = topics.find(key).await;

    let is_missing = |error: &RequestError| error.code == ErrorCode::UnknownTopicOrPartition;
    let name = match key {
        TopicKey::Name(name) if may_create && !INTERNAL_TOPICS.contains(&name) => name,
        _ => return lookup,
    };
    if !lookup.as_ref().is_err_and(is_missing) {
        return lookup;
    }

    let creation = NewTopic {
        name: name.to_owned(),
        ..NewTopic::default()
    };
    match topics.create(creation, ChangeMode::Apply).await {
        Ok(Some(topic)) => Ok(topic),
        // Another client has created the topic in the meantime.
        Err(error) if error.code == ErrorCode::TopicAlreadyExists => topics.find(key).await,
        Err(error) => Err(error),
        Ok(None) => lookup,
    }
}

/// Returns the fenced brokers that stay listed because they recently had a controlled shutdown.
///
/// Group members that specify a rack are assigned partitions according to the racks of the replicas (KIP-881), and
/// clients learn those racks from the listed brokers. Omitting a restarting broker would therefore cause two
/// rebalances.
///
/// A broker that stopped responding without a controlled shutdown is never listed, because clients abandon it only when
/// it disappears from the list. Nor are these brokers listed on a new connection: the client may have no other
/// connection, and could end up waiting for an address that does not respond.
fn restarting_brokers(session: &Session, image: &MetadataImage) -> Vec<NodeId> {
    if !session.has_served_request {
        return Vec::new();
    }

    let now = Timestamp::now().millis();
    let stopped_recently = |broker: &&Broker| {
        let stopped_at = image.stopped_at(broker.node);
        stopped_at
            .is_some_and(|at| u128::from(now.abs_diff(at.millis())) < RESTART_TIME.as_millis())
    };

    let brokers = image.brokers().values();
    let fenced =
        brokers.filter(|broker| broker.state == BrokerState::Fenced && broker.rack.is_some());
    fenced
        .filter(stopped_recently)
        .map(|broker| broker.node)
        .collect()
}

/// Returns the fenced brokers that stay listed for librdkafka because their process has just exited (M31).
///
/// If one response both replaces a leader and omits it, librdkafka usually forgets the new leader along with the old one, and
/// asks again only after a second. Other clients gain nothing from a dead broker, and might connect to it. Neither do admin
/// clients, which name no topic when they look for brokers, and then wait for a response from each one.
fn exited_brokers(
    session: &Session,
    image: &MetadataImage,
    requested: &MetadataRequest<'_>,
) -> Vec<NodeId> {
    let is_librdkafka = session.refresh.is_some();
    if !is_librdkafka || requested.topics.as_ref().is_some_and(Vec::is_empty) {
        return Vec::new();
    }

    let brokers = image.brokers().values();
    let fenced = brokers.filter(|broker| broker.state == BrokerState::Fenced);
    fenced
        .map(|broker| broker.node)
        .filter(|node| session.caller.topics().has_just_exited(*node))
        .collect()
}

/// Returns the active and the restarting brokers that have the client's listener, and this node if none is active.
///
/// All brokers are fenced for a moment after the whole cluster has restarted. librdkafka forgets every broker that is
/// not listed, so an empty list would leave it without any address for good.
fn brokers(
    session: &Session,
    image: &MetadataImage,
    restarting: &[NodeId],
) -> Vec<MetadataResponseBroker> {
    let describe = |broker: &Broker, address: &Endpoint| {
        MetadataResponseBroker::default()
            .with_node_id(BrokerId(node_number(Some(broker.node))))
            .with_host(text(&address.host))
            .with_port(address.port.into())
            .with_rack(broker.rack.as_deref().map(text))
    };

    let brokers = image.brokers().values().filter_map(|broker| {
        let address = if restarting.contains(&broker.node) {
            session.address(image, broker.node)
        } else {
            session.active_address(image, broker.node)
        }?;
        Some(describe(broker, address))
    });
    let mut brokers: Vec<_> = brokers.collect();

    let me = session.gateway().me();
    let is_reachable = |node: &NodeId| session.active_address(image, *node).is_some();
    if !image.brokers().keys().any(is_reachable)
        && !restarting.contains(&me)
        && let Some((broker, address)) = image.broker(me).zip(session.address(image, me))
    {
        brokers.push(describe(broker, address));
    }
    brokers
}

pub(crate) fn ids(nodes: impl IntoIterator<Item = NodeId>) -> Vec<BrokerId> {
    nodes
        .into_iter()
        .map(|node| BrokerId(node_number(Some(node))))
        .collect()
}

/// Returns the replicas whose brokers are fenced or not registered.
pub(crate) fn offline(image: &MetadataImage, partition: &Registration) -> Vec<BrokerId> {
    let replicas = partition.replicas.iter().map(|replica| replica.node);
    ids(replicas.filter(|node| {
        image
            .broker(*node)
            .is_none_or(|broker| broker.state == BrokerState::Fenced)
    }))
}

/// Returns a partition's leader if the client can reach it through its listener, and otherwise the error to report.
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
        .filter_map(|index| {
            let partition = image.partition(&TopicPartition::new(topic.id, index))?;
            let leader = leader(session, image, partition);
            let code = match leader {
                Ok(_) => NONE,
                // Older clients do not know LISTENER_NOT_FOUND.
                Err(_) if version <= 5 => errors::reported(ErrorCode::LeaderNotAvailable),
                Err(code) => errors::reported(code),
            };

            let description = MetadataResponsePartition::default()
                .with_error_code(code)
                .with_partition_index(index.to_signed())
                .with_leader_id(BrokerId(node_number(leader.ok())))
                .with_leader_epoch(partition.leader_epoch.to_signed())
                .with_replica_nodes(ids(partition.replicas.iter().map(|replica| replica.node)))
                .with_isr_nodes(ids(partition.isr.iter().copied()))
                .with_offline_replicas(offline(image, partition));
            Some(description)
        });
    MetadataResponseTopic::default()
        .with_name(Some(topic_name(topic.name.as_str())))
        .with_topic_id(uuid(topic.id))
        .with_partitions(partitions.collect())
}
