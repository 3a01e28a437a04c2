//! Nodes that stand still for long enough to be fenced, and then continue.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, by_tier, eventually, raw_key, seed};
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{NodeId, PartitionId};
use quorate_workload::{SentRecord, Writer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;

use crate::full_load::{self, A_TOPIC, Load};
use crate::steady::{self, Figures, TOPIC, longest};

/// A fencing that was under way when the node continued has been committed after this time.
const AFTERMATH: Duration = Duration::from_millis(500);

/// The most nodes that were fenced at the same time.
fn most_fenced(events: &[v1::ClusterEvent]) -> usize {
    let mut fenced = BTreeSet::new();
    let counts = events.iter().map(|event| {
        match event.kind.as_str() {
            "broker-fenced" => fenced.insert(event.node_id),
            "broker-unfenced" => fenced.remove(&event.node_id),
            _ => false,
        };
        fenced.len()
    });
    counts.max().unwrap_or_default()
}

/// Stops each node in turn for 1.5 s. Returns for each node which of its stops fenced it.
async fn stop_in_turn(
    cluster: &mut Cluster,
    writer: &Writer,
    figures: &mut Figures,
) -> BTreeMap<NodeId, Vec<bool>> {
    let mut stops = BTreeMap::<NodeId, Vec<bool>>::new();
    let nodes = cluster.processes.node_ids().into_iter();
    for node in nodes.cycle().take(by_tier(1, 3, 50)) {
        steady::settle(cluster, writer).await;
        let led = steady::led(cluster, TOPIC, node).await;
        let before = steady::fencings(cluster, node).await;
        let is_controller = cluster.controller().await == node;
        let at = Instant::now();
        cluster.processes.pause(node).unwrap();
        sleep(Duration::from_millis(1_500)).await;
        cluster.processes.resume(node).unwrap();
        steady::write_for(writer, AFTERMATH).await;
        cluster.all_active().await;
        let gaps = writer.gaps(at);
        let is_fenced = steady::fencings(cluster, node).await > before;
        println!("node {node} was stopped; fenced: {is_fenced}");
        let own = longest(&gaps, |partition| led.contains(partition));
        let others = longest(&gaps, |partition| !led.contains(partition));
        figures.add("its own partitions", own);
        // Once its limit has grown, a node leaves the ISRs as a silent follower after 1 s. That takes a controller.
        let kind = if is_controller {
            "the others' partitions while the controller is stopped"
        } else {
            "the others' partitions"
        };
        figures.add(kind, others);
        stops.entry(node).or_default().push(is_fenced);
    }
    stops
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_alarms_stay_small_at_full_load() {
    let _machine = MachineLock::exclusive();
    let mut cluster = full_load::start(&[]).await;
    let writer = steady::write(&cluster).await;
    let mut load = Load::new(&cluster);
    let mut figures = Figures::default();
    let stops = tokio::select! {
        stops = stop_in_turn(&mut cluster, &writer, &mut figures) => stops,
        _ = load.run(A_TOPIC * u32::MAX, None) => unreachable!("the load has no end"),
    };
    figures.record();
    for (node, fenced) in &stops {
        let marks: String = fenced
            .iter()
            .map(|it| if *it { 'F' } else { '.' })
            .collect();
        println!("the stops of node {node}, F if it was fenced: {marks}");
    }
    let at_once = most_fenced(&steady::events(&cluster).await);
    println!("at most {at_once} fenced at a time");
    assert_eq!(steady::violations(&cluster, writer, &[]).await, []);
    assert!(at_once <= 1);
    // A limit doubles twice before it is longer than the stop (M30). Only the long tier has enough stops to show that.
    for (node, fenced) in stops.iter().filter(|(_, fenced)| fenced.len() >= 6) {
        let (first, second) = fenced.split_at(fenced.len() / 2);
        let [early, late] = [first, second].map(|half| half.iter().filter(|it| **it).count());
        assert!(late < early.max(1), "node {node}: {early}, then {late}");
    }
}

/// Writes one record with `acks=1`.
async fn produce(
    mut to: ProducerClient<Channel>,
    partition: PartitionId,
    number: u64,
) -> SentRecord {
    let key = raw_key(number);
    let records = vec![v1::Record {
        key: Some(key.clone().into()),
        value: Some(number.to_string().into()),
        ..v1::Record::default()
    }];
    let request = v1::ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition.get().cast_signed()),
        acks: v1::Acks::Leader.into(),
        payload: Some(Payload::Records(v1::RecordList { records })),
        timeout_ms: 5_000,
        ..v1::ProduceRequest::default()
    };
    let answer = to.produce(request).await.ok();
    let offset = answer.and_then(|response| response.into_inner().base_offset);
    SentRecord {
        key,
        number,
        acknowledged: offset.map(|at| (partition.get(), at)),
    }
}

/// Waits until SIGSTOP has reached every thread. A record that is acknowledged before that may be lost, as `acks=1`
/// allows.
async fn stands_still(process: u32) {
    eventually("the node to stand still", || async {
        let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
        let mut states =
            threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        states
            .find(|state| !state.contains(") T "))
            .map_or(Ok(()), Err)
    })
    .await;
}

/// Stops a node for `time`. Meanwhile requests for its partitions queue up on a connection that it has accepted before.
async fn stop_leader(cluster: &mut Cluster, node: NodeId, time: Duration) -> Vec<SentRecord> {
    const REQUESTS: usize = 30;
    let led = steady::led(cluster, TOPIC, node).await;
    let address = &cluster.processes.addresses()[node.get() as usize - 1];
    let client = ProducerClient::connect(format!("http://{address}"))
        .await
        .unwrap();
    // Above the numbers of the steady writer.
    let first = u64::from(node.get()) << 40;
    let mut warm_up = client.clone();
    let _refused = warm_up.produce(v1::ProduceRequest::default()).await;
    let until = Instant::now() + time;
    cluster.processes.pause(node).unwrap();
    stands_still(cluster.processes.pid(node).unwrap().unwrap()).await;
    let requests = led.iter().cycle().zip(first..).take(REQUESTS);
    let calls: JoinSet<_> = requests
        .map(|(partition, number)| produce(client.clone(), *partition, number))
        .collect();
    sleep_until(until).await;
    cluster.processes.resume(node).unwrap();
    calls.join_all().await
}

/// Half of the stops end within 100 ms after the first 600 ms, where the node races with its fencing. The others last
/// up to 3 s. `SEED` repeats the lengths.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_leader_acknowledges_nothing_that_is_lost() {
    let _machine = MachineLock::exclusive();
    let times = by_tier(1, 6, 200);
    let shortest = 600;
    let mut random = StdRng::seed_from_u64(seed());
    let (mut fenced, mut sent, mut acknowledged) = (0, 0, 0);
    let mut violations = Vec::new();
    // A false alarm doubles a node's limit (M30), so each node of a cluster is stopped once.
    for done in (0..times).step_by(3) {
        let mut cluster = full_load::start(&[]).await;
        let writer = steady::write(&cluster).await;
        let mut history = Vec::new();
        for node in cluster.processes.node_ids().into_iter().take(times - done) {
            steady::settle(&cluster, &writer).await;
            let most = if random.random() {
                shortest + 100
            } else {
                3_000
            };
            let millis = random.random_range(shortest..=most);
            history.extend(stop_leader(&mut cluster, node, Duration::from_millis(millis)).await);
            steady::write_for(&writer, AFTERMATH).await;
            let is_fenced = steady::fencings(&cluster, node).await > 0;
            println!("node {node} was stopped for {millis} ms; fenced: {is_fenced}");
            fenced += usize::from(is_fenced);
        }
        steady::rebalance(&cluster, &writer).await;
        sent += history.len();
        acknowledged += history
            .iter()
            .filter(|it| it.acknowledged.is_some())
            .count();
        let found = steady::violations(&cluster, writer, &history).await;
        found.iter().for_each(|violation| println!("{violation:?}"));
        violations.extend(found);
    }
    println!(
        "{fenced} of {times} stops fenced the leader; {acknowledged} of {sent} records were acknowledged; {} violations",
        violations.len()
    );
    assert_eq!(violations, []);
}
