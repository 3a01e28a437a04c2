//! Addresses that lead to the wrong node or cluster for a while, as names do while DNS is out of date (M3).

use std::collections::BTreeMap;

use quorate_client::{Client, ClientError, ClientOptions};
use quorate_controller::{ProbeResult, Prober};
use quorate_quorum::ConflictKind;
use quorate_rpc::TcpProber;
use quorate_types::Endpoint;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{describe, wait_for_conflict, wait_until_ready};
use crate::tests::{
    DEADLINE, Running, create_of, eventually, finish, plan, produce, reserve_port, start,
    start_with, stop,
};

/// Stands in for a name: it passes each new connection to its current target, and leaves the open ones alone.
struct Name {
    target: watch::Sender<Endpoint>,
    task: JoinSet<()>,
}

impl Name {
    async fn new(at: &Endpoint, target: &Endpoint) -> Self {
        let listener = TcpListener::bind(at.to_string()).await.unwrap();
        let (target, current) = watch::channel(target.clone());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                let address = current.borrow().to_string();
                connections.spawn(async move {
                    let mut to = TcpStream::connect(address).await?;
                    from.set_nodelay(true)?;
                    to.set_nodelay(true)?;
                    copy_bidirectional(&mut from, &mut to).await
                });
            }
        });
        Self { target, task }
    }

    /// Frees the address and ends all connections.
    async fn close(mut self) {
        self.task.shutdown().await;
    }

    fn point_to(&self, target: &Endpoint) {
        self.target.send_replace(target.clone());
    }
}

fn free_address() -> Endpoint {
    reserve_port(&quorate_net::loopback_host(21)).1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_took_each_others_addresses_recover_when_the_names_are_corrected() {
    let root = tempfile::tempdir().unwrap();
    let nodes = plan(3);
    let listeners = [(); 3].map(|()| free_address());
    let mut names = Vec::new();
    for ((_, _, name), listener) in nodes.iter().zip(&listeners) {
        names.push(Name::new(name, listener).await);
    }
    let start_shifted = |shift: usize| {
        let listeners = &listeners;
        start_with(&nodes, root.path(), move |settings| {
            let index = settings.node_id.get() as usize - 1;
            settings.internal_listen = listeners[(index + shift) % 3].to_string();
        })
    };

    let running = start_shifted(0).await;
    wait_until_ready(&running).await;
    eventually("a topic is created", || create_of(&nodes[0].1, 1, 3)).await;
    stop(running).await;

    let running = start_shifted(1).await;
    wait_for_conflict(&running[0], ConflictKind::WrongAddress).await;
    let findings = describe(&nodes[0].1).await.findings;
    let is_reported = findings
        .iter()
        .any(|it| it.summary.contains("leads to another process"));
    assert!(is_reported, "{findings:?}");

    for (index, name) in names.iter().enumerate() {
        name.point_to(&listeners[(index + 1) % 3]);
    }
    wait_until_ready(&running).await;
    for (_, client, _) in &nodes {
        eventually("a record is written", || produce(client, 0, "a")).await;
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_refuses_connections_does_not_prove_that_a_connected_node_is_gone() {
    let root = tempfile::tempdir().unwrap();
    let mut running = start(&plan(3), root.path()).await;
    let node = running[2].id;
    let prober = TcpProber::new(running[0].quorum.clone());
    let closed_port = free_address();
    let wait_for = async |expected| {
        eventually("the probe has the expected result", async || {
            let result = prober.probe(node, &closed_port).await;
            (result == expected)
                .then_some(())
                .ok_or(format!("{result:?}"))
        })
        .await;
    };

    wait_until_ready(&running).await;
    wait_for(ProbeResult::Silent).await;
    stop(running.split_off(2)).await;
    wait_for(ProbeResult::Refused).await;
    finish(running).await;
}

fn client_of(bootstrap: &[&Endpoint]) -> Client {
    let options = ClientOptions {
        connect_timeout: DEADLINE,
        ..ClientOptions::default()
    };
    Client::new(bootstrap.iter().copied().cloned().collect(), options).unwrap()
}

async fn create_topic(client: &Client, name: &str) -> Result<(), ClientError> {
    let result = client.create_topic(name, 1, 1, BTreeMap::new()).await;
    result.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_changes_nothing_in_another_cluster() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let plans = [plan(1), plan(1)];
    let [ours, theirs] = plans.each_ref().map(|plan| &plan[0].1);
    let mut running: Vec<Running> = start(&plans[0], roots[0].path()).await;
    running.extend(start(&plans[1], roots[1].path()).await);
    wait_until_ready(&running).await;
    let address = free_address();
    let name = Name::new(&address, ours).await;

    // A new client goes with most of its bootstrap addresses.
    let client = client_of(&[theirs, ours, &address]);
    create_topic(&client, "majority").await.unwrap();
    let error = create_topic(&client_of(&[theirs, ours]), "tie")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("belongs to cluster"), "{error}");

    // A client that has reached a cluster stays with it.
    let client = client_of(&[&address]);
    create_topic(&client, "before").await.unwrap();
    name.close().await;
    let name = Name::new(&address, theirs).await;
    eventually("the other cluster refuses", async || {
        let error = create_topic(&client, "during")
            .await
            .unwrap_err()
            .to_string();
        error.contains("another cluster").then_some(()).ok_or(error)
    })
    .await;

    name.point_to(ours);
    create_topic(&client, "after").await.unwrap();
    assert_eq!(running[0].quorum.image().topics().len(), 3);
    assert!(running[1].quorum.image().topics().is_empty());
    finish(running).await;
}
