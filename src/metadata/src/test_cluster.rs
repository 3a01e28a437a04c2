//! A cluster for tests: an image, and the commands that brokers and leaders would propose to it.

use std::collections::BTreeMap;

use quorate_auth::Tenant;
use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, Endpoint, ErrorCode, Incarnation, NodeId, Offset,
    PartitionId, RaftIndex, Term, Timestamp, TopicId, TopicName, TopicPartition,
};

use crate::{
    AlterPartition, AlterTopic, ClusterEvent, Command, CreateTopic, Envelope, LogId, MetadataImage,
    Origin, Outcome, RegisterBroker, Registration,
};

pub(crate) const TOPIC: TopicId = TopicId::from_bytes([9; 16]);
pub(crate) const P0: TopicPartition = TopicPartition::new(TOPIC, PartitionId::new(0));

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) image: MetadataImage,
    pub(crate) index: u64,
    sequence: u64,
}

pub(crate) fn node(id: u32) -> NodeId {
    NodeId::new(id)
}

pub(crate) fn register(id: u32, life: u64, disk: u8, boot: u8) -> RegisterBroker {
    let endpoint = Endpoint {
        host: "h".into(),
        port: 1,
    };
    let directory = DirectoryId::from_bytes([disk; 16]);
    let incarnation = Incarnation {
        start: life,
        random: life,
    };
    RegisterBroker {
        boot: BootId::from_bytes([boot; 16]),
        ..RegisterBroker::new(node(id), directory, incarnation, endpoint)
    }
}

impl Cluster {
    pub(crate) fn envelope(&mut self, commands: Vec<Command>) -> Envelope {
        self.sequence += 1;
        Envelope {
            origin: Origin {
                node: node(99),
                directory: DirectoryId::from_bytes([9; 16]),
                incarnation: Incarnation {
                    start: 1,
                    random: 1,
                },
            },
            sequence: self.sequence,
            required_term: None,
            time: Timestamp::from_millis(5),
            commands,
        }
    }

    pub(crate) fn at(&mut self) -> LogId {
        self.index += 1;
        LogId {
            term: Term::new(1),
            index: RaftIndex::new(self.index),
        }
    }

    pub(crate) fn run(&mut self, command: Command) -> Outcome {
        let envelope = self.envelope(vec![command]);
        let at = self.at();
        self.image.apply(&envelope, at).outcomes.remove(0)
    }

    pub(crate) fn events(&mut self, command: Command) -> Vec<ClusterEvent> {
        let envelope = self.envelope(vec![command]);
        let at = self.at();
        self.image.apply(&envelope, at).events
    }

    pub(crate) fn epoch(&self, id: u32) -> BrokerEpoch {
        self.image
            .broker(node(id))
            .map(|broker| broker.epoch)
            .unwrap_or_default()
    }

    pub(crate) fn unfence(&mut self, id: u32) -> Outcome {
        let epoch = self.epoch(id);
        self.run(Command::UnfenceBroker {
            node: node(id),
            epoch,
        })
    }

    pub(crate) fn fence(&mut self, id: u32) -> Outcome {
        let epoch = self.epoch(id);
        self.run(Command::FenceBroker {
            node: node(id),
            epoch,
            cause: "test".into(),
        })
    }

    /// Three active brokers and a topic of 3 partitions with 3 replicas.
    pub(crate) fn of_three() -> Self {
        let mut cluster = Self::default();
        for id in 1..=3 {
            cluster.run(Command::RegisterBroker(register(id, 1, id as u8, 1)));
            cluster.unfence(id);
        }
        let created = cluster.run(create("t", TOPIC, 3, 3));
        assert_eq!(created, Outcome::Created { topic_id: TOPIC });
        cluster
    }

    pub(crate) fn p0(&self) -> Registration {
        (**self.image.partition(&P0).unwrap()).clone()
    }

    pub(crate) fn alter(&mut self, isr: &[u32]) -> Outcome {
        let now = self.p0();
        let leader = now.leader.unwrap();
        let alter = AlterPartition {
            partition: P0,
            leader,
            leader_broker_epoch: self.epoch(leader.get()),
            leader_epoch: now.leader_epoch,
            partition_epoch: now.partition_epoch,
            isr: isr.iter().map(|id| (node(*id), self.epoch(*id))).collect(),
            fsync_established: false,
            tombstone_horizon: Offset::ZERO,
        };
        self.run(Command::AlterPartition(alter))
    }
}

pub(crate) fn create(name: &str, topic_id: TopicId, partitions: u32, factor: u32) -> Command {
    Command::CreateTopic(CreateTopic {
        name: TopicName::new(name).unwrap(),
        topic_id,
        partitions,
        replication_factor: factor,
        seed: 0,
        config: BTreeMap::new(),
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    })
}

pub(crate) fn settings(set: &[(&str, &str)], unset: &[&str]) -> Command {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    Command::AlterTopic(AlterTopic {
        topic_id: TOPIC,
        set: set.iter().map(owned).collect(),
        unset: unset.iter().map(|key| (*key).to_owned()).collect(),
        tenant: Tenant::Privileged,
    })
}

pub(crate) fn code(outcome: Outcome) -> Option<ErrorCode> {
    match outcome {
        Outcome::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}
