//! How long clients wait when a machine or a link fails. Each round gives one gap of each kind: the longest among the
//! partitions or groups concerned. Every other round hits the active controller.

mod kafka_writers;

use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, Namespaces, Tier, by_tier};
use quorate_types::NodeId;
use quorate_workload::Writer;
use tokio::time::Instant;

use self::kafka_writers::KafkaWriters;
use crate::commit_gaps::{self, Committers};
use crate::promises::{self, KAFKA_CRASH_GAP, UNREACHABLE_GAP};
use crate::steady::{self, FLAGS, Figures, LOST_NODES, PARTITIONS, TOPIC, binary, longest};

const COMMIT_EVERY: Duration = Duration::from_millis(25);

#[derive(Clone, Copy)]
enum Failure<'a> {
    Kill,
    Freeze,
    Unplug(&'a Namespaces),
}

impl Failure<'_> {
    fn begin(self, cluster: &mut Cluster, node: NodeId) {
        let (result, state) = match self {
            Self::Kill => (cluster.processes.kill(node), "killed"),
            Self::Freeze => (cluster.processes.pause(node), "frozen"),
            Self::Unplug(namespaces) => (namespaces.unplug(node), "unplugged"),
        };
        result.unwrap();
        println!("node {node} is {state}");
    }

    /// Brings the node back as the same process, unless it was killed.
    fn end(self, cluster: &mut Cluster, node: NodeId) {
        match self {
            Self::Kill => cluster.processes.start_node(node).unwrap(),
            Self::Freeze => cluster.processes.resume(node).unwrap(),
            Self::Unplug(namespaces) => namespaces.plug_in(node).unwrap(),
        }
    }

    /// Brings the node back as a new process.
    fn end_with_restart(self, cluster: &mut Cluster, node: NodeId) {
        if !matches!(self, Self::Kill) {
            cluster.processes.kill(node).unwrap();
        }
        if let Self::Unplug(namespaces) = self {
            namespaces.plug_in(node).unwrap();
        }
        cluster.processes.start_node(node).unwrap();
    }

    /// The shortest duration of the failure. It lasts until all clients have continued.
    fn duration(self) -> Duration {
        match self {
            Self::Kill => Duration::from_secs(2),
            Self::Freeze | Self::Unplug(_) => Duration::from_secs(by_tier(2, 2, 15)),
        }
    }
}

struct Clients {
    writer: Writer,
    committers: Committers,
    kafka: KafkaWriters,
}

impl Clients {
    async fn start(cluster: &Cluster, kafka: KafkaWriters) -> Self {
        cluster.create_in_sync(commit_gaps::TOPIC, PARTITIONS).await;
        Self {
            writer: steady::write(cluster).await,
            committers: Committers::start(&cluster.client, COMMIT_EVERY),
            kafka,
        }
    }

    async fn settle(&self, cluster: &Cluster) {
        steady::settle(cluster, &self.writer).await;
        self.committers.acknowledged_after(Instant::now()).await;
        self.kafka.acknowledged_after(Instant::now()).await;
    }
}

/// Takes a node away, waits until all clients have continued without it, and adds their gaps to `figures`.
async fn fail_node(
    cluster: &mut Cluster,
    clients: &Clients,
    node: NodeId,
    failure: Failure<'_>,
    figures: &mut Figures,
) {
    let is_controller = cluster.controller().await == node;
    let lost = LOST_NODES[usize::from(is_controller)];
    let led = steady::led(cluster, TOPIC, node).await;
    let kafka_led = clients.kafka.led(cluster, node).await;
    let coordinated = commit_gaps::coordinated(cluster, &clients.committers).await;

    let at = Instant::now();
    failure.begin(cluster, node);
    steady::write_for(&clients.writer, failure.duration()).await;
    let end = at + failure.duration();
    clients.committers.acknowledged_after(end).await;
    clients.kafka.acknowledged_after(end).await;

    let gaps = clients.writer.gaps(at);
    let commits = clients.committers.gaps(at);
    let its_groups = coordinated[&node].iter().map(|group| commits[group]);
    figures.add(lost, longest(&gaps, |_| true));
    for (role, gap) in [
        ("leader", longest(&gaps, |it| led.contains(it))),
        ("follower", longest(&gaps, |it| !led.contains(it))),
        ("coordinator", its_groups.max().unwrap()),
    ] {
        figures.add(&format!("{lost} as {role}"), gap);
    }
    clients.kafka.add_gaps(at, lost, &kafka_led, figures);
}

/// Runs the rounds, two with each of the `failures` in turn. Asserts that nothing is lost, and returns the gaps.
async fn fail_nodes(
    mut cluster: Cluster,
    kafka: KafkaWriters,
    failures: &[Failure<'_>],
    rounds: usize,
) -> Figures {
    let clients = Clients::start(&cluster, kafka).await;
    let mut figures = Figures::default();
    let mut previous = None;
    for round in 0..rounds {
        clients.settle(&cluster).await;
        let nodes = steady::controller_first(&cluster).await;
        let node = if round % 2 == 0 {
            nodes[0]
        } else if previous == Some(nodes[1]) {
            nodes[2]
        } else {
            nodes[1]
        };
        previous = Some(node);

        let failure = failures[round / 2 % failures.len()];
        fail_node(&mut cluster, &clients, node, failure, &mut figures).await;

        // A process that is back within 10 s was a false alarm, which doubles its next gap (M30). The failures of the long
        // tier outlast that, and the last two rounds hit different nodes.
        if Tier::current() == Tier::Long || round + 2 >= rounds {
            failure.end(&mut cluster, node);
        } else {
            failure.end_with_restart(&mut cluster, node);
        }
    }
    figures.record();

    cluster.all_active().await;
    clients.committers.finish().await;
    assert_eq!(steady::violations(&cluster, clients.writer, &[]).await, []);
    figures
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_machines() {
    let _machine = MachineLock::exclusive();
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;

    let kafka = KafkaWriters::none(&cluster).await;
    let mut figures = fail_nodes(cluster, kafka, &[Failure::Freeze], by_tier(2, 6, 10)).await;
    for lost in LOST_NODES {
        promises::assert_time(lost, figures.median(lost), UNREACHABLE_GAP);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and Kafka's clients: .ci/vanished"]
async fn unplugged_and_frozen_machines() {
    let _machine = MachineLock::exclusive();
    let namespaces = Namespaces::create(&binary()).unwrap();
    let cluster = Cluster::start_at(&namespaces.launcher(), &FLAGS, namespaces.plans()).await;

    let kafka = KafkaWriters::for_unreachable_machines(&cluster).await;
    let failures = [Failure::Unplug(&namespaces), Failure::Freeze];
    let mut figures = fail_nodes(cluster, kafka, &failures, by_tier(2, 6, 50)).await;
    for lost in LOST_NODES {
        promises::assert_time(lost, figures.median(lost), UNREACHABLE_GAP);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kafka's clients: .ci/vanished"]
async fn killed_processes_with_kafka_clients() {
    let _machine = MachineLock::exclusive();
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;

    let kafka = KafkaWriters::with_default_settings(&cluster).await;
    let kinds = kafka.leader_kinds();
    let mut figures = fail_nodes(cluster, kafka, &[Failure::Kill], by_tier(2, 6, 20)).await;
    for kind in kinds {
        promises::assert_time(&kind, figures.median(&kind), KAFKA_CRASH_GAP);
    }
}

/// Both ends of a link lead partitions that the other end follows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_cut_link() {
    let _machine = MachineLock::exclusive();
    /// The ends of the links, with the controller as 0. A third cut of a link within a minute would cost
    /// `replica-lag-time-max` (R6), so a new cluster starts after these.
    const LINKS: [(usize, usize); 4] = [(1, 2), (0, 1), (1, 2), (0, 2)];
    /// A leader that did not notice a silent follower would wait this long, so half of it tells the two apart.
    const LAG_TIME_MAX: Duration = Duration::from_secs(30);
    let lag_time_max = format!("{}s", LAG_TIME_MAX.as_secs());
    let flags = [FLAGS, ["--replica-lag-time-max", &lag_time_max]].concat();
    let cuts = by_tier(2, 2, 50);
    let duration = Duration::from_secs(by_tier(2, 2, 5));

    let mut figures = Figures::default();
    for done in (0..cuts).step_by(LINKS.len()) {
        let (cluster, network) = Cluster::start_apart(&binary(), &flags, 3, Duration::ZERO).await;
        let writer = steady::write(&cluster).await;
        let nodes = steady::controller_first(&cluster).await;
        for (one, other) in LINKS.into_iter().take(cuts - done) {
            steady::settle(&cluster, &writer).await;
            let ends = [nodes[one], nodes[other]];
            // A leader that does not reach the controller cannot change its ISR, so its session decides (M28).
            let kind = if ends.contains(&cluster.controller().await) {
                "link to the active controller"
            } else {
                "link between two other nodes"
            };

            println!("the link between nodes {} and {} is cut", ends[0], ends[1]);
            let at = Instant::now();
            network.separate(ends[0], ends[1]);
            steady::write_for(&writer, duration).await;
            let gap = longest(&writer.gaps(at), |_| true);
            figures.add(kind, gap);
            assert!(gap < LAG_TIME_MAX / 2, "{kind}: {gap:?}");
            network.restore();
        }

        cluster.all_active().await;
        assert_eq!(steady::violations(&cluster, writer, &[]).await, []);
    }
    figures.record();
}
