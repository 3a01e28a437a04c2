//! Consumers that read below the local log start and look up offsets by time. They ask any node that believes that it
//! leads.

use std::sync::{Arc, LazyLock};

use quorate_metadata::{RemoteLog, Writers};
use quorate_record::{AbortedBatches, Batch};
use quorate_replication::{
    Event, FetchPosition, OffsetPosition, ReadView, Readable, RemoteData, RemoteHost, RemoteReader,
    TimeLookup,
};
use quorate_types::{Isolation, NodeId, Offset, Timestamp, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checks::observation::{ConsumerRead, StepEvent};
use crate::environment::clock::{ms, true_time, us};
use crate::invariants::remote::i52_consistent_reads as reads;
use crate::invariants::remote::i54_liveness::working_leaders;
use crate::queues::continuation::Continuation;
use crate::remote::committed_log::BatchOutcome;
use crate::remote::host::SimHost;
use crate::remote::task::{BlockLoad, Lookup, RemoteEvent, TaskOutput, TaskOwner};
use crate::world::World;

/// A simulated cluster makes no claims, so it writes all objects under the default ID.
static NO_WRITERS: LazyLock<Writers> = LazyLock::new(Writers::default);

fn reader_of<'a>(host: &'a SimHost, log: &'a RemoteLog) -> RemoteReader<'a, SimHost> {
    RemoteReader {
        store: host,
        partition: host.owner.id.partition,
        log,
        writers: &NO_WRITERS,
    }
}

async fn load_block(host: SimHost, position: FetchPosition, log: Arc<RemoteLog>) -> BlockLoad {
    let reader = reader_of(&host, &log);
    let load = async {
        let head = reader.find(position.offset).await?;
        let index = reader.index(head.plan.number).await?;
        reader.block(index, position.offset).await
    };
    let result = load.await;
    BlockLoad {
        position,
        log,
        result,
    }
}

/// Looks up an offset as the broker does. Returns `None` if the client gets an error.
async fn look_up(host: SimHost, position: OffsetPosition, isolation: Isolation) -> Option<Lookup> {
    let view = host.snapshot().await?.view;
    let (leader_epoch, _) = view.leading?;
    let lookup = TimeLookup::new(view, &host.reader, position, isolation)?;
    let up_to = lookup.up_to;
    let local = host.read_log(|| lookup.run()).await.ok()?.ok()?;

    let local_start = host.reader.log_start();
    let log = Arc::clone(host.snapshot().await?.image.remote_log(&host.owner.id)?);
    let result = reader_of(&host, &log)
        .look_up(position, local, local_start, up_to)
        .await
        .ok()?;
    Some(Lookup {
        position,
        leader_epoch,
        range: view.log_start..up_to,
        log,
        result,
    })
}

impl World {
    /// The replicas that believe that they lead, with their states.
    pub(super) fn leading_replicas(&self) -> Vec<(TopicPartition, NodeId, ReadView)> {
        let mut leaders = Vec::new();
        for node in self.node_ids() {
            let replicas = self
                .process(node)
                .into_iter()
                .flat_map(|process| &process.replicas);
            let views = replicas.map(|(id, hosted)| (*id, node, hosted.view));
            leaders.extend(views.filter(|(_, _, view)| view.leading.is_some()));
        }
        leaders
    }

    pub(super) fn remote_reader_turn(&mut self) {
        let wait = us(self.rng.random_range(1_000..10_000));
        self.schedule_remote(wait, RemoteEvent::ReaderTurn);
        let Some((id, node, view)) = self.leading_replicas().choose(&mut self.rng).copied() else {
            return;
        };

        let isolation = if self.rng.random_bool(0.7) {
            Isolation::Committed
        } else {
            Isolation::Uncommitted
        };
        if self.rng.random_bool(0.4) {
            let position = self.draw_lookup();
            self.spawn(node, id, move |host| async move {
                look_up(host, position, isolation)
                    .await
                    .map_or(TaskOutput::None, TaskOutput::LookedUp)
            });
        } else if let Some(position) = self.draw_remote_position(id, &view) {
            self.fetch_remote(
                node,
                id,
                FetchPosition {
                    isolation,
                    ..position
                },
            );
        }
    }

    fn draw_lookup(&mut self) -> OffsetPosition {
        match self.rng.random_range(0..10) {
            0..3 => OffsetPosition::MaxTimestamp,
            3 => OffsetPosition::Timestamp(Timestamp::from_millis(0)),
            _ => OffsetPosition::Timestamp(true_time(self.now.mul_f64(self.rng.random()))),
        }
    }

    /// A position at which the partition's consumer once was, with the epochs that it knew, or any remote offset.
    fn draw_remote_position(
        &mut self,
        id: TopicPartition,
        view: &ReadView,
    ) -> Option<FetchPosition> {
        let offsets = view.log_start.get()..view.local_start.get();
        if offsets.is_empty() {
            return None;
        }

        let earlier = self
            .partitions
            .get(&id)?
            .read_positions
            .choose(&mut self.rng);
        Some(match earlier {
            Some(position) if offsets.contains(&position.offset.get()) => FetchPosition {
                current_epoch: None,
                ..*position
            },
            _ => FetchPosition {
                offset: Offset::new(self.rng.random_range(offsets)),
                ..FetchPosition::default()
            },
        })
    }

    /// At the end of a run, empties the leaders' local logs, and reads from the store instead.
    pub(crate) fn read_remote_logs(&mut self) {
        for (id, node, view) in working_leaders(self) {
            self.deliver_event(
                node,
                id,
                Event::DeleteUploaded {
                    before: view.log_end,
                },
            );

            let batches = self.remote_run().logs[&id]
                .overlapping(view.log_start..view.log_end)
                .enumerate();
            let sample = batches
                .filter(|(index, batch)| index % 8 == 0 || batch.outcome == BatchOutcome::Aborted);
            let offsets: Vec<Offset> = sample
                .map(|(_, committed)| committed.batch.base_offset())
                .collect();

            for offset in offsets {
                let position = FetchPosition {
                    offset,
                    isolation: Isolation::Committed,
                    ..FetchPosition::default()
                };
                self.fetch_remote(node, id, position);
            }
        }

        if self.remote.is_some() {
            self.run_until(self.now + ms(30));
        }
    }

    /// Begins a fetch below a leader's local log start.
    pub(crate) fn fetch_remote(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        position: FetchPosition,
    ) {
        let image = self
            .process(node)
            .map(|process| &self.quorum.images[process.image]);
        if let Some(log) = image.and_then(|image| image.remote_log(&id)).cloned() {
            self.spawn(node, id, |host| async move {
                TaskOutput::Loaded(Box::new(load_block(host, position, log).await))
            });
        }
    }

    /// Loads a block for a replica that the node hosts, and continues with it.
    pub(crate) fn load_block_then(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        position: FetchPosition,
        log: Arc<RemoteLog>,
        then: impl FnOnce(&mut Self, BlockLoad) + 'static,
    ) {
        self.spawn(node, id, |host| async move {
            let load = load_block(host, position, log).await;
            TaskOutput::Continue(Continuation::new(|world, ()| then(world, load)))
        });
    }

    /// Looks up an offset by time in a replica that the node hosts, and continues with the result, or with `None` if that fails.
    pub(crate) fn look_up_then(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        position: OffsetPosition,
        isolation: Isolation,
        then: impl FnOnce(&mut Self, Option<Lookup>) + 'static,
    ) {
        self.spawn(node, id, |host| async move {
            let lookup = look_up(host, position, isolation).await;
            TaskOutput::Continue(Continuation::new(|world, ()| then(world, lookup)))
        });
    }

    /// Answers a fetch whose load has ended, by the state that the replica has now.
    pub(super) fn complete_fetch(&mut self, owner: TaskOwner, load: BlockLoad) {
        if let Err(reason) = self.check_fetch(owner, load).unwrap_or(Ok(())) {
            self.report_violation(Some(owner.id), format!("{reason}: node {}", owner.node));
        }
    }

    /// Returns `None` if the consumer gets no records.
    fn check_fetch(&mut self, owner: TaskOwner, load: BlockLoad) -> Option<Result<(), String>> {
        let TaskOwner { node, id, .. } = owner;
        let position = load.position;
        let snapshot = self.snapshot(owner)?;
        let view = snapshot.view;
        let history = self.published(node, id)?.history.clone();
        let log = snapshot.image.remote_log(&id)?;
        let committed = self.remote.as_ref()?.logs.get(&id)?;
        let is_current = committed.is_current(log, id.partition)
            && committed.is_current(&load.log, id.partition);
        if !is_current || !view.is_remote(position.offset) {
            return None;
        }

        let up_to = match view.next_read(&position, || &history).ok()? {
            Readable::UpTo(end) if position.offset < end => end,
            Readable::Diverging(..) if !committed.was_truncated => {
                return Some(Err(format!(
                    "{}: a reader is told that it diverges: {position:?}",
                    reads::NAME
                )));
            }
            _ => return None,
        };

        let block = match view
            .remote_data(log, position.offset, || load.result.map(Some))
            .ok()??
        {
            RemoteData::Block(block) => block,
            RemoteData::Gap(end) => {
                return Some(reads::check_batches(committed, position.offset..end, &[]));
            }
        };

        let slice = block.read(position.offset..up_to, self.rng.random_range(1..1_000));
        let range = position.offset..slice.to;
        let batches = Batch::split(slice.bytes).expect("a block holds batches");
        let mut result = reads::check_batches(committed, range.clone(), &batches);
        if position.isolation == Isolation::Committed {
            let mut aborted = block.aborted(slice.from..slice.to);
            if !view.may_have_aborted(position.offset) {
                aborted.clear();
            }
            let aborted = AbortedBatches::new(&aborted);
            let range = range.start.max(committed.complete_from())..range.end;
            result = result
                .and_then(|()| self.check_remote_transactions(id, range, &batches, &aborted))
                .and_then(|()| reads::check_outcomes(committed, &batches, &aborted));
        }

        self.counts.remote.reads += 1;
        let monitor = self.partitions.get_mut(&id)?;
        if monitor.reader == position
            && let Some(last) = batches.last()
        {
            monitor.reader.offset = slice.to;
            monitor.reader.last_fetched_epoch = Some(last.leader_epoch());
        }

        let read = ConsumerRead {
            node,
            position,
            end: slice.to.get(),
            losses: history.losses,
        };
        self.check_partition(id, None, StepEvent::RecordsConsumed(read));
        Some(result)
    }

    pub(super) fn check_lookup(&mut self, owner: TaskOwner, lookup: &Lookup) {
        let id = owner.id;
        let committed = self.remote.as_ref().and_then(|run| run.logs.get(&id));
        let (Some(committed), Some(registration)) =
            (committed, self.quorum.latest().partition(&id))
        else {
            return;
        };

        // A replaced leader may have deleted records that its successor still has.
        let has_other_start = lookup.leader_epoch < registration.leader_epoch
            && lookup.range.start > lookup.log.start;
        if has_other_start
            || Some(lookup.leader_epoch) < registration.unclean_epoch
            || !committed.is_current(&lookup.log, id.partition)
        {
            return;
        }

        self.counts.remote.lookups += 1;
        if let Err(reason) = reads::check_lookup(committed, lookup) {
            self.report_violation(Some(id), format!("{reason}: node {}", owner.node));
        }
    }
}
