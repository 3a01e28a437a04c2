//! Creates a queue, and fixes its start before its workers join (Q15). The production code decides where that is.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::ACCEPTS_DEAD_LETTERS;
use quorate_metadata::{
    AlterGroup, AlterGroupSettings, Command, CreateTopic, GroupClaim, MemberChange, MemberProfile,
    MemberProtocol, MetadataImage, Outcome, StartQueue, Tenant, TopicStart,
};
use quorate_queue::{
    JobResult, LookupFailure, Source, StartJob, StartPlan, StartStep, partitions_to_start,
};
use quorate_replication::{FetchError, OffsetPosition, TimeLookup};
use quorate_types::{Assignor, MemberId, NodeId, Offset, TopicName, TopicPartition};
use rand::RngExt;

use crate::environment::clock::ms;
use crate::queues::continuation::Continuation;
use crate::queues::plan::{DEAD_LETTER_TOPIC, KeyOrder, queue_id};
use crate::trace::note;
use crate::world::World;

/// How long the first worker waits before it tries to join through another node.
const JOIN_TIMEOUT: Duration = ms(150);

const CLAIM: GroupClaim = GroupClaim {
    tenant: Tenant::Privileged,
    max_groups: 100,
};

/// A node's lookups for a worker that joins.
struct StartSearch {
    node: NodeId,
    image: Arc<MetadataImage>,
    plan: StartPlan,
    topics: Vec<TopicStart>,
    /// The partitions that remain, each with the index of its topic.
    remaining: Vec<(usize, TopicPartition)>,
    /// The results for the last of them.
    results: Vec<Result<Option<Offset>, LookupFailure>>,
}

impl World {
    /// Configures the queue, and lets its workers join a little later.
    pub(crate) fn start_queue(&mut self) {
        let Some(plan) = self.queue.as_ref().map(|run| run.plan) else {
            return;
        };
        note!(self, None, "{plan:?}");

        if plan.has_dead_letters {
            let config = [
                (ACCEPTS_DEAD_LETTERS, "true"),
                ("cleanup.policy", "delete"),
                ("retention.ms", "-1"),
                ("min.insync.replicas", "2"),
                ("unclean.leader.election.enable", "true"),
                ("max.message.bytes", "1048588"),
                ("remote.log.delete.on.disable", "true"),
            ];
            let command = Command::CreateTopic(CreateTopic {
                name: TopicName::new(DEAD_LETTER_TOPIC).expect("the name is valid"),
                topic_id: self.next_topic_id(),
                partitions: 1,
                replication_factor: 3,
                seed: self.rng.random(),
                config: config
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                assignment: Vec::new(),
                tenant: Tenant::Privileged,
            });
            let outcome = self.apply_now(command);
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        }

        self.alter_queue_settings(plan.settings());
        if plan.key_order == KeyOrder::Changing {
            self.change_key_order();
        }
        self.after(plan.join_after, Self::try_to_join);
    }

    fn alter_queue_settings(&mut self, set: BTreeMap<String, String>) {
        let outcome = self.apply_now(Command::AlterGroupSettings(AlterGroupSettings {
            group: queue_id(),
            set,
            unset: Vec::new(),
            claim: CLAIM,
            user: None,
        }));
        assert_eq!(outcome, Outcome::Done, "the settings are valid");
    }

    fn change_key_order(&mut self) {
        if !self.is_converging {
            let value = self.rng.random_bool(0.6).to_string();
            self.alter_queue_settings([("share.key.order".to_owned(), value)].into());
            let wait = ms(self.rng.random_range(5..100));
            self.after(wait, Self::change_key_order);
        }
    }

    /// The names of the topics that the workers subscribe to.
    fn subscription(&mut self) -> BTreeSet<TopicName> {
        let count = if self.queue_run().plan.subscribes {
            self.plan.topics.len()
        } else {
            0
        };
        let names = ["a", "b", "c"][..count].iter();
        names
            .map(|name| TopicName::new(name).expect("the name is valid"))
            .collect()
    }

    fn try_to_join(&mut self) {
        if self.queue_run().oracle.joined_at.is_some() {
            return;
        }
        self.after(JOIN_TIMEOUT, Self::try_to_join);

        let node = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        self.with_fresh_image(node, move |world| {
            let image = world.running_image(node);
            let start = image.group_settings(&queue_id()).queue_start;
            let Ok(plan) = StartPlan::new(start, world.cluster_time(node)) else {
                return;
            };

            let mut topics = Vec::new();
            let mut remaining = Vec::new();
            for (index, name) in world.subscription().into_iter().enumerate() {
                let mut start = TopicStart::unseen(name);
                if let Some(topic) = image.topic_by_name(&start.name) {
                    start.expected = Some((topic.id, topic.partitions));
                    let ids = partitions_to_start(&image, &queue_id(), topic);
                    remaining.extend(ids.into_iter().map(|id| (index, id)));
                }
                topics.push(start);
            }
            world.continue_search(StartSearch {
                node,
                image,
                plan,
                topics,
                remaining,
                results: Vec::new(),
            });
        });
    }

    fn continue_search(&mut self, mut search: StartSearch) {
        let node = search.node;
        let Some(&(index, id)) = search.remaining.last() else {
            let command = Command::StartQueue(StartQueue {
                group: queue_id(),
                claim: CLAIM,
                topics: search.topics,
            });
            return self.propose_then(node, command, |world, outcome| {
                if outcome == Some(Outcome::Done) {
                    world.join_queue();
                }
            });
        };

        let time = self.cluster_time(node);
        match search
            .plan
            .next_step(&search.image, id, time, &search.results)
        {
            // The worker tries to join again.
            Err(_) => {}
            Ok(StartStep::LookUp(position)) => self.ask_leader(search, id, position),
            Ok(StartStep::Done(start)) => {
                search.topics[index].partitions.push(start);
                search.remaining.pop();
                search.results.clear();
                self.continue_search(search);
            }
        }
    }

    /// Asks a partition's leader for an offset, once, and continues the search.
    fn ask_leader(
        &mut self,
        mut search: StartSearch,
        id: TopicPartition,
        position: OffsetPosition,
    ) {
        let node = search.node;
        let image = self.running_image(node);
        let Some(registration) = image.partition(&id) else {
            search.results.push(Ok(None));
            return self.continue_search(search);
        };
        let epoch = registration.leader_epoch;
        let Some(leader) = registration.leader else {
            search.results.push(Err(LookupFailure::NoLeader(epoch)));
            return self.continue_search(search);
        };

        let source = Source {
            partition: id,
            leader_epoch: epoch,
            isolation: image.group_settings(&queue_id()).isolation,
        };
        let response = Rc::new(Cell::new(None));
        let slot = Rc::clone(&response);
        if self.can_call(node, leader) {
            let respond = move |_: &mut Self, result| slot.set(Some(result));
            self.list_offset(leader, source, position, Continuation::new(respond));
        }
        // The wait is short, so that some lookups fail.
        let wait = ms(self.rng.random_range(1..12));
        self.after_on(node, wait, move |world| {
            search.results.push(match response.take() {
                Some(Ok(offset)) => Ok(offset),
                Some(Err(FetchError::OffsetNotAvailable)) => {
                    Err(LookupFailure::NotAvailable(epoch))
                }
                _ => Err(LookupFailure::Unanswered(epoch)),
            });
            world.continue_search(search);
        });
    }

    fn list_offset(
        &mut self,
        node: NodeId,
        source: Source,
        position: OffsetPosition,
        then: Continuation<Result<Option<Offset>, FetchError>>,
    ) {
        self.soon_on(node, move |world| {
            let Some(replica) = world.published(node, source.partition) else {
                return then.run(world, Err(FetchError::NotLeader));
            };
            let view = replica.view;
            if let Err(error) = view.check_leading(Some(source.leader_epoch)) {
                return then.run(world, Err(error));
            }

            let isolation = source.isolation;
            let listed = move |record| Ok(view.listed(position, isolation, record)?.offset);
            let failure = || FetchError::Storage("the lookup has failed".to_owned());
            match TimeLookup::new(view, &replica.reader, position, isolation) {
                None => then.run(world, listed(None)),
                Some(_) if view.remote_end.is_some() => {
                    world.look_up_then(
                        node,
                        source.partition,
                        position,
                        isolation,
                        move |world, lookup| {
                            let lookup = lookup.ok_or_else(failure);
                            then.run(world, lookup.and_then(|lookup| listed(lookup.result)));
                        },
                    );
                }
                Some(lookup) => {
                    let record = lookup.run().unwrap_or_else(|_| Err(failure()));
                    then.run(world, record.and_then(listed));
                }
            }
        });
    }

    pub(super) fn find_start(&mut self, node: NodeId, job: StartJob) {
        let source = job.source;
        let search = move |world: &mut Self, end: Result<Option<Offset>, FetchError>| {
            let position = OffsetPosition::Timestamp(job.time);
            let finish = move |world: &mut Self, first: Result<Option<Offset>, FetchError>| {
                let result =
                    end.and_then(|end| first?.or(end).ok_or(FetchError::OffsetNotAvailable));
                world.end_queue_job(node, JobResult::Start(job, result));
            };
            world.list_offset(node, source, position, Continuation::new(finish));
        };
        self.list_offset(
            node,
            source,
            OffsetPosition::Latest,
            Continuation::new(search),
        );
    }

    /// Adds members to the group, and starts the workers. Leaders do not check which members they are (Q1).
    fn join_queue(&mut self) {
        let now = self.now;
        if self.queue_run().oracle.joined_at.is_some() {
            return;
        }

        let profile = MemberProfile {
            instance: None,
            client_id: String::new(),
            client_host: String::new(),
            topics: self.subscription(),
            session_timeout_ms: 1_000,
            rebalance_timeout_ms: 1_000,
            assignor: Assignor::Uniform,
            protocol: MemberProtocol::Grpc,
            pattern: None,
            is_away: false,
            is_worker: true,
            assignment_checksum: None,
        };
        let members = (0..self.queue_run().plan.workers).map(|number| MemberChange {
            profile: Some(profile.clone()),
            ..MemberChange::of(MemberId::new(&format!("m{number}")).expect("the name is valid"))
        });
        let image = self.quorum.latest();
        let version = image.group(&queue_id()).map(|group| group.version());
        let change = AlterGroup {
            members: members.collect(),
            is_queue: true,
            ..AlterGroup::of(queue_id(), image.coordinator(&queue_id()).epoch, version)
        };

        let outcome = self.apply_now(Command::AlterGroups {
            changes: vec![change],
        });
        if matches!(outcome, Outcome::ItemResults { refused } if refused.is_empty()) {
            self.queue_run().oracle.joined_at = Some(now);
            self.start_workers();
        }
    }
}
