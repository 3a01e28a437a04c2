//! The operator of a run with remote logs, and the faults that only such runs have.

use std::collections::BTreeMap;

use quorate_metadata::{
    AlterTopic, Command, MIN_LEVEL, Outcome, RemoteTotals, RestoreTopic, StoreAccess, StoreChange,
    Tenant, WriterId,
};
use quorate_replication::{Event, ObjectPlan, encode_object, path_checksum};
use quorate_types::{ClusterId, NodeId, Offset, PartitionId, RaftIndex, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::environment::clock::ms;
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::plan::SimTopic;
use crate::remote::leaders::delete_records;
use crate::remote::state::RETENTION_LIMITS;
use crate::remote::task::{RemoteEvent, TaskOutput};
use crate::trace::note;
use crate::world::World;

impl World {
    /// Gives the cluster a store that all nodes share, and starts the readers and the operator.
    pub(crate) fn start_remote_logs(&mut self) {
        if self.remote.is_none() {
            return;
        }

        self.apply_now(Command::BootstrapCluster {
            cluster_id: ClusterId::from_bytes([1; 16]),
            level: MIN_LEVEL,
        });
        self.apply_now(Command::AlterStore(StoreChange::SetMarker { marker: 1 }));

        for node in self.node_ids() {
            let access = Some(StoreAccess {
                location: "simulated".to_owned(),
                marker: Some(1),
                // The report also holds for the node's later processes.
                checked_at: RaftIndex::new(u64::MAX),
                problem: None,
            });
            self.apply_now(Command::AlterStore(StoreChange::ReportAccess {
                node,
                access,
            }));
        }

        self.schedule_remote(ms(10), RemoteEvent::ReaderTurn);
        self.schedule_remote(ms(20), RemoteEvent::OperatorTurn);
    }

    pub(super) fn remote_operator_turn(&mut self) {
        let wait = ms(self.rng.random_range(2..50));
        self.schedule_remote(wait, RemoteEvent::OperatorTurn);
        let ids: Vec<TopicPartition> = self.partitions.keys().copied().collect();
        let Some(id) = ids.choose(&mut self.rng).copied() else {
            return;
        };

        match self.rng.random_range(0..20) {
            0 => {
                let available_at = self.now + ms(self.rng.random_range(20..250));
                note!(
                    self,
                    None,
                    "the store is unavailable until {available_at:?}"
                );
                self.remote_run().store.available_at = available_at;
            }
            1..3 => {
                let (name, values) = *RETENTION_LIMITS
                    .choose(&mut self.rng)
                    .expect("there are limits");
                let value = values.choose(&mut self.rng).expect("a limit has values");
                self.set_topic_setting(id, name, value);
            }
            3..6 => self.delete_some_records(id),
            6..10 => self.delete_uploaded(id),
            10..14 if self.remote_run().toggles_remote_storage => {
                let is_enabled = self.quorum.latest().remote_log(&id).is_some();
                if !is_enabled || self.rng.random_bool(0.3) {
                    self.set_topic_setting(id, "remote.storage.enable", &(!is_enabled).to_string());
                }
            }
            14..20 if self.remote_run().has_replica_losses => self.begin_replica_loss(id),
            14 => self.begin_leader_replacement(id),
            15 => self.add_foreign_object(id),
            _ => {}
        }
    }

    /// Lets another cluster with the same ID write an object under the next name that this one will plan (TS-8).
    fn add_foreign_object(&mut self, id: TopicPartition) {
        let Some(log) = self.quorum.latest().remote_log(&id).cloned() else {
            return;
        };
        // Nothing protects the objects in such a store from an upload that is under way.
        if self.remote_run().store.ignores_conditions {
            return;
        }

        let number = log.next + log.planned.len() as u64;
        let path = log.path(id.partition, number);
        let before = *log.planned.last().unwrap_or(&log.stored);
        let plan = ObjectPlan {
            number,
            before,
            after: RemoteTotals {
                end: before.end.plus(1),
                ..before
            },
            log_start: log.start,
            log_next: log.next,
            path_checksum: path_checksum(&path),
            writer: WriterId::default(),
        };
        note!(self, Some(id), "another cluster writes {path}");
        self.counts.remote.foreign_objects += 1;

        let content = encode_object(plan, Vec::new(), &[]).concat();
        self.remote_run()
            .store
            .add_foreign_object(path, content.into());
    }

    fn set_topic_setting(&mut self, id: TopicPartition, name: &str, value: &str) {
        let outcome = self.apply_now(Command::AlterTopic(AlterTopic {
            topic_id: id.topic_id,
            set: BTreeMap::from([(name.to_owned(), value.to_owned())]),
            unset: Vec::new(),
            tenant: Tenant::Privileged,
        }));
        assert_eq!(outcome, Outcome::Done, "the settings are valid");
    }

    /// Asks a node that believes that it leads to delete records, usually only the oldest ones.
    pub(crate) fn delete_some_records(&mut self, id: TopicPartition) {
        let mut leaders = self.leading_replicas();
        leaders.retain(|(other, _, view)| *other == id && view.log_start < view.high_watermark);
        let Some((_, node, view)) = leaders.choose(&mut self.rng).copied() else {
            return;
        };

        let mut max_count = view.high_watermark.get() - view.log_start.get();
        if self.rng.random_bool(0.8) {
            max_count = max_count.min(8);
        }
        let offset = view.log_start.plus(self.rng.random_range(1..=max_count));
        self.request_deletion(node, id, offset);
    }

    pub(super) fn request_deletion(&mut self, node: NodeId, id: TopicPartition, offset: Offset) {
        note!(
            self,
            Some(id),
            "node {node} is asked to delete up to {offset}"
        );
        if let Some(monitor) = self.partitions.get_mut(&id) {
            monitor.retention_safety.on_delete_request(offset);
        }

        self.spawn(node, id, move |host| async move {
            delete_records(&host, offset).await;
            TaskOutput::None
        });
    }

    /// Tells a replica that its disk is filling up. The replica itself must refuse to delete what is not uploaded.
    fn delete_uploaded(&mut self, id: TopicPartition) {
        let node = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let Some(hosted) = self.published(node, id) else {
            return;
        };

        let segments = hosted.reader.segments(None);
        let bases = segments.iter().skip(1).map(|segment| segment.base);
        let ends: Vec<Offset> = bases.chain([hosted.view.log_end]).collect();
        if let Some(&before) = ends.choose(&mut self.rng) {
            note!(self, Some(id), "node {node} needs the space up to {before}");
            self.deliver_event(node, id, Event::DeleteUploaded { before });
        }
    }

    /// Lets a leader append records that it cannot commit, and fail its uploads, before it is replaced.
    fn begin_leader_replacement(&mut self, id: TopicPartition) {
        let Some(leader) = self
            .quorum
            .latest()
            .partition(&id)
            .and_then(|registration| registration.leader)
        else {
            return;
        };

        let wait = ms(self.rng.random_range(20..60));
        let until = self.now + wait;
        self.cut_off_until(leader, Some(Traffic::Replication), until);
        self.remote_run().store.available_at = until;
        self.schedule_remote(wait, RemoteEvent::ReplaceLeader(leader));
    }

    pub(super) fn replace_leader(&mut self, node: NodeId) {
        let time = ms(self.rng.random_range(50..150));
        for loop_id in self.loops_of(node) {
            self.block_replica_loop_for(loop_id, time);
        }
        self.fence_live_broker(node);
    }

    /// Lets a follower fall behind, so that it is elected uncleanly when the other replicas are lost.
    fn begin_replica_loss(&mut self, id: TopicPartition) {
        let registration = self.quorum.latest().partition(&id).cloned();
        let Some(registration) = registration.filter(|registration| registration.leader.is_some())
        else {
            return;
        };

        let mut followers: Vec<NodeId> = registration.nodes().collect();
        followers.retain(|node| Some(*node) != registration.leader);
        let survivor = followers
            .choose(&mut self.rng)
            .copied()
            .or(registration.leader);
        let Some(survivor) = survivor else {
            return;
        };

        let now = self.now;
        if now < self.remote_run().next_replica_loss {
            return;
        }

        let wait = ms(self.rng.random_range(10..80));
        self.remote_run().next_replica_loss = now + wait + ms(200);
        if self.rng.random_bool(0.5) {
            // The election then drops a plan whose objects are still on their way.
            self.remote_run().store.slow_until = now + wait;
        }

        if !followers.is_empty() {
            self.kill(survivor);
            self.schedule(wait, SimEvent::Start { node: survivor });
        }
        self.schedule_remote(wait, RemoteEvent::LoseReplicas { id, survivor });
    }

    pub(super) fn lose_replicas(&mut self, id: TopicPartition, survivor: NodeId) {
        let Some(registration) = self.quorum.latest().partition(&id).cloned() else {
            return;
        };

        self.stop_workers_before_loss(id);

        // A new disk also takes the node's other replicas away, so all topics must accept losses.
        let mut topics = self.quorum.latest().topics().values();
        let may_wipe = topics.all(|topic| topic.settings.unclean_leader_election);
        let wipes = may_wipe && self.rng.random_bool(0.2);
        for node in registration.nodes() {
            if wipes {
                self.wipe_disk(node);
            } else if node == survivor {
                continue;
            } else if self.rng.random_bool(0.3) {
                // The old leader stays unaware of its successor for a while.
                let until = self.now + ms(self.rng.random_range(200..400));
                self.cut_off_until(node, None, until);
            } else {
                self.kill(node);
                let downtime = ms(self.rng.random_range(60..300));
                self.schedule(downtime, SimEvent::Start { node });
            }
        }
    }

    /// Sometimes restores a topic that was just deleted, and returns whether it did.
    pub(crate) fn maybe_restore(&mut self, topic: &SimTopic) -> bool {
        let deleted = self.quorum.latest().store().deleted.iter();
        let mut restorable =
            deleted.filter(|((_, id), deleted)| *id == topic.id && deleted.remains.is_restorable);
        let Some((deletion, deleted)) = restorable
            .next()
            .map(|(id, deleted)| (*id, deleted.clone()))
        else {
            return false;
        };

        if self.rng.random_bool(0.2) {
            return false;
        }

        let topic_id = self.next_topic_id();
        let logs = &mut self.remote_run().logs;
        for (number, remote) in (0..).zip(&deleted.remains.logs) {
            let partition = PartitionId::new(number);
            let mut log = logs
                .remove(&TopicPartition::new(topic.id, partition))
                .unwrap_or_default();
            log.truncate(remote.end());
            log.start = log.start.min(remote.start);
            log.checked_epoch = None;
            logs.insert(TopicPartition::new(topic_id, partition), log);
        }

        let seed = self.rng.random();
        let outcome = self.apply_now(Command::RestoreTopic(RestoreTopic {
            deletion,
            name: topic.name.clone(),
            topic_id,
            seed,
            tenant: Tenant::Privileged,
        }));
        if matches!(outcome, Outcome::Refused(_)) {
            return false;
        }

        self.counts.remote.restores += 1;
        self.add_topic(&topic.name, topic_id, topic.plan.clone());
        true
    }
}
