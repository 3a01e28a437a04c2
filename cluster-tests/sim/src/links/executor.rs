//! Starts and polls the fetchers and coordinators, and carries out their calls.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_link::{Coordinator, Fetcher, SourceResult};
use quorate_log::LogStart;
use quorate_metadata::{Command, LinkChange, MirrorState, Outcome};
use quorate_record::MirrorRange;
use quorate_replication::{CopyRange, Event, ProduceError, Produced, RequestId};
use quorate_types::{LeaderEpoch, NodeId, Offset, TopicPartition};
use rand::RngExt;

use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::{ms, true_time, us};
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::links::host::SimLinkHost;
use crate::links::source::cluster::Source;
use crate::links::state::{LinkProcess, LinkRun};
use crate::links::task::{LinkChannel, LinkEvent, LinkReply, LinkTask, NodeView, ProcessId};
use crate::queues::continuation::Continuation;
use crate::trace::note;
use crate::world::World;

/// A sleep lasts at least this long, because the link's polls would otherwise be most events of a run.
const MIN_SLEEP: Duration = us(1_500);
/// A broker holds a fetch without records at least this long, for the same reason.
const MIN_FETCH_WAIT: Duration = ms(4);

/// Calls a coordinator as a node does.
async fn coordinate(mut coordinator: Coordinator, channel: Arc<LinkChannel>) {
    loop {
        for request in std::mem::take(&mut *channel.requests.lock()) {
            coordinator.submit(request);
        }

        let pause = coordinator.step().await;
        let responses = coordinator.take_responses();
        let begin = move |world: &mut World, reply: LinkReply<()>| {
            for (id, result) in responses {
                world.on_sync_response(id, &result);
            }
            world.pause_coordinator(pause, reply);
        };
        channel.call(begin).await;
    }
}

impl World {
    pub(crate) fn link_run(&mut self) -> &mut LinkRun {
        self.link.as_mut().expect("the run has a link")
    }

    /// The source, with its clock set.
    pub(super) fn link_source(&mut self) -> &mut Source {
        let now = true_time(self.now);
        let source = &mut self.link_run().source;
        source.time_ms = now.millis();
        source
    }

    /// Schedules work. That of a process is deferred while the process is paused, and dropped when it ends.
    pub(super) fn schedule_for_link(
        &mut self,
        wait: Duration,
        process: Option<ProcessId>,
        work: impl FnOnce(&mut Self) + 'static,
    ) {
        let work = Continuation::new(|world: &mut Self, ()| work(world));
        self.schedule(wait, SimEvent::Link(LinkEvent { process, work }));
    }

    pub(super) fn reply_to_link<T: 'static>(
        &mut self,
        wait: Duration,
        reply: LinkReply<T>,
        value: T,
    ) {
        let process = reply.process;
        self.schedule_for_link(wait, Some(process), move |world| {
            if reply.send(value) {
                world.poll_link(process.0);
            }
        });
    }

    /// The time by the clock of the link's tasks on a node.
    pub(super) fn link_clock(&mut self, node: NodeId) -> Duration {
        self.clock_of(node) * self.link_run().plan.speedup
    }

    /// Starts and stops the tasks of a process that has a new image.
    pub(crate) fn update_link_tasks(&mut self, node: NodeId) {
        let (Some(run), Some(process)) = (&mut self.link, &self.nodes[&node].process) else {
            return;
        };
        let image = &self.quorum.images[process.image];
        let Some(link) = image.links().get(&run.name) else {
            run.processes.remove(&node);
            return;
        };

        let tasks = run.processes.entry(node).or_insert_with(|| {
            let view = NodeView {
                now: Duration::ZERO,
                time: true_time(self.now),
                image: Arc::clone(image),
                replicas: BTreeMap::new(),
            };
            LinkProcess {
                channel: Arc::new(LinkChannel::new((node, process.process_id), view)),
                fetcher: None,
                coordinator: None,
                pause: None,
                outcomes: Vec::new(),
            }
        });
        let host = Arc::new(SimLinkHost {
            channel: Arc::clone(&tasks.channel),
            last_topic_number: Arc::clone(&run.last_topic_number),
        });
        tasks.fetcher.get_or_insert_with(|| {
            let fetcher = Fetcher::new(host.clone(), link);
            LinkTask::new(async move { match fetcher.run().await {} })
        });

        let shard = image.link_coordinator(&run.name);
        let epoch = (shard.coordinator == Some(node)).then_some(shard.epoch);
        if epoch != tasks.coordinator.as_ref().map(|(epoch, _)| *epoch) {
            tasks.channel.requests.lock().clear();
            tasks.coordinator = epoch.map(|epoch| {
                let coordinator = Coordinator::new(host, link, epoch);
                let future = coordinate(coordinator, Arc::clone(&tasks.channel));
                (epoch, LinkTask::new(future))
            });
        }

        let is_shown = |(index, ..): &mut (usize, _, _)| *index <= process.image;
        for (_, reply, outcome) in tasks.outcomes.extract_if(.., is_shown) {
            reply.send(Some(outcome));
        }
        self.poll_link(node);
    }

    fn poll_link(&mut self, node: NodeId) {
        let now = self.link_clock(node);
        let (Some(run), Some(process)) = (&mut self.link, &self.nodes[&node].process) else {
            return;
        };
        let Some(tasks) = run.processes.get_mut(&node) else {
            return;
        };

        let mut view = tasks.channel.view.lock();
        view.now = now;
        view.time = true_time(self.now);
        view.image = Arc::clone(&self.quorum.images[process.image]);
        view.replicas
            .retain(|id, _| process.replicas.contains_key(id));
        for (id, replica) in &process.replicas {
            view.replicas.insert(*id, replica.view);
        }
        drop(view);

        let coordinator = tasks.coordinator.iter_mut().map(|(_, task)| task);
        coordinator
            .chain(&mut tasks.fetcher)
            .for_each(LinkTask::run);
        for call in tasks.channel.take_calls() {
            call(self);
        }
    }

    pub(super) fn sleep_for_link(&mut self, duration: Duration, reply: LinkReply<()>) {
        let run = self.link_run();
        let wait = (duration / run.plan.speedup).max(MIN_SLEEP);
        // A sleep must not end early on a node whose clock is slow.
        let wait = wait.mul_f64(run.rng.random_range(1.07..1.3));
        self.reply_to_link(wait, reply, ());
    }

    /// Lets a coordinator sleep until its next step is due, or until it gets a request.
    fn pause_coordinator(&mut self, pause: Duration, reply: LinkReply<()>) {
        let Some(tasks) = self.link_run().processes.get_mut(&reply.process.0) else {
            return;
        };
        let has_requests = !tasks.channel.requests.lock().is_empty();
        tasks.pause = Some(reply.clone());
        self.sleep_for_link(pause * u32::from(!has_requests), reply);
    }

    /// Sends a request to the source, where it waits for `hold` by the link's clock.
    pub(super) fn ask_source<T: 'static>(
        &mut self,
        hold: Duration,
        reply: LinkReply<SourceResult<T>>,
        handle: impl FnOnce(&mut Source) -> SourceResult<T> + 'static,
    ) {
        let mut wait = self.draw_stream_delay() / 3;
        if !hold.is_zero() {
            wait += (hold / self.link_run().plan.speedup).max(MIN_FETCH_WAIT);
        }

        self.schedule_for_link(wait, None, |world| {
            let response = handle(world.link_source());
            let wait = world.draw_stream_delay() / 3;
            world.reply_to_link(wait, reply, response);
        });
    }

    pub(super) fn propose_for_link(
        &mut self,
        change: LinkChange,
        reply: LinkReply<Option<Outcome>>,
    ) {
        let node = reply.process.0;
        let then = Continuation::new(move |world: &mut Self, outcome: Option<Outcome>| {
            let index = world.quorum.index();
            let has_image = world.process(node).is_some_and(|it| it.image >= index);
            match (outcome, world.link_run().processes.get_mut(&node)) {
                (Some(outcome), Some(tasks)) if !has_image => {
                    tasks.outcomes.push((index, reply, outcome));
                }
                (outcome, _) => world.reply_to_link(Duration::ZERO, reply, outcome),
            }
        });

        let command = Command::AlterLinks(Box::new(change));
        self.propose(node, ProposalPurpose::Continue(then), None, command);
    }

    pub(super) fn append_copy(
        &mut self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        range: MirrorRange,
        reply: LinkReply<Result<(), ProduceError>>,
    ) {
        self.clients.next_request += 1;
        let id = RequestId(self.clients.next_request);
        let process = reply.process;
        self.link_run().appends.insert(id, reply);

        // An append may have to wait for memory.
        let is_slow = !self.is_converging && self.link_run().rng.random_bool(0.05);
        let max_wait_us = if is_slow { 30_000 } else { 200 };
        let wait = us(self.link_run().rng.random_range(0..max_wait_us));
        self.maybe_interrupt_copy(partition, wait);

        self.schedule_for_link(wait, Some(process), move |world| {
            let node = process.0;
            note!(
                world,
                Some(partition),
                "node {node} copies {:?} in epoch {leader_epoch}, source epoch {:?}",
                range.offsets(),
                range.source_epoch()
            );
            let copy = CopyRange {
                id,
                leader_epoch,
                range,
            };
            world.made_progress = true;
            world.deliver_event(node, partition, Event::Copy(copy));
        });
    }

    /// Passes a replica's response to the fetcher that waits for it. Returns `false` if the request was a client's.
    pub(crate) fn copy_answered(
        &mut self,
        id: RequestId,
        result: &Result<Produced, ProduceError>,
    ) -> bool {
        let Some(reply) = self.link.as_mut().and_then(|run| run.appends.remove(&id)) else {
            return false;
        };
        self.reply_to_link(Duration::ZERO, reply, result.clone().map(drop));
        true
    }

    fn answers_calls_of(&self, caller: NodeId, node: NodeId) -> bool {
        self.process(node).is_some_and(|process| !process.is_paused)
            && self
                .network
                .can_connect(caller, node, Traffic::Control, self.now)
    }

    /// Collects the log starts and high watermarks of all nodes that believe that they lead.
    pub(super) fn collect_committed_ranges(
        &mut self,
        reply: LinkReply<BTreeMap<TopicPartition, Range<Offset>>>,
    ) {
        let mut ranges = Vec::new();
        for (node, state) in &self.nodes {
            if let Some(process) = &state.process
                && self.answers_calls_of(reply.process.0, *node)
            {
                let views = process.replicas.iter().map(|(id, it)| (*id, it.view));
                let image = &self.quorum.images[process.image];
                let led = views.filter(|(id, view)| {
                    let epoch = image.partition(id).map(|it| it.leader_epoch);
                    epoch.is_some() && view.check_leading(epoch).is_ok()
                });
                ranges.extend(led.map(|(id, view)| (id, view.log_start..view.high_watermark)));
            }
        }

        // Of several leaders, the one with the highest high watermark counts.
        ranges.sort_by_key(|(_, range)| range.end);
        let wait = self.draw_delay();
        self.reply_to_link(wait, reply, ranges.into_iter().collect());
    }

    pub(super) fn delete_for_link(
        &mut self,
        starts: Vec<(TopicPartition, Offset)>,
        reply: LinkReply<()>,
    ) {
        let caller = reply.process.0;
        for (id, offset) in starts {
            note!(self, Some(id), "the link deletes before {offset}");
            self.check_link_deletion(id, offset);

            let registration = self.quorum.latest().partition(&id);
            if let Some(node) = registration.and_then(|registration| registration.leader)
                && self.answers_calls_of(caller, node)
            {
                let wait = self.draw_stream_delay();
                let process = Some((node, self.process_id(node)));
                self.schedule_for_link(wait, process, move |world| {
                    world.delete_in_mirror(node, id, offset);
                });
            }
        }

        let wait = self.draw_delay();
        self.reply_to_link(wait, reply, ());
    }

    fn delete_in_mirror(&mut self, node: NodeId, id: TopicPartition, offset: Offset) {
        let (Some(process), Some(replica)) = (self.process(node), self.published(node, id)) else {
            return;
        };
        let mirror = self.quorum.images[process.image]
            .links()
            .mirror(id.topic_id);

        if mirror.is_some_and(|mirror| mirror.state == MirrorState::Copying)
            && let Some((epoch, _)) = replica.view.leading
            && offset <= replica.view.high_watermark
            && let Ok(batch) = replica.reader.base_of_batch_at(offset)
        {
            self.counts.link.raised_log_starts += 1;
            let start = LogStart { offset, batch };
            self.deliver_event(node, id, Event::DeleteBefore { epoch, start });
        }
    }
}
