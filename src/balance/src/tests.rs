//! The planner with real images, whose copies end when a test says so.

mod voters;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{
    AlterPartition, BrokerMark, Command, CreateTopic, Envelope, LogId, MetadataImage, MoveReason,
    Origin, Outcome, RegisterBroker, ReplicaChange, Tenant,
};
use quorate_types::{
    DirectoryId, Endpoint, Incarnation, NodeId, Offset, PartitionId, RaftIndex, Term, Timestamp,
    TopicId, TopicName, TopicPartition,
};

use crate::*;

const GB: u64 = 1_000_000_000;
const TOPIC: TopicId = TopicId::from_bytes([1; 16]);
const P0: TopicPartition = TopicPartition::new(TOPIC, PartitionId::new(0));
const LIFE: Incarnation = Incarnation {
    start: 1,
    random: 1,
};

struct Cluster {
    image: MetadataImage,
    planner: Planner,
    now: Duration,
    /// The size of each partition.
    bytes: u64,
    /// Further bytes of each partition, by a function of its number and the time.
    extra_bytes: fn(u32, u64) -> u64,
    /// What others use of each broker's disk of 100 GB.
    used: BTreeMap<u32, u64>,
    /// Bytes that each leader has served of each partition, by a function of its number and the time.
    reads: fn(u32, u64) -> u64,
    copies: usize,
}

fn nodes(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId::new).collect()
}

impl Cluster {
    /// A broker in each of these racks. An empty name means none.
    fn new(racks: &[&str]) -> Self {
        let mut cluster = Self {
            image: MetadataImage::new(),
            planner: Planner::new(BalanceTiming::default()),
            now: Duration::ZERO,
            bytes: GB / 30,
            extra_bytes: |_, _| 0,
            used: BTreeMap::new(),
            reads: |_, _| 0,
            copies: 0,
        };
        for (id, rack) in (1_u32..).zip(racks) {
            cluster.register(id, rack);
        }
        (1..=racks.len() as u32).for_each(|id| cluster.set_up(id, true));
        cluster
    }

    fn register(&mut self, id: u32, rack: &str) {
        let address = Endpoint {
            host: "h".into(),
            port: 1,
        };
        let directory = DirectoryId::from_bytes(u128::from(id).to_be_bytes());
        self.run(Command::RegisterBroker(RegisterBroker {
            rack: Some(rack.to_owned()).filter(|name| !name.is_empty()),
            ..RegisterBroker::new(NodeId::new(id), directory, LIFE, address)
        }));
    }

    fn wall(&self) -> Timestamp {
        Timestamp::from_millis(self.now.as_millis() as i64)
    }

    fn run(&mut self, command: Command) {
        let index = self.image.applied().index.get() + 1;
        let envelope = Envelope {
            origin: Origin {
                node: NodeId::new(1),
                directory: DirectoryId::from_bytes([9; 16]),
                incarnation: LIFE,
            },
            sequence: index,
            required_term: None,
            time: self.wall(),
            commands: vec![command],
        };
        let at = LogId {
            term: Term::new(1),
            index: RaftIndex::new(index),
        };
        match self.image.apply(&envelope, at).outcomes.remove(0) {
            Outcome::Refused(refusal) => panic!("{refusal:?}"),
            Outcome::ItemResults { refused } => assert_eq!(refused, []),
            _ => {}
        }
    }

    fn set_up(&mut self, id: u32, is_up: bool) {
        let node = NodeId::new(id);
        let (epoch, cause) = (self.image.broker(node).unwrap().epoch, String::new());
        self.run(if is_up {
            Command::UnfenceBroker { node, epoch }
        } else {
            Command::FenceBroker { node, epoch, cause }
        });
    }

    fn mark(&mut self, id: u32, mark: BrokerMark) {
        self.run(Command::MarkBroker {
            node: NodeId::new(id),
            mark,
        });
    }

    fn create(&mut self, number: u8, partitions: u32, place: impl Fn(u32) -> Vec<u32>) {
        self.run(Command::CreateTopic(CreateTopic {
            name: TopicName::new(&format!("t{number}")).unwrap(),
            topic_id: TopicId::from_bytes([number; 16]),
            partitions,
            replication_factor: place(0).len() as u32,
            seed: 0,
            config: BTreeMap::new(),
            assignment: (0..partitions).map(|it| nodes(&place(it))).collect(),
            tenant: Tenant::Privileged,
        }));
    }

    /// A topic on the brokers 1 to 3.
    fn create_on_three(&mut self, partitions: u32) {
        self.create(1, partitions, |number| {
            (0..3).map(|it| (number + it) % 3 + 1).collect()
        });
    }

    fn report(&mut self) {
        let mut loads: BTreeMap<NodeId, BrokerLoad> = self
            .image
            .brokers()
            .keys()
            .map(|node| (*node, BrokerLoad::default()))
            .collect();
        for (id, registration) in self.image.partitions() {
            for node in &registration.isr {
                let read = (self.reads)(id.partition.get(), self.now.as_secs());
                let extra_bytes = (self.extra_bytes)(id.partition.get(), self.now.as_secs());
                let replica = ReplicaLoad {
                    bytes: self.bytes + extra_bytes,
                    read,
                    ..ReplicaLoad::default()
                };
                loads.get_mut(node).unwrap().replicas.insert(*id, replica);
            }
        }
        for (node, mut load) in loads {
            let used =
                self.bytes * load.replicas.len() as u64 + self.used.get(&node.get()).unwrap_or(&0);
            load.disk = Some(DiskUse {
                size: 100 * GB,
                free: 100 * GB - used,
                reserve: GB,
            });
            self.planner.loads.add(node, load, self.now);
        }
    }

    /// Runs the planner after half a minute, and applies its changes.
    fn plan(&mut self) -> Plan {
        self.now += Duration::from_secs(30);
        self.report();
        let plan = self.planner.plan(&self.image, self.now, self.wall());
        self.run(Command::AlterReplicas {
            changes: plan.changes.clone(),
        });
        plan
    }

    /// Lets every replica of a partition on an active broker join the ISR, or only one.
    fn catch_up(&mut self, id: TopicPartition, only: Option<u32>) {
        let now = self.image.partition(&id).unwrap().clone();
        let epoch = |node| self.image.broker(node).unwrap().epoch;
        let joins =
            |node: &NodeId| self.image.is_active(*node) && only.is_none_or(|it| it == node.get());
        let isr = now
            .nodes()
            .filter(|node| now.isr.contains(node) || joins(node));
        let leader = now.leader.unwrap();
        self.copies += now.incomplete.iter().filter(|node| joins(node)).count();
        self.run(Command::AlterPartition(AlterPartition {
            partition: id,
            leader,
            leader_broker_epoch: epoch(leader),
            leader_epoch: now.leader_epoch,
            partition_epoch: now.partition_epoch,
            isr: isr.map(|node| (node, epoch(node))).collect(),
            fsync_established: false,
            tombstone_horizon: Offset::ZERO,
        }));
    }

    /// Plans for this many minutes. Copies end within half a minute. Returns the last plan.
    fn pass(&mut self, minutes: u32) -> Plan {
        for _ in 0..minutes * 2 {
            self.plan();
            for id in self.image.moves().clone() {
                self.catch_up(id, None);
            }
        }
        self.plan()
    }

    fn obstacles(&self, id: u32) -> Vec<(TopicPartition, Obstacle)> {
        obstacles(&self.image, &self.planner.loads, NodeId::new(id))
    }

    fn replicas_on(&self, id: u32) -> usize {
        let all = self.image.partitions().values();
        all.filter(|it| it.has_replica(NodeId::new(id))).count()
    }
}

#[test]
fn a_new_broker_gets_its_share_and_then_nothing_moves_although_loads_vary() {
    check_share_of_new_broker(60);
    check_share_of_new_broker(400);
}

#[test]
#[ignore = "slow: plans 440 times for 2,000 partitions"]
fn a_new_broker_gets_its_share_of_many_partitions_and_then_nothing_moves() {
    check_share_of_new_broker(2_000);
}

fn check_share_of_new_broker(partitions: u32) {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.bytes = 2 * GB / u64::from(partitions);
    cluster.create_on_three(partitions);
    cluster.pass(partitions / 10);
    let quarter = partitions as usize * 3 / 4;
    assert!((quarter * 9..=quarter * 10).contains(&(cluster.replicas_on(4) * 10)));
    assert_eq!(cluster.copies, cluster.replicas_on(4));
    // Each partition's rate swings by 30 % within some hours.
    cluster.reads = |number, seconds| {
        let swing = (seconds as f64 / 2_000.0 + f64::from(number)).sin() * 0.3 * 2_000.0;
        ((seconds as f64 + swing + 600.0) * 1e5) as u64
    };
    cluster.pass(120);
    let copies = cluster.copies;
    cluster.pass(120);
    assert_eq!(cluster.copies, copies);
}

#[test]
fn an_empty_broker_gets_its_share_after_a_single_report() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create_on_three(24);
    cluster.pass(2);

    let node = NodeId::new(4);
    cluster.register(4, "");
    cluster.set_up(4, true);
    assert!(cluster.planner.needs_report(node, cluster.now));
    let load = BrokerLoad::default();
    cluster.planner.loads.add(node, load, cluster.now);
    assert!(!cluster.planner.needs_report(node, cluster.now));

    for _ in 0..3 {
        let wall = cluster.wall();
        let changes = cluster
            .planner
            .plan(&cluster.image, cluster.now, wall)
            .changes;
        cluster.run(Command::AlterReplicas { changes });
        for id in cluster.image.moves().clone() {
            cluster.catch_up(id, None);
        }
    }
    assert!((17..=18).contains(&cluster.replicas_on(4)));

    let much_later = cluster.now + Duration::from_secs(100);
    assert!(cluster.planner.needs_report(node, much_later));
    assert!(!cluster.planner.needs_report(NodeId::new(1), much_later));
}

#[test]
fn a_new_cluster_is_not_balanced_before_its_traffic_is_measured() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.report();
    cluster.create_on_three(24);

    let wall = cluster.wall();
    let plan = cluster.planner.plan(&cluster.image, cluster.now, wall);
    assert_eq!(plan.pause, Some(Pause::LoadMissing(NodeId::new(1))));
}

/// With remote storage, a replica's size grows to that of an object and then drops to zero (TS-19).
#[test]
fn sizes_that_drop_with_each_upload_cause_no_further_moves() {
    for partitions in [24, 160] {
        let mut cluster = Cluster::new(&[""; 4]);
        cluster.bytes = 0;
        cluster.extra_bytes = |number, seconds| {
            let rate = 50_000 + 7_919 * u64::from(number % 97);
            seconds * rate % (16 << 20)
        };
        cluster.create_on_three(partitions);
        cluster.pass(150);
        let share = partitions as usize * 3 / 4;
        let replicas = cluster.replicas_on(4);
        assert!(
            replicas.abs_diff(share) * 10 <= share,
            "{replicas} of {share}"
        );

        cluster.pass(240);
        assert_eq!(cluster.copies, replicas);
    }
}

#[test]
fn moves_under_way_count_as_done_and_are_bounded() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create_on_three(6);
    assert_eq!(
        cluster.plan().pause,
        Some(Pause::LoadMissing(NodeId::new(1)))
    );
    assert_eq!(cluster.plan().changes.len(), 4);
    assert_eq!(cluster.plan().changes, []);
    cluster.create(2, 60, |_| vec![1, 2, 3]);
    assert_eq!(cluster.plan().changes.len(), 4, "eight into one broker");
}

#[test]
fn reads_are_balanced_without_copies() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create(1, 12, |_| vec![1, 2, 3]);
    cluster.reads = |_, seconds| seconds * 1_000_000;
    cluster.pass(30);
    let leaders = cluster
        .image
        .partitions()
        .values()
        .map(|it| it.leader.unwrap().get());
    assert_eq!(
        (leaders.filter(|it| *it == 1).count(), cluster.copies),
        (4, 0)
    );
}

#[test]
fn a_dead_broker_is_replaced_unless_it_returns_first() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create_on_three(2);
    cluster.set_up(2, false);
    assert_eq!(
        cluster.pass(14).pause,
        Some(Pause::BrokerAway(NodeId::new(2)))
    );
    cluster.plan();
    let changes = cluster.plan().changes;
    assert_eq!(changes[0].reason, MoveReason::Replace(NodeId::new(2)));
    assert_eq!(changes[0].target, Some(nodes(&[1, 4, 3])));
    cluster.set_up(2, true);
    cluster.catch_up(P0, Some(2));
    cluster.pass(1);
    assert_eq!((cluster.replicas_on(2), cluster.replicas_on(4)), (1, 1));
}

#[test]
fn nothing_is_copied_in_an_outage_until_a_person_removes_a_broker() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.create_on_three(3);
    cluster.set_up(1, false);
    cluster.set_up(2, false);
    let why = cluster.pass(60).pause.unwrap().to_string();
    assert!(
        why.contains("nodes 1 and 2 are down, which is more than a third of the 5 nodes"),
        "{why}"
    );
    assert_eq!(cluster.copies, 0);
    cluster.mark(1, BrokerMark::Leaving);
    assert_eq!(cluster.pass(1).emptied_brokers[0].0.get(), 1);
    assert_eq!((cluster.replicas_on(4), cluster.replicas_on(5)), (3, 3));

    let mut racks = Cluster::new(&["a", "a", "b", "b", "c", "c", "c"]);
    racks.create_on_three(3);
    racks.set_up(1, false);
    racks.set_up(2, false);
    assert_eq!(Outage::of(&racks.image), Some(Outage::Rack("a".into())));
}

#[test]
fn a_drain_moves_what_it_can_and_names_the_rest() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.create_on_three(1);
    cluster.create(2, 200, |_| vec![3, 1]);
    cluster.mark(3, BrokerMark::Draining);
    cluster.pass(3);
    assert_eq!(cluster.replicas_on(3), 1);
    let too_few = Obstacle::TooFewBrokers {
        replicas: 3,
        brokers: 2,
    };
    assert_eq!(cluster.obstacles(3), [(P0, too_few)]);

    let mut large = Cluster::new(&[""; 2]);
    (large.bytes, large.used) = (60 * GB, [(2, 50 * GB)].into());
    large.create(1, 1, |_| vec![1]);
    large.mark(1, BrokerMark::Draining);
    large.pass(3);
    assert_eq!(large.obstacles(1), [(P0, Obstacle::NoEligibleBroker)]);
}

#[test]
fn a_broker_refills_at_once_after_a_drain_or_a_replacement() {
    for is_drained in [true, false] {
        let mut cluster = Cluster::new(&[""; 4]);
        cluster.create_on_three(40);
        cluster.pass(5);
        let share = cluster.replicas_on(4);
        assert!(share >= 27, "{share}");

        if is_drained {
            cluster.mark(4, BrokerMark::Draining);
        } else {
            cluster.set_up(4, false);
        }
        cluster.pass(20);
        assert_eq!(cluster.replicas_on(4), 0);

        cluster.mark(4, BrokerMark::Unmarked);
        cluster.set_up(4, true);
        let plan = cluster.pass(5);
        assert_eq!(cluster.replicas_on(4), share);
        assert_eq!(plan.findings, [Finding::Balanced]);
    }
}

#[test]
fn a_plan_without_changes_says_why() {
    let mut uneven = Cluster::new(&[""; 2]);
    uneven.bytes = 5 * GB;
    uneven.create(1, 1, |_| vec![1]);
    assert_eq!(uneven.pass(2).findings, [Finding::NoUsefulMove]);

    uneven.create(2, 1, |_| vec![2]);
    let changes = vec![ReplicaChange::asked(P0, Some(nodes(&[2])))];
    uneven.run(Command::AlterReplicas { changes });
    uneven.catch_up(P0, None);
    uneven.used = [(1, 82 * GB)].into();
    assert_eq!(
        uneven.plan().findings[0].to_string(),
        "1 partition has moved within the last hour and cannot move again yet; the first becomes eligible in 60 minutes"
    );

    let mut full = Cluster::new(&[""; 3]);
    full.used = [(2, 90 * GB)].into();
    full.create_on_three(1);
    let full_disk = Finding::DiskTooFull {
        node: NodeId::new(2),
        percent: 90,
        has_destination: false,
    };
    assert_eq!(full.pass(2).findings, std::slice::from_ref(&full_disk));

    full.mark(3, BrokerMark::Draining);
    let stranded = Finding::CannotLeave {
        node: NodeId::new(3),
        replicas: 1,
        obstacle: Obstacle::TooFewBrokers {
            replicas: 3,
            brokers: 2,
        },
    };
    assert_eq!(full.pass(2).findings, [full_disk, stranded]);
}

#[test]
fn copies_without_a_leader_hold_up_no_repair() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create_on_three(1);
    cluster.create(2, 100, |_| vec![3]);
    let ids = cluster.image.partitions().keys().filter(|id| **id != P0);
    let changes = ids
        .map(|id| ReplicaChange::asked(*id, Some(nodes(&[4]))))
        .collect();
    cluster.run(Command::AlterReplicas { changes });
    cluster.set_up(3, false);
    cluster.mark(3, BrokerMark::Leaving);
    assert_eq!(cluster.plan().changes[0].partition, P0);
}

#[test]
fn a_persons_move_is_changed_only_if_its_target_is_dead() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.create_on_three(1);
    let changes = vec![ReplicaChange::asked(P0, Some(nodes(&[1, 2, 4])))];
    cluster.run(Command::AlterReplicas { changes });
    cluster.mark(3, BrokerMark::Draining);
    cluster.mark(2, BrokerMark::Draining);
    assert_eq!(cluster.plan().changes, []);
    assert_eq!(cluster.obstacles(2), [(P0, Obstacle::ManualMove)]);
    cluster.mark(2, BrokerMark::Unmarked);
    cluster.set_up(4, false);
    cluster.pass(16);
    assert!(
        cluster
            .image
            .partition(&P0)
            .unwrap()
            .nodes()
            .eq(nodes(&[1, 2, 5]))
    );
}

#[test]
fn a_move_stays_a_persons_when_it_is_mended_and_becomes_one_when_asked_for() {
    let mut cluster = Cluster::new(&[""; 6]);
    cluster.create_on_three(1);
    let is_asked = |it: &Cluster| it.image.partition(&P0).unwrap().has_asked_move();
    cluster.set_up(3, false);
    cluster.mark(3, BrokerMark::Draining);
    let target = cluster.plan().changes.remove(0).target;
    assert!(!is_asked(&cluster));
    let changes = vec![ReplicaChange::asked(P0, target)];
    cluster.run(Command::AlterReplicas { changes });
    assert!(is_asked(&cluster));
    cluster.set_up(2, false);
    cluster.mark(2, BrokerMark::Draining);
    assert_eq!(cluster.plan().changes.len(), 1);
    assert!(is_asked(&cluster));
}

#[test]
fn replicas_spread_over_racks_and_leave_full_disks() {
    let mut cluster = Cluster::new(&["a", "a", "b", "c"]);
    cluster.create_on_three(6);
    cluster.pass(180);
    assert_eq!((cluster.replicas_on(3), cluster.replicas_on(4)), (6, 6));

    let mut full = Cluster::new(&[""; 3]);
    full.bytes = 2 * GB;
    full.used = [(1, 70 * GB), (2, 66 * GB)].into();
    full.create(1, 27, |number| vec![number % 3 + 1]);
    full.pass(180);
    assert_eq!([1, 2, 3].map(|id| full.replicas_on(id)), [7, 9, 11]);
}

#[test]
fn people_get_an_even_factor_and_no_move_that_does_not_fit() {
    let mut cluster = Cluster::new(&[""; 4]);
    cluster.create(1, 12, |number| vec![number % 4 + 1]);
    for factor in [3, 2] {
        let changes = with_factor(&cluster.image, &Loads::default(), TOPIC, factor).unwrap();
        cluster.run(Command::AlterReplicas { changes });
        cluster
            .image
            .moves()
            .clone()
            .into_iter()
            .for_each(|id| cluster.catch_up(id, None));
        assert!((1..=4).all(|id| cluster.replicas_on(id).abs_diff(factor * 3) <= 1));
    }
    let refusal = with_factor(&cluster.image, &Loads::default(), TOPIC, 5).unwrap_err();
    assert!(refusal.message.contains("with 4 nodes"));

    let mut full = Cluster::new(&[""; 2]);
    (full.bytes, full.used) = (2 * GB, [(2, 95 * GB)].into());
    full.create(1, 2, |_| vec![1]);
    full.report();
    let all = full.image.partitions().keys();
    let changes: Vec<_> = all
        .map(|id| ReplicaChange::asked(*id, Some(nodes(&[2]))))
        .collect();
    let refusals = check_room(&full.image, &full.planner.loads, &changes);
    assert_eq!(refusals[0], None);
    let why = &refusals[1].as_ref().unwrap().message;
    assert!(
        why.starts_with("node 2 has only 1") && why.contains("needs 2"),
        "{why}"
    );
}

#[test]
#[ignore = "slow: plans for 100,000 partitions"]
fn a_run_for_a_thousand_brokers_makes_a_bounded_number_of_changes() {
    let racks: Vec<&str> = ["a", "b", "c", "d"]
        .into_iter()
        .cycle()
        .take(1_000)
        .collect();
    let mut cluster = Cluster::new(&racks);
    for topic in 1..=10 {
        cluster.create(topic, 10_000, |number| {
            (0..3).map(|it| (number * 3 + it) % 900 + 1).collect()
        });
    }
    cluster.report();
    cluster.report();
    for (drained, changes) in [(0, 256), (10, 1_000)] {
        (1..=drained).for_each(|id| cluster.mark(id, BrokerMark::Draining));
        let plan = cluster
            .planner
            .plan(&cluster.image, cluster.now, cluster.wall());
        assert_eq!(plan.changes.len(), changes);
    }
}
