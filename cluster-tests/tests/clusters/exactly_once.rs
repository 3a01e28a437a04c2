//! An idempotent producer loses answers, and leaders are killed and restarted: each record is in the log
//! once, in order per key. Clients use proxies that forward requests but lose the answers and then cut the
//! connection, at times drawn from a printed seed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, LossyProxy, acknowledged_after, by_tier, eventually, metric, seed};
use parking_lot::Mutex;
use quorate::NodePlan;
use quorate_types::Endpoint;
use quorate_workload::{check, read_all};
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::BINARY;

const TOPIC: &str = "once";
/// The least number of leaders to kill.
const KILLS: u64 = 2;

/// Counts the messages that the client's producer logs about failed attempts.
#[derive(Clone, Default)]
struct Retries(Arc<Mutex<BTreeMap<String, u64>>>);

impl Subscriber for Retries {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "quorate_client::sender"
    }

    fn new_span(&self, _span: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _span: &Id, _values: &Record<'_>) {}

    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}

    fn event(&self, event: &Event<'_>) {
        event.record(&mut Said(self));
    }

    fn enter(&self, _span: &Id) {}

    fn exit(&self, _span: &Id) {}
}

struct Said<'a>(&'a Retries);

impl Visit for Said<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            *self.0.0.lock().entry(format!("{value:?}")).or_default() += 1;
        }
    }
}

/// The number of records that a node has acknowledged since its start, duplicates included.
async fn answered(node: &Endpoint) -> u64 {
    eventually("the node's figures", || {
        metric(node, "quorate_produced_records_total")
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_record_is_there_once_whatever_is_lost_on_the_way() {
    let records = by_tier(5_000, 100_000, 1_000_000);
    let seed = seed();
    let retries = Retries::default();
    tracing::subscriber::set_global_default(retries.clone()).unwrap();
    let mut nodes = NodePlan::on_free_ports(3).unwrap();
    let mut proxies = Vec::new();
    for plan in &mut nodes {
        let own_seed = seed.wrapping_add(plan.node.get().into());
        let proxy = LossyProxy::start(plan.client.clone(), own_seed)
            .await
            .unwrap();
        plan.advertised = proxy.at().clone();
        proxies.push(proxy);
    }
    let binary = Path::new(BINARY);
    let mut cluster = Cluster::start_at(binary, &[], nodes).await;
    // Requests must be in flight whenever a connection is cut.
    let writer = cluster.write_every(TOPIC, Duration::from_millis(2)).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    proxies.iter().for_each(|proxy| proxy.set_losing(true));

    let (mut kills, mut answers) = (0, 0);
    while kills < KILLS || writer.acknowledged() < records {
        let leader = cluster.leader(TOPIC, (kills % 6) as usize).await;
        let at = cluster.processes.addresses()[leader.get() as usize - 1].clone();
        answers += answered(&at).await;
        cluster.processes.kill(leader).unwrap();
        kills += 1;
        acknowledged_after(&writer, Instant::now(), "every partition to continue").await;
        cluster.processes.start_node(leader).unwrap();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
    }

    let has_lost_answers =
        |proxy: &LossyProxy| proxy.connections_cut() > 0 && proxy.bytes_lost() > 0;
    eventually("answers to be lost", || async {
        let is_lost = proxies.iter().any(has_lost_answers);
        is_lost.then_some(()).ok_or("nothing was lost on the way")
    })
    .await;

    // The last records are acknowledged through the lossy proxies, too.
    let history = writer.finish().await.unwrap();
    proxies.iter().for_each(|proxy| proxy.set_losing(false));
    for node in cluster.processes.addresses() {
        answers += answered(&node).await;
    }
    let client = &cluster.client;
    let stored = eventually("everything can be read", || read_all(client, TOPIC)).await;

    let cut: u64 = proxies.iter().map(LossyProxy::connections_cut).sum();
    let lost: u64 = proxies.iter().map(LossyProxy::bytes_lost).sum();
    let sent = history.len() as u64;
    println!(
        "{sent} records, {} stored; {kills} leaders killed; {cut} connections cut, {lost} bytes of \
         answers lost; retries: {:?}; at least {} records answered for again",
        stored.len(),
        retries.0.lock(),
        answers.saturating_sub(sent)
    );
    assert_eq!(check(&history, &stored)[..], []);
    let unknown = history.iter().find(|sent| sent.acknowledged.is_none());
    assert_eq!(unknown, None, "every record is acknowledged in the end");
    assert_eq!(stored.len(), history.len());
}
