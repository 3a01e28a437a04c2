//! Searches the records of a topic (console M2).
//!
//! A search runs as a background task, and its page polls it for progress each time the page is rendered. At most
//! [`MAX_RUNNING`] searches run at a time. Each keeps at most [`MAX_HITS`] results, with truncated keys and values, and
//! ends when it has not been polled for [`IDLE_TIMEOUT`].
//!
//! Searches belong to a *tenant*, the account (usually a user) to which a caller's use of shared limits is charged.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_auth::Tenant;
use quorate_gateway::{Caller, DecodedRecord, PartitionMetadata, RecordDecoder};
use quorate_metadata::Topic;
use quorate_net::{SharedLimit, SharedPermit};
use quorate_record::{Batch, Filter, Record};
use quorate_types::{Offset, PartitionId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::records::{Batches, MAX_DECOMPRESSED, ReadError, decompress, fetch};

/// The maximum numbers of concurrent searches, and of pages that follow a topic. Each principal gets a share (SEC-31).
const MAX_RUNNING: usize = 4;
const MAX_FOLLOWING: usize = 16;
/// The number of results after which a search ends, with and without a filter.
const MAX_HITS: usize = 500;
const MAX_UNFILTERED: usize = 100;
/// The number of records that are kept while following a topic.
const MAX_FOLLOWED: usize = 200;
/// The number of offsets that are read from one partition before the next one is chosen. The window doubles after each
/// read, up to the maximum. A batch that spans the boundary of two windows is decompressed twice.
const FIRST_WINDOW: u64 = 5_000;
const MAX_WINDOW: u64 = 40_000;
/// The maximum number of concurrent offset lookups by timestamp.
const MAX_LOOKUPS: usize = 16;
/// The maximum number of concurrent downloads.
const MAX_DOWNLOADS: usize = 4;
/// A search ends when its page has not polled it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time, a scan finishes its current batch, or its current record if that has a schema, and gives up its thread.
/// One fetch can return thousands of batches, each of which may decompress to the maximum size.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// The number of characters of a key and of a value that the result list shows.
const MAX_KEY_CHARS: usize = 80;
const MAX_VALUE_CHARS: usize = 240;

/// Where a search begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SearchStart {
    /// Reads backward from the newest record.
    Newest,
    /// Reads forward from the oldest record.
    Oldest,
    /// Follows the records that are written from now on.
    Now,
}

/// The parameters of a search. Together with the tenant, they identify it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SearchQuery {
    pub(crate) topic: String,
    pub(crate) filter: String,
    pub(crate) from: SearchStart,
    pub(crate) partition: Option<PartitionId>,
    /// Limits a backward search to the records before this time.
    pub(crate) before: Option<Timestamp>,
    /// JSON paths to show as columns, in addition to those that the filter uses.
    pub(crate) columns: Vec<String>,
    /// Whether to include the records of aborted transactions.
    pub(crate) with_aborted: bool,
}

impl SearchQuery {
    /// Returns all JSON paths to show as columns, starting with those of the filter.
    pub(crate) fn columns_with(&self, filter: &Filter) -> Vec<String> {
        let mut columns = filter.paths().to_vec();
        let extra_columns = self
            .columns
            .iter()
            .filter(|name| !filter.paths().contains(name));
        columns.extend(extra_columns.cloned());
        columns
    }

    /// The number of records after which the search ends.
    pub(crate) fn limit(&self) -> usize {
        match self.from {
            SearchStart::Now => MAX_FOLLOWED,
            _ if self.filter.is_empty() => MAX_UNFILTERED,
            _ => MAX_HITS,
        }
    }

    /// Sorts results in display order, and drops those beyond the limit. Returns the number of dropped results.
    fn sort_and_truncate(&self, hits: &mut Vec<SearchHit>) -> u64 {
        hits.sort_by_key(|hit| {
            let time = match self.from {
                SearchStart::Oldest => hit.time.millis(),
                _ => hit.time.millis().saturating_neg(),
            };
            (time, hit.partition, std::cmp::Reverse(hit.offset))
        });

        let dropped = hits.len().saturating_sub(self.limit());
        hits.truncate(self.limit());
        dropped as u64
    }
}

/// A record that matched, truncated for the result list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SearchHit {
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    pub(crate) time: Timestamp,
    pub(crate) key: String,
    /// `None` for a tombstone.
    pub(crate) value: Option<String>,
    /// The record's values at the JSON paths that are shown as columns.
    pub(crate) columns: Vec<String>,
    pub(crate) is_aborted: bool,
}

/// The progress and the results of a search.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub(crate) hits: Vec<SearchHit>,
    /// The number of records read so far.
    pub(crate) read: u64,
    /// The estimated total number of records to read.
    pub(crate) total: u64,
    /// The timestamp that the search has reached, in its direction.
    pub(crate) reached: Option<Timestamp>,
    pub(crate) elapsed: Duration,
    pub(crate) is_done: bool,
    /// Whether the search is queued behind other searches.
    pub(crate) is_waiting: bool,
    /// The reason why a partition could not be read completely.
    pub(crate) error: Option<String>,
    /// The number of results that were dropped because they exceeded the limit.
    pub(crate) dropped: u64,
    /// The number of records that name a schema but could not be decoded, and the reason for the first of them.
    pub(crate) undecodable: u64,
    pub(crate) undecodable_reason: Option<String>,
}

/// The state that a search's task shares with its page.
struct SearchState {
    progress: Mutex<Progress>,
    last_poll: Mutex<Instant>,
    stopped: AtomicBool,
}

impl SearchState {
    fn is_expired(&self) -> bool {
        self.last_poll.lock().elapsed() > IDLE_TIMEOUT
    }

    fn must_end(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || self.is_expired()
    }

    /// Waits until the search must end. It may notice this up to [`IDLE_TIMEOUT`] late.
    async fn wait_for_end(&self) {
        while !self.must_end() {
            sleep(IDLE_TIMEOUT).await;
        }
    }
}

/// All searches of this node. A tenant sees and stops only its own.
pub(crate) struct Searches {
    states: Mutex<BTreeMap<(Tenant, SearchQuery), Arc<SearchState>>>,
    permits: SharedLimit,
    following: SharedLimit,
    downloads: SharedLimit,
}

impl Default for Searches {
    fn default() -> Self {
        Self {
            states: Mutex::default(),
            permits: SharedLimit::new(MAX_RUNNING),
            following: SharedLimit::new(MAX_FOLLOWING),
            downloads: SharedLimit::new(MAX_DOWNLOADS),
        }
    }
}

impl Searches {
    /// Starts a search, replacing the caller's previous search with the same query.
    pub(crate) fn start(
        &self,
        caller: &Caller,
        topic: &Topic,
        filter: Filter,
        query: &SearchQuery,
    ) {
        let state = Arc::new(SearchState {
            progress: Mutex::new(Progress {
                is_waiting: true,
                ..Progress::default()
            }),
            last_poll: Mutex::new(Instant::now()),
            stopped: AtomicBool::new(false),
        });

        let tenant = caller.tenant();
        let mut states = self.states.lock();
        // Discard the results that no page polls anymore.
        states.retain(|_, other| !other.is_expired());
        if let Some(previous) = states.insert((tenant.clone(), query.clone()), Arc::clone(&state)) {
            previous.stopped.store(true, Ordering::Relaxed);
        }
        drop(states);

        let search = Search {
            caller: caller.clone(),
            topic: topic.clone(),
            columns: query.columns_with(&filter).into(),
            filter: Arc::new(filter),
            query: query.clone(),
            started_at: Instant::now(),
            state,
        };
        let permits = match query.from {
            SearchStart::Now => self.following.clone(),
            _ => self.permits.clone(),
        };
        tokio::spawn(async move {
            // A search that ends while it waits must leave the queue, which has no other bound.
            let permit = tokio::select! {
                permit = permits.acquire(&tenant, 1) => Some(permit),
                () = search.state.wait_for_end() => None,
            };
            search.state.progress.lock().is_waiting = false;

            match permit {
                Some(_permit) => search.run().await,
                None => search.state.progress.lock().is_done = true,
            }
        });
    }

    /// Keeps the caller's searches alive while its pages are throttled by its quota and cannot poll them.
    pub(crate) fn keep_alive(&self, caller: &Caller) {
        let tenant = caller.tenant();
        for ((owner, _), state) in self.states.lock().iter() {
            if *owner == tenant && !state.is_expired() {
                *state.last_poll.lock() = Instant::now();
            }
        }
    }

    fn find(&self, caller: &Caller, query: &SearchQuery) -> Option<Arc<SearchState>> {
        let key = (caller.tenant(), query.clone());
        self.states.lock().get(&key).cloned()
    }

    /// Returns the progress of a search and resets its idle timer. Returns `None` if it does not exist or has expired.
    pub(crate) fn poll(&self, caller: &Caller, query: &SearchQuery) -> Option<Progress> {
        let state = self.find(caller, query)?;
        if state.is_expired() {
            return None;
        }

        *state.last_poll.lock() = Instant::now();
        let progress = state.progress.lock().clone();
        Some(progress)
    }

    /// A permit for a download, or `None` if the caller has used its share (SEC-31).
    pub(crate) fn admit_download(&self, caller: &Caller) -> Option<SharedPermit> {
        self.downloads.try_acquire(&caller.tenant(), 1)
    }

    /// Returns the partition and offset of each result of a search, even if the search has expired.
    pub(crate) fn positions(
        &self,
        caller: &Caller,
        query: &SearchQuery,
    ) -> Option<Vec<(PartitionId, Offset)>> {
        let state = self.find(caller, query)?;
        let progress = state.progress.lock();
        let positions = progress.hits.iter().map(|hit| (hit.partition, hit.offset));
        Some(positions.collect())
    }

    /// Stops a search, and keeps its results.
    pub(crate) fn stop(&self, caller: &Caller, query: &SearchQuery) {
        if let Some(state) = self.find(caller, query) {
            state.stopped.store(true, Ordering::Relaxed);
        }
    }
}

/// Returns the first `characters` characters of `bytes`. Invalid UTF-8 is shown as replacement characters.
pub(crate) fn preview(bytes: &[u8], characters: usize) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(characters * 4)]);
    let mut prefix: String = text.chars().take(characters).collect();
    if prefix.len() < bytes.len() {
        prefix.push('…');
    }
    prefix
}

/// The result of scanning the batches of one fetch.
#[derive(Default)]
struct ScanResult {
    hits: Vec<SearchHit>,
    /// The number of results that were dropped because they exceeded the limit.
    dropped: u64,
    read: u64,
    undecodable: u64,
    undecodable_reason: Option<String>,
    /// The timestamps of the first and the last record that were read.
    first: Option<Timestamp>,
    last: Option<Timestamp>,
}

impl SearchHit {
    fn new(partition: PartitionId, record: &Record, columns: &[String], is_aborted: bool) -> Self {
        let key = record.key.as_deref().map(|key| preview(key, MAX_KEY_CHARS));
        Self {
            partition,
            offset: record.offset,
            time: record.timestamp,
            key: key.unwrap_or_default(),
            value: record
                .value
                .as_deref()
                .map(|value| preview(value, MAX_VALUE_CHARS)),
            columns: Filter::values_at(columns, record)
                .iter()
                .map(|value| preview(value.as_bytes(), MAX_VALUE_CHARS))
                .collect(),
            is_aborted,
        }
    }
}

/// Whether a scan's decoder may lack a schema that was registered a moment ago. A scan refreshes it at most once.
enum DecoderFreshness {
    Unchecked,
    /// The scan has stopped before this record, whose schema the decoder lacks.
    Stale(Record),
    Refreshed,
}

/// Filters the batches of one fetch. It runs on a blocking thread, because decompression and regexes can be slow.
struct Scanner {
    batches: VecDeque<(Batch, bool)>,
    decoder: RecordDecoder,
    freshness: DecoderFreshness,
    partition: PartitionId,
    offsets: Range<Offset>,
    filter: Arc<Filter>,
    columns: Arc<[String]>,
    query: SearchQuery,
    scan: ScanResult,
}

impl Scanner {
    /// Scans the remaining batches for about [`TIME_SLICE`].
    fn scan_time_slice(mut self) -> Result<Self, ReadError> {
        let start = Instant::now();
        while let Some((batch, is_aborted)) = self.batches.pop_front() {
            if let Some(offset) = self.scan_batch(&batch, is_aborted)? {
                self.offsets.start = offset;
                self.batches.push_front((batch, is_aborted));
                break;
            }
            if start.elapsed() >= TIME_SLICE {
                break;
            }
        }
        Ok(self)
    }

    /// Returns the offset at which to continue if the batch was not scanned to its end.
    fn scan_batch(&mut self, batch: &Batch, is_aborted: bool) -> Result<Option<Offset>, ReadError> {
        let scan = &mut self.scan;
        let records = batch.iter(MAX_DECOMPRESSED)?;
        // Only the time since the first decoded record counts, because a batch that is continued is decompressed again.
        let mut decoding_start = None;

        for result in records {
            let record = result?;
            if !self.offsets.contains(&record.offset) {
                continue;
            }

            let decoded = DecodedRecord::new(&mut self.decoder, &record);
            let names_schema = decoded.names_schema();
            if names_schema
                && matches!(self.freshness, DecoderFreshness::Unchecked)
                && self.decoder.may_be_stale(&record)
            {
                self.freshness = DecoderFreshness::Stale(record.detached());
                return Ok(Some(record.offset));
            }
            if let Some(reason) = decoded.problem() {
                scan.undecodable += 1;
                scan.undecodable_reason
                    .get_or_insert_with(|| preview(reason.to_string().as_bytes(), MAX_VALUE_CHARS));
            }
            let record = decoded.apply_to(record);

            scan.read += 1;
            scan.first.get_or_insert(record.timestamp);
            scan.last = Some(record.timestamp);
            if self.filter.matches(self.partition, &record) {
                let hit = SearchHit::new(self.partition, &record, &self.columns, is_aborted);
                scan.hits.push(hit);
            }

            // A batch can have millions of records, so the results are bounded during the scan (SEC-35).
            if scan.hits.len() >= 2 * MAX_HITS {
                scan.dropped += self.query.sort_and_truncate(&mut scan.hits);
            }
            if names_schema
                && decoding_start.get_or_insert_with(Instant::now).elapsed() >= TIME_SLICE
            {
                return Ok(Some(record.offset.next()));
            }
        }
        Ok(None)
    }
}

/// The range of offsets that remain to be read in one partition.
struct UnreadRange {
    partition: PartitionMetadata,
    from: Offset,
    until: Offset,
    /// The timestamp that the search has reached in this partition.
    reached: Option<Timestamp>,
}

/// The background task of a search.
struct Search {
    caller: Caller,
    topic: Topic,
    filter: Arc<Filter>,
    columns: Arc<[String]>,
    query: SearchQuery,
    started_at: Instant,
    state: Arc<SearchState>,
}

impl Search {
    async fn run(self) {
        let lookup = Box::pin(self.partitions());
        let remaining = self.caller.quotas().metered(lookup).await;
        match self.query.from {
            SearchStart::Now => self.follow(remaining).await,
            _ => self.search(remaining).await,
        }

        let mut progress = self.state.progress.lock();
        progress.is_done = true;
        progress.elapsed = self.started_at.elapsed();
    }

    /// Determines the range of offsets to read in each partition.
    async fn partitions(&self) -> Vec<UnreadRange> {
        let numbers = match self.query.partition {
            Some(partition) => vec![partition],
            None => (0..self.topic.partitions).map(PartitionId::new).collect(),
        };
        let logs = self
            .caller
            .logs()
            .describe_logs(&self.topic, &numbers)
            .await;

        let lookups = numbers
            .into_iter()
            .zip(logs)
            .map(|(number, log)| async move {
                let Some(log) = log else {
                    self.fail(format!(
                        "the leader of partition {number} is not responding"
                    ));
                    return None;
                };
                let partition = self
                    .caller
                    .topics()
                    .find_cached_partition(self.topic.clone(), number)
                    .ok()?;

                let until = match self.query.before {
                    Some(before) => match self.caller.logs().offset_at(&partition, before).await {
                        Ok(until) => until,
                        Err(error) => {
                            self.fail(format!("partition {number}: {}", error.message));
                            return None;
                        }
                    },
                    None => None,
                };

                Some(UnreadRange {
                    partition,
                    from: log.log_start,
                    until: until.map_or(log.high_watermark, |end| end.min(log.high_watermark)),
                    reached: None,
                })
            });
        let ranges: Vec<_> = stream::iter(lookups).buffered(MAX_LOOKUPS).collect().await;
        let ranges: Vec<UnreadRange> = ranges.into_iter().flatten().collect();

        let total = ranges
            .iter()
            .map(|range| range.until.get() - range.from.get().min(range.until.get()));
        self.state.progress.lock().total = total.sum();
        ranges
    }

    /// Whether the result list is full, and no unread record could displace one of its entries.
    fn is_complete(&self, remaining: &[UnreadRange]) -> bool {
        let progress = self.state.progress.lock();
        if progress.hits.len() < self.query.limit() {
            return false;
        }
        let Some(last) = progress.hits.last().map(|hit| hit.time) else {
            return false;
        };

        remaining
            .iter()
            .all(|range| match (range.reached, self.query.from) {
                (None, _) => false,
                (Some(reached), SearchStart::Newest) => reached <= last,
                (Some(reached), _) => reached >= last,
            })
    }

    fn fail(&self, reason: String) {
        self.state.progress.lock().error = Some(reason);
    }

    async fn search(&self, mut remaining: Vec<UnreadRange>) {
        let is_backward = self.query.from == SearchStart::Newest;
        // A filter may match few records, so it starts with a larger window.
        let mut window = if self.query.filter.is_empty() {
            100
        } else {
            FIRST_WINDOW
        };

        loop {
            remaining.retain(|range| range.from < range.until);
            if remaining.is_empty() || self.is_complete(&remaining) || self.state.must_end() {
                return;
            }

            // Continue with the partition that the search has covered least far in time. All partitions have then been read
            // at least up to that partition's timestamp, so the results are complete up to there.
            let least_advanced =
                remaining
                    .iter_mut()
                    .max_by_key(|range| match (range.reached, is_backward) {
                        (None, _) => i64::MAX,
                        (Some(reached), true) => reached.millis(),
                        (Some(reached), false) => reached.millis().saturating_neg(),
                    });
            let Some(next) = least_advanced else {
                return;
            };

            let (from, until) = if is_backward {
                let first = next.until.get().saturating_sub(window);
                (next.from.max(Offset::new(first)), next.until)
            } else {
                (next.from, next.until.min(next.from.plus(window)))
            };
            match self.read(&next.partition, from, until).await {
                Ok(reached) => {
                    next.reached = reached.or(next.reached);
                    if is_backward {
                        next.until = from;
                    } else {
                        next.from = until;
                    }
                }
                Err(reason) => {
                    self.fail(format!(
                        "partition {}: {reason}",
                        next.partition.id.partition
                    ));
                    next.from = next.until;
                }
            }

            let times = remaining.iter().filter_map(|range| range.reached);
            let reached = if is_backward {
                times.max()
            } else {
                times.min()
            };
            let mut progress = self.state.progress.lock();
            progress.reached = reached.or(progress.reached);
            progress.elapsed = self.started_at.elapsed();
            window = (window * 2).min(MAX_WINDOW);
        }
    }

    /// Scans a range of offsets. Returns the timestamp that was reached: that of the first record in a backward search,
    /// and that of the last record otherwise.
    async fn read(
        &self,
        partition: &PartitionMetadata,
        from: Offset,
        until: Offset,
    ) -> Result<Option<Timestamp>, ReadError> {
        let mut offset = from;
        let mut first = None;
        let mut last = None;
        while offset < until && !self.state.must_end() {
            // A fetch can wait long for the object store, and other searches may be queued behind this one.
            let (batches, next) = tokio::select! {
                result = fetch(&self.caller, partition, offset, self.query.with_aborted) => result?,
                () = self.state.wait_for_end() => break,
            };
            let scan = self
                .scan(batches, partition.id.partition, offset..until)
                .await?;
            first = first.or(scan.first);
            last = scan.last.or(last);
            self.add(scan);

            if next <= offset {
                break;
            }
            offset = next;
        }

        Ok(if self.query.from == SearchStart::Newest {
            first
        } else {
            last
        })
    }

    /// Filters the records of `batches`, one batch at a time.
    async fn scan(
        &self,
        batches: Batches,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> Result<ScanResult, ReadError> {
        let registry = self.caller.registry();
        let mut scanner = Scanner {
            batches: batches.into(),
            decoder: registry.decoder(),
            freshness: DecoderFreshness::Unchecked,
            partition,
            offsets,
            filter: Arc::clone(&self.filter),
            columns: Arc::clone(&self.columns),
            query: self.query.clone(),
            scan: ScanResult::default(),
        };

        while !scanner.batches.is_empty() && !self.state.must_end() {
            scanner = decompress(&self.caller, move || scanner.scan_time_slice()).await??;
            if let DecoderFreshness::Stale(record) = &scanner.freshness {
                registry.await_schemas([record]).await;
                scanner.decoder = registry.decoder();
                scanner.freshness = DecoderFreshness::Refreshed;
            }
        }
        Ok(scanner.scan)
    }

    fn add(&self, scan: ScanResult) {
        let mut progress = self.state.progress.lock();
        progress.read += scan.read;
        progress.undecodable += scan.undecodable;
        if progress.undecodable_reason.is_none() {
            progress.undecodable_reason = scan.undecodable_reason;
        }
        if scan.hits.is_empty() {
            return;
        }

        progress.hits.extend(scan.hits);
        let dropped = self.query.sort_and_truncate(&mut progress.hits);
        progress.dropped += scan.dropped + dropped;
    }

    /// Polls the partitions for new records until the search ends.
    async fn follow(&self, mut remaining: Vec<UnreadRange>) {
        while !self.state.must_end() {
            for range in &mut remaining {
                let number = range.partition.id.partition;
                let result = fetch(
                    &self.caller,
                    &range.partition,
                    range.until,
                    self.query.with_aborted,
                )
                .await;
                let Ok((batches, next)) = result else {
                    // The leader may have changed, so look it up again for the next attempt.
                    let partition = self
                        .caller
                        .topics()
                        .find_cached_partition(self.topic.clone(), number);
                    range.partition = partition.unwrap_or_else(|_| range.partition.clone());
                    continue;
                };

                let end = next.max(range.until);
                if let Ok(scan) = self.scan(batches, number, range.until..end).await {
                    self.add(scan);
                }
                range.until = end;
            }

            sleep(Duration::from_millis(200)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_and_broken_texts_are_short_in_the_list() {
        assert_eq!(preview(b"short", 80), "short");
        assert_eq!(preview("ä".repeat(100).as_bytes(), 3), "äää…");
        assert_eq!(preview(&[0xff, b'a'], 80), "\u{fffd}a");
    }
}
