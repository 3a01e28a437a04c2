//! The replica loop: the one thread that owns every hosted replica and its log.
//!
//! In each *turn*, the loop takes a limited number of messages from its mailbox and passes them to the replicas as events.
//! Each affected replica then *settles* once, which means that it decides what follows from all those events together.
//! The loop carries out the resulting actions, publishes the new state to readers, and responds to produce requests.
//!
//! The loop must never wait for a disk (S1), so it only appends to the page cache. The flusher's threads call fsync and
//! report back through the mailbox. Between turns, the loop's thread also drives the replication streams (S25).
//!
//! A *beat* is one heartbeat that covers all partitions on a replication stream. A *view* is the metadata of one
//! partition, taken from the image.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{Damage, DataDirectory, Flusher, OsDir, Saver, SlowDir, TailBudget};
use quorate_metadata::{DamagedReplica, MetadataImage};
use quorate_net::SharedPermit;
use quorate_quorum::QuorumHandle;
use quorate_replication::{
    Action, BeatAnswer, ConfirmedImage, Context, DueBeats, Event, Hosting, NodeCounters, Peer,
    Produce, ProduceError, Produced, RequestId, Settlement, Timing, ToFollower, ToLeader,
    log_options,
};
use quorate_types::{NodeId, TopicPartition};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::Disk;
use crate::calls::ProduceCall;
use crate::clock::{Clock, ControllerContact};
use crate::disk::compaction_turns::CompactionOwner;
use crate::disk::flush_times::FlushTimes;
use crate::disk::repairs::Repairer;
use crate::disk::work::DiskWork;
use crate::error::BrokerError;
use crate::groups::expiries::Expiries;
use crate::metrics::ProduceMetrics;
use crate::progress::Progress;
use crate::quorum::proposals::Proposals;
use crate::quorum::transaction_changes::TransactionChanges;
use crate::replicas::deadlines::Deadlines;
use crate::replicas::deferred_events::{
    DeferredEvents, StreamChange, TICKS_PER_TURN, brings_records, is_view,
};
use crate::replicas::hosted::{HostedReplicas, NewLeader};
use crate::replicas::mailbox::{EndedProposals, Inbox, Mail, Mailbox};
use crate::replicas::slot::{Absence, Slot};
use crate::streams::leader_links::LeaderLinks;
use crate::streams::states::ReplicaLoopStreams;
use crate::totals::TotalCounters;

/// The shortest time between two checks of the deadlines.
const MIN_TICK: Duration = Duration::from_millis(1);

/// The initial delay before retrying a log that could not be opened.
const OPEN_RETRY: Duration = Duration::from_secs(1);

/// The longest sleep. It is short because heartbeats to the controller report how long ago the loop last ran.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A produce request that is waiting for its response, whatever its `acks`.
pub(crate) struct UnansweredProduce {
    pub(crate) reply_tx: oneshot::Sender<Result<Produced, ProduceError>>,
    /// The batch's size and number of records, for the metrics.
    bytes: usize,
    records: u32,
    /// When the replica loop took it from the mailbox, for the metrics.
    started: Duration,
    _permit: SharedPermit,
}

/// Everything that [`ReplicaLoop::recover`] needs.
pub(crate) struct ReplicaLoopParts {
    pub(crate) totals: Arc<TotalCounters>,
    pub(crate) expiries: Arc<Expiries>,
    pub(crate) flush_times: Arc<FlushTimes>,
    pub(crate) me: NodeId,
    pub(crate) timing: Timing,
    pub(crate) directory: Arc<DataDirectory>,
    pub(crate) hosted: HostedReplicas,
    pub(crate) tails: Arc<TailBudget>,
    pub(crate) links: LeaderLinks,
    pub(crate) quorum: QuorumHandle,
    pub(crate) runtime: Handle,
    pub(crate) mailbox: Mailbox,
    pub(crate) clock: Clock,
    pub(crate) contact: ControllerContact,
    pub(crate) progress: Progress,
    pub(crate) transaction_changes: Arc<TransactionChanges>,
    pub(crate) remote_leaders: mpsc::UnboundedSender<NewLeader>,
}

pub(crate) struct ReplicaLoop {
    pub(crate) me: NodeId,
    pub(crate) timing: Timing,
    pub(crate) directory: Arc<DataDirectory>,
    pub(crate) hosted: HostedReplicas,
    pub(crate) tails: Arc<TailBudget>,
    pub(crate) links: LeaderLinks,
    pub(crate) flusher: Flusher<SlowDir<OsDir>>,
    pub(crate) saver: Saver<Disk>,
    pub(crate) proposals: Proposals,
    pub(crate) clock: Clock,
    pub(crate) contact: ControllerContact,
    /// The newest image, and the time of the last contact with the controller, as of which that image was current (R21).
    confirmed_image: Option<(Arc<MetadataImage>, Duration)>,
    pub(crate) progress: Progress,
    pub(crate) hosting: Hosting,
    pub(crate) slots: BTreeMap<TopicPartition, Slot>,
    pub(crate) streams: ReplicaLoopStreams,
    /// Responses to the leaders' beats. They are held back until the replicas have sent their pending acknowledgments.
    pub(crate) beat_answers: Vec<(NodeId, BeatAnswer)>,
    deadlines: Deadlines,
    pub(crate) unanswered: BTreeMap<RequestId, UnansweredProduce>,
    /// Produce responses. They are sent after the state is published, so that acknowledged records are readable.
    pub(crate) answers: Vec<(RequestId, Result<Produced, ProduceError>)>,
    next_request: u64,
    metrics: ProduceMetrics,
    pub(crate) counters: Arc<NodeCounters>,
    /// Replicas that have handled events since the last [`Self::publish`].
    pub(crate) touched_replicas: BTreeSet<TopicPartition>,
    /// Replicas that have handled events but have not settled yet.
    unsettled: BTreeSet<TopicPartition>,
    /// The total size of the batches in those events.
    pub(crate) unsettled_bytes: usize,
    actions: Vec<Action<Disk>>,
    /// Leaders whose link broke during a send. The local replicas are notified at the end of the turn.
    pub(crate) broken_links: BTreeSet<NodeId>,
    /// The directories of logs that recovery found damaged, kept until the registration has reported them.
    pub(crate) damaged: Vec<String>,
    pub(crate) disk_work: DiskWork,
    pub(crate) deferred: DeferredEvents,
    /// Replicas that are lent to another thread, or whose logs another thread is opening or deleting.
    pub(crate) absent: BTreeMap<TopicPartition, Absence>,
    pub(crate) mailbox: Mailbox,
    quorum: QuorumHandle,
    expiries: Arc<Expiries>,
    transaction_changes: Arc<TransactionChanges>,
    /// Starts the tasks of remote logs. The receiver only spawns them, so the channel cannot fill up.
    remote_leaders: mpsc::UnboundedSender<NewLeader>,
    /// The next report of the transactions whose markers this node has written and committed (TX-11). This is unrelated
    /// to the settling of replicas.
    pub(crate) settlement: Option<Settlement>,
    /// When `settlement` was started.
    pub(crate) settlement_started_at: Duration,
}

impl ReplicaLoop {
    /// Opens every partition in the data directory. Also returns the damaged replicas, for the registration
    /// (R9).
    pub(crate) fn recover(
        parts: ReplicaLoopParts,
    ) -> Result<(Self, Vec<DamagedReplica>), BrokerError> {
        let completions = parts.mailbox.clone();
        let flusher = Flusher::start(parts.directory.dir(), move |flushes, duration| {
            parts.flush_times.add(parts.clock.now(), duration);
            completions.notify(Mail::Flushed(flushes));
        })?;
        let proposals = Proposals::new(
            parts.quorum.clone(),
            parts.runtime.clone(),
            parts.mailbox.clone(),
        );
        let repairer = Repairer {
            me: parts.me,
            transport: parts.links.transport(),
            quorum: parts.quorum.clone(),
            runtime: parts.runtime,
        };

        let mut replica_loop = Self {
            me: parts.me,
            timing: parts.timing,
            directory: parts.directory,
            hosted: parts.hosted,
            tails: parts.tails,
            links: parts.links,
            flusher,
            saver: Saver::start()?,
            proposals,
            clock: parts.clock,
            contact: parts.contact,
            confirmed_image: None,
            progress: parts.progress,
            hosting: Hosting::new(parts.me, OPEN_RETRY),
            slots: BTreeMap::new(),
            streams: ReplicaLoopStreams::new(
                &parts.timing,
                parts.quorum.clone(),
                parts.clock.now(),
            ),
            beat_answers: Vec::new(),
            deadlines: Deadlines::default(),
            unanswered: BTreeMap::new(),
            answers: Vec::new(),
            next_request: 0,
            metrics: ProduceMetrics::new(parts.totals),
            counters: NodeCounters::new(1),
            touched_replicas: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            unsettled_bytes: 0,
            actions: Vec::new(),
            broken_links: BTreeSet::new(),
            damaged: Vec::new(),
            disk_work: DiskWork::new(parts.mailbox.clone(), repairer),
            deferred: DeferredEvents::default(),
            absent: BTreeMap::new(),
            mailbox: parts.mailbox,
            quorum: parts.quorum,
            expiries: parts.expiries,
            transaction_changes: parts.transaction_changes,
            remote_leaders: parts.remote_leaders,
            settlement: None,
            settlement_started_at: Duration::ZERO,
        };

        let damaged = replica_loop.open_existing()?;
        Ok((replica_loop, damaged))
    }

    /// Runs until [`Mail::Stop`] arrives or every [`Mailbox`] is dropped.
    pub(crate) async fn run(mut self, mut inbox: Inbox) {
        let mut mail = Vec::new();
        let mut last_tick = self.clock.now();
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            self.progress.record();
            // Resetting the timer in every turn would cost more than an occasional early wakeup.
            let wakes_at = Instant::now() + self.time_to_sleep(last_tick);
            if timer.is_elapsed() || wakes_at + MIN_TICK / 2 < timer.deadline() {
                timer.as_mut().reset(wakes_at);
            }

            if !inbox.requests.is_empty() || !inbox.notices.is_empty() {
                // Let the streams send what the previous turn has queued.
                tokio::task::yield_now().await;
            }

            let first = tokio::select! {
                biased;
                notice = inbox.notices.recv() => match notice {
                    Some(notice) => Some(notice),
                    None => return,
                },
                request = inbox.requests.recv() => match request {
                    Some(request) => Some(request),
                    None => return,
                },
                () = &mut timer => None,
            };
            mail.extend(first);
            inbox.take_mail_for_turn(&mut mail);

            let mut batch = mail.drain(..);
            while let Some(mail) = batch.next() {
                if let Mail::Stop(reply) = mail {
                    self.disk_work.stop_compaction();
                    let remaining = self.finish_disk_work(batch, &mut inbox).await;
                    self.settle();
                    // Let the streams send their last messages.
                    tokio::task::yield_now().await;
                    let _gone = reply.send(self.stop(remaining, &mut inbox));
                    return;
                }
                self.on_mail(mail);
            }
            drop(batch);

            self.pass_deferred_events();
            self.settle();
            self.flusher.submit();
            self.answer_beats();

            // Check the deadlines in every turn, because the timer never fires while mail keeps arriving.
            let now = self.clock.now();
            self.streams.note_awake(now);
            if now.saturating_sub(last_tick) >= MIN_TICK {
                last_tick = now;
                self.tick(now);
            }

            self.close_broken_links();
            self.flusher.submit();
            self.proposals.send_isr_changes();
            self.publish();
            self.send_answers();
        }
    }

    fn on_mail(&mut self, mail: Mail) {
        match mail {
            Mail::Image(image) => self.on_image(image),
            Mail::Inspect(inspection) => self.inspect(inspection),
            Mail::Registered(epoch) => {
                self.clear_damage_markers();
                self.change_hosting(|hosting, now, out| hosting.on_registered(epoch, now, out));
            }
            Mail::Produce {
                call,
                deadline,
                reply_tx,
                permit,
                sent,
            } => {
                let now = self.clock.now();
                self.metrics.record_queue_time(now.saturating_sub(sent));
                let unanswered = UnansweredProduce {
                    reply_tx,
                    bytes: call.batch.size(),
                    records: call.batch.header().record_count,
                    started: now,
                    _permit: permit,
                };
                self.on_produce(call, deadline, unanswered);
            }
            Mail::FollowerStreamOpened { stream, outgoing } => {
                self.streams.followers.insert(stream, outgoing);
                self.streams.beats.on_opened(Peer::Follower(stream));
            }
            Mail::FollowerStreamClosed { stream } => {
                // The stream's beats are kept until the idle replicas have been notified too.
                self.on_stream_change(StreamChange::FollowerClosed(stream));
                self.streams.followers.remove(&stream);
            }
            Mail::FromFollower {
                stream,
                from,
                message,
            } => {
                // The notice that a stream has closed can overtake its last messages, which must then be ignored.
                if self.streams.followers.contains_key(&stream) {
                    self.on_follower_message(stream, from, message);
                }
            }
            Mail::FollowerStreamWritable { stream } => self.on_stream_writable(stream),
            Mail::LeaderStreamOpened {
                leader,
                link,
                outgoing,
            } => {
                if self.links.on_opened(leader, link, outgoing) {
                    self.streams.beats.on_opened(Peer::Leader(leader));
                    self.on_stream_change(StreamChange::LeaderOpened(leader));
                }
            }
            Mail::LeaderStreamClosed { leader, link } => {
                if self.links.on_closed(leader, link) {
                    self.on_leader_stream_closed(leader);
                }
            }
            Mail::FromLeader {
                from,
                link,
                message,
            } => {
                if self.links.is_current(from, link) {
                    self.on_leader_message(from, message);
                }
            }
            Mail::Unreadable { partition, damage } => self.on_unreadable(partition, damage),
            Mail::DeleteBefore {
                partition,
                epoch,
                start,
            } => self.step(partition, Event::DeleteBefore { epoch, start }),
            Mail::DeleteUploaded { partition, before } => {
                self.step(partition, Event::DeleteUploaded { before });
            }
            Mail::Flushed(flushes) => {
                for (partition, flush) in flushes {
                    self.feed(partition, Event::Flushed(flush));
                }
            }
            Mail::Read(partition, read) => self.feed(partition, Event::Read(read)),
            Mail::Compacted(partition, log, result) => {
                self.feed(partition, Event::Compacted { log, result })
            }
            Mail::Repaired(partition, log, result) => {
                self.step(partition, Event::Repaired { log, result })
            }
            Mail::DiskWorkDone(work) => self.on_disk_work_done(work),
            Mail::Opened(logs) => self.on_opened(logs),
            Mail::Deleted(ids) => self.end_absence(&ids, |hosting, now, out| {
                hosting.on_deleted(&ids, now, out);
            }),
            Mail::ProposalsEnded(proposals) => self.on_proposals_ended(proposals),
            Mail::Stop(_) => unreachable!("the loop handles Stop itself"),
        }
    }

    fn on_proposals_ended(&mut self, proposals: EndedProposals) {
        self.proposals.on_ended(&proposals);
        for (partition, id, result) in proposals.results {
            self.hosting.on_proposal_ended(&partition, id, &result);
            self.step(partition, Event::ProposalEnded { id, result });
        }
    }

    pub(crate) fn on_produce(
        &mut self,
        call: ProduceCall,
        deadline: Duration,
        unanswered: UnansweredProduce,
    ) {
        // A transactional batch must be checked against the newest image, which may still be in the mailbox (TX-4).
        if call.batch.header().is_transactional {
            self.on_image(self.quorum.image());
        }

        let partition = call.partition;
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.unanswered.insert(id, unanswered);

        self.unsettled_bytes += call.batch.size();

        let produce = Produce {
            id,
            batch: call.batch,
            acks: call.acks,
            deadline,
            current_epoch: call.current_epoch,
            first_sequence: call.first_sequence,
            expected_end: call.expected_end,
            size_limit: call.size_limit,
        };
        self.feed(partition, Event::Produce(produce));
    }

    /// Passes an event to a replica and settles it immediately. Use this for infrequent events.
    pub(crate) fn step(&mut self, partition: TopicPartition, event: Event) {
        self.unsettled.remove(&partition);
        let settles = true;
        self.act(partition, Some(event), settles);
    }

    /// Passes an event to a replica and defers settling. Use this for the frequent events of the data path: a replica
    /// settles once per turn, or earlier if the pending batches are enough to fill a message to its followers.
    pub(crate) fn feed(&mut self, partition: TopicPartition, event: Event) {
        let settles = false;
        self.act(partition, Some(event), settles);
        self.unsettled.insert(partition);
        if self.unsettled_bytes >= self.timing.push_bytes {
            self.settle();
        }
    }

    /// Settles every replica that has handled events since it last settled.
    pub(crate) fn settle(&mut self) {
        self.unsettled_bytes = 0;
        while let Some(partition) = self.unsettled.pop_first() {
            let settles = true;
            self.act(partition, None, settles);
        }
    }

    /// Passes an event to a replica, lets it settle, or both, and carries out the resulting actions.
    fn act(&mut self, partition: TopicPartition, event: Option<Event>, settles: bool) {
        let has_newest_view = self.catch_up(partition);
        // A view that was queued while another thread had the replica is older than the one just delivered.
        let event = event.filter(|event| !(has_newest_view && is_view(event)));
        let Some(slot) = self.slots.get_mut(&partition) else {
            if let Some(event) = event {
                self.queue_if_absent(partition, event);
            }
            return;
        };

        let now = self.clock.now();
        match &event {
            Some(Event::View(view)) => slot.replica.set_log_options(log_options(&view.settings)),
            // Counted here and not on arrival, when the replica may be absent.
            Some(Event::Produce(produce)) => slot.hosted.count_written(produce.batch.size()),
            _ => {}
        }
        let event = match event {
            Some(event) if slot.replica.waits_for_disk(now, &event) => {
                return self.step_on_disk(partition, event);
            }
            event => event,
        };

        self.progress.record_at(now);
        self.streams.note_awake(now);
        if event.as_ref().is_some_and(brings_records) {
            self.deferred.on_records(partition, now);
        }

        let cx = Context {
            now,
            wall: Clock::wall(),
            controller_contact: self.contact.last(),
            cluster_time: self.contact.cluster_time(now),
            streams: &self.streams,
            transactions: self.hosting.image().transactions(),
            confirmed_image: self
                .confirmed_image
                .as_ref()
                .map(|(image, as_of)| ConfirmedImage {
                    image,
                    as_of: *as_of,
                }),
        };
        if let Some(event) = event {
            slot.replica.handle(&cx, event, &mut self.actions);
        }
        if settles {
            if slot.hosted.take_follower_reads() {
                slot.replica.note_consumer(now);
            }
            slot.replica.settle(&cx, &mut self.actions);
        }

        self.streams.beats.update(&mut slot.replica);
        if let Some(at) = slot.replica.next_deadline() {
            self.deadlines.schedule(partition, at);
        }
        self.touched_replicas.insert(partition);

        let mut actions = std::mem::take(&mut self.actions);
        for action in actions.drain(..) {
            self.carry_out(partition, action);
        }
        self.actions = actions;
    }

    /// Takes back a replica that was lent to another thread.
    pub(crate) fn host_again(&mut self, partition: TopicPartition, mut slot: Slot) {
        // The stream changes that it missed are already among its queued events.
        slot.known_changes = self.deferred.change_count();
        let previous = self.slots.insert(partition, slot);
        assert!(
            previous.is_none(),
            "{partition} was hosted again while another thread had its replica"
        );
        self.touched_replicas.insert(partition);
        // Its deadline may have passed in the meantime. It is scheduled again when the replica settles.
        self.unsettled.insert(partition);
    }

    pub(crate) fn carry_out(&mut self, partition: TopicPartition, action: Action<Disk>) {
        match action {
            Action::ToFollower { stream, message } => {
                self.send_to_follower(stream, ToFollower::Replica(message));
            }
            Action::ToLeader { leader, message } => {
                self.send_to_leader(leader, ToLeader::Replica(message));
            }
            Action::Propose { id, command } => self.proposals.propose(partition, id, command),
            Action::Answer { id, result } => self.answers.push((id, result)),
            Action::Flush(ticket) => self.flusher.add(partition, ticket),
            Action::Read(ticket) => {
                if let Some(queue) = self.streams.followers.get(&ticket.stream) {
                    let share = queue.share_for_read(ticket.max, ticket.kind, ticket.is_paced);
                    self.disk_work.read(partition, ticket, share);
                }
            }
            Action::FileWork(work) => self.saver.submit(work),
            Action::Compact(ticket) => {
                let owner = CompactionOwner::of(self.hosting.image(), partition.topic_id);
                self.disk_work.compact(partition, owner, ticket);
            }
            Action::Repair { ticket, sources } => {
                self.disk_work.repair(partition, ticket, sources);
            }
            Action::WatchProducer(id) => self.hosting.watch(partition, id),
            Action::AbortTransaction(key) => self.transaction_changes.abort(key),
            Action::PublishHistory => {
                if let Some(slot) = self.slots.get(&partition) {
                    *slot.hosted.history.write() = slot.replica.read_history();
                }
            }
        }
    }

    /// Notifies the local replicas of broken streams to their leaders. They reconnect after a backoff.
    fn close_broken_links(&mut self) {
        for leader in std::mem::take(&mut self.broken_links) {
            self.on_leader_stream_closed(leader);
        }
    }

    /// How long the replica loop may sleep if no mail comes.
    fn time_to_sleep(&self, last_tick: Duration) -> Duration {
        let deadline = self.deadlines.next_at();
        let beat = self.streams.beats.next_at();
        let next = deadline.map_or(beat, |at| at.min(beat));
        let tick = next.max(last_tick + MIN_TICK);
        let wakes_at = self.deferred.next_at().map_or(tick, |at| at.min(tick));
        wakes_at.saturating_sub(self.clock.now()).min(MAX_SLEEP)
    }

    /// Ticks the replicas that need it, and sends the beats that are due.
    fn tick(&mut self, now: Duration) {
        // Read the contact time before the image. The controller's response is recorded as contact only once the image has
        // caught up with that response, so the image is then current as of the contact time.
        let contact = self.contact.last();
        self.confirmed_image = Some((self.quorum.image(), contact));

        let mut due_partitions = self.deadlines.take_due(now);
        due_partitions.retain(|partition| self.slots.contains_key(partition));

        let DueBeats { beats, silent } = self.streams.beats.due(now);
        due_partitions.extend(silent);
        for (stream, beat) in beats {
            self.send_to_follower(stream, ToFollower::Beat(beat));
        }

        // After a change of leaders, thousands of idle replicas have the same deadlines.
        if self.slots.len() > TICKS_PER_TURN {
            due_partitions.retain(|partition| !self.deferred.defer_tick(*partition, now));
        }
        for partition in due_partitions {
            self.step(partition, Event::Tick);
        }

        self.change_hosting(Hosting::tick);
        self.report_settlement(now);
    }

    /// Makes the current state of all touched replicas visible to readers.
    pub(crate) fn publish(&mut self) {
        for partition in std::mem::take(&mut self.touched_replicas) {
            let Some(slot) = self.slots.get(&partition) else {
                continue;
            };
            let view = slot.replica.read_view();
            self.expiries
                .before_publishing(partition, &slot.hosted.state(), &view);
            if let Some(leader) = slot.hosted.publish(view) {
                let _stopped = self.remote_leaders.send(leader);
            }
            slot.hosted.set_repairing(slot.replica.is_repairing());
        }
    }

    /// Handles damage that a reader has found. The reader may be waiting for the repair.
    fn on_unreadable(&mut self, partition: TopicPartition, damage: Damage) {
        self.step(partition, Event::Unreadable(damage));
        if let Some(slot) = self.slots.get(&partition) {
            slot.hosted.set_repairing(slot.replica.is_repairing());
        }
        if let Some(hosted) = self.hosted.get(&partition) {
            hosted.accept_damage_reports();
        }
    }

    pub(crate) fn send_answers(&mut self) {
        assert!(
            self.touched_replicas.is_empty(),
            "records must be published to readers before they are acknowledged"
        );

        let now = self.clock.now();
        for (id, result) in self.answers.drain(..) {
            if let Some(produce) = self.unanswered.remove(&id) {
                let latency = now.saturating_sub(produce.started);
                self.metrics
                    .record_answer(&result, produce.bytes, produce.records, latency);
                let _gone = produce.reply_tx.send(result);
            }
        }
    }
}
