//! What Kafka clients see of a broker that is stopped in order, has crashed or has vanished.

use std::time::Duration;

use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest};
use quorate_metadata::{BrokerState, Command, PROCESS_GONE, RegisterBroker, VANISHED};
use quorate_types::{DirectoryId, Endpoint, ErrorCode, Incarnation, NodeId};

use crate::tests::kafka::{
    KafkaClient, batch, listener, produce, start_kafka, start_kafka_with, text,
};
use crate::tests::{DEADLINE, create_of, eventually, finish, plan, reserve_port, start_with, stop};

/// The listed brokers with their racks.
async fn racks(client: &mut KafkaClient) -> Vec<(i32, String)> {
    let response = client.call(9, &MetadataRequest::default()).await;
    let brokers = response.brokers.into_iter();
    let racks = brokers.map(|broker| {
        (
            broker.node_id.0,
            broker.rack.unwrap_or_default().to_string(),
        )
    });
    racks.collect()
}

/// Java's and librdkafka's consumers rebalance when the racks of the replicas change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_restarts_keeps_its_rack() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let (reserved, ports): (Vec<_>, Vec<Endpoint>) = (1..=3)
        .map(|_| reserve_port(&quorate_net::loopback_host(21)))
        .unzip();
    drop(reserved);
    let mut running = start_with(&plan, root.path(), |settings| {
        let id = settings.node_id.get();
        settings.kafka_listeners = vec![listener(&ports[id as usize - 1])];
        settings.rack = Some(format!("r{id}"));
    })
    .await;
    let all = [(1, "r1"), (2, "r2"), (3, "r3")].map(|(id, rack)| (id, rack.to_owned()));
    // Until a node is registered, it closes the connections of Kafka clients.
    eventually("a topic", || create_of(&plan[0].1, 1, 3)).await;
    let mut client = KafkaClient::connect(&ports[0]).await;
    eventually("all brokers are listed", async || {
        match racks(&mut client).await {
            racks if racks == all => Ok(()),
            racks => Err(format!("{racks:?}")),
        }
    })
    .await;
    stop(vec![running.remove(2)]).await;
    let quorum = running[0].quorum.clone();
    let is_fenced = || {
        quorum
            .image()
            .broker(NodeId::new(3))
            .is_some_and(|broker| broker.state == BrokerState::Fenced)
    };
    eventually("the broker is fenced", async || {
        is_fenced().then_some(()).ok_or("not yet".into())
    })
    .await;
    let history = quorum.image().broker_history(NodeId::new(3));
    assert_eq!(racks(&mut client).await, all, "{history:?}");
    // A new client might choose the address that does not answer.
    let mut new = KafkaClient::connect(&ports[0]).await;
    new.call(0, &ApiVersionsRequest::default()).await;
    assert_eq!(racks(&mut new).await, all[..2]);
    assert_eq!(racks(&mut new).await, all);
    finish(running).await;
}

/// librdkafka never connects again after a response without brokers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_lists_itself_while_all_brokers_are_fenced() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let quorum = &running[0].quorum;
    let node = NodeId::new(1);

    // The node is unfenced again after its next heartbeat, so a request may come too late.
    eventually("a response of the fenced node", async || {
        let mut client = KafkaClient::connect(&at).await;
        let fence = Command::FenceBroker {
            node,
            epoch: quorum.image().broker(node).unwrap().epoch,
            cause: "the test".to_owned(),
        };
        quorum.propose(vec![fence], DEADLINE).await.unwrap();

        let all_topics = MetadataRequest::default().with_topics(None);
        let response = client.call(9, &all_topics).await;
        assert_eq!(response.brokers.len(), 1);
        let is_fenced = !response.topics[0].partitions[0].offline_replicas.is_empty();
        is_fenced.then_some(()).ok_or("it is active again".into())
    })
    .await;
    finish(running).await;
}

/// M31. Java's producer must not be refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_librdkafka_is_refused_after_a_broker_has_vanished() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic) = start_kafka(root.path()).await;
    let mut clients = Vec::new();
    for software in ["confluent-kafka-python", "apache-kafka-java"] {
        let mut client = KafkaClient::connect(&at).await;
        let named = ApiVersionsRequest::default().with_client_software_name(text(software));
        client.call(3, &named).await;
        clients.push(client);
    }
    let (quorum, node) = (&running[0].quorum, NodeId::new(9));
    let life = Incarnation {
        start: 1,
        random: 1,
    };
    let (_silent, address) = reserve_port(&quorate_net::loopback_host(22));
    let register = Command::RegisterBroker(RegisterBroker::new(
        node,
        DirectoryId::from_bytes([9; 16]),
        life,
        address,
    ));
    quorum.propose(vec![register], DEADLINE).await.unwrap();
    let epoch = quorum.image().broker(node).unwrap().epoch;
    let fence = Command::FenceBroker {
        node,
        epoch,
        cause: VANISHED.to_owned(),
    };
    quorum.propose(vec![fence], DEADLINE).await.unwrap();
    let request = produce(9, topic, batch(&[b"a"]));
    let refused = ErrorCode::NotLeaderOrFollower.number();
    for (client, first) in clients.iter_mut().zip([refused, 0]) {
        let mut code =
            async || client.call(9, &request).await.responses[0].partition_responses[0].error_code;
        assert_eq!(code().await, first);
        // librdkafka's own pause before it sends a batch again.
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(code().await, 0);
    }
    finish(running).await;
}

/// M31.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashed_broker_stays_listed_only_where_librdkafka_asks_for_leaders() {
    let root = tempfile::tempdir().unwrap();
    // The broker stays listed for one session.
    let (running, at, _) = start_kafka_with(root.path(), |settings| {
        settings.broker_session_timeout = Duration::from_secs(300);
    })
    .await;
    let quorum = &running[0].quorum;
    let listeners = quorum
        .image()
        .broker(NodeId::new(1))
        .unwrap()
        .listeners
        .clone();
    let (_silent, address) = reserve_port(&quorate_net::loopback_host(22));
    for (id, cause) in [(8, PROCESS_GONE), (9, VANISHED)] {
        let node = NodeId::new(id.into());
        let life = Incarnation {
            start: 1,
            random: 1,
        };
        let register = Command::RegisterBroker(RegisterBroker {
            listeners: listeners.clone(),
            ..RegisterBroker::new(
                node,
                DirectoryId::from_bytes([id; 16]),
                life,
                address.clone(),
            )
        });
        quorum.propose(vec![register], DEADLINE).await.unwrap();
        // The node must see the broker before it is fenced, as it does with one that has been running.
        quorum.with_pulses(|_, _| ());

        let epoch = quorum.image().broker(node).unwrap().epoch;
        let cause = cause.to_owned();
        let fence = Command::FenceBroker { node, epoch, cause };
        quorum.propose(vec![fence], DEADLINE).await.unwrap();
    }

    for (software, topics, expected) in [
        ("librdkafka", None, &[1, 8][..]),
        ("librdkafka", Some(Vec::new()), &[1]),
        ("apache-kafka-java", None, &[1]),
    ] {
        let mut client = KafkaClient::connect(&at).await;
        let named = ApiVersionsRequest::default().with_client_software_name(text(software));
        client.call(3, &named).await;
        let response = client
            .call(9, &MetadataRequest::default().with_topics(topics))
            .await;
        let nodes = response.brokers.iter().map(|broker| broker.node_id.0);
        assert_eq!(nodes.collect::<Vec<_>>(), expected, "{software}");
    }
    finish(running).await;
}
