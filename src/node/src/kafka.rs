//! Sets up a node's Kafka server: its listeners, its configuration, and the broker settings that it reports.

use quorate_broker::Broker;
use quorate_config::{KafkaListener, NodeSettings};
use quorate_gateway::Gateway;
use quorate_kafka::{BrokerSetting, KafkaConfig, KafkaServer, Listener};
use quorate_metadata::MetadataImage;
use quorate_net::Accepted;
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, NodeId};
use tokio::sync::mpsc;
use tracing::warn;

use crate::error::NodeError;
use crate::listen::listen;

/// Binds the listeners for Kafka clients, and removes from the settings any that could not be bound.
///
/// A listener that was configured explicitly must be bound. If only the default port is in use, perhaps by Apache Kafka,
/// the node starts without it.
pub(crate) async fn listen_for_clients(
    mut settings: NodeSettings,
) -> Result<(NodeSettings, Vec<Listener>), NodeError> {
    let mut listeners = Vec::new();
    for listener in &settings.kafka_listeners {
        match listen("--kafka-listen", &listener.listen.to_string()).await {
            Ok(socket) => listeners.push(Listener {
                name: listener.name.clone(),
                socket,
            }),
            Err(error) if settings.explicit.contains_key("kafka-listen") => return Err(error),
            Err(error) => warn!(
                %error,
                "cannot open the port for Kafka clients; free the port, or set `kafka-listen` to another \
                 address or to none"
            ),
        }
    }

    let is_open = |name: &str| listeners.iter().any(|listener| listener.name == name);
    settings
        .kafka_listeners
        .retain(|listener| is_open(&listener.name));
    Ok((settings, listeners))
}

/// Creates the Kafka server, and the channel through which the shared client port hands Kafka connections to it.
pub(crate) fn server(
    gateway: Gateway,
    settings: &NodeSettings,
    listeners: Vec<Listener>,
) -> (KafkaServer, mpsc::Sender<Accepted>) {
    let config = KafkaConfig {
        max_connections: settings.max_connections,
        request_bytes: settings.request_bytes,
        receive_timeout: settings.receive_timeout,
        idle_timeout: settings.kafka_idle_timeout,
        is_only_controller: matches!(settings.controllers[..], [(id, _)] if id == settings.node_id),
        auto_create_topics: settings.auto_create_topics,
        broker_settings: broker_settings(settings),
    };
    let (sender, receiver) = mpsc::channel(1);
    (
        KafkaServer::new(gateway, config, listeners, receiver),
        sender,
    )
}

/// Waits until the image shows this process as the broker of node `me`, including its listeners if `has_listeners` is set.
pub(crate) async fn wait_until_registered(
    me: NodeId,
    broker: Broker,
    quorum: QuorumHandle,
    has_listeners: bool,
) {
    broker.registered().await;

    let is_registered = |image: &MetadataImage| {
        let Some(registration) = image.broker(me) else {
            return false;
        };
        let lacks_listeners = has_listeners && registration.listeners.is_empty();
        image.cluster_id().is_some() && !lacks_listeners
    };
    let mut images = quorum.images();
    if images.wait_for(|image| is_registered(image)).await.is_err() {
        // The quorum has stopped, so the node is about to stop too.
        std::future::pending::<()>().await;
    }
}

/// A broker setting: its Kafka name, a function that returns its value, and its help text.
type NamedSetting = (&'static str, fn(&NodeSettings) -> String, &'static str);

/// The broker settings that Kafka UIs and tools read with DescribeConfigs, other than the defaults for topics.
const BROKER_SETTINGS: [NamedSetting; 13] = [
    (
        "advertised.listeners",
        |settings| listeners(settings, |listener| &listener.advertise),
        "The addresses that this node advertises to Kafka clients (`kafka-listen`)",
    ),
    (
        "auto.create.topics.enable",
        |settings| settings.auto_create_topics.to_string(),
        "Create a topic when a client asks for one that does not exist (`auto-create-topics`)",
    ),
    (
        "broker.id",
        |settings| settings.node_id.to_string(),
        "The id of this node (`node-id`)",
    ),
    (
        "default.replication.factor",
        |settings| settings.default_replication_factor.to_string(),
        "Default replication factor for new topics (`default-replication-factor`)",
    ),
    (
        "delete.topic.enable",
        |_| true.to_string(),
        "Topics can always be deleted",
    ),
    (
        "group.max.session.timeout.ms",
        |settings| settings.group_session_timeout_max.as_millis().to_string(),
        "Maximum session timeout of a group member (`group-session-timeout-max`)",
    ),
    (
        "group.min.session.timeout.ms",
        |settings| settings.group_session_timeout_min.as_millis().to_string(),
        "Minimum session timeout of a group member (`group-session-timeout-min`)",
    ),
    (
        "listeners",
        |settings| listeners(settings, |listener| &listener.listen),
        "Where this node listens for Kafka clients (`kafka-listen`)",
    ),
    (
        "log.dirs",
        |settings| settings.data_dir.display().to_string(),
        "The data directory (`data-dir`)",
    ),
    (
        "node.id",
        |settings| settings.node_id.to_string(),
        "The id of this node (`node-id`)",
    ),
    (
        "num.partitions",
        |settings| settings.num_partitions.to_string(),
        "Default number of partitions for new topics (`num-partitions`)",
    ),
    (
        "offsets.retention.minutes",
        |settings| (settings.offsets_retention.as_secs() / 60).to_string(),
        "How long a group without members keeps its offsets (`offsets-retention`)",
    ),
    (
        "transaction.max.timeout.ms",
        |settings| settings.transaction_timeout_max.as_millis().to_string(),
        "Maximum transaction timeout (`transaction-timeout-max`)",
    ),
];

fn listeners(settings: &NodeSettings, address: impl Fn(&KafkaListener) -> &Endpoint) -> String {
    let listeners = settings.kafka_listeners.iter();
    let urls = listeners
        .map(|listener| format!("{}://{}", listener.name.to_uppercase(), address(listener)));
    urls.collect::<Vec<_>>().join(",")
}

fn broker_settings(settings: &NodeSettings) -> Vec<BrokerSetting> {
    let defaults = NodeSettings::new(
        settings.node_id,
        settings.data_dir.clone(),
        settings.controllers.clone(),
        settings.advertise.clone(),
        settings.internal_advertise.clone(),
    );

    let broker_settings = BROKER_SETTINGS.map(|(name, read, help)| BrokerSetting {
        name,
        value: read(settings),
        is_set: read(settings) != read(&defaults),
        help,
    });
    broker_settings.into()
}
