//! Reads the records of a queue from a node's log or from the object store, a few batches at a time.

use std::sync::Arc;

use quorate_log::LogSlice;
use quorate_queue::{Chunk, ChunkCache, Source, deliverable_batches};
use quorate_record::AbortedTransaction;
use quorate_replication::{Event, FetchError, ReadView, Readable, RemoteData};
use quorate_types::{Isolation, NodeId, Offset};
use rand::RngExt;

use crate::queues::continuation::Continuation;
use crate::remote::task::BlockLoad;
use crate::world::World;

pub(super) type ChunkResult = Result<Arc<Chunk>, FetchError>;

impl World {
    /// Gets a chunk that covers `offset`, from the cache if possible.
    pub(super) fn get_chunk(
        &mut self,
        node: NodeId,
        source: Source,
        offset: Offset,
        then: Continuation<ChunkResult>,
    ) {
        let cache = Arc::clone(&self.queue_host(node).chunks);
        // The chunks of a run never fill the cache.
        if self.rng.random_bool(0.05) {
            *cache.lock() = ChunkCache::default();
        }

        let cached = cache.lock().get(source, offset);
        if let Some(chunk) = cached {
            return then.run(self, Ok(chunk));
        }
        let insert = move |world: &mut Self, result: ChunkResult| {
            if let Ok(chunk) = &result {
                cache.lock().insert(Arc::clone(chunk));
            }
            then.run(world, result);
        };
        self.read_chunk(node, source, offset, Continuation::new(insert));
    }

    /// Reads a chunk that starts at `offset`.
    pub(super) fn read_chunk(
        &mut self,
        node: NodeId,
        source: Source,
        offset: Offset,
        then: Continuation<ChunkResult>,
    ) {
        let wait = self.draw_stream_delay();
        self.after_on(node, wait, move |world| {
            let id = source.partition;
            let log = world.running_image(node).remote_log(&id).cloned();
            match (world.check_queue_read(node, source, offset), log) {
                (Ok((view, _)), Some(log)) if view.is_remote(offset) => {
                    let position = source.position(offset, 0);
                    world.load_block_then(node, id, position, log, move |world, load| {
                        let result = world.read_block(node, source, load);
                        then.run(world, result);
                    });
                }
                (Ok((view, end)), _) if !view.is_remote(offset) => {
                    let result = world.read_local(node, source, offset, end);
                    then.run(world, result);
                }
                (Ok(_), _) => then.run(world, Err(FetchError::OffsetNotAvailable)),
                (Err(FetchError::OutOfRange { log_start, .. }), _) if offset < log_start => {
                    let chunk = Chunk::without_records(source, offset..log_start);
                    then.run(world, Ok(Arc::new(chunk)));
                }
                (Err(error), _) => then.run(world, Err(error)),
            }
        });
    }

    /// Returns the state of the log, and the offset up to which it may be read.
    fn check_queue_read(
        &self,
        node: NodeId,
        source: Source,
        offset: Offset,
    ) -> Result<(ReadView, Offset), FetchError> {
        let replica = self
            .published(node, source.partition)
            .ok_or(FetchError::NotLeader)?;
        let position = source.position(offset, 0);
        match replica.view.next_read(&position, || &replica.history)? {
            Readable::UpTo(end) if offset < end => Ok((replica.view, end)),
            _ => Err(FetchError::OffsetNotAvailable),
        }
    }

    fn read_local(
        &mut self,
        node: NodeId,
        source: Source,
        offset: Offset,
        end: Offset,
    ) -> ChunkResult {
        let max_bytes = self.rng.random_range(1..1_500);
        let replica = self
            .published(node, source.partition)
            .ok_or(FetchError::NotLeader)?;
        let result = replica.reader.read(offset, end, max_bytes);
        replica.view.check_not_truncated(&replica.reader)?;

        match result {
            Ok(slice) => {
                let aborted = replica.reader.aborted(slice.from..slice.to);
                self.decode_chunk(source, offset, slice, aborted)
            }
            Err(error) => {
                if let Some(damage) = error.damage() {
                    self.deliver_event(node, source.partition, Event::Unreadable(damage));
                }
                Err(FetchError::Storage(error.to_string()))
            }
        }
    }

    /// Completes a read from the object store, by the state that the replica has now.
    fn read_block(&mut self, node: NodeId, source: Source, load: BlockLoad) -> ChunkResult {
        let offset = load.position.offset;
        let (view, end) = self.check_queue_read(node, source, offset)?;
        let image = self.running_image(node);
        let log = match image.remote_log(&source.partition) {
            Some(log) if view.is_remote(offset) && log.current_run() == load.log.current_run() => {
                log
            }
            _ => return Err(FetchError::OffsetNotAvailable),
        };

        match view.remote_data(log, offset, || load.result.map(Some))? {
            Some(RemoteData::Block(block)) => {
                self.counts.queue.remote_reads += 1;
                let slice = block.read(offset..end, self.rng.random_range(1..1_500));
                let aborted = block.aborted(slice.from..slice.to);
                self.decode_chunk(source, offset, slice, aborted)
            }
            Some(RemoteData::Gap(gap_end)) => {
                let range = offset..gap_end.min(end);
                self.queue_run()
                    .oracle
                    .on_read(source, range.clone(), &[], &[]);
                Ok(Arc::new(Chunk::without_records(source, range)))
            }
            None => Err(FetchError::OffsetNotAvailable),
        }
    }

    fn decode_chunk(
        &mut self,
        source: Source,
        offset: Offset,
        slice: LogSlice,
        mut aborted: Vec<AbortedTransaction>,
    ) -> ChunkResult {
        if slice.to <= offset {
            return Err(FetchError::OffsetNotAvailable);
        }
        if source.isolation == Isolation::Uncommitted {
            aborted.clear();
        }

        let range = offset..slice.to;
        let oracle = &mut self.queue_run().oracle;
        oracle.on_read(source, range.clone(), &slice.bytes, &aborted);
        let batches = deliverable_batches(slice.bytes, &aborted).expect("a log holds batches");
        let chunk = Chunk::without_records(source, range).add_batches(batches);
        Ok(Arc::new(chunk.expect("clients send valid records")))
    }
}
