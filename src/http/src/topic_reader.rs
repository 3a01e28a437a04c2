//! Reads the partitions of a page or an event stream concurrently, and encodes their records.
//!
//! The partitions take turns, one record at a time. At most [`READ_PERMITS`] of them have fetched records at once, and the
//! permits pass on in order. The cursor holds the turn, so the next request continues the round.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use quorate_broker::Holder;
use quorate_gateway::{
    Caller, READ_PERMITS, ReadOptions, Start, StreamReaders, Waiting, fetch_error,
};
use quorate_metadata::Topic;
use quorate_net::SharedPermit;
use quorate_record::record_as_json;
use quorate_types::{Isolation, Offset, TopicPartition};
use tokio::time::{Instant, timeout, timeout_at};

use crate::cursor::{Cursor, MAX_PARTITIONS, Position, topic_tag};
use crate::partition_feed::{FeedSource, FetchedRecords, PartitionFeed, ReadFailure};
use crate::problem::Problem;
use crate::reads::{LEADER_TIMEOUT, ReadRequest, unavailable};

/// How long the records of some partitions wait for those of the others.
pub(crate) const STRAGGLER_WAIT: Duration = Duration::from_millis(500);
/// The number of partitions whose start is looked up at a time.
const CONCURRENT_LOOKUPS: usize = 4;
/// An upper bound for the JSON of a record without its topic and content, and of a header without its content.
const RECORD_JSON_BYTES: usize = 192;
const HEADER_JSON_BYTES: usize = 40;

/// A fetch whose records have not all been taken.
struct ReadyFetch {
    feed: Box<PartitionFeed>,
    fetched: FetchedRecords,
}

pub(crate) struct TopicReader {
    caller: Caller,
    topic: Topic,
    isolation: Isolation,
    reads_all_partitions: bool,
    readers: StreamReaders,
    pending: FuturesUnordered<BoxFuture<'static, Result<ReadyFetch, ReadFailure>>>,
    ready: Vec<ReadyFetch>,
    /// For each partition whose next fetch may have records, how long the others wait for it. Without that wait, the
    /// partitions that this node leads would always be first.
    awaited_until: Vec<Option<Instant>>,
    /// How many records may be taken before the next [`Self::wait`]. Once a partition has run out, the others only finish
    /// the round.
    records_left: usize,
    /// The position after the records that have been taken.
    pub(crate) cursor: Cursor,
    /// Set when the cursor has passed offsets without records.
    pub(crate) has_skipped: bool,
    /// For each partition whose leader has responded, the offset at which reads end.
    pub(crate) high_watermarks: Vec<Option<Offset>>,
}

impl TopicReader {
    /// Finds the start offsets. Without `start` or a cursor, the request starts at `default`.
    pub(crate) async fn open(
        caller: &Caller,
        request: &ReadRequest,
        default: Start,
    ) -> Result<Self, Problem> {
        let (first_partition, count) = request.partitions()?;
        let cursor = request.cursor.clone().unwrap_or(Cursor {
            topic_tag: topic_tag(request.topic.id),
            first_partition,
            positions: Vec::new(),
            turn: 0,
        });
        let options = ReadOptions {
            isolation: request.isolation,
            waiting: Waiting::Shared,
            ..ReadOptions::default()
        };
        let mut reader = Self {
            caller: caller.clone(),
            topic: request.topic.clone(),
            isolation: request.isolation,
            reads_all_partitions: request.partition.is_none(),
            readers: StreamReaders::new(caller, options),
            pending: FuturesUnordered::new(),
            ready: Vec::new(),
            awaited_until: Vec::new(),
            records_left: 0,
            cursor,
            has_skipped: false,
            high_watermarks: Vec::new(),
        };

        if request.cursor.is_none() {
            let start = request.start.unwrap_or(default);
            let lookups: Vec<_> = (0..count)
                .map(|index| reader.find_start(index, start))
                .collect();
            let lookups = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS);
            reader.cursor.positions = lookups.try_collect().await?;
        }
        reader.start_partitions(count);
        Ok(reader)
    }

    fn source(&self, index: usize) -> FeedSource {
        FeedSource {
            caller: self.caller.clone(),
            id: TopicPartition::new(self.topic.id, self.cursor.partition(index)),
            index,
        }
    }

    fn find_start(
        &self,
        index: usize,
        start: Start,
    ) -> BoxFuture<'static, Result<Position, Problem>> {
        let source = self.source(index);
        let mut reader = self.readers.reader(&self.topic, source.id.partition, start);
        Box::pin(async move {
            // An offset must not get the epoch of an election that followed its lookup, so the history comes first.
            let history = source.history();
            let lookup = timeout(LEADER_TIMEOUT, reader.start()).await;
            let offset = lookup.map_err(|_| unavailable())??;
            if history.epoch() != source.history().epoch() {
                return Err(unavailable());
            }

            Ok(match start {
                // The client may have got the offset from an earlier read, so no given-up range is known to it.
                Start::Offset(..) => Position::new(offset, history.epoch()),
                Start::Earliest | Start::Latest | Start::Timestamp(_) => history.start_at(offset),
            })
        })
    }

    /// Starts reading those of the first `count` partitions that are not being read yet. A partition that the cursor lacks
    /// was added later, so the reader is owed all of its records.
    fn start_partitions(&mut self, count: usize) {
        for index in self.cursor.positions.len()..count {
            let origin = self.source(index).history().origin();
            self.cursor.positions.push(origin);
        }

        let mut indexes = Vec::from_iter(self.high_watermarks.len()..count);
        indexes.sort_by_key(|index| self.turns_before(*index));
        self.high_watermarks.resize(count, None);
        self.awaited_until.resize(count, None);

        let image = self.caller.metadata();
        for index in indexes {
            let source = self.source(index);
            if image
                .partition(&source.id)
                .is_some_and(|registration| registration.leader.is_some())
            {
                self.awaited_until[index] = Some(Instant::now() + STRAGGLER_WAIT);
            }
            let start = Start::Offset(self.cursor.positions[index].offset, None);
            let reader = self.readers.reader(&self.topic, source.id.partition, start);
            self.fetch_next(PartitionFeed::new(source, reader));
        }
    }

    fn fetch_next(&mut self, mut feed: Box<PartitionFeed>) {
        let position = self.cursor.positions[feed.source.index];
        self.pending.push(Box::pin(async move {
            let fetched = feed.fetch(position).await?;
            Ok(ReadyFetch { feed, fetched })
        }));
    }

    /// Starts reading the partitions that have been added to the topic, if the request is for all partitions.
    pub(crate) fn add_new_partitions(&mut self) -> Result<(), Problem> {
        let count = self
            .caller
            .metadata()
            .topic(self.topic.id)
            .map_or(0, |topic| topic.partitions as usize);
        if !self.reads_all_partitions || count <= self.cursor.positions.len() {
            return Ok(());
        }
        if count > MAX_PARTITIONS {
            return Err(Problem::invalid(format!(
                "the topic now has more than {MAX_PARTITIONS} partitions; specify the partition"
            )));
        }
        self.start_partitions(count);
        Ok(())
    }

    /// Fails if a position in the cursor cannot be read, because its records are gone or it was never valid. Partitions
    /// whose leaders do not respond in time are not checked.
    pub(crate) async fn check_positions(&mut self) -> Result<(), Problem> {
        let isolation = self.isolation;
        let positions = self.cursor.positions.iter().copied().enumerate();
        let checks: Vec<_> = positions
            .map(|(index, position)| {
                let source = self.source(index);
                async move { source.check(position, isolation).await }.boxed()
            })
            .collect();

        let checks = stream::iter(checks).buffer_unordered(CONCURRENT_LOOKUPS);
        let result = timeout(LEADER_TIMEOUT, checks.try_collect()).await;
        result
            .unwrap_or(Ok(()))
            .map_err(|failure| failure.into_problem(&self.cursor))
    }

    /// Fails if a partition has reached a gap. A fetch notices that only when the next record arrives.
    pub(crate) fn check_gaps(&self) -> Result<(), Problem> {
        let mut positions = self.cursor.positions.iter().enumerate();
        positions
            .try_for_each(|(index, position)| self.source(index).check_gap(*position))
            .map_err(|failure| failure.into_problem(&self.cursor))
    }

    /// Waits until records can be taken, or until a partition has responded without any. It is safe to cancel.
    pub(crate) async fn wait(&mut self) -> Result<(), ReadFailure> {
        let mut has_news = false;
        loop {
            while let Some(Some(result)) = self.pending.next().now_or_never() {
                self.receive(result?);
                has_news = true;
            }

            let result = if self.ready.is_empty() {
                if has_news {
                    return Ok(());
                }
                self.pending.next().await
            } else if let Some(deadline) = self.straggler_deadline() {
                timeout_at(deadline, self.pending.next())
                    .await
                    .unwrap_or(None)
            } else {
                self.records_left = usize::MAX;
                return Ok(());
            };
            if let Some(result) = result {
                self.receive(result?);
                has_news = true;
            }
        }
    }

    /// Until when the records that are ready wait for those of other partitions. `None` if they need not wait.
    fn straggler_deadline(&self) -> Option<Instant> {
        if self.ready.len() >= READ_PERMITS {
            return None;
        }
        let deadline = self.awaited_until.iter().flatten().max()?;
        (*deadline > Instant::now()).then_some(*deadline)
    }

    fn receive(&mut self, fetch: ReadyFetch) {
        let index = fetch.feed.source.index;
        self.high_watermarks[index] = Some(fetch.fetched.high_watermark);
        if fetch.fetched.records.is_empty() {
            self.has_skipped |= fetch.fetched.end > self.cursor.positions[index].offset;
            self.finish(fetch);
            if self.is_at_end(index) {
                self.awaited_until[index] = None;
            }
        } else {
            self.awaited_until[index] = None;
            self.ready.push(fetch);
        }
    }

    /// Moves the cursor to the end of a fetch that has no records left, and starts the next one.
    fn finish(&mut self, fetch: ReadyFetch) {
        let position = &mut self.cursor.positions[fetch.feed.source.index];
        *position = fetch.fetched.history.advance(*position, fetch.fetched.end);
        self.fetch_next(fetch.feed);
    }

    fn turns_before(&self, index: usize) -> usize {
        let count = self.cursor.positions.len();
        (index + count - self.cursor.turn) % count
    }

    /// The index in `ready` of the fetch with the next record.
    fn next_fetch(&self) -> Option<usize> {
        if self.records_left == 0 {
            return None;
        }
        (0..self.ready.len())
            .min_by_key(|slot| self.turns_before(self.ready[*slot].feed.source.index))
    }

    /// An upper bound for the JSON of the next record, if one is ready.
    pub(crate) fn next_size(&self) -> Option<usize> {
        let fetched = &self.ready[self.next_fetch()?].fetched;
        let record = fetched.records.front()?;
        let headers = record.headers.iter();
        let headers = headers.map(|header| {
            let mut name_size = HEADER_JSON_BYTES + json_size(Some(header.key.as_bytes()));
            // A name that is not UTF-8 is also written in base64.
            if header.key.contains(char::REPLACEMENT_CHARACTER) {
                name_size *= 2;
            }
            name_size + json_size(header.value.as_deref())
        });
        let content = json_size(record.key.as_deref())
            + json_size(record.value.as_deref())
            + fetched.decoded.fields.front().map_or(0, String::len)
            + headers.sum::<usize>();
        Some(RECORD_JSON_BYTES + self.topic.name.as_str().len() + content)
    }

    /// Appends the next record as one line of JSON, and moves the cursor past it. Does nothing if no record is ready.
    pub(crate) fn write_next(&mut self, out: &mut Vec<u8>) {
        let Some(slot) = self.next_fetch() else {
            return;
        };
        let ReadyFetch { feed, fetched } = &mut self.ready[slot];
        let index = feed.source.index;
        let record = fetched
            .records
            .pop_front()
            .expect("a fetch without records is not ready");

        let partition = self.cursor.partition(index).get();
        let json = record_as_json(self.topic.name.as_str(), partition, &record);
        serde_json::to_writer(&mut *out, &json).expect("writing to memory cannot fail");
        if let Some(fields) = fetched.decoded.fields.pop_front() {
            // They go before the closing brace.
            out.pop();
            out.extend(fields.as_bytes());
            out.push(b'}');
        }

        let position = &mut self.cursor.positions[index];
        *position = fetched.history.advance(*position, record.offset.next());
        self.cursor.turn = (index + 1) % self.cursor.positions.len();
        self.records_left -= 1;
        if fetched.records.is_empty() {
            let fetch = self.ready.swap_remove(slot);
            self.finish(fetch);
            self.records_left = self.records_left.min(self.ready.len());
            if !self.is_at_end(index) {
                self.awaited_until[index] = Some(Instant::now() + STRAGGLER_WAIT);
            }
        }
    }

    /// Whether a partition has been read up to the end offset that its leader last reported.
    fn is_at_end(&self, index: usize) -> bool {
        self.high_watermarks[index].is_some_and(|end| self.cursor.positions[index].offset >= end)
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        (0..self.high_watermarks.len()).all(|index| self.is_at_end(index))
    }

    /// Reserves fetch memory for a response of `size` bytes.
    pub(crate) async fn reserve(
        &mut self,
        size: usize,
        holder: Holder,
    ) -> Result<Option<SharedPermit>, Problem> {
        let budget = self.caller.logs().fetch_memory();
        Ok(budget
            .reserve_exact(size, holder)
            .await
            .map_err(|error| fetch_error(&error))?)
    }
}

/// An upper bound for bytes as a JSON string, with escapes or in base64.
fn json_size(bytes: Option<&[u8]>) -> usize {
    let bytes = bytes.unwrap_or_default();
    let escapes = bytes
        .iter()
        .filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'))
        .count();
    (bytes.len() + 5 * escapes).max(bytes.len().div_ceil(3) * 4)
}
