//! The metadata log of a queue run, with the image after each entry.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{
    AlterGroup, Command, CommittedOffset, CreateTopic, EndTransaction, Envelope, InitTransactions,
    LogId, MemberChange, MemberProfile, MemberProtocol, MetadataImage, Origin, Outcome,
    QueueUpdate, RegisterBroker, Tenant, TransactionChange, TransactionResult, TransactionStatus,
};
use quorate_types::{
    Assignor, DirectoryId, Endpoint, GroupId, Incarnation, LeaderEpoch, MemberId, NodeId,
    PartitionId, RaftIndex, Term, Timestamp, TopicId, TopicName, TopicPartition, TransactionKey,
    TransactionalId,
};

pub(super) const PARTITION: TopicPartition =
    TopicPartition::new(TopicId::from_bytes([5; 16]), PartitionId::ZERO);

/// The only broker in the metadata. Updates name a leader epoch and no node, so it can stand for every leader.
const BROKER: NodeId = NodeId::new(1);
const DIRECTORY: DirectoryId = DirectoryId::from_bytes([1; 16]);
const INCARNATION: Incarnation = Incarnation {
    start: 1,
    random: 1,
};

pub(super) fn group() -> GroupId {
    GroupId::new("queue").expect("a valid name")
}

/// What a node learns from an image.
#[derive(Clone)]
pub(super) struct QueueImage {
    /// The index of the leading node.
    pub(super) leader: usize,
    pub(super) leader_epoch: LeaderEpoch,
    pub(super) has_key_order: bool,
    pub(super) committed: Option<CommittedOffset>,
}

pub(super) struct QueueMetadata {
    image: MetadataImage,
    pub(super) history: Vec<QueueImage>,
}

impl QueueMetadata {
    pub(super) fn new(has_key_order: bool) -> Self {
        let mut metadata = Self {
            image: MetadataImage::new(),
            history: Vec::new(),
        };
        let endpoint = Endpoint {
            host: "h".into(),
            port: 1,
        };
        let register = RegisterBroker::new(BROKER, DIRECTORY, INCARNATION, endpoint);
        metadata.apply(Command::RegisterBroker(register));
        metadata.unfence();

        let topic = TopicName::new("t").expect("a valid name");
        metadata.apply(Command::CreateTopic(CreateTopic {
            name: topic.clone(),
            topic_id: PARTITION.topic_id,
            partitions: 1,
            replication_factor: 1,
            seed: 0,
            config: BTreeMap::new(),
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        }));

        let profile = MemberProfile {
            instance: None,
            client_id: String::new(),
            client_host: String::new(),
            topics: BTreeSet::from([topic]),
            session_timeout_ms: 1_000,
            rebalance_timeout_ms: 1_000,
            assignor: Assignor::Uniform,
            protocol: MemberProtocol::Grpc,
            pattern: None,
            is_away: false,
            is_worker: true,
            assignment_checksum: None,
        };
        let worker = MemberChange {
            profile: Some(profile),
            ..MemberChange::of(MemberId::new("worker").expect("a valid name"))
        };
        let changes = vec![AlterGroup {
            members: vec![worker],
            is_queue: true,
            ..AlterGroup::of(group(), metadata.image.coordinator(&group()).epoch, None)
        }];
        metadata.apply(Command::AlterGroups { changes });
        metadata.publish(0, has_key_order);
        metadata
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let index = self.image.applied().index.get() + 1;
        let envelope = Envelope {
            origin: Origin {
                node: BROKER,
                directory: DIRECTORY,
                incarnation: INCARNATION,
            },
            sequence: index,
            required_term: None,
            time: Timestamp::default(),
            commands: vec![command],
        };
        let at = LogId {
            term: Term::new(1),
            index: RaftIndex::new(index),
        };
        self.image.apply(&envelope, at).outcomes.remove(0)
    }

    fn unfence(&mut self) {
        let epoch = self.image.broker(BROKER).expect("it is registered").epoch;
        self.apply(Command::UnfenceBroker {
            node: BROKER,
            epoch,
        });
    }

    pub(super) fn publish(&mut self, leader: usize, has_key_order: bool) {
        let registration = self.image.partition(&PARTITION).expect("it was created");
        self.history.push(QueueImage {
            leader,
            leader_epoch: registration.leader_epoch,
            has_key_order,
            committed: self.image.offsets(&group()).get(&PARTITION).cloned(),
        });
    }

    pub(super) fn latest(&self) -> &QueueImage {
        self.history.last().expect("there is an image")
    }

    /// Begins a new leader epoch.
    pub(super) fn elect(&mut self, leader: usize) {
        let epoch = self.image.broker(BROKER).expect("it is registered").epoch;
        self.apply(Command::FenceBroker {
            node: BROKER,
            epoch,
            cause: String::new(),
        });
        self.unfence();
        self.publish(leader, self.latest().has_key_order);
    }

    fn change_transaction(&mut self, change: TransactionChange) -> Option<TransactionResult> {
        let changes = vec![change];
        match self.apply(Command::AlterTransactions { changes }) {
            Outcome::Transactions { mut results } => results.pop(),
            _ => None,
        }
    }

    /// Begins a transaction with a producer of its own.
    pub(super) fn begin_transaction(&mut self, number: u64) -> TransactionKey {
        let init = InitTransactions {
            name: TransactionalId::new(&number.to_string()).expect("a valid name"),
            timeout_ms: 1_000,
            client: String::new(),
            previous_key: None,
            live_index: None,
            node: None,
            tenant: Tenant::Privileged,
        };
        match self.change_transaction(TransactionChange::Init(init)) {
            Some(TransactionResult::Done(key)) => key,
            other => panic!("a new producer is initialized, but the result is {other:?}"),
        }
    }

    pub(super) fn abort_transaction(&mut self, key: TransactionKey) {
        self.change_transaction(TransactionChange::Abort(key));
    }

    pub(super) fn transaction_status(&self, key: TransactionKey) -> TransactionStatus {
        self.image.transactions().status(key)
    }

    /// Returns whether this call has committed the transaction.
    pub(super) fn commit_transaction(&mut self, key: TransactionKey, update: QueueUpdate) -> bool {
        let was_committed = self.transaction_status(key) == TransactionStatus::Committed;
        self.change_transaction(TransactionChange::End(EndTransaction {
            queue: Some(Box::new(update)),
            ..EndTransaction::commit(key)
        }));
        self.publish(self.latest().leader, self.latest().has_key_order);
        !was_committed && self.transaction_status(key) == TransactionStatus::Committed
    }

    /// Returns whether the update was accepted.
    pub(super) fn update(&mut self, update: QueueUpdate) -> bool {
        let updates = vec![update];
        let outcome = self.apply(Command::UpdateQueues { updates });
        self.publish(self.latest().leader, self.latest().has_key_order);
        matches!(outcome, Outcome::ItemResults { refused } if refused.is_empty())
    }
}
