//! Starts the link and its source, and lets the operator do what `quorate link` does.

use std::sync::Arc;
use std::time::Duration;

use quorate_link::{Promotion, SyncRequest};
use quorate_metadata::{
    COPIED_SETTINGS, Command, Handover, LinkChange, LinkSettings, MetadataImage, Mirror,
    MirrorState, MirrorVersion, OffsetCommit, OffsetToCommit, ResumedMirror,
};
use quorate_types::{LeaderEpoch, NodeId, Offset, TopicId, TopicPartition};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use crate::cluster::quorum::Delivery;
use crate::environment::clock::{ms, us};
use crate::links::plan::Operation;
use crate::links::source::cluster::{CLUSTER_ID, address_of};
use crate::links::source::history::source_topic_id;
use crate::trace::note;
use crate::world::World;

/// The time in which a planned promotion must see no new records, by the link's clock.
const QUIET_TIME: Duration = Duration::from_secs(5);

fn version_of(topic_id: TopicId, mirror: &Mirror) -> MirrorVersion {
    MirrorVersion {
        topic_id,
        state_index: mirror.state_index,
    }
}

/// The handovers of a topic's partitions, once all have been reported.
fn handovers(image: &MetadataImage, topic_id: TopicId) -> Option<Vec<Handover>> {
    let partitions = image.links().partitions_of(topic_id);
    partitions
        .map(|(_, partition)| partition.handover)
        .collect()
}

impl World {
    pub(crate) fn start_link(&mut self) {
        let Some(run) = &self.link else {
            return;
        };
        note!(self, None, "{:?}", run.plan);
        let link = run.name.clone();
        self.link_source().start();

        let settings = self.draw_link_settings();
        self.alter_links_now(LinkChange::Create { link, settings });
        self.application_turn();
        self.schedule_for_link(ms(10), None, Self::source_fault_turn);
        self.schedule_for_link(ms(30), None, Self::link_operator_turn);
    }

    fn draw_link_settings(&mut self) -> LinkSettings {
        let topic = self.plan.topics[0].clone();
        let settings = topic.settings().into_iter();
        let local_settings = settings.filter(|(key, _)| !COPIED_SETTINGS.contains(key));
        let rng = &mut self.link_run().rng;
        let bootstrap = (1..=3).map(NodeId::new).map(address_of);
        let bootstrap_count = rng.random_range(1..=3);

        LinkSettings {
            bootstrap: bootstrap.sample(rng, bootstrap_count),
            source_cluster_id: CLUSTER_ID.to_owned(),
            requires_tls: false,
            topics: vec![".*".to_owned()],
            exclude: Vec::new(),
            groups: vec![".*".to_owned()],
            replication_factor: topic.replication_factor,
            topic_config: local_settings
                .map(|(key, value)| (key.to_owned(), value))
                .collect(),
            max_rate: rng.random_bool(0.1).then_some(500),
            registry: None,
        }
    }

    fn alter_links_now(&mut self, change: LinkChange) {
        self.apply_now(Command::AlterLinks(Box::new(change)));
    }

    fn alter_links_soon(&mut self, change: LinkChange) {
        let delivery = Delivery::draw(&mut self.link_run().rng, 0.2);
        self.propose_as_operator(Command::AlterLinks(Box::new(change)), delivery);
    }

    /// Lets the source do something, and adds what it has done to the trace.
    fn source_turn(&mut self, max_gap: Duration, next_turn: fn(&mut Self)) {
        let run = self.link_run();
        let wait = run.rng.random_range(us(200)..max_gap);
        for line in std::mem::take(&mut run.source.notes) {
            note!(self, None, "source: {line}");
        }
        self.schedule_for_link(wait, None, next_turn);
    }

    fn application_turn(&mut self) {
        if !self.is_converging {
            self.link_source().run_applications();
            self.source_turn(ms(7), Self::application_turn);
        }
    }

    fn source_fault_turn(&mut self) {
        if !self.is_converging {
            self.link_source().inject_fault();
            let max_gap = self.link_run().plan.max_fault_gap;
            self.source_turn(max_gap, Self::source_fault_turn);
        }
    }

    fn link_operator_turn(&mut self) {
        let image = Arc::clone(self.quorum.latest());
        if self.is_converging || image.links().all().next().is_none() {
            return;
        }

        let run = self.link_run();
        let link = run.name.clone();
        let wait = run.rng.random_range(ms(1)..run.plan.max_operation_gap);
        let operation = run.plan.operations.choose(&mut run.rng).copied();
        self.schedule_for_link(wait, None, Self::link_operator_turn);
        self.resume_closed_topics(&image);

        match operation.unwrap_or(Operation::Sync) {
            Operation::Sync => self.request_sync(None),
            Operation::MoveGroup => self.move_group(&image),
            Operation::Promote => self.promote(&image),
            Operation::ForcePromotion => self.force_promotion(&image),
            Operation::Repair => self.repair_mirror(&image),
            Operation::Reverse => self.close_topic(&image),
            Operation::AlterLink => {
                let settings = self.draw_link_settings();
                self.alter_links_soon(LinkChange::Alter { link, settings });
            }
            Operation::DeleteLink if image.links().mirrors_of(&link).next().is_some() => {
                self.alter_links_soon(LinkChange::Delete { link });
            }
            Operation::DeleteLink => {}
        }
    }

    fn choose_mirror(
        &mut self,
        image: &MetadataImage,
        condition: impl Fn(TopicId, &Mirror) -> bool,
    ) -> Option<MirrorVersion> {
        let run = self.link_run();
        let mirrors = image.links().mirrors_of(&run.name);
        let candidates = mirrors.filter(|(id, mirror)| condition(*id, mirror));
        let (id, mirror) = candidates.choose(&mut run.rng)?;
        Some(version_of(id, mirror))
    }

    /// Sends a request to a node that believes that it is the coordinator.
    fn request_sync(&mut self, promotion: Option<Promotion>) {
        let image = Arc::clone(self.quorum.latest());
        let run = self.link_run();
        let processes = run.processes.iter();
        let coordinators = processes.filter(|(_, tasks)| tasks.coordinator.is_some());
        let Some(node) = coordinators.map(|(node, _)| *node).choose(&mut run.rng) else {
            return;
        };

        let timeout = Duration::from_secs(run.rng.random_range(10..60));
        let id = run
            .oracle
            .add_request(&run.source, &image, promotion.as_ref());
        note!(self, None, "request {id} to node {node}: {promotion:?}");
        let request = SyncRequest {
            id,
            deadline: self.link_clock(node) + timeout,
            promotion,
        };

        if let Some(tasks) = self.link_run().processes.get_mut(&node) {
            tasks.channel.requests.lock().push(request);
            if let Some(pause) = tasks.pause.take() {
                self.reply_to_link(Duration::ZERO, pause, ());
            }
        }
    }

    /// Lets a client of this cluster commit an offset for one of the source's groups, which may still run there.
    fn move_group(&mut self, image: &MetadataImage) {
        let run = self.link_run();
        let group = run.source.choose_group();
        let Some(partition) = image.partitions().keys().choose(&mut run.rng).copied() else {
            return;
        };

        let commit = OffsetCommit {
            coordinator_epoch: image.coordinator(&group).epoch,
            group,
            committer: None,
            offsets: vec![OffsetToCommit {
                partition,
                offset: Some(Offset::ZERO.into()),
                leader_epoch: None,
                metadata: String::new(),
            }],
            arrival_order: None,
            claim: None,
        };
        let commits = vec![commit];
        self.propose_as_operator(Command::CommitOffsets { commits }, Delivery::Prompt);
    }

    /// Asks for a planned promotion, usually after the topic's producers have stopped.
    fn promote(&mut self, image: &MetadataImage) {
        let is_copying = |_, mirror: &Mirror| mirror.state == MirrorState::Copying;
        let Some(mirror) = self.choose_mirror(image, is_copying) else {
            return;
        };

        let run = self.link_run();
        if let Some(topic) = image.topic(mirror.topic_id)
            && run.rng.random_bool(0.8)
        {
            run.source.stop_producers(&topic.name);
        }
        let quiet_time = QUIET_TIME * run.rng.random_range(0..=1);
        self.request_sync(Some(Promotion {
            mirrors: vec![mirror],
            quiet_time,
        }));
    }

    fn force_promotion(&mut self, image: &MetadataImage) {
        if let Some(mirror) = self.choose_mirror(image, |_, mirror| !mirror.state.is_promoted()) {
            let mirrors = vec![mirror];
            self.alter_links_soon(LinkChange::ForcePromotion { mirrors });
        }
    }

    /// Sometimes forces a promotion at the worst time for a copy that is appended after `wait`: just before it, or just after
    /// it and together with a change of the leader.
    pub(super) fn maybe_interrupt_copy(&mut self, id: TopicPartition, wait: Duration) {
        let is_converging = self.is_converging;
        let run = self.link_run();
        let is_slow = wait > ms(3);
        if is_converging
            || !run.plan.operations.contains(&Operation::ForcePromotion)
            || !run.rng.random_bool(if is_slow { 0.25 } else { 0.04 })
        {
            return;
        }

        let delay = if is_slow {
            Duration::ZERO
        } else {
            wait + us(run.rng.random_range(0..300))
        };
        self.schedule_for_link(delay, None, move |world| {
            let image = Arc::clone(world.quorum.latest());
            let leader = image
                .partition(&id)
                .and_then(|registration| registration.leader);
            if let Some(broker) = leader.and_then(|node| image.broker(node))
                && !is_slow
            {
                world.apply_now(Command::FenceBroker {
                    node: broker.node,
                    epoch: broker.epoch,
                    cause: "by mistake".to_owned(),
                });
            }

            let mirror = image.links().mirror(id.topic_id);
            let mirrors = Vec::from_iter(mirror.map(|mirror| version_of(id.topic_id, mirror)));
            world.alter_links_now(LinkChange::ForcePromotion { mirrors });
        });
    }

    fn repair_mirror(&mut self, image: &MetadataImage) {
        let has_failed = |id, mirror: &Mirror| {
            let mut partitions = image.links().partitions_of(id);
            mirror.state == MirrorState::Copying && partitions.any(|(_, it)| it.failure.is_some())
        };
        let Some(mirror) = self.choose_mirror(image, has_failed) else {
            return;
        };

        if self.link_run().rng.random_bool(0.5) {
            let mirrors = vec![mirror];
            self.alter_links_soon(LinkChange::Retry { mirrors });
        } else {
            self.counts.topics_deleted += 1;
            let topic_id = mirror.topic_id;
            self.apply_now(Command::DeleteTopic { topic_id });
        }
    }

    /// The first step of `link reverse`, for a topic to which clients write.
    fn close_topic(&mut self, image: &MetadataImage) {
        let is_writable = |id: &&TopicId| match image.links().mirror(**id) {
            Some(mirror) => mirror.state.is_promoted() && handovers(image, **id).is_some(),
            None => true,
        };
        let run = self.link_run();
        let topics = image.topics().keys().filter(is_writable);
        let Some(topic) = topics.choose(&mut run.rng).and_then(|id| image.topic(*id)) else {
            return;
        };

        let compacts = topic.settings.cleanup.compacts;
        let counterpart = run.source.add_unlisted_topic(&topic.name, compacts);
        run.counterparts.insert(topic.id, counterpart);
        let change = LinkChange::Close {
            link: run.name.clone(),
            topics: vec![(topic.id, source_topic_id(counterpart))],
        };
        self.alter_links_now(change);
    }

    /// The other steps of `link reverse`. The source acts as if it had copied the closed topic, and had then promoted it.
    fn resume_closed_topics(&mut self, image: &MetadataImage) {
        let link = self.link_run().name.clone();
        let mirrors = image.links().mirrors_of(&link);
        for (id, mirror) in mirrors.filter(|(_, mirror)| mirror.state == MirrorState::Closed) {
            let run = self.link_run();
            let Some(mut handovers) = handovers(image, id) else {
                continue;
            };
            let Some(counterpart) = run.counterparts.remove(&id) else {
                continue;
            };

            let ends: Vec<u64> = handovers.iter().map(|it| it.end.get()).collect();
            run.source.take_over(counterpart, &ends);
            for handover in &mut handovers {
                handover.last_epoch = (handover.end > Offset::ZERO).then_some(LeaderEpoch::ZERO);
            }
            let groups = vec![run.source.choose_group()];

            let mirror = version_of(id, mirror);
            let mirrors = vec![ResumedMirror { mirror, handovers }];
            self.alter_links_soon(LinkChange::Resume { mirrors });
            let link = link.clone();
            self.alter_links_soon(LinkChange::AdoptGroups { link, groups });
        }
    }
}
