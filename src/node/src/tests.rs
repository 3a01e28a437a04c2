//! Three nodes in one process: a client can write at one node and read at another, and the records survive a
//! restart of all nodes. Other tests use the helpers of this file.

mod copies;
mod fetch_sets;
mod fetch_streams;
mod gaps;
mod groups;
mod identity;
mod images;
mod kafka;
mod old_images;
mod overload;
mod ports;
mod producers;
mod quotas;
mod recreated_topics;
mod retention;
mod state;
mod transactions;

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use quorate_broker::Broker;
use quorate_config::NodeSettings;
use quorate_log::{DataDirectory, Delays};
use quorate_metadata::EventKind;
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_quorum::QuorumHandle;
use quorate_record::Batch;
use quorate_types::{Endpoint, NodeId};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::{Node, NodeError, NodeTools};

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
/// `produce-bytes` of the nodes: small, so that a test can fill it.
pub(crate) const ROOM: usize = 256 << 10;

pub(crate) struct Running {
    pub(crate) id: NodeId,
    stop: CancellationToken,
    pub(crate) task: JoinHandle<Result<(), NodeError>>,
    pub(crate) broker: Broker,
    pub(crate) quorum: QuorumHandle,
}

impl Running {
    pub(crate) fn ready(&self) -> Result<(), String> {
        self.broker.ready().map_err(|error| error.to_string())
    }
}

/// A free port, and the listener that keeps it reserved.
pub(crate) fn reserve_port(host: &str) -> (std::net::TcpListener, Endpoint) {
    // Every test with a node gets here first, and all of them share one process.
    quorate_os::raise_open_file_limit().unwrap();

    let port = quorate_net::free_ports(host, 1).unwrap();
    let listener = std::net::TcpListener::bind((host, port)).unwrap();
    let endpoint = Endpoint {
        host: host.to_owned(),
        port,
    };
    (listener, endpoint)
}

/// Nodes with free ports, each on its own address.
pub(crate) fn plan(count: u32) -> Vec<(NodeId, Endpoint, Endpoint)> {
    (1..=count)
        .map(|id| {
            let host = quorate_net::loopback_host(20 + id);
            let (_reserved, client) = reserve_port(&host);
            let (_also_reserved, internal) = reserve_port(&host);
            (NodeId::new(id), client, internal)
        })
        .collect()
}

pub(crate) async fn start(plan: &[(NodeId, Endpoint, Endpoint)], root: &Path) -> Vec<Running> {
    start_with(plan, root, |_| {}).await
}

pub(crate) async fn start_with(
    plan: &[(NodeId, Endpoint, Endpoint)],
    root: &Path,
    change: impl Fn(&mut NodeSettings),
) -> Vec<Running> {
    start_some(plan, plan, root, change).await
}

/// Starts some of the nodes of a plan.
pub(crate) async fn start_some(
    plan: &[(NodeId, Endpoint, Endpoint)],
    some: &[(NodeId, Endpoint, Endpoint)],
    root: &Path,
    change: impl Fn(&mut NodeSettings),
) -> Vec<Running> {
    let controllers: Vec<_> = plan
        .iter()
        .map(|(id, _, internal)| (*id, internal.clone()))
        .collect();
    let mut running = Vec::new();
    for (id, client, internal) in some {
        let mut settings = NodeSettings {
            snapshot_every_entries: 100,
            snapshot_keep_entries: 10,
            produce_bytes: ROOM,
            // Nodes 1, 2 and 3 have 2, 4 and 1 loops.
            replica_loops: (1_u8 << (id.get() % 3)).try_into().ok(),
            ..NodeSettings::new(
                *id,
                root.join(id.to_string()),
                controllers.clone(),
                client.clone(),
                internal.clone(),
            )
        };
        change(&mut settings);
        let node = Node::start(settings, NodeTools::default()).await.unwrap();
        let (stop, broker) = (CancellationToken::new(), node.broker.clone());
        let quorum = node.quorum.handle.clone();
        let task = tokio::spawn(node.run(stop.clone()));
        let id = *id;
        running.push(Running {
            id,
            stop,
            task,
            broker,
            quorum,
        });
    }
    running
}

/// Shuts the nodes down in order, as a signal does.
pub(crate) async fn stop(running: Vec<Running>) {
    // If the first nodes to be released took the quorum with them, the others would wait for a controller for seconds.
    if running.len() > 1 {
        let brokers = running.iter().map(|node| &node.broker);
        join_all(brokers.map(|broker| broker.controlled_shutdown(DEADLINE))).await;
    }

    for node in &running {
        node.stop.cancel();
    }
    for node in running {
        node.task.await.unwrap().unwrap();
    }
}

/// Ends a test's nodes after checking that none has failed and that their logs close. Unlike [`stop`], it does not spend
/// seconds on waiting for open streams, or for a successor of the metadata leader when no node is left.
pub(crate) async fn finish(running: Vec<Running>) {
    let mut brokers = Vec::new();
    for node in running {
        node.task.abort();
        let result = node.task.await;
        let was_running = matches!(&result, Err(error) if error.is_cancelled());
        assert!(was_running, "node {} has ended: {result:?}", node.id);
        brokers.push(node.broker);
    }

    for result in join_all(brokers.iter().map(|broker| broker.stop(DEADLINE))).await {
        result.unwrap();
    }
}

/// Repeats an attempt until it succeeds. Panics with the last error after [`DEADLINE`].
pub(crate) async fn eventually<T>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + DEADLINE;
    let mut pause = interval(Duration::from_millis(20));
    loop {
        pause.tick().await;
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{what}: {error}"),
        }
    }
}

pub(crate) fn url(endpoint: &Endpoint) -> String {
    format!("http://{endpoint}")
}

pub(crate) async fn create(at: &Endpoint) -> Result<v1::TopicDescription, String> {
    create_of(at, 6, 3).await
}

pub(crate) async fn create_of(
    at: &Endpoint,
    partitions: u32,
    replicas: u32,
) -> Result<v1::TopicDescription, String> {
    let mut admin = AdminClient::connect(url(at))
        .await
        .map_err(|e| e.to_string())?;
    let request = v1::CreateTopicRequest {
        name: "t".into(),
        partitions,
        replication_factor: replicas,
        ..Default::default()
    };
    match admin.create_topic(request).await {
        Ok(created) => created
            .into_inner()
            .topic
            .ok_or_else(|| "no topic".to_owned()),
        Err(status) => Err(status.to_string()),
    }
}

pub(crate) async fn produce(
    at: &Endpoint,
    partition: i32,
    value: &str,
) -> Result<v1::ProduceResponse, String> {
    produce_with(at, partition, value, v1::Acks::All).await
}

async fn produce_with(
    at: &Endpoint,
    partition: i32,
    value: &str,
    acks: v1::Acks,
) -> Result<v1::ProduceResponse, String> {
    let mut producer = ProducerClient::connect(url(at))
        .await
        .map_err(|e| e.to_string())?;
    let record = v1::Record {
        value: Some(value.to_owned().into()),
        ..Default::default()
    };
    let list = v1::RecordList {
        records: vec![record],
    };
    let request = v1::ProduceRequest {
        topic: "t".into(),
        partition: Some(partition),
        payload: Some(v1::produce_request::Payload::Records(list)),
        timeout_ms: 5_000,
        acks: acks.into(),
        ..Default::default()
    };
    let answer = producer.produce(request).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| status.to_string())
}

pub(crate) async fn read(at: &Endpoint, partition: i32) -> Result<Vec<String>, String> {
    let mut consumer = ConsumerClient::connect(url(at))
        .await
        .map_err(|e| e.to_string())?;
    let request = v1::FetchRequest {
        topic: "t".into(),
        partition,
        max_wait_ms: 100,
        ..Default::default()
    };
    let fetched = consumer
        .fetch(request)
        .await
        .map_err(|status| status.to_string())?;
    let batches = Batch::split(fetched.into_inner().batches).map_err(|e| e.to_string())?;
    let mut values = Vec::new();
    for batch in batches {
        for record in batch.records().map_err(|e| e.to_string())? {
            let value = record.value.unwrap_or_default();
            values.push(String::from_utf8_lossy(&value).into_owned());
        }
    }
    Ok(values)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_takes_and_returns_records_and_they_survive_a_restart_of_all_on_new_ports() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    let clients: Vec<&Endpoint> = plan.iter().map(|(_, client, _)| client).collect();
    let topic = eventually("a topic is created", || create(clients[0])).await;
    let mut led = std::collections::BTreeMap::new();
    for partition in &topic.partitions {
        *led.entry(partition.leader).or_insert(0) += 1;
    }
    assert_eq!(led.into_values().collect::<Vec<_>>(), [2, 2, 2]);
    for partition in 0..6 {
        let epoch = topic.partitions[partition as usize].leader_epoch;
        // Through every node in turn, to include nodes that do not lead the partition.
        for (turn, at) in clients.iter().enumerate() {
            let value = format!("{partition}/{turn}");
            let answer = eventually("a record is acknowledged", || {
                produce(at, partition, &value)
            })
            .await;
            assert_eq!(answer.base_offset, Some(turn as i64));
            assert_eq!((answer.replicas, answer.fsynced), (3, 3));
            assert_eq!(answer.leader_epoch, epoch);
        }
    }
    stop(running).await;
    let plan = self::plan(3);
    let running = start(&plan, root.path()).await;
    let clients: Vec<&Endpoint> = plan.iter().map(|(_, client, _)| client).collect();
    for partition in 0..6 {
        let expected: Vec<String> = (0..3).map(|turn| format!("{partition}/{turn}")).collect();
        for at in &clients {
            let read = eventually("records are read", || async {
                let values = read(at, partition).await?;
                if values == expected {
                    Ok(values)
                } else {
                    Err(format!("{values:?}"))
                }
            });
            read.await;
        }
        let value = format!("{partition}/3");
        let answer = eventually("a record is acknowledged", || {
            produce(clients[0], partition, &value)
        })
        .await;
        assert_eq!(answer.base_offset, Some(3));
        let before = topic.partitions[partition as usize].leader_epoch;
        assert!(answer.leader_epoch > before, "nodes have started again");
        let value = format!("{partition}/4");
        let leader = eventually("the leader takes a record", || {
            produce_with(clients[0], partition, &value, v1::Acks::Leader)
        })
        .await;
        assert_eq!(leader.base_offset, Some(4));
        assert!(leader.leader_epoch >= answer.leader_epoch);
        // With acks=1 the answer counts only the replicas known at the time of the append.
        assert!((1..=3).contains(&leader.replicas), "{}", leader.replicas);
        assert!(leader.fsynced <= leader.replicas);
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_produce_stream_reaches_every_leader_and_keeps_the_order_per_partition() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create(at)).await;
    // Once a record is acknowledged, the partition's leader is up.
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(at, partition, "first")
        })
        .await;
    }
    let request = |number: u64| v1::ProduceStreamRequest {
        request_id: number,
        request: Some(v1::ProduceRequest {
            topic: "t".into(),
            partition: Some((number % 6) as i32),
            payload: Some(v1::produce_request::Payload::Records(v1::RecordList {
                records: vec![v1::Record {
                    value: Some(number.to_string().into_bytes().into()),
                    ..Default::default()
                }],
            })),
            ..Default::default()
        }),
    };
    let requests: Vec<_> = (0..120).map(request).collect();
    let mut producer = ProducerClient::connect(url(at)).await.unwrap();
    let opened = producer.produce_stream(tokio_stream::iter(requests)).await;
    let mut answers = opened.unwrap().into_inner();
    let mut offsets = std::collections::BTreeMap::new();
    while let Some(answer) = answers.message().await.unwrap() {
        let Some(v1::produce_stream_response::Result::Response(response)) = answer.result else {
            panic!("{answer:?}");
        };
        offsets.insert(answer.request_id, response.base_offset.unwrap());
    }
    // After the first record, in the order in which they were sent.
    let expected = (0..120).map(|number| (number, 1 + number as i64 / 6));
    assert_eq!(offsets, expected.collect());
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_feature_level_is_shown_and_cannot_exceed_what_the_brokers_support() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start(&plan, root.path()).await;
    let connect = || async {
        let connected = ClusterClient::connect(url(&plan[0].1)).await;
        let mut client = connected.map_err(|e| e.to_string())?;
        let request = v1::DescribeClusterRequest::default();
        let answer = client.describe(request).await.map_err(|e| e.to_string())?;
        let described = answer.into_inner();
        match &described.brokers[..] {
            [broker] if broker.state() == v1::BrokerState::Active => {
                Ok((client, described.feature_level, broker.max_feature_level))
            }
            _ => Err(format!("{described:?}")),
        }
    };
    let (mut client, level, highest) = eventually("an active broker", connect).await;
    // A new cluster starts with the highest level.
    assert_eq!([level, highest], [quorate_metadata::MAX_LEVEL; 2]);
    let same = client.set_feature(v1::SetFeatureRequest { level }).await;
    assert_eq!(same.unwrap().into_inner().level, level);
    let level = highest + 1;
    let refused = client.set_feature(v1::SetFeatureRequest { level }).await;
    let why = refused.unwrap_err().message().to_owned();
    assert!(why.contains("not every node supports"), "{why}");
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: creates logs for longer than two sessions"]
async fn creating_logs_for_longer_than_a_session_fences_no_node() {
    const SESSION: Duration = Duration::from_secs(3);
    const PARTITIONS: u32 = 60;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let slow = |settings: &mut NodeSettings| {
        settings.test_fsync_delay_ms = 400;
        settings.broker_session_timeout = SESSION;
    };
    let running = start_with(&plan, root.path(), slow).await;
    eventually("an active node", async || running[0].ready()).await;
    let times_fenced = || {
        let events = running[0].quorum.events();
        let fenced = events
            .iter()
            .filter(|event| matches!(event.kind, EventKind::BrokerFenced));
        fenced.count()
    };
    let before = times_fenced();
    let begun = Instant::now();
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, PARTITIONS, 1)).await;
    eventually("every partition to be led", async || {
        let hosted = running[0].broker.hosted();
        let led = hosted.iter().filter(|partition| partition.leading).count();
        let all = led == PARTITIONS as usize;
        all.then_some(()).ok_or(format!("{led} are"))
    })
    .await;
    assert!(
        begun.elapsed() > SESSION * 2,
        "the disk was not slow enough"
    );
    assert_eq!(times_fenced(), before);
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_closed_even_if_waiting_for_other_nodes_has_used_up_the_time() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let slow = |settings: &mut NodeSettings| {
        settings.test_fsync_delay_ms = 20;
    };
    let mut running = start_with(&plan, root.path(), slow).await;
    eventually("a topic is created", || create_of(&plan[0].1, 16, 1)).await;
    eventually("the node leads", || produce(&plan[0].1, 0, "x")).await;
    let node = running.remove(0);
    let closed = node.broker.stop(Duration::ZERO).await;
    assert!(matches!(closed, Ok(Some(_))), "{closed:?}");
    node.stop.cancel();
    let _ended = node.task.await.unwrap();
}

#[tokio::test]
async fn errors_name_a_port_in_use_and_a_directory_of_another_node() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (id, client, internal) = plan[0].clone();
    let controllers = vec![(id, internal.clone())];
    let settings = NodeSettings::new(
        id,
        root.path().join("a"),
        controllers,
        client.clone(),
        internal,
    );
    let held = std::net::TcpListener::bind((client.host.as_str(), client.port)).unwrap();
    let error = Node::start(settings.clone(), NodeTools::default())
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("--listen") && error.contains(&client.to_string()),
        "{error}"
    );
    // The node opens its ports first, so a start that fails there has not touched the directory.
    assert!(!settings.data_dir.exists());
    drop(held);
    DataDirectory::open(&settings.data_dir, settings.node_id, Delays::NONE).unwrap();
    let other = NodeSettings {
        node_id: NodeId::new(7),
        ..settings
    };
    let error = Node::start(other, NodeTools::default())
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("belongs to node 1"), "{error}");
}

/// Scripts create topics right after they have started a cluster. The first node to start does not even know
/// who votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_of_a_cluster_that_still_forms_gets_all_replicas() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let mut running = start_some(&plan, &plan[..1], root.path(), |_| {}).await;
    let first = plan[0].1.clone();
    // 0 stands for the default.
    let creating = tokio::spawn(async move { create_of(&first, 1, 0).await });
    sleep(Duration::from_millis(500)).await;
    running.extend(start_some(&plan, &plan[1..], root.path(), |_| {}).await);
    let topic = creating.await.unwrap().unwrap();
    assert_eq!(topic.partitions[0].replicas.len(), 3);
    finish(running).await;
}
