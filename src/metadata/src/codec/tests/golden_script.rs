//! The script of the golden log (`codec/tests/golden.rs`). In it, a small cluster applies and refuses
//! every command. As on a real node, the proposals depend on the image.

mod links;
mod moves;
mod remote_logs;
mod reports;
mod schemas;
mod security;
mod topic_defaults;
mod transactions;

use std::collections::BTreeMap;

use quorate_auth::Tenant;
use quorate_types::{
    BrokerEpoch, ClusterId, CoordinatorEpoch, Endpoint, GroupEpoch, GroupId, LeaderEpoch,
    LoopCount, NodeId, Offset, PartitionId, ProducerEpoch, ProducerId, RaftIndex, Term, Timestamp,
    TopicId, TopicPartition,
};

use crate::apply::tests::group_settings::{DEAD_LETTER_TOPIC, HEARTBEAT, SESSION, alter_as};
use crate::apply::tests::groups::{alter, assigns, commit, conversion, generation, joins, member};
use crate::apply::tests::queues;
use crate::test_cluster::{P0, TOPIC, create, node, register, settings};
use crate::{
    AddPartitions, AlterGroup, AlterPartition, AlterTopic, Command, CommittedPosition,
    DamagedReplica, DeadCause, DiskReport, DiskState, Envelope, ExpiryReport, KeyHash, LogId,
    MemberChange, MetadataImage, OpenRecord, OpenRecordChanges, Origin, QueueBase, QueueCounts,
    QueueUpdate, RegisterBroker, ReportDataLoss,
};

const OTHER: TopicId = TopicId::from_bytes([8; 16]);
const P1: TopicPartition = TopicPartition::new(TOPIC, PartitionId::new(1));

/// One entry of the log.
pub(crate) enum Step {
    /// An entry that Raft writes for itself.
    Blank,
    Entry(Envelope),
}

/// Applies an entry and returns the new image.
type Apply<'a> = Box<dyn FnMut(Step, LogId) -> MetadataImage + 'a>;

struct Life<'a> {
    apply: Apply<'a>,
    image: MetadataImage,
    term: u64,
    index: u64,
    sequence: u64,
}

impl Life<'_> {
    fn step(&mut self, step: Step) {
        self.index += 1;
        let at = LogId {
            term: Term::new(self.term),
            index: RaftIndex::new(self.index),
        };
        self.image = (self.apply)(step, at);
    }

    fn envelope(&mut self, commands: Vec<Command>) -> Envelope {
        self.sequence += 1;
        Envelope {
            origin: Origin {
                node: node(1),
                directory: register(1, 1, 1, 1).directory,
                incarnation: register(1, 1, 1, 1).incarnation,
            },
            sequence: self.sequence,
            required_term: None,
            time: Timestamp::from_millis(1_700_000_000_000 + self.index as i64),
            commands,
        }
    }

    fn all(&mut self, commands: Vec<Command>) {
        let envelope = self.envelope(commands);
        self.step(Step::Entry(envelope));
    }

    fn run(&mut self, command: Command) {
        self.all(vec![command]);
    }

    /// Starts a new term with the leader's blank entry.
    fn elect(&mut self) {
        self.term += 1;
        self.step(Step::Blank);
    }

    fn epoch(&self, id: u32) -> BrokerEpoch {
        self.image
            .broker(node(id))
            .map(|broker| broker.epoch)
            .unwrap_or_default()
    }

    fn unfence(&mut self, id: u32) {
        let node = node(id);
        let epoch = self.epoch(id);
        self.run(Command::UnfenceBroker { node, epoch });
    }

    fn fence(&mut self, id: u32) {
        let node = node(id);
        let epoch = self.epoch(id);
        let cause = "no heartbeat for 9000 ms".to_owned();
        self.run(Command::FenceBroker { node, epoch, cause });
    }

    fn start(&mut self, register: RegisterBroker) {
        let id = register.node.get();
        self.run(Command::RegisterBroker(register));
        self.unfence(id);
    }

    /// Restarts brokers 1 to 3 with the directories that they have after [`fencing_and_restarts`].
    fn restart_all(&mut self, start: u64) {
        for (id, directory) in [(1, 1), (2, 12), (3, 3)] {
            self.start(register(id, start, directory, 1));
        }
    }

    fn isr(&self, partition: TopicPartition, isr: &[u32], established: bool) -> Command {
        let now = self.image.partition(&partition).expect("a partition");
        let leader = now.leader.unwrap_or(node(1));
        Command::AlterPartition(AlterPartition {
            partition,
            leader,
            leader_broker_epoch: self.epoch(leader.get()),
            leader_epoch: now.leader_epoch,
            partition_epoch: now.partition_epoch,
            isr: isr.iter().map(|id| (node(*id), self.epoch(*id))).collect(),
            fsync_established: established,
            tombstone_horizon: Offset::ZERO,
        })
    }

    fn leader(&self, partition: TopicPartition) -> (NodeId, LeaderEpoch) {
        let now = self.image.partition(&partition).expect("a partition");
        (now.leader.unwrap_or(node(1)), now.leader_epoch)
    }

    fn loss(&self, id: u32, from: u64, to: u64) -> Command {
        let now = self.image.partition(&P0).expect("a partition");
        Command::ReportDataLoss(ReportDataLoss {
            partition: P0,
            node: node(id),
            broker_epoch: self.epoch(id),
            unclean_epoch: now.unclean_epoch.unwrap_or(now.leader_epoch),
            from: Offset::new(from),
            to: Some(Offset::new(to)),
        })
    }
}

/// Runs the script and passes each entry to `apply`.
pub(crate) fn script<'a>(apply: impl FnMut(Step, LogId) -> MetadataImage + 'a) {
    let mut life = Life {
        apply: Box::new(apply),
        image: MetadataImage::new(),
        term: 0,
        index: 0,
        sequence: 0,
    };
    brokers_and_topics(&mut life);
    retries(&mut life);
    partitions(&mut life);
    fencing_and_restarts(&mut life);
    losses(&mut life);
    groups(&mut life);
    the_end(&mut life);
    producers(&mut life);
    copies(&mut life);
    listeners_commits_and_partitions(&mut life);
    many_isr_changes(&mut life);
    retention_and_disks(&mut life);
    log_ends(&mut life);
    false_alarm(&mut life);
    security::security(&mut life);
    transactions::transactions(&mut life);
    moves::moves_and_marks(&mut life);
    group_settings(&mut life);
    queue(&mut life);
    remote_logs::remote_logs(&mut life);
    topic_defaults::topic_defaults(&mut life);
    links::links(&mut life);
    schemas::schemas(&mut life);
}

fn brokers_and_topics(life: &mut Life) {
    life.elect();
    for id in [4, 5] {
        let cluster_id = ClusterId::from_bytes([id; 16]);
        life.run(Command::BootstrapCluster {
            cluster_id,
            level: 1,
        });
    }
    life.start(register(1, 1, 1, 1));
    life.start(register(2, 1, 2, 2));
    life.start(RegisterBroker {
        rack: Some("west".to_owned()),
        replica_loops: LoopCount::for_cores(16),
        ..register(3, 1, 3, 3)
    });
    // Refused: a second process with another directory, a newer version, and an unknown broker.
    life.run(Command::RegisterBroker(register(3, 1, 9, 3)));
    life.run(Command::RegisterBroker(register(3, 2, 9, 3)));
    let newer = RegisterBroker {
        min_level: 7,
        max_level: 9,
        ..register(4, 1, 4, 4)
    };
    life.run(Command::RegisterBroker(newer));
    life.unfence(4);
    life.run(create("t", TOPIC, 3, 3));
    life.run(create("t", OTHER, 1, 1));
    life.run(settings(
        &[("min.insync.replicas", "2"), ("retention.ms", "60000")],
        &[],
    ));
    life.run(settings(&[("durability", "fsync")], &["retention.ms"]));
    life.run(settings(&[("retention.days", "1")], &[]));
    life.run(Command::AllocateProducerIds { count: 1_000 });
    life.run(Command::AllocateProducerIds { count: 0 });
    for level in 1..=3 {
        life.run(Command::SetFeature { level });
    }
}

fn retries(life: &mut Life) {
    life.elect();
    let once = life.envelope(vec![
        create("u", OTHER, 2, 2),
        Command::AllocateProducerIds { count: 5 },
    ]);
    life.step(Step::Entry(once.clone()));
    life.step(Step::Entry(once));
    // The second command is refused, so neither takes effect.
    life.all(vec![
        Command::AllocateProducerIds { count: 5 },
        create("u", TopicId::from_bytes([7; 16]), 1, 1),
    ]);
    for term in [life.term - 1, life.term] {
        let mut envelope = life.envelope(vec![Command::AllocateProducerIds { count: 1 }]);
        envelope.required_term = Some(Term::new(term));
        life.step(Step::Entry(envelope));
    }
    // From an earlier process of the proposer.
    let mut late = life.envelope(vec![Command::AllocateProducerIds { count: 1 }]);
    late.origin.incarnation.start = 0;
    life.step(Step::Entry(late));
}

fn partitions(life: &mut Life) {
    let (leader, _) = life.leader(P0);
    let grown = life.isr(P0, &[1, 2, 3], true);
    let without: Vec<u32> = [1, 2, 3]
        .into_iter()
        .filter(|id| *id % 2 == 1 || node(*id) == leader)
        .collect();
    let shrunk = life.isr(P0, &without, true);
    life.run(shrunk);
    life.run(grown);
    let grown = life.isr(P0, &[1, 2, 3], true);
    life.run(grown);
    let (leader, leader_epoch) = life.leader(P1);
    let resign = Command::ResignLeadership {
        partition: P1,
        leader,
        leader_epoch,
    };
    life.run(resign.clone());
    life.run(resign);
    life.run(Command::ElectPreferredLeaders {
        partitions: vec![P0, P1],
    });
    let (leader, _) = life.leader(P1);
    for broker_epoch in [life.epoch(leader.get()), BrokerEpoch::new(1)] {
        life.run(Command::ReportReplicaDamaged {
            partition: P1,
            node: leader,
            broker_epoch,
            description: "a sync failed".to_owned(),
            previous_end: None,
        });
    }
}

fn fencing_and_restarts(life: &mut Life) {
    // Restarts after a boot, after a clean shutdown, with another directory, and with a damaged
    // log.
    life.fence(2);
    life.run(Command::FenceBroker {
        node: node(2),
        epoch: BrokerEpoch::new(1),
        cause: "an older life".to_owned(),
    });
    life.start(register(2, 2, 2, 5));
    let three = node(3);
    let epoch = life.epoch(3);
    life.run(Command::BeginControlledShutdown { node: three, epoch });
    life.run(Command::BeginControlledShutdown {
        node: three,
        epoch: BrokerEpoch::new(1),
    });
    life.unfence(3);
    life.fence(3);
    life.start(RegisterBroker {
        clean_epoch: Some(epoch),
        ..register(3, 2, 3, 3)
    });
    life.fence(2);
    life.start(register(2, 3, 12, 5));
    let damaged = DamagedReplica {
        partition: P0,
        previous_end: Some(Offset::new(40)),
        is_missing: false,
        description: "a batch is torn".to_owned(),
    };
    life.start(RegisterBroker {
        damaged: vec![damaged],
        ..register(3, 3, 3, 3)
    });
    let grown = life.isr(P0, &[1, 2, 3], false);
    life.run(grown);
}

fn losses(life: &mut Life) {
    life.elect();
    let early = life.loss(1, 3, 9);
    life.run(early);
    life.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    for id in [3, 2] {
        life.fence(id);
    }
    life.unfence(3);
    life.fence(1);
    let told = [(3, 3, 9), (1, 4, 12), (2, 5, 5)].map(|(id, from, to)| life.loss(id, from, to));
    for report in told {
        life.run(report);
    }
    life.unfence(1);
    life.unfence(2);
}

/// Changes of members and owners, and commits, with refusals of each.
fn groups(life: &mut Life) {
    let alter = |life: &mut Life, members, gone: &[&str]| {
        let changes = vec![alter(&life.image, members, gone)];
        life.run(Command::AlterGroups { changes });
    };
    let commit = |life: &mut Life, by, offset| {
        let commits = vec![commit(&life.image, by, P1, offset)];
        life.run(Command::CommitOffsets { commits });
    };
    commit(life, None, 3);
    alter(life, vec![joins("a", &[P0, P1])], &[]);
    alter(life, vec![joins("b", &[P1])], &[]);
    let revoke = MemberChange {
        revoke: vec![P1],
        ..MemberChange::of(member("a"))
    };
    alter(life, vec![revoke, joins("b", &[])], &[]);
    for (by, offset) in [(Some(("a", 2, 2)), 7), (Some(("a", 2, 1)), 5), (None, 1)] {
        commit(life, by, offset);
    }
    let release = MemberChange {
        release: vec![P1],
        released_at: Some(GroupEpoch::new(3)),
        ..MemberChange::of(member("a"))
    };
    let assign = MemberChange {
        assign: vec![P1],
        ..MemberChange::of(member("b"))
    };
    alter(life, vec![release, assign], &[]);
    for by in [
        ("a", 3, 9),
        ("b", 1, 1),
        ("b", 3, 1),
        ("x", 3, 1),
        ("b", 9, 2),
    ] {
        commit(life, Some(by), 8);
    }
    // A change from a replaced coordinator, in one command with a valid one.
    let late = AlterGroup {
        coordinator_epoch: CoordinatorEpoch::ZERO,
        ..crate::apply::tests::groups::alter(&life.image, Vec::new(), &["a"])
    };
    let good = crate::apply::tests::groups::alter(&life.image, Vec::new(), &["a"]);
    let changes = vec![late, good];
    life.run(Command::AlterGroups { changes });
    let delete = |image: &MetadataImage, gone| AlterGroup {
        delete: true,
        ..crate::apply::tests::groups::alter(image, Vec::new(), gone)
    };
    let changes = vec![delete(&life.image, &[])];
    life.run(Command::AlterGroups { changes });
    alter(life, Vec::new(), &["b"]);
    life.run(Command::AdvanceUptime);
    commit(life, None, 4);
    let changes = vec![delete(&life.image, &[])];
    life.run(Command::AlterGroups { changes });
    // This group is in the last image.
    for change in [
        generation(&["b"]),
        assigns("b", b"1"),
        conversion(&[("b", P1)]),
    ] {
        let changes = vec![AlterGroup {
            classic: Some(change),
            ..crate::apply::tests::groups::alter(&life.image, Vec::new(), &[])
        }];
        life.run(Command::AlterGroups { changes });
    }
    alter(life, vec![joins("c", &[P0])], &[]);
    commit(life, Some(("c", 1, 1)), 9);
}

/// Another group is a queue, and has open records in the last image.
fn queue(life: &mut Life) {
    let group = GroupId::new("jobs").unwrap();
    let mut worker = joins("w", &[]);
    worker.profile.as_mut().unwrap().is_worker = true;
    let changes = vec![AlterGroup {
        members: vec![worker],
        is_queue: true,
        ..AlterGroup::of(group.clone(), life.image.coordinator(&group).epoch, None)
    }];
    life.run(Command::AlterGroups { changes });

    let mut first = QueueUpdate {
        group,
        base: QueueBase::Uncommitted,
        ..queues::update(&life.image, 9, &[3, 4, 7])
    };
    first.open.changed[1].1 = OpenRecord {
        deliveries: 4,
        failures: 2,
        closes: 1,
        is_suspect: true,
        due: Some(Timestamp::from_millis(60_000)),
        key: Some(KeyHash::of(b"key")),
        has_successors: true,
        holds_until: Some(Offset::new(8)),
        retry: 0,
        dead: Some(DeadCause::Rejected),
    };
    first.counts = QueueCounts {
        held_back: 1,
        given_up: 2,
        suspects: 1,
    };
    let mut second = first.clone();
    let updates = vec![first.clone(), first];
    life.run(Command::UpdateQueues { updates });

    second.id.number += 1;
    second.base = QueueBase::Version(RaftIndex::new(life.index));
    second.open = OpenRecordChanges::default();
    second.open.removed.push(Offset::new(3)..Offset::new(4));
    let reports = vec![ExpiryReport {
        group: second.group.clone(),
        partition: second.partition,
        log_start: Offset::new(8),
        count: 1,
    }];
    let retry = crate::RetryDeadLetters {
        group: second.group.clone(),
        letters: second.partition,
        from: Offset::ZERO,
        until: Offset::new(2),
        records: vec![(second.partition, vec![Offset::new(8)])],
    };
    let updates = vec![second];
    life.run(Command::UpdateQueues { updates });
    life.run(Command::ReportExpiries { reports });
    life.run(Command::RetryDeadLetters(retry.clone()));
    life.run(Command::RetryDeadLetters(retry));

    // The second group has consumers.
    for group in ["new-jobs", crate::apply::tests::groups::group().as_str()] {
        let mut start = queues::start(&life.image, 7);
        start.group = GroupId::new(group).unwrap();
        start.topics[0].partitions[0].deferred = Some(crate::DeferredStart {
            last_epoch: quorate_types::LeaderEpoch::new(2),
            uploaded_end: Offset::new(3),
            since: Some(Timestamp::from_millis(4)),
        });
        let missing = quorate_types::TopicName::new("missing").unwrap();
        start.topics.push(crate::TopicStart::unseen(missing));
        life.run(Command::StartQueue(start));
    }
}

fn the_end(life: &mut Life) {
    for _ in 0..2 {
        life.run(Command::DeleteTopic { topic_id: OTHER });
    }
    let restart = register(1, 2, 1, 1);
    life.start(restart);
    life.elect();
}

/// A directory notes how far it has seen the log. Then an older copy of it registers.
fn copies(life: &mut Life) {
    let seen = RaftIndex::new(life.index);
    for epoch in [life.epoch(1), BrokerEpoch::new(1)] {
        let node = node(1);
        life.run(Command::ReportSeenIndex {
            node,
            epoch,
            seen_index: seen,
        });
    }
    for seen in [RaftIndex::new(2), seen] {
        life.start(RegisterBroker {
            seen_index: Some(seen),
            ..register(1, 3, 1, 1)
        });
    }
}

/// Listeners, commits in the order of their arrival, and more partitions.
fn listeners_commits_and_partitions(life: &mut Life) {
    for id in 1..=3 {
        let listener = Endpoint {
            host: format!("kafka-{id}"),
            port: 9092,
        };
        life.start(RegisterBroker {
            listeners: BTreeMap::from([("host".to_owned(), listener)]),
            ..register(id, 9, id as u8, 1)
        });
    }
    for (arrival, offset) in [(2, 6), (1, 5)] {
        let mut commit = commit(&life.image, None, P0, offset);
        commit.group = GroupId::new("outside").expect("a valid id");
        commit.coordinator_epoch = life.image.coordinator(&commit.group).epoch;
        commit.arrival_order = Some(arrival);
        let commits = vec![commit];
        life.run(Command::CommitOffsets { commits });
    }
    for partitions in [5, 5] {
        life.run(Command::AddPartitions(AddPartitions {
            topic_id: TOPIC,
            partitions,
            seed: 7,
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        }));
    }
}

/// Changes of many ISRs in one command.
fn many_isr_changes(life: &mut Life) {
    life.restart_all(10);
    let change = |life: &Life, partition| match life.isr(partition, &[1, 2, 3], true) {
        Command::AlterPartition(change) => change,
        _ => unreachable!("it changes an ISR"),
    };
    let first = change(life, P0);
    let other = change(life, P1);
    // The first change is refused the second time.
    for changes in [vec![first.clone()], vec![first, other]] {
        life.run(Command::AlterPartitions { changes });
    }
}

/// Retention settings, and reports about disks.
fn retention_and_disks(life: &mut Life) {
    let retention = |value: &str| BTreeMap::from([("retention.ms".to_owned(), value.to_owned())]);
    let alter = |set, unset: &[&str]| {
        Command::AlterTopic(AlterTopic {
            topic_id: TOPIC,
            set,
            unset: unset.iter().map(|name| (*name).to_owned()).collect(),
            tenant: Tenant::Privileged,
        })
    };
    life.restart_all(11);
    life.run(alter(retention("5000"), &["retention.bytes"]));
    life.run(alter(retention("-2"), &[]));
    life.run(Command::ReportDisk {
        node: node(1),
        epoch: BrokerEpoch::new(1),
        report: DiskReport::Repaired,
        details: "from an earlier process".to_owned(),
    });
    let states = [DiskState::Low, DiskState::Full, DiskState::HasSpace];
    for report in states
        .map(DiskReport::State)
        .into_iter()
        .chain([DiskReport::Repaired])
    {
        let (leader, _) = life.leader(P0);
        life.run(Command::ReportDisk {
            node: leader,
            epoch: life.epoch(leader.get()),
            report,
            details: "5 MiB free".to_owned(),
        });
    }
}

/// A report of damage that says how far the log went, and commits of the ends of a log.
fn log_ends(life: &mut Life) {
    life.restart_all(12);
    let (leader, _) = life.leader(P0);
    life.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: leader,
        broker_epoch: life.epoch(leader.get()),
        description: "a sync failed".to_owned(),
        previous_end: Some(Offset::new(12)),
    });
    for offset in [CommittedPosition::Earliest, CommittedPosition::Latest] {
        let mut commit = commit(&life.image, None, P0, 0);
        commit.group = GroupId::new("from-an-end").expect("a good name");
        commit.coordinator_epoch = life.image.coordinator(&commit.group).epoch;
        commit.offsets[0].offset = Some(offset);
        life.run(Command::CommitOffsets {
            commits: vec![commit],
        });
    }
}

/// A broker that is back soon after a fencing for silence was a false alarm.
fn false_alarm(life: &mut Life) {
    life.restart_all(13);
    life.run(Command::FenceBroker {
        node: node(2),
        epoch: life.epoch(2),
        cause: "most nodes do not hear it: no pulse for 512 ms".to_owned(),
    });
    life.unfence(2);
}

fn producers(life: &mut Life) {
    for (id, epoch) in [(3, 0), (3, 0), (3, 1), (4, 0), (4, 5), (1 << 40, 0)] {
        life.run(Command::BumpProducerEpoch {
            id: ProducerId::new(id),
            epoch: ProducerEpoch::new(epoch),
        });
    }
}

fn group_settings(life: &mut Life) {
    let both = [(SESSION, "6000"), (HEARTBEAT, "500")];
    life.run(alter_as("root", "billing", &both, &[]));
    life.run(alter_as("root", "billing", &[(SESSION, "0")], &[]));
    life.run(alter_as("alice", "billing", &[], &[HEARTBEAT]));
    life.run(alter_as("root", "audit", &both, &[]));
    life.run(alter_as("root", "unused", &both, &[]));
    life.run(alter_as("root", "unused", &[], &[SESSION, HEARTBEAT]));

    let dead_letters = [(DEAD_LETTER_TOPIC, "failed")];
    life.run(alter_as("alice", "mailers", &dead_letters, &[]));
}
