//! Clients that propose at any running voter, and check the last image against the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{Command, CreateTopic, MetadataImage, Outcome, Tenant};
use quorate_types::{BrokerEpoch, DirectoryId, Endpoint, Incarnation, NodeId, TopicId, TopicName};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::TEST_TIMEOUT;
use super::brokers::{Member, registration};
use super::record::Record;
use crate::handle::QuorumHandle;
use crate::propose::ProposeError;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
const BROKER: NodeId = NodeId::new(50);

/// The handles of the running voters.
pub(crate) type Running = Arc<Mutex<BTreeMap<NodeId, QuorumHandle>>>;

#[derive(Debug, Default)]
struct Answers {
    /// The numbers of acknowledged topics.
    topics: BTreeSet<u64>,
    /// The numbers of topics that were reported as not committed.
    refused_topics: BTreeSet<u64>,
    /// Acknowledged producer ids.
    ids: BTreeSet<u64>,
    repeated_ids: Vec<u64>,
    /// Proposals to allocate an id that may or may not be committed.
    unknown_ids: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Clients {
    answers: Mutex<Answers>,
}

fn topic_id(number: u64) -> TopicId {
    TopicId::from_bytes(u128::from(number + 1).to_be_bytes())
}

fn topic_name(number: u64) -> TopicName {
    TopicName::new(&format!("p-{number}")).unwrap()
}

fn create(number: u64) -> Command {
    Command::CreateTopic(CreateTopic {
        name: topic_name(number),
        topic_id: topic_id(number),
        partitions: 1,
        replication_factor: 1,
        seed: number,
        config: BTreeMap::new(),
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    })
}

/// Registers a broker without a process, so that topics can be created.
pub(crate) async fn register_a_broker(handle: &QuorumHandle) {
    let register = Command::RegisterBroker(registration(Member {
        node: BROKER,
        directory: DirectoryId::from_bytes([5; 16]),
        incarnation: Incarnation {
            start: 1,
            random: 1,
        },
        // The voters dial this address. Looking up a name can block for seconds.
        endpoint: Endpoint {
            host: "127.0.0.1".to_owned(),
            port: 1,
        },
        seen: None,
    }));
    let outcomes = handle.propose(vec![register], TEST_TIMEOUT).await.unwrap();
    let [Outcome::Registered { epoch }] = outcomes[..] else {
        panic!("{outcomes:?}")
    };
    unfence(handle, epoch).await;
}

async fn unfence(handle: &QuorumHandle, epoch: BrokerEpoch) {
    let node = BROKER;
    let unfence = vec![Command::UnfenceBroker { node, epoch }];
    assert_eq!(
        handle.propose(unfence, TEST_TIMEOUT).await.unwrap(),
        [Outcome::Done]
    );
}

/// Allocates a producer id.
pub(crate) async fn allocate(
    handle: &QuorumHandle,
    timeout: Duration,
) -> Result<u64, ProposeError> {
    let command = vec![Command::AllocateProducerIds { count: 1 }];
    let outcomes = handle.propose(command, timeout).await?;
    match outcomes[..] {
        [Outcome::ProducerIds { first, .. }] => Ok(first.get()),
        _ => panic!("{outcomes:?}"),
    }
}

impl Clients {
    /// Proposes one command after the other until the task is aborted. Its topics have the numbers
    /// `first`, `first + step`, and so on.
    pub(crate) async fn propose(
        self: Arc<Self>,
        running: Running,
        seed: u64,
        first: u64,
        step: u64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut number = first;
        loop {
            let handles: Vec<QuorumHandle> = running.lock().values().cloned().collect();
            if handles.is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
                continue;
            }
            let handle = handles[rng.random_range(0..handles.len())].clone();
            if rng.random_bool(0.5) {
                self.create_topic(&handle, number).await;
                number += step;
            } else {
                self.allocate_id(&handle).await;
            }
            // Some hundred proposals a second are enough for several snapshots.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn create_topic(&self, handle: &QuorumHandle, number: u64) {
        let result = handle.propose(vec![create(number)], PROPOSE_TIMEOUT).await;
        let mut answers = self.answers.lock();
        match result {
            Ok(outcomes) => {
                let topic_id = topic_id(number);
                assert_eq!(outcomes, [Outcome::Created { topic_id }], "{handle:?}");
                answers.topics.insert(number);
            }
            Err(ProposeError::NotCommitted(_) | ProposeError::NotLeader) => {
                answers.refused_topics.insert(number);
            }
            Err(ProposeError::Unknown(_)) => {}
        }
    }

    async fn allocate_id(&self, handle: &QuorumHandle) {
        let result = allocate(handle, PROPOSE_TIMEOUT).await;
        let mut answers = self.answers.lock();
        match result {
            Ok(id) => {
                if !answers.ids.insert(id) {
                    answers.repeated_ids.push(id);
                }
            }
            Err(ProposeError::NotCommitted(_) | ProposeError::NotLeader) => {}
            Err(ProposeError::Unknown(_)) => answers.unknown_ids += 1,
        }
    }

    /// Call this for each client that is aborted: its last proposal may be committed.
    pub(crate) fn on_aborted(&self) {
        self.answers.lock().unknown_ids += 1;
    }

    /// The number of acknowledged proposals.
    pub(crate) fn acknowledged(&self) -> usize {
        let answers = self.answers.lock();
        answers.topics.len() + answers.ids.len()
    }

    /// Checks the last image. `allocated` is the number of ids that were allocated in all.
    pub(crate) fn check(&self, image: &MetadataImage, allocated: u64, record: &Record) {
        let answers = self.answers.lock();
        for number in &answers.topics {
            if image.topic_by_name(&topic_name(*number)).map(|t| t.id) != Some(topic_id(*number)) {
                record.report_violation(format!("topic {number} was acknowledged, but is missing"));
            }
        }
        for number in &answers.refused_topics {
            if image.topic_by_name(&topic_name(*number)).is_some() {
                record.report_violation(format!(
                    "topic {number} exists, but was reported as not committed"
                ));
            }
        }
        if !answers.repeated_ids.is_empty() {
            record.report_violation(format!("allocated twice: {:?}", answers.repeated_ids));
        }
        let acknowledged = answers.ids.len() as u64;
        let most = acknowledged + answers.unknown_ids;
        if !(acknowledged..=most).contains(&allocated) {
            record.report_violation(format!(
                "{allocated} ids were allocated, {acknowledged} acknowledged, at most {most} \
                 proposed"
            ));
        }
        if answers.ids.last().is_some_and(|last| *last >= allocated) {
            record.report_violation(format!("an id exceeds the {allocated} that were allocated"));
        }
    }
}
