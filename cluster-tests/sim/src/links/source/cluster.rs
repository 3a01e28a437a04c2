//! The state of the source: its brokers, topics and groups.

use std::collections::{BTreeMap, BTreeSet};

use quorate_link::SourceOffset;
use quorate_metadata::{Mirror, Topic};
use quorate_types::{Endpoint, GroupId, NodeId, TopicName};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::links::plan::LinkPlan;
use crate::links::source::batch::{BatchKind, ModelBatch};
use crate::links::source::history::{
    GroupCommit, PartitionKey, SourceHistory, Tick, TopicIndex, TransactionIndex, source_topic_id,
};
use crate::links::source::log::SourceLog;

pub(crate) const CLUSTER_ID: &str = "source";

pub(crate) fn address_of(broker: NodeId) -> Endpoint {
    Endpoint {
        host: "source".to_owned(),
        port: broker.get() as u16,
    }
}

pub(crate) struct ModelPartition {
    pub(crate) log: SourceLog,
    /// The logs as they were before each unclean election.
    pub(crate) lost_logs: Vec<SourceLog>,
    /// Each log start that the partition has had, with the time at which it was set.
    pub(crate) starts: Vec<(u64, Tick)>,
    /// The number of responses in which a bit has flipped.
    pub(crate) corrupt_responses: u32,
}

pub(crate) struct ModelTopic {
    pub(crate) name: TopicName,
    pub(crate) compacts: bool,
    pub(crate) partitions: Vec<ModelPartition>,
    /// Whether the link has ever lacked the permissions for it.
    pub(crate) was_denied: bool,
    pub(super) retention_bytes: i64,
    /// Whether the applications no longer write to it.
    pub(super) is_stopped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) broker: NodeId,
    pub(super) epoch: u32,
}

/// The cluster's metadata.
#[derive(Clone, Default)]
pub(super) struct Layout {
    /// The brokers that are not fenced.
    pub(super) brokers: BTreeSet<NodeId>,
    pub(super) topics: BTreeMap<TopicName, TopicIndex>,
    pub(super) leaders: BTreeMap<PartitionKey, Leadership>,
    pub(super) coordinators: BTreeMap<GroupId, NodeId>,
}

/// What a broker knows that no longer hears from its controller.
pub(super) struct StaleView {
    pub(super) layout: Layout,
    /// The logs that it no longer leads, as they were when that ended.
    pub(super) logs: BTreeMap<PartitionKey, SourceLog>,
    /// The same for the groups that it no longer coordinates.
    pub(super) offsets: BTreeMap<GroupId, Vec<SourceOffset>>,
}

/// The one broker that is down or stale.
pub(super) struct Outage {
    pub(super) broker: NodeId,
    /// `None` if the broker is down.
    pub(super) view: Option<StaleView>,
}

/// A consume-transform-produce application.
pub(super) struct Application {
    pub(super) group: GroupId,
    /// Its producer ID, or -1.
    pub(super) producer: i64,
    pub(super) is_transactional: bool,
    pub(super) transaction: Option<TransactionIndex>,
    /// The offsets in its open transaction.
    pub(super) staged: Vec<GroupCommit>,
    /// The number of turns that it skips.
    pub(super) idle_turns: u32,
}

pub(crate) struct Source {
    pub(crate) history: SourceHistory,
    /// All topics, including the deleted ones.
    pub(crate) topics: Vec<ModelTopic>,
    /// What has happened, for the trace.
    pub(crate) notes: Vec<String>,
    pub(super) rng: StdRng,
    pub(super) plan: LinkPlan,
    pub(super) layout: Layout,
    pub(super) outage: Option<Outage>,
    /// The topic for which the link has no permissions.
    pub(super) denied_topic: Option<TopicIndex>,
    /// How often each broker has crashed, which ends its connections.
    pub(super) crashes: BTreeMap<NodeId, u32>,
    /// When each group last got another coordinator, in milliseconds.
    pub(crate) group_moves: BTreeMap<GroupId, i64>,
    pub(super) applications: Vec<Application>,
    /// The current time.
    pub(crate) time_ms: i64,
}

impl Source {
    pub(crate) fn new(rng: StdRng, plan: LinkPlan) -> Self {
        Self {
            history: SourceHistory::default(),
            topics: Vec::new(),
            notes: Vec::new(),
            rng,
            plan,
            layout: Layout {
                brokers: (1..=3).map(NodeId::new).collect(),
                ..Layout::default()
            },
            outage: None,
            denied_topic: None,
            crashes: BTreeMap::new(),
            group_moves: BTreeMap::new(),
            applications: Vec::new(),
            time_ms: 0,
        }
    }

    /// The topics that exist.
    pub(crate) fn live_topics(&self) -> impl Iterator<Item = (TopicIndex, &ModelTopic)> {
        let indexes = self.layout.topics.values();
        indexes.map(|index| (*index, &self.topics[*index]))
    }

    pub(crate) fn is_live(&self, topic: TopicIndex) -> bool {
        self.layout.topics.get(&self.topics[topic].name) == Some(&topic)
    }

    /// The topic that a mirror copies. A source without topic IDs never uses a name twice.
    pub(crate) fn origin_of(&self, topic: &Topic, mirror: &Mirror) -> Option<TopicIndex> {
        (0..self.topics.len()).find(|index| match mirror.source_topic_id {
            Some(id) => source_topic_id(*index) == id,
            None => self.topics[*index].name == topic.name,
        })
    }

    pub(crate) fn partition(&self, key: PartitionKey) -> Option<&ModelPartition> {
        self.topics[key.0].partitions.get(key.1)
    }

    pub(super) fn partition_mut(&mut self, key: PartitionKey) -> &mut ModelPartition {
        &mut self.topics[key.0].partitions[key.1]
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.layout.coordinators.keys()
    }

    pub(crate) fn choose_group(&mut self) -> GroupId {
        let group = self.layout.coordinators.keys().choose(&mut self.rng);
        group.expect("the source has groups").clone()
    }

    /// Chooses a broker that runs and has the current metadata.
    pub(super) fn choose_broker(&mut self) -> NodeId {
        let excluded = self.outage.as_ref().map(|outage| outage.broker);
        let brokers = self.layout.brokers.iter().copied();
        let broker = brokers
            .filter(|it| Some(*it) != excluded)
            .choose(&mut self.rng);
        broker.expect("at most one broker has an outage")
    }

    pub(super) fn choose_partition(&mut self) -> Option<PartitionKey> {
        self.layout.leaders.keys().copied().choose(&mut self.rng)
    }

    /// The view of the broker that has stale metadata, if it is this one.
    pub(super) fn stale_view(&self, broker: NodeId) -> Option<&StaleView> {
        let outage = self.outage.as_ref().filter(|it| it.broker == broker)?;
        outage.view.as_ref()
    }

    pub(super) fn stale_view_mut(&mut self, broker: NodeId) -> Option<&mut StaleView> {
        let outage = self.outage.as_mut().filter(|it| it.broker == broker)?;
        outage.view.as_mut()
    }

    /// Adds a topic that has no partitions, and that no broker knows.
    pub(crate) fn add_unlisted_topic(&mut self, name: &TopicName, compacts: bool) -> TopicIndex {
        self.topics.push(ModelTopic {
            name: name.clone(),
            compacts,
            partitions: Vec::new(),
            was_denied: false,
            retention_bytes: -1,
            is_stopped: false,
        });
        self.topics.len() - 1
    }

    /// Makes a topic known, in place of any other with its name.
    pub(super) fn list_topic(&mut self, topic: TopicIndex) {
        let name = self.topics[topic].name.clone();
        self.delete_topic(&name);
        self.notes
            .push(format!("topic {topic} is created as {name}"));
        self.layout.topics.insert(name, topic);
    }

    pub(super) fn delete_topic(&mut self, name: &TopicName) {
        let Some(topic) = self.layout.topics.remove(name) else {
            return;
        };

        self.notes.push(format!("topic {topic} is deleted"));
        for number in 0..self.topics[topic].partitions.len() {
            self.end_leadership((topic, number));
        }
    }

    pub(super) fn add_partition(&mut self, topic: TopicIndex, start: u64) -> PartitionKey {
        let mut log = SourceLog::starting_at(start);
        log.begin_epoch(0);
        let partitions = &mut self.topics[topic].partitions;
        let key = (topic, partitions.len());
        partitions.push(ModelPartition {
            log,
            lost_logs: Vec::new(),
            starts: vec![(start, self.history.now)],
            corrupt_responses: 0,
        });

        let broker = self.choose_broker();
        self.notes.push(format!(
            "{key:?} is added on broker {broker}, at offset {start}"
        ));
        self.layout
            .leaders
            .insert(key, Leadership { broker, epoch: 0 });
        key
    }

    /// Takes a partition from its leader, which keeps serving its old log if it does not hear of that.
    pub(super) fn end_leadership(&mut self, key: PartitionKey) -> Leadership {
        let leadership = self.layout.leaders.remove(&key);
        let leadership = leadership.expect("every listed partition has a leader");
        if self.stale_view(leadership.broker).is_some() {
            let log = self.partition_mut(key).log.clone();
            if let Some(view) = self.stale_view_mut(leadership.broker) {
                view.logs.insert(key, log);
            }
        }
        leadership
    }

    /// Gives a partition a new leader. After an unclean election, its log is `shorter_log`.
    pub(super) fn elect(&mut self, key: PartitionKey, shorter_log: Option<SourceLog>) {
        let epoch = self.end_leadership(key).epoch + self.rng.random_range(1..=2);
        let broker = self.choose_broker();
        self.layout
            .leaders
            .insert(key, Leadership { broker, epoch });

        let partition = self.partition_mut(key);
        let old_end = partition.log.end;
        if let Some(log) = shorter_log {
            let lost_log = std::mem::replace(&mut partition.log, log);
            partition.lost_logs.push(lost_log);
        }
        partition.log.begin_epoch(epoch);

        let end = partition.log.end;
        self.notes.push(format!(
            "broker {broker} leads {key:?} in epoch {epoch}, from offset {end} of {old_end}"
        ));
    }

    /// A batch of `count` offsets at the end of a partition's log, without records so far.
    pub(super) fn next_batch(&mut self, key: PartitionKey, count: u64) -> ModelBatch {
        let end = self.partition_mut(key).log.end;
        let epoch = self.layout.leaders[&key].epoch;
        ModelBatch {
            offsets: end..end + count,
            epoch: self.plan.has_leader_epochs.then_some(epoch),
            kind: BatchKind::Data,
            producer: -1,
            transaction: None,
            records: Vec::new(),
            time_ms: self.time_ms,
            has_log_append_time: false,
            has_delete_horizon: false,
        }
    }

    /// Lists a topic as if it were a promoted mirror of a topic that ends at these offsets (LK-17). An empty batch stands for
    /// the copied records, and has leader epoch 0.
    pub(crate) fn take_over(&mut self, topic: TopicIndex, ends: &[u64]) {
        self.list_topic(topic);
        for end in ends {
            let key = self.add_partition(topic, 0);
            if *end > 0 {
                let batch = self.next_batch(key, *end);
                self.partition_mut(key).log.append(batch);
            }
        }
    }

    pub(crate) fn stop_producers(&mut self, name: &TopicName) {
        if let Some(topic) = self.layout.topics.get(name) {
            self.topics[*topic].is_stopped = true;
        }
    }
}
