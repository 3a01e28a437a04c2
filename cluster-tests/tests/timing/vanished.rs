//! How long clients wait when a machine vanishes without a word, or one link does. Each of `TIMES` rounds (default 2)
//! gives one gap of each kind: the longest among the partitions or groups concerned. Every other round hits the active
//! controller. The failure lasts `AWAY` seconds (default 2), or until our own clients continue.
//!
//! To measure, set `AWAY=15`: a node that is back within 10 s was a false alarm, and its limit doubles (M30).

mod kafka_writers;

use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, Namespaces};
use quorate_types::NodeId;
use quorate_workload::Writer;
use tokio::time::Instant;

use self::kafka_writers::KafkaWriters;
use crate::commit_gaps::{self, Committers};
use crate::steady::{self, FLAGS, Figures, PARTITIONS, TOPIC, binary, longest, variable};

/// The promised gaps if a machine vanishes, and if one link does.
const PROMISED: Option<Duration> = Some(Duration::from_secs(1));
const PROMISED_FOR_LINK: Option<Duration> = Some(Duration::from_millis(1_500));
/// A leader that does not reach the controller cannot change its ISR, so its session decides (M28).
const PROMISED_FOR_SESSION: Option<Duration> = Some(Duration::from_millis(3_500));
const COMMIT_EVERY: Duration = Duration::from_millis(25);

fn away() -> Duration {
    Duration::from_secs(variable("AWAY", 2))
}

struct Clients {
    writer: Writer,
    committers: Committers,
    kafka: KafkaWriters,
}

impl Clients {
    async fn start(cluster: &Cluster) -> Self {
        cluster.create_in_sync(commit_gaps::TOPIC, PARTITIONS).await;
        Self {
            writer: steady::write(cluster).await,
            committers: Committers::start(&cluster.client, COMMIT_EVERY),
            kafka: KafkaWriters::start(cluster).await,
        }
    }

    async fn settle(&self, cluster: &Cluster) {
        steady::settle(cluster, &self.writer).await;
        self.committers.acknowledged_after(Instant::now()).await;
        self.kafka.acknowledged_after(Instant::now()).await;
    }
}

/// Takes a node away and brings it back: its cable if there are `namespaces`, else its process.
async fn vanish(
    cluster: &mut Cluster,
    clients: &Clients,
    node: NodeId,
    namespaces: Option<&Namespaces>,
    figures: &mut Figures,
) {
    let is_controller = cluster.controller().await == node;
    let lost = ["another node", "active controller"][usize::from(is_controller)];
    let way = namespaces.map_or("frozen", |_| "unplugged");
    println!("node {node} is {way}");
    let led = steady::led(cluster, TOPIC, node).await;
    let kafka_led = clients.kafka.led(cluster, node).await;
    let coordinated = commit_gaps::coordinated(cluster, &clients.committers).await;

    let at = Instant::now();
    match namespaces {
        Some(network) => network.unplug(node).unwrap(),
        None => cluster.processes.pause(node).unwrap(),
    }
    steady::write_for(&clients.writer, away()).await;
    clients.committers.acknowledged_after(at + away()).await;

    let gaps = clients.writer.gaps(at);
    let commits = clients.committers.gaps(at);
    let its_groups = coordinated[&node].iter().map(|group| commits[group]);
    for (role, gap) in [
        ("leader", longest(&gaps, |it| led.contains(it))),
        ("follower", longest(&gaps, |it| !led.contains(it))),
        ("coordinator", its_groups.max().unwrap()),
    ] {
        figures.add(&format!("{role}, {lost}"), gap, PROMISED);
    }
    clients.kafka.add_gaps(at, &kafka_led, figures);
    match namespaces {
        Some(network) => network.plug_in(node).unwrap(),
        None => cluster.processes.resume(node).unwrap(),
    }
}

/// With `namespaces`, two rounds that unplug a node alternate with two that freeze one.
async fn machines_vanish(mut cluster: Cluster, namespaces: Option<&Namespaces>) {
    let clients = Clients::start(&cluster).await;
    let mut figures = Figures::default();
    for round in 0..variable("TIMES", 2) {
        clients.settle(&cluster).await;
        let nodes = steady::controller_first(&cluster).await;
        let node = nodes[if round % 2 == 1 { 0 } else { 1 + round / 4 % 2 }];
        let cable = namespaces.filter(|_| round % 4 < 2);
        vanish(&mut cluster, &clients, node, cable, &mut figures).await;
    }
    figures.print();
    clients.kafka.check_percentiles(&mut figures);
    cluster.all_active().await;
    clients.committers.finish().await;
    assert_eq!(steady::violations(&cluster, clients.writer, &[]).await, []);
    figures.assert_promises();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_machines() {
    let _machine = MachineLock::exclusive();
    machines_vanish(Cluster::start_with(&binary(), &FLAGS).await, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root for network namespaces: .ci/vanished"]
async fn unplugged_and_frozen_machines() {
    let _machine = MachineLock::exclusive();
    let namespaces = Namespaces::create(&binary()).unwrap();
    let cluster = Cluster::start_at(&namespaces.launcher(), &FLAGS, namespaces.plans()).await;
    machines_vanish(cluster, Some(&namespaces)).await;
}

/// Both ends of a link lead partitions that the other end follows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_cut_link() {
    let _machine = MachineLock::exclusive();
    /// The ends of the links, with the controller as 0. A third cut of a link within a minute would cost
    /// `replica-lag-time-max` (R6), so a new cluster starts after these.
    const LINKS: [(usize, usize); 4] = [(1, 2), (0, 1), (1, 2), (0, 2)];
    let mut figures = Figures::default();
    let mut violations = Vec::new();
    let times = variable("TIMES", 2);
    for done in (0..times).step_by(LINKS.len()) {
        let (cluster, network) = Cluster::start_apart(&binary(), &FLAGS, 3, Duration::ZERO).await;
        let writer = steady::write(&cluster).await;
        let nodes = steady::controller_first(&cluster).await;
        for (one, other) in LINKS.into_iter().take(times - done) {
            steady::settle(&cluster, &writer).await;
            let ends = [nodes[one], nodes[other]];
            let (kind, promised) = if ends.contains(&cluster.controller().await) {
                ("link to the active controller", PROMISED_FOR_SESSION)
            } else {
                ("link between two other nodes", PROMISED_FOR_LINK)
            };
            println!("the link between nodes {} and {} is cut", ends[0], ends[1]);
            let at = Instant::now();
            network.separate(ends[0], ends[1]);
            steady::write_for(&writer, away()).await;
            figures.add(kind, longest(&writer.gaps(at), |_| true), promised);
            network.restore();
        }
        cluster.all_active().await;
        violations.extend(steady::violations(&cluster, writer, &[]).await);
    }
    figures.print();
    assert_eq!(violations, []);
    figures.assert_promises();
}
