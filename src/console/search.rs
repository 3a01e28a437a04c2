//! Searches through the records of a topic (console M2). They run beside the page: each look at the page shows how far
//! its search has come.
//!
//! Bounds: [`MAX_RUNNING`] searches at a time, [`MAX_FOUND`] results each, short texts of every result. A search ends when
//! nobody has looked at it for some seconds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::vec::IntoIter;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_auth::Tenant;
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_metadata::Topic;
use quorate_net::{SharedLimit, SharedPermit};
use quorate_record::{Batch, Filter, Record};
use quorate_types::{Offset, PartitionId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::records::{Batches, MAX_DECOMPRESSED, decompress, fetch};

/// Searches that run at a time, and pages that follow a topic. Each principal gets a share of them (SEC-31).
const MAX_RUNNING: usize = 4;
const MAX_FOLLOWING: usize = 16;
/// Results after which a search ends, with a filter and without one.
const MAX_FOUND: usize = 500;
const MAX_UNFILTERED: usize = 100;
/// Records that are shown when following.
const MAX_FOLLOWED: usize = 200;
/// Records of a partition that are read before another one gets its turn: at first, and after some turns. Each batch at
/// an end of such a window is decompressed twice.
const FIRST_WINDOW: u64 = 5_000;
const WINDOW: u64 = 40_000;
/// Partitions whose offsets are looked up by a time at once.
const MAX_LOOKUPS: usize = 16;
/// Files that are downloaded at a time.
const MAX_DOWNLOADS: usize = 4;
/// A search ends when nobody has looked at it for this long.
const FORGOTTEN: Duration = Duration::from_secs(3);
/// A scan gives up its thread after the batch that exceeds this time. One fetch can have thousands of batches that each
/// decompress to the limit.
const TURN: Duration = Duration::from_millis(100);
/// Characters of a key and of a value in the list.
const MAX_KEY: usize = 80;
const MAX_VALUE: usize = 240;

/// Where a search begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum From {
    /// With the newest records, backwards.
    Newest,
    /// With the oldest records, forwards.
    Oldest,
    /// With those that come from now on.
    Now,
}

/// What to search for. A search is named by it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Wanted {
    pub(crate) topic: String,
    pub(crate) filter: String,
    pub(crate) from: From,
    pub(crate) partition: Option<PartitionId>,
    /// Only records before this time, if it reads backwards.
    pub(crate) before: Option<Timestamp>,
    /// Paths in the JSON value that are shown as columns, besides those of the filter.
    pub(crate) columns: Vec<String>,
    /// Also the records of aborted transactions.
    pub(crate) with_aborted: bool,
}

impl Wanted {
    /// All paths in the JSON value that are shown as columns.
    pub(crate) fn columns_with(&self, filter: &Filter) -> Vec<String> {
        let mut columns = filter.paths().to_vec();
        let more = self
            .columns
            .iter()
            .filter(|name| !filter.paths().contains(name));
        columns.extend(more.cloned());
        columns
    }

    /// The number of records after which the search ends.
    pub(crate) fn limit(&self) -> usize {
        match self.from {
            From::Now => MAX_FOLLOWED,
            _ if self.filter.is_empty() => MAX_UNFILTERED,
            _ => MAX_FOUND,
        }
    }

    /// Sorts results as the page lists them, and drops those beyond the limit. Returns how many were dropped.
    fn keep_first(&self, found: &mut Vec<Found>) -> u64 {
        found.sort_by_key(|record| {
            let time = match self.from {
                From::Oldest => record.time.millis(),
                _ => record.time.millis().saturating_neg(),
            };
            (time, record.partition, std::cmp::Reverse(record.offset))
        });

        let dropped = found.len().saturating_sub(self.limit());
        found.truncate(self.limit());
        dropped as u64
    }
}

/// A record in the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    pub(crate) time: Timestamp,
    pub(crate) key: String,
    /// `None` for a tombstone.
    pub(crate) value: Option<String>,
    /// What the record has at the paths that are shown as columns.
    pub(crate) columns: Vec<String>,
    pub(crate) is_aborted: bool,
}

/// How far a search has come.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub(crate) found: Vec<Found>,
    /// Records that were read.
    pub(crate) read: u64,
    /// All records that are to be read, as far as that is known.
    pub(crate) total: u64,
    /// The search has read everything up to or back to this time.
    pub(crate) reached: Option<Timestamp>,
    pub(crate) took: Duration,
    pub(crate) is_done: bool,
    /// Other searches run first.
    pub(crate) is_waiting: bool,
    /// Why partitions could not be read to the end.
    pub(crate) error: Option<String>,
    /// Followed records that were not shown, because too many came at once.
    pub(crate) left_out: u64,
}

struct Running {
    progress: Mutex<Progress>,
    looked: Mutex<Instant>,
    stopped: AtomicBool,
}

impl Running {
    fn is_forgotten(&self) -> bool {
        self.looked.lock().elapsed() > FORGOTTEN
    }

    fn must_end(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || self.is_forgotten()
    }

    /// Returns within [`FORGOTTEN`] once the search must end.
    async fn wait_for_end(&self) {
        while !self.must_end() {
            sleep(FORGOTTEN).await;
        }
    }
}

/// All searches of this node. A tenant sees and stops only its own.
pub(crate) struct Searches {
    running: Mutex<BTreeMap<(Tenant, Wanted), Arc<Running>>>,
    permits: SharedLimit,
    following: SharedLimit,
    downloads: SharedLimit,
}

impl Default for Searches {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
            permits: SharedLimit::new(MAX_RUNNING),
            following: SharedLimit::new(MAX_FOLLOWING),
            downloads: SharedLimit::new(MAX_DOWNLOADS),
        }
    }
}

impl Searches {
    /// Starts a search anew.
    pub(crate) fn start(&self, caller: &Caller, topic: &Topic, filter: Filter, wanted: &Wanted) {
        let running = Arc::new(Running {
            progress: Mutex::new(Progress {
                is_waiting: true,
                ..Progress::default()
            }),
            looked: Mutex::new(Instant::now()),
            stopped: AtomicBool::new(false),
        });
        let tenant = caller.tenant();
        let mut all = self.running.lock();
        // Old results are for nobody.
        all.retain(|_, known| !known.is_forgotten());
        if let Some(before) = all.insert((tenant.clone(), wanted.clone()), Arc::clone(&running)) {
            before.stopped.store(true, Ordering::Relaxed);
        }
        drop(all);
        let search = Search {
            caller: caller.clone(),
            topic: topic.clone(),
            columns: wanted.columns_with(&filter).into(),
            filter: Arc::new(filter),
            wanted: wanted.clone(),
            begun: Instant::now(),
            running,
        };
        let permits = match wanted.from {
            From::Now => self.following.clone(),
            _ => self.permits.clone(),
        };
        tokio::spawn(async move {
            // A search that ends while it waits must leave the queue, which has no other bound.
            let permit = tokio::select! {
                permit = permits.acquire(&tenant, 1) => Some(permit),
                () = search.running.wait_for_end() => None,
            };
            search.running.progress.lock().is_waiting = false;

            match permit {
                Some(_permit) => search.run().await,
                None => search.running.progress.lock().is_done = true,
            }
        });
    }

    /// Keeps the caller's searches from ending while its pages wait for its quota and cannot look at them.
    pub(crate) fn keep_alive(&self, caller: &Caller) {
        let tenant = caller.tenant();
        for ((owner, _), running) in self.running.lock().iter() {
            if *owner == tenant && !running.is_forgotten() {
                *running.looked.lock() = Instant::now();
            }
        }
    }

    fn find(&self, caller: &Caller, wanted: &Wanted) -> Option<Arc<Running>> {
        let key = (caller.tenant(), wanted.clone());
        self.running.lock().get(&key).cloned()
    }

    /// How far a search has come; `None` if there is no such search, or if it has ended because nobody looked.
    pub(crate) fn look(&self, caller: &Caller, wanted: &Wanted) -> Option<Progress> {
        let running = self.find(caller, wanted)?;
        if running.is_forgotten() {
            return None;
        }
        *running.looked.lock() = Instant::now();
        let progress = running.progress.lock().clone();
        Some(progress)
    }

    /// A permit for a download, or `None` if the caller has used its share (SEC-31).
    pub(crate) fn admit_download(&self, caller: &Caller) -> Option<SharedPermit> {
        self.downloads.try_acquire(&caller.tenant(), 1)
    }

    /// Where the records are that a search has found, even if nobody has looked at it for a while.
    pub(crate) fn places(
        &self,
        caller: &Caller,
        wanted: &Wanted,
    ) -> Option<Vec<(PartitionId, Offset)>> {
        let running = self.find(caller, wanted)?;
        let progress = running.progress.lock();
        let places = progress.found.iter().map(|at| (at.partition, at.offset));
        Some(places.collect())
    }

    /// Ends a search. Its results stay.
    pub(crate) fn stop(&self, caller: &Caller, wanted: &Wanted) {
        if let Some(running) = self.find(caller, wanted) {
            running.stopped.store(true, Ordering::Relaxed);
        }
    }
}

/// The first characters of a text. Bytes that are no text are shown as such.
pub(crate) fn preview(bytes: &[u8], characters: usize) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(characters * 4)]);
    let mut short: String = text.chars().take(characters).collect();
    if short.len() < bytes.len() {
        short.push('…');
    }
    short
}

/// What a few batches contain.
#[derive(Default)]
struct Scanned {
    found: Vec<Found>,
    /// Results that were dropped because the page has no room for them.
    left_out: u64,
    read: u64,
    first: Option<Timestamp>,
    last: Option<Timestamp>,
}

impl Found {
    fn new(partition: PartitionId, record: &Record, columns: &[String], is_aborted: bool) -> Self {
        let key = record.key.as_deref().map(|key| preview(key, MAX_KEY));
        Self {
            partition,
            offset: record.offset,
            time: record.timestamp,
            key: key.unwrap_or_default(),
            value: record
                .value
                .as_deref()
                .map(|value| preview(value, MAX_VALUE)),
            columns: Filter::values_at(columns, record)
                .iter()
                .map(|value| preview(value.as_bytes(), MAX_VALUE))
                .collect(),
            is_aborted,
        }
    }
}

/// Filters the batches of one fetch. Decompression and regular expressions take long, so it runs on threads for blocking work.
struct Scanner {
    batches: IntoIter<(Batch, bool)>,
    partition: PartitionId,
    offsets: Range<Offset>,
    filter: Arc<Filter>,
    columns: Arc<[String]>,
    wanted: Wanted,
    scanned: Scanned,
}

impl Scanner {
    /// Scans at least one of the remaining batches, and further ones for up to [`TURN`].
    fn take_turn(mut self) -> Result<Self, String> {
        let start = Instant::now();
        while let Some((batch, is_aborted)) = self.batches.next() {
            self.scan_batch(&batch, is_aborted)?;
            if start.elapsed() >= TURN {
                break;
            }
        }
        Ok(self)
    }

    fn scan_batch(&mut self, batch: &Batch, is_aborted: bool) -> Result<(), String> {
        let scanned = &mut self.scanned;
        let records = batch
            .iter(MAX_DECOMPRESSED)
            .map_err(|error| error.to_string())?;

        for result in records {
            let record = result.map_err(|error| error.to_string())?;
            if !self.offsets.contains(&record.offset) {
                continue;
            }

            scanned.read += 1;
            scanned.first.get_or_insert(record.timestamp);
            scanned.last = Some(record.timestamp);
            if self.filter.matches(self.partition, &record) {
                let found = Found::new(self.partition, &record, &self.columns, is_aborted);
                scanned.found.push(found);
            }

            // A batch can have millions of records (SEC-35).
            if scanned.found.len() >= 2 * MAX_FOUND {
                scanned.left_out += self.wanted.keep_first(&mut scanned.found);
            }
        }
        Ok(())
    }
}

/// The offsets of one partition that are not read yet.
struct Remaining {
    partition: PartitionMetadata,
    from: Offset,
    until: Offset,
    /// The time that was reached here.
    reached: Option<Timestamp>,
}

struct Search {
    caller: Caller,
    topic: Topic,
    filter: Arc<Filter>,
    columns: Arc<[String]>,
    wanted: Wanted,
    begun: Instant,
    running: Arc<Running>,
}

impl Search {
    async fn run(self) {
        let lookup = Box::pin(self.partitions());
        let remaining = self.caller.quotas().metered(lookup).await;
        match self.wanted.from {
            From::Now => self.follow(remaining).await,
            _ => self.search(remaining).await,
        }
        let mut progress = self.running.progress.lock();
        progress.is_done = true;
        progress.took = self.begun.elapsed();
    }

    /// The ranges of offsets to read.
    async fn partitions(&self) -> Vec<Remaining> {
        let numbers = match self.wanted.partition {
            Some(only) => vec![only],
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
            .map(|(number, answer)| async move {
                let Some(log) = answer else {
                    self.fail(format!(
                        "the leader of partition {number} is not responding"
                    ));
                    return None;
                };
                let partition = self
                    .caller
                    .topics()
                    .known_partition(self.topic.clone(), number)
                    .ok()?;
                let until = match self.wanted.before {
                    Some(before) => match self.caller.logs().offset_at(&partition, before).await {
                        Ok(until) => until,
                        Err(error) => {
                            self.fail(format!("partition {number}: {}", error.message));
                            return None;
                        }
                    },
                    None => None,
                };
                Some(Remaining {
                    partition,
                    from: log.log_start,
                    until: until.map_or(log.high_watermark, |end| end.min(log.high_watermark)),
                    reached: None,
                })
            });
        let answers: Vec<_> = stream::iter(lookups).buffered(MAX_LOOKUPS).collect().await;
        let ranges: Vec<Remaining> = answers.into_iter().flatten().collect();
        let total = ranges
            .iter()
            .map(|range| range.until.get() - range.from.get().min(range.until.get()));
        self.running.progress.lock().total = total.sum();
        ranges
    }

    /// Whether no record that is left to read belongs among those that were found.
    fn is_complete(&self, remaining: &[Remaining]) -> bool {
        let progress = self.running.progress.lock();
        let found = progress
            .found
            .last()
            .filter(|_| progress.found.len() >= self.wanted.limit());
        let Some(last) = found.map(|record| record.time) else {
            return false;
        };
        remaining
            .iter()
            .all(|range| match (range.reached, self.wanted.from) {
                (None, _) => false,
                (Some(reached), From::Newest) => reached <= last,
                (Some(reached), _) => reached >= last,
            })
    }

    fn fail(&self, why: String) {
        self.running.progress.lock().error = Some(why);
    }

    async fn search(&self, mut remaining: Vec<Remaining>) {
        let is_backwards = self.wanted.from == From::Newest;
        // A filter that few records pass needs larger steps.
        let mut window = if self.wanted.filter.is_empty() {
            100
        } else {
            FIRST_WINDOW
        };
        loop {
            remaining.retain(|range| range.from < range.until);
            if remaining.is_empty() || self.is_complete(&remaining) || self.running.must_end() {
                return;
            }
            // The partition that is furthest behind in time comes next, so that the results are complete up to there.
            let each = remaining.iter_mut();
            let furthest = each.max_by_key(|range| match (range.reached, is_backwards) {
                (None, _) => i64::MAX,
                (Some(reached), true) => reached.millis(),
                (Some(reached), false) => reached.millis().saturating_neg(),
            });
            let Some(next) = furthest else {
                return;
            };
            let (from, until) = if is_backwards {
                let first = next.until.get().saturating_sub(window);
                (next.from.max(Offset::new(first)), next.until)
            } else {
                (next.from, next.until.min(next.from.plus(window)))
            };
            match self.read(&next.partition, from, until).await {
                Ok(reached) => {
                    next.reached = reached.or(next.reached);
                    if is_backwards {
                        next.until = from;
                    } else {
                        next.from = until;
                    }
                }
                Err(why) => {
                    self.fail(format!("partition {}: {why}", next.partition.id.partition));
                    next.from = next.until;
                }
            }
            let times = remaining.iter().filter_map(|range| range.reached);
            let reached = if is_backwards {
                times.max()
            } else {
                times.min()
            };
            let mut progress = self.running.progress.lock();
            progress.reached = reached.or(progress.reached);
            progress.took = self.begun.elapsed();
            window = (window * 2).min(WINDOW);
        }
    }

    /// Reads a range of offsets, and returns the time that was reached: of the first record when reading backwards, else
    /// of the last one.
    async fn read(
        &self,
        partition: &PartitionMetadata,
        from: Offset,
        until: Offset,
    ) -> Result<Option<Timestamp>, String> {
        let (mut at, mut first, mut last) = (from, None, None);
        while at < until && !self.running.must_end() {
            let (batches, next) =
                fetch(&self.caller, partition, at, self.wanted.with_aborted).await?;
            let scanned = self
                .scan(batches, partition.id.partition, at..until)
                .await?;
            first = first.or(scanned.first);
            last = scanned.last.or(last);
            self.add(scanned);
            if next <= at {
                break;
            }
            at = next;
        }
        Ok(if self.wanted.from == From::Newest {
            first
        } else {
            last
        })
    }

    /// Filters the records of batches, one batch after the other.
    async fn scan(
        &self,
        batches: Batches,
        partition: PartitionId,
        offsets: Range<Offset>,
    ) -> Result<Scanned, String> {
        let mut scanner = Scanner {
            batches: batches.into_iter(),
            partition,
            offsets,
            filter: Arc::clone(&self.filter),
            columns: Arc::clone(&self.columns),
            wanted: self.wanted.clone(),
            scanned: Scanned::default(),
        };

        while !scanner.batches.as_slice().is_empty() && !self.running.must_end() {
            scanner = decompress(&self.caller, move || scanner.take_turn()).await??;
        }
        Ok(scanner.scanned)
    }

    fn add(&self, scanned: Scanned) {
        let mut progress = self.running.progress.lock();
        progress.read += scanned.read;
        if scanned.found.is_empty() {
            return;
        }

        progress.found.extend(scanned.found);
        let dropped = self.wanted.keep_first(&mut progress.found);
        progress.left_out += scanned.left_out + dropped;
    }

    /// Shows what comes from now on.
    async fn follow(&self, mut remaining: Vec<Remaining>) {
        while !self.running.must_end() {
            for range in &mut remaining {
                let number = range.partition.id.partition;
                let fetched = fetch(
                    &self.caller,
                    &range.partition,
                    range.until,
                    self.wanted.with_aborted,
                )
                .await;
                let Ok((batches, next)) = fetched else {
                    // Another node may lead in a moment.
                    let again = self
                        .caller
                        .topics()
                        .known_partition(self.topic.clone(), number);
                    range.partition = again.unwrap_or_else(|_| range.partition.clone());
                    continue;
                };
                let end = next.max(range.until);
                if let Ok(scanned) = self.scan(batches, number, range.until..end).await {
                    self.add(scanned);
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
