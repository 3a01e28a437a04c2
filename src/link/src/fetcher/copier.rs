//! Fetches the partitions that one broker of the source leads, and appends their records (LK-4, LK-6, LK-9).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_metadata::LeaderChange;
use quorate_record::{BatchError, ConversionError, MirrorRange};
use quorate_types::{Bug, LeaderEpoch, NodeId, Offset, TopicPartition, is_injected};
use tracing::{debug, warn};

use crate::client::{check_cluster_id, check_tls};
use crate::divergence::find_divergence;
use crate::fetcher::gaps::{self, GapDecision};
use crate::fetcher::shared::{BrokerRoutes, Route, Shared};
use crate::source::{
    Connection, FetchRequest, FetchResponse, FetchedPartition, SourceError, SourceErrorKind,
    SourceResult,
};

/// The limit on the bytes of one response. A round trip of 100 ms allows 80 MB/s from each broker.
const MAX_FETCH_BYTES: u32 = 8 << 20;
/// How long a fetch waits for records at the source.
const MAX_WAIT: Duration = Duration::from_millis(500);
/// How long a fetch waits for earlier results to be committed here, and at the source if it leaves out any partition.
const SHORT_WAIT: Duration = Duration::from_millis(100);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A response with fewer bytes than this is followed by a pause, so that the next one has more records.
const SMALL_RESPONSE_BYTES: usize = 256 << 10;
/// The number of times that a corrupt batch is fetched before its partition fails (LK-5).
const MAX_CORRUPT_FETCHES: u32 = 3;
/// How long the source must return nothing below its last stable offset before that may be a gap (LK-8).
const GAP_DELAY: Duration = Duration::from_secs(60);

/// A partition and its log end, from which it is fetched.
type Position = (TopicPartition, Offset);

/// What a copier knows about one partition, for as long as its route stays the same.
struct Cursor {
    route: Route,
    /// The log end up to which the mirror is known to agree with the broker's log (LK-9).
    checked_end: Option<Offset>,
    /// The start of the last range that was appended. The next fetch waits until everything below it is committed.
    last_start: Offset,
    /// Whether a fetch has already waited in vain for that commit.
    is_slow: bool,
    /// The number of the last fetch that returned records. Those that have waited longest come first in a request.
    served_in: u64,
    corrupt_fetches: u32,
    /// Since when the broker has returned nothing below its last stable offset, although it had room.
    empty_since: Option<Duration>,
}

/// The next action for a partition after a response.
enum Step {
    /// Appends a range whose offsets have at most this leader epoch at the source.
    Append(MirrorRange, Option<LeaderEpoch>),
    /// Appends a range without records, because the source has deleted them (LK-8).
    Skip(MirrorRange),
    Fail(String),
}

pub(super) struct Copier<'a> {
    shared: &'a Shared,
    broker: NodeId,
    routes: Option<Arc<BrokerRoutes>>,
    cursors: BTreeMap<TopicPartition, Cursor>,
    connection: Option<Box<dyn Connection>>,
    fetch_count: u64,
}

impl<'a> Copier<'a> {
    pub(super) fn new(shared: &'a Shared, broker: NodeId) -> Self {
        Self {
            shared,
            broker,
            routes: None,
            cursors: BTreeMap::new(),
            connection: None,
            fetch_count: 0,
        }
    }

    /// Copies until the broker leads none of the partitions, and then returns its ID.
    pub(super) async fn run(mut self) -> NodeId {
        while let Some(routes) = self.follow_routes() {
            let positions = self.wait_for_positions().await;
            if positions.is_empty() {
                self.shared.host.sleep(SHORT_WAIT).await;
                continue;
            }

            if let Err(error) = self.copy(&routes, &positions).await {
                debug!(broker = %self.broker, %error, "a request to the source failed");
                for cursor in self.cursors.values_mut() {
                    cursor.checked_end = None;
                }
                for (id, _) in positions {
                    self.retry(id, error.clone());
                }
            }
        }
        self.broker
    }

    fn follow_routes(&mut self) -> Option<Arc<BrokerRoutes>> {
        let mut state = self.shared.state.lock();
        let routes = Arc::clone(state.routes.get(&self.broker)?);
        if let Some(old) = self.routes.replace(Arc::clone(&routes)) {
            if Arc::ptr_eq(&old, &routes) {
                return Some(routes);
            }
            if old.address != routes.address || old.cluster_id != routes.cluster_id {
                self.connection = None;
                self.cursors.clear();
            }
        }

        self.cursors
            .retain(|id, cursor| routes.partitions.get(id) == Some(&cursor.route));
        for (id, route) in &routes.partitions {
            self.cursors.entry(*id).or_insert_with(|| {
                state.progress.entry(*id).or_default().retry.reset_delay();
                Cursor {
                    route: route.clone(),
                    checked_end: None,
                    last_start: Offset::ZERO,
                    is_slow: false,
                    served_in: 0,
                    corrupt_fetches: 0,
                    empty_since: None,
                }
            });
        }
        Some(routes)
    }

    /// Returns the partitions that can be fetched, in the order of the request. It first waits for the rate limit, and briefly
    /// for those that have two uncommitted ranges.
    async fn wait_for_positions(&mut self) -> Vec<Position> {
        let host = &self.shared.host;
        let throttled_until = self.shared.state.lock().throttled_until;
        let pause = throttled_until.saturating_sub(host.now());
        if !pause.is_zero() {
            host.sleep(pause.min(MAX_WAIT)).await;
            if pause > MAX_WAIT {
                return Vec::new();
            }
        }

        let is_committed = |id: &TopicPartition, start: Offset| {
            host.read_view(id)
                .is_none_or(|view| view.high_watermark >= start)
        };
        let deadline = host.now() + SHORT_WAIT;
        for (id, cursor) in &mut self.cursors {
            let was_served = cursor.served_in == self.fetch_count && !cursor.is_slow;
            while was_served && !is_committed(id, cursor.last_start) && host.now() < deadline {
                host.sleep(COMMIT_POLL_INTERVAL).await;
            }
        }

        let now = host.now();
        let state = self.shared.state.lock();
        let mut positions = Vec::new();
        for (id, cursor) in &mut self.cursors {
            let is_due = state
                .progress
                .get(id)
                .is_some_and(|progress| progress.retry.next_at() <= now);
            let Some(view) = host.read_view(id) else {
                continue;
            };
            let leads = view
                .check_leading(Some(cursor.route.tenure.leader_epoch))
                .is_ok();

            cursor.is_slow = view.high_watermark < cursor.last_start;
            if is_due && leads && !cursor.is_slow && !state.appending.contains(id) {
                positions.push((cursor.served_in, (*id, view.log_end)));
            }
        }
        positions.sort_by_key(|(served_in, _)| *served_in);
        positions
            .into_iter()
            .map(|(_, position)| position)
            .collect()
    }

    fn cursor(&mut self, id: TopicPartition) -> &mut Cursor {
        let cursor = self.cursors.get_mut(&id);
        cursor.expect("cursors change only between fetches")
    }

    /// Tries a partition again later, with new metadata.
    fn retry(&mut self, id: TopicPartition, error: SourceError) {
        let cursor = self.cursor(id);
        cursor.checked_end = None;
        cursor.empty_since = None;

        let mut state = self.shared.state.lock();
        state.needs_metadata = true;
        if let Some(progress) = state.progress.get_mut(&id) {
            progress.retry.fail(error, self.shared.host.now());
        }
    }

    /// Fetches once and appends the results. After an error, the connection is closed.
    async fn copy(&mut self, routes: &BrokerRoutes, positions: &[Position]) -> SourceResult<()> {
        let host = &self.shared.host;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                host.connector()
                    .connect(&self.shared.link, &routes.address)
                    .await?
            }
        };

        check_tls(connection.features(), routes.requires_tls)?;
        self.check_histories(&mut *connection, routes, positions)
            .await?;
        let is_checked = |(id, end): &&Position| self.cursors[id].checked_end == Some(*end);
        let positions: Vec<Position> = positions.iter().filter(is_checked).copied().collect();
        if !positions.is_empty() {
            self.fetch(&mut *connection, routes, &positions).await?;
        }

        self.connection = Some(connection);
        Ok(())
    }

    /// Checks that the broker's logs continue those of the partitions for which that is not known yet (LK-9).
    async fn check_histories(
        &mut self,
        connection: &mut dyn Connection,
        routes: &BrokerRoutes,
        positions: &[Position],
    ) -> SourceResult<()> {
        let is_unchecked = |(id, end): &&Position| self.cursors[id].checked_end != Some(*end);
        let positions: Vec<Position> = positions.iter().filter(is_unchecked).copied().collect();
        if positions.is_empty() {
            return Ok(());
        }

        let topics = positions
            .iter()
            .map(|(id, _)| routes.partitions[id].source.topic.clone());
        let topics = Vec::from_iter(topics.collect::<BTreeSet<_>>());
        let metadata = connection.metadata(Some(&topics)).await?;
        check_cluster_id(&metadata, &routes.cluster_id, &routes.address)?;

        let image = self.shared.host.image();
        let mut compared = Vec::new();
        let mut requests = Vec::new();
        for (id, end) in positions {
            let source = &routes.partitions[&id].source;
            let source_epoch = image
                .links()
                .partition(&id)
                .and_then(|state| state.source_epoch);
            match (
                metadata.topic(&source.topic, source.topic_id),
                source_epoch,
                source.leader_epoch,
            ) {
                (Err(error), ..) => self.retry(id, error),
                (_, Some(epoch), Some(current)) if current < epoch => {
                    self.retry(
                        id,
                        SourceError::transient("the source's metadata is out of date"),
                    );
                }
                (_, Some(epoch), Some(_)) if !is_injected(Bug::SkipDivergenceCheck) => {
                    compared.push((id, end, epoch));
                    requests.push((source.clone(), epoch));
                }
                _ => self.cursor(id).checked_end = Some(end),
            }
        }
        if requests.is_empty() {
            return Ok(());
        }

        let mut steps = Vec::new();
        let responses = connection.end_of_epochs(&requests).await?;
        for ((id, end, epoch), response) in compared.into_iter().zip(responses) {
            match response.map(|response| find_divergence(epoch, end, response)) {
                Ok(None) => self.cursor(id).checked_end = Some(end),
                Ok(Some(reason)) => steps.push((id, Step::Fail(reason))),
                Err(error) => self.retry(id, error),
            }
        }
        self.carry_out(steps).await;
        Ok(())
    }

    async fn fetch(
        &mut self,
        connection: &mut dyn Connection,
        routes: &BrokerRoutes,
        positions: &[Position],
    ) -> SourceResult<()> {
        let partitions = positions.iter();
        let rate = routes.max_rate.unwrap_or(u64::MAX);
        let request = FetchRequest {
            partitions: partitions
                .map(|(id, end)| (routes.partitions[id].source.clone(), *end))
                .collect(),
            max_bytes: rate.min(MAX_FETCH_BYTES.into()) as u32,
            max_wait: if positions.len() < self.cursors.len() {
                SHORT_WAIT
            } else {
                MAX_WAIT
            },
        };
        let response = connection.fetch(&request).await?;
        self.fetch_count += 1;

        let fetched = response.partitions.iter().flatten();
        let bytes: usize = fetched.map(|fetched| fetched.records.bytes.len()).sum();
        if let Some(rate) = routes.max_rate {
            let mut state = self.shared.state.lock();
            let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
            state.throttled_until = state.throttled_until.max(self.shared.host.now()) + cost;
        }

        self.handle_response(connection, positions, response)
            .await?;

        // A request names all partitions, so its cost for both sides grows with their number.
        if bytes < SMALL_RESPONSE_BYTES {
            let pause = Duration::from_micros(5_000 + 50 * positions.len() as u64);
            self.shared.host.sleep(pause.min(SHORT_WAIT)).await;
        }
        Ok(())
    }

    async fn handle_response(
        &mut self,
        connection: &mut dyn Connection,
        positions: &[Position],
        response: FetchResponse,
    ) -> SourceResult<()> {
        let mut fetches = Vec::new();
        let mut fetched_ids = Vec::new();
        let mut out_of_range = Vec::new();
        let mut empty_tails = Vec::new();
        for (&(id, end), result) in positions.iter().zip(response.partitions) {
            let fetched = match result {
                Ok(fetched) => fetched,
                Err(error) if error.kind == SourceErrorKind::OffsetOutOfRange => {
                    out_of_range.push((id, end));
                    continue;
                }
                Err(error) => {
                    self.retry(id, error);
                    continue;
                }
            };

            self.note_source_range(id, &fetched);
            let last_stable = fetched.records.last_stable;
            // A broker returns at least one batch of the first partition that has any.
            let had_room = fetches.is_empty() && !response.is_throttled;
            if !fetched.records.bytes.is_empty() {
                fetches.push((fetched.records, end));
                fetched_ids.push(id);
            } else if last_stable <= end {
                self.cursor(id).empty_since = None;
            } else if had_room && self.is_empty_for_long(id) {
                empty_tails.push((id, end..last_stable));
            }
        }

        let mut steps = Vec::new();
        if !fetches.is_empty() {
            let results = self.shared.host.convert(fetches).await;
            for (index, (id, result)) in fetched_ids.into_iter().zip(results).enumerate() {
                let step = self.step_for_conversion(id, result, index == 0);
                steps.extend(step.map(|step| (id, step)));
            }
        }
        self.carry_out(steps).await;

        let source_of = |id: &TopicPartition| self.cursors[id].route.source.clone();
        let out_of_range = out_of_range
            .iter()
            .map(|(id, end)| (*id, source_of(id), *end))
            .collect();
        let empty_tails: Vec<_> = empty_tails
            .into_iter()
            .map(|(id, offsets)| (id, source_of(&id), offsets))
            .collect();
        let mut decisions = gaps::explain_out_of_range(connection, out_of_range).await?;
        for (id, source, offsets) in empty_tails {
            decisions.push((
                id,
                gaps::explain_empty_tail(connection, source, offsets).await?,
            ));
        }

        let mut steps = Vec::new();
        for (id, decision) in decisions {
            match decision {
                GapDecision::Deleted(range) => steps.push((id, Step::Skip(range))),
                GapDecision::Compacted(range, epoch) => {
                    steps.push((id, Step::Append(range, epoch)))
                }
                GapDecision::Truncated(reason) => steps.push((id, Step::Fail(reason))),
                GapDecision::Unknown(error) => self.retry(id, error),
            }
        }
        self.carry_out(steps).await;
        Ok(())
    }

    /// Records a response without an error. The partition's problem ends unless it has records that must still be appended.
    fn note_source_range(&self, id: TopicPartition, fetched: &FetchedPartition) {
        let last_stable = fetched.records.last_stable;
        if let Some(progress) = self.shared.state.lock().progress.get_mut(&id) {
            progress.source_range = Some(fetched.log_start..fetched.high_watermark);
            progress.open_transaction =
                (last_stable < fetched.high_watermark).then_some(last_stable);
            if self.cursors[&id].checked_end >= Some(last_stable) {
                progress.retry.succeed();
            }
        }
    }

    fn is_empty_for_long(&mut self, id: TopicPartition) -> bool {
        let now = self.shared.host.now();
        now >= *self.cursor(id).empty_since.get_or_insert(now) + GAP_DELAY
    }

    /// `is_first` says whether no earlier partition of the response has records, so that the first batch must be complete.
    fn step_for_conversion(
        &mut self,
        id: TopicPartition,
        result: Result<Option<MirrorRange>, ConversionError>,
        is_first: bool,
    ) -> Option<Step> {
        let fetch_count = self.fetch_count;
        let cursor = self.cursor(id);
        let current_epoch = cursor.route.source.leader_epoch;
        let (error, is_corrupt) = match result {
            // A batch's epoch is outside its CRC. If a wrong one were stored, all later metadata would seem stale.
            Ok(Some(range)) if current_epoch.is_some() && range.source_epoch() > current_epoch => {
                let Range { start, end } = range.offsets();
                let error = format!(
                    "a batch between offsets {start} and {end} has a higher leader epoch than the source's leader"
                );
                (error, true)
            }
            Ok(Some(range)) => {
                cursor.served_in = fetch_count;
                let epoch = range.source_epoch();
                return Some(Step::Append(range, epoch));
            }
            Ok(None) if !is_first => return None,
            Ok(None) => {
                let error = "the source returns only incomplete or old batches";
                (error.to_owned(), false)
            }
            Err(error) if matches!(error.cause, BatchError::Crc { .. }) => {
                (error.to_string(), true)
            }
            Err(error) => return Some(Step::Fail(error.to_string())),
        };

        cursor.corrupt_fetches += u32::from(is_corrupt);
        if cursor.corrupt_fetches >= MAX_CORRUPT_FETCHES {
            return Some(Step::Fail(error));
        }

        // The partition must not keep the first place, where it would take the room of all others.
        cursor.served_in = fetch_count;
        self.retry(id, SourceError::new(SourceErrorKind::Malformed, error));
        None
    }

    /// Has the quorum record what the steps need, and then appends their ranges.
    async fn carry_out(&mut self, mut steps: Vec<(TopicPartition, Step)>) {
        if steps.is_empty() {
            return;
        }

        // If the router has assigned a partition to another broker, that broker's copier may already rely on its log end.
        let shared = self.shared;
        {
            let mut state = shared.state.lock();
            let routes = state.routes.get(&self.broker).cloned();
            steps.retain(|(id, _)| {
                let route = routes.as_ref().and_then(|routes| routes.partitions.get(id));
                route == Some(&self.cursors[id].route) && state.appending.insert(*id)
            });
        }
        let ids: Vec<TopicPartition> = steps.iter().map(|(id, _)| *id).collect();

        let ranges = self.record_steps(steps).await;
        let appends = ranges.into_iter().map(|(id, range)| {
            let leader_epoch = self.cursors[&id].route.tenure.leader_epoch;
            let summary = (range.offsets(), range.size(), range.record_count());
            async move {
                (
                    id,
                    summary,
                    shared.host.append(id, leader_epoch, range).await,
                )
            }
        });
        let appends: Vec<_> = appends.collect();

        for (id, (offsets, bytes, records), result) in join_all(appends).await {
            if let Err(error) = result {
                let message = format!("the mirror cannot be written: {error}");
                self.retry(id, SourceError::transient(message));
                continue;
            }

            let cursor = self.cursor(id);
            cursor.checked_end = Some(offsets.end);
            cursor.last_start = offsets.start;
            cursor.corrupt_fetches = 0;
            cursor.empty_since = None;

            let mut state = shared.state.lock();
            state.copied_bytes += bytes as u64;
            state.copied_records += records;
            if let Some(progress) = state.progress.get_mut(&id) {
                progress.retry.succeed();
            }
        }

        let mut state = shared.state.lock();
        for id in ids {
            state.appending.remove(&id);
        }
    }

    /// Proposes the changes that must precede the steps. Returns the ranges that may then be appended.
    async fn record_steps(
        &mut self,
        steps: Vec<(TopicPartition, Step)>,
    ) -> Vec<(TopicPartition, MirrorRange)> {
        let image = self.shared.host.image();
        let mut changes = Vec::new();
        let mut ranges = Vec::new();
        let mut waiting = Vec::new();
        for (id, step) in steps {
            let state = image.links().partition(&id);
            let source_epoch = state.and_then(|state| state.source_epoch);
            let version = state.map_or(0, |state| state.epoch_version);
            let (change, range) = match step {
                Step::Append(range, epoch) => match epoch {
                    Some(epoch) if Some(epoch) > source_epoch => (
                        LeaderChange::RaiseSourceEpoch { epoch, version },
                        Some(range),
                    ),
                    _ => {
                        ranges.push((id, range));
                        continue;
                    }
                },
                Step::Skip(range) => {
                    let offsets = range.offsets();
                    (LeaderChange::Skip { offsets, version }, Some(range))
                }
                Step::Fail(reason) => {
                    warn!(
                        partition = image.partition_name(&id),
                        reason, "the mirror has failed"
                    );
                    (LeaderChange::Fail(reason), None)
                }
            };

            // If such a replica were elected, it would check its copies against an epoch that they do not belong to (LK-9).
            let view = self.shared.host.read_view(&id);
            if range.is_some() && view.is_none_or(|view| view.may_have_stale_replica) {
                let message = "waiting for enough replicas of the mirror to follow its leader";
                self.retry(id, SourceError::transient(message));
                continue;
            }
            waiting.push((id, matches!(change, LeaderChange::Skip { .. }), range));
            changes.push((id, self.cursors[&id].route.tenure, change));
        }

        let applied = self.shared.propose(changes).await;
        for (id, is_skip, range) in waiting {
            match range {
                Some(range) if applied.contains(&id) => {
                    if is_skip && is_injected(Bug::DeleteOnSkip) {
                        let start = range.offsets().start;
                        self.shared.host.delete_records(vec![(id, start)]).await;
                    }
                    ranges.push((id, range));
                }
                // A failed partition also waits, until the router has removed it.
                _ => self.retry(
                    id,
                    SourceError::transient("waiting for the metadata quorum"),
                ),
            }
        }
        ranges
    }
}
