//! Builds the configuration of each component from the node's settings.

use std::sync::Arc;

use axum::Router;
use quorate_broker::{BrokerConfig, LifecycleConfig, ScrubConfig};
use quorate_config::{ConsoleMode, NodeSettings};
use quorate_console::ConsoleConfig;
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_group::GroupTiming;
use quorate_http::HttpConfig;
use quorate_insight::Insight;
use quorate_log::DataDirectory;
use quorate_net::tls::NodeTls;
use quorate_quorum::{QuorumConfig, SnapshotPolicy};
use quorate_replication::Timing;
use quorate_rpc::{GrpcConfig, LogControl, RecentLog};
use quorate_store::Store;
use quorate_types::LoopCount;

/// Returns the routes of the web console, or an empty router if the console is disabled.
pub(crate) fn console(gateway: &Gateway, insight: Insight, settings: &NodeSettings) -> Router {
    if settings.console == ConsoleMode::Off {
        return Router::new();
    }

    let config = ConsoleConfig {
        mode: settings.console,
        hosts: settings.console_hosts.clone(),
        dev_socket: settings.dev_socket.clone(),
    };
    quorate_console::console(gateway.clone(), insight, config)
}

pub(crate) fn gateway_config(settings: &NodeSettings, tls: &NodeTls) -> GatewayConfig {
    GatewayConfig {
        default_timeout: settings.produce_timeout,
        max_transaction_timeout: settings.transaction_timeout_max,
        partitions: settings.num_partitions,
        replication_factor: settings.default_replication_factor,
        max_groups: settings.max_groups as u64,
        has_store: settings.store.is_some(),
        // Long polls from one node may take only a small part of another node's request limit.
        forwarded_polls: (settings.max_requests / 16).max(1),
        tls: tls.clone(),
        issuer_keys_file: Some(settings.data_dir.join("issuer-keys.json")),
        ..GatewayConfig::default()
    }
}

pub(crate) fn grpc_config(
    settings: &NodeSettings,
    log_level: Option<LogControl>,
    recent_log: Option<RecentLog>,
) -> GrpcConfig {
    GrpcConfig {
        client_read_timeout: settings.receive_timeout,
        // Waiting group members may take half of the request limit.
        waiting_members: (settings.max_requests / 2).max(1),
        log_level,
        recent_log,
    }
}

pub(crate) fn http_config(settings: &NodeSettings) -> HttpConfig {
    HttpConfig {
        allowed_origins: settings.http_allowed_origins.clone(),
        host_names: settings.console_hosts.clone(),
    }
}

pub(crate) fn quorum_config(
    settings: &NodeSettings,
    directory: &Arc<DataDirectory>,
    tls: &NodeTls,
) -> QuorumConfig {
    QuorumConfig {
        node: settings.node_id,
        directory: directory.directory_id(),
        incarnation: directory.incarnation(),
        cluster_id: directory.cluster_id(),
        seen: directory.seen_index_at_open(),
        data_directory: Arc::downgrade(directory),
        path: settings.data_dir.join("metadata"),
        controllers: settings.controllers.clone(),
        advertise: settings.internal_advertise.clone(),
        tls: tls.clone(),
        heartbeat: settings.election_timeout() / 10,
        election_min: settings.election_timeout() / 2,
        election_max: settings.election_timeout(),
        session_timeout: settings.broker_session_timeout,
        snapshots: SnapshotPolicy {
            every_entries: settings.snapshot_every_entries,
            every_bytes: settings.snapshot_every_bytes,
            keep_entries: settings.snapshot_keep_entries,
        },
    }
}

/// The setting `replica-loops`, or its default for the cores that this process may use.
pub(crate) fn replica_loops(settings: &NodeSettings) -> LoopCount {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    settings
        .replica_loops
        .unwrap_or(LoopCount::for_cores(cores))
}

pub(crate) fn broker_config(settings: &NodeSettings, store: Option<Store>) -> BrokerConfig {
    let defaults = GroupTiming::default();

    BrokerConfig {
        node: settings.node_id,
        replica_loops: replica_loops(settings),
        timing: Timing {
            replica_lag_time_max: settings.replica_lag_time_max,
            session_timeout: settings.broker_session_timeout,
            heartbeat_interval: settings.heartbeat_interval(),
            producer_id_expiration: settings.producer_id_expiration,
            ..Timing::default()
        },
        lifecycle: LifecycleConfig {
            heartbeat_interval: settings.heartbeat_interval(),
            session_timeout: settings.broker_session_timeout,
            controllers: settings.controllers.clone(),
        },
        client: settings.advertise.clone(),
        internal: settings.internal_advertise.clone(),
        listeners: settings
            .kafka_listeners
            .iter()
            .map(|listener| (listener.name.clone(), listener.advertise.clone()))
            .collect(),
        rack: settings.rack.clone(),
        topic_defaults: settings.topic_defaults.clone(),
        shared_settings: settings.shared(),
        produce_bytes: settings.produce_bytes,
        fetch_bytes: settings.fetch_bytes,
        tail_cache_bytes: settings.tail_cache_bytes,
        store,
        remote_bytes: usize::try_from(settings.remote_bytes()).unwrap_or(usize::MAX),
        groups: GroupTiming {
            heartbeat_interval: settings.group_heartbeat_interval,
            session: (
                settings.group_session_timeout_min,
                settings.group_session_timeout,
                settings.group_session_timeout_max,
            ),
            max_members: settings.group_max_members.unwrap_or(defaults.max_members),
            max_classic_members: settings
                .group_max_members
                .unwrap_or(defaults.max_classic_members),
            max_classic_bytes: settings.group_max_bytes,
            max_groups: settings.max_groups,
            offsets_retention: settings.offsets_retention,
            controller_timeout: settings.broker_session_timeout,
            ..defaults
        },
        scrub: ScrubConfig {
            interval: settings.scrub_interval,
            bytes_per_second: settings.scrub_bytes_per_second,
        },
    }
}
