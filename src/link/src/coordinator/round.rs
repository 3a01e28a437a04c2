//! One round: it reads the source in an order that keeps offsets behind records, and waits for those records (LK-11).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quorate_metadata::{MetadataImage, MirrorState, Outcome, RoundChange};
use quorate_types::{Bug, LinkName, Offset, Timestamp, TopicId, TopicPartition, is_injected};

use crate::coordinator::context::{Context, Coverage};
use crate::coordinator::offsets::{GroupOffsets, read_offsets};
use crate::coordinator::topics::{Scope, TopicUpdater};
use crate::source::{LogEdge, SourceError, SourceMetadata, SourceResult};
use crate::status::{LASTING, Problem, Wait};

/// The time between two attempts to read the high watermarks that are still unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two checks that the source still has the ends for which a round waits.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What a round needs next.
pub(super) enum Progress {
    Waiting,
    /// All partitions have reached their ends or are left out.
    Done,
    /// The source has lost records for which the round waits, so another round must replace it.
    Obsolete,
}

/// The partitions whose first copy has held up a round for a minute. Each is left out until it reaches this offset, which is its
/// end in that round, if that was known.
pub(super) type Lagging = BTreeMap<TopicPartition, Option<Offset>>;

pub(super) struct Round {
    /// The cluster time at the start, which becomes the recovery point.
    pub(super) started_at: Timestamp,
    began: Duration,
    /// The partitions whose topics were known to be the link's before anything else was read. Requests name topics, so only
    /// for these partitions do the log starts and the committed offsets certainly belong to the mirrors' topics.
    known_partitions: BTreeSet<TopicPartition>,
    /// The mirrors' topic IDs at the source when the round began. A reversal can give a mirror another one.
    source_ids: BTreeMap<TopicId, Option<TopicId>>,
    starts: BTreeMap<TopicPartition, Offset>,
    pub(super) groups: Vec<GroupOffsets>,
    /// The partitions to wait for, with the source's high watermarks as far as they could be read.
    ends: BTreeMap<TopicPartition, Option<Offset>>,
    /// Why some of those could not be read in the last attempt, if the error will not end by itself.
    end_errors: BTreeMap<TopicPartition, SourceError>,
    /// The source's high watermarks in the promoted partitions.
    promoted_ends: BTreeMap<TopicPartition, Offset>,
    pub(super) ends_read_at: Duration,
    ends_checked_at: Duration,
    /// The mirrors' log starts and high watermarks.
    local: BTreeMap<TopicPartition, Range<Offset>>,
    waiting: Vec<TopicPartition>,
}

/// The partitions of a link in a state that `is_wanted` accepts, without those that have failed while they are copied.
fn partitions_in(
    image: &MetadataImage,
    link: &LinkName,
    is_wanted: fn(MirrorState) -> bool,
) -> Vec<TopicPartition> {
    let links = image.links();
    let mirrors = links
        .mirrors_of(link)
        .filter(|(_, mirror)| is_wanted(mirror.state));
    mirrors
        .flat_map(|(topic, mirror)| {
            let partitions = links.partitions_of(topic);
            partitions
                .filter(|(_, partition)| partition.failure.is_none() || mirror.state.is_promoted())
        })
        .map(|(id, _)| id)
        .collect()
}

fn is_copying(state: MirrorState) -> bool {
    state == MirrorState::Copying
}

/// Reads one end of the source's logs. A partition that `metadata` cannot locate is left out.
async fn try_read_edges(
    context: &mut Context,
    metadata: &SourceMetadata,
    partitions: &[TopicPartition],
    edge: LogEdge,
) -> Vec<(TopicPartition, SourceResult<Offset>)> {
    let image = context.host.image();
    let locate = |id: &TopicPartition| {
        let name = &image.topic(id.topic_id)?.name;
        let source_id = image.links().mirror(id.topic_id)?.source_topic_id;
        Some((*id, metadata.locate(name, source_id, id.partition).ok()?))
    };
    let (ids, requests): (Vec<_>, Vec<_>) = partitions.iter().filter_map(locate).unzip();

    let offsets = context.client.list_offsets(requests, edge).await;
    ids.into_iter().zip(offsets).collect()
}

/// Reads one end of the source's logs. A partition with an error is left out.
async fn read_edges(
    context: &mut Context,
    metadata: &SourceMetadata,
    partitions: &[TopicPartition],
    edge: LogEdge,
) -> BTreeMap<TopicPartition, Offset> {
    let results = try_read_edges(context, metadata, partitions, edge).await;
    results
        .into_iter()
        .filter_map(|(id, offset)| Some((id, offset.ok()?)))
        .collect()
}

/// Keeps the partitions whose topics have the same IDs in `metadata` as when their mirrors were created.
fn retain_same_topics(
    partitions: &mut BTreeSet<TopicPartition>,
    image: &MetadataImage,
    metadata: &SourceMetadata,
) {
    partitions.retain(
        |id| match (image.topic(id.topic_id), image.links().mirror(id.topic_id)) {
            (Some(topic), Some(mirror)) => {
                metadata.topic(&topic.name, mirror.source_topic_id).is_ok()
            }
            _ => false,
        },
    );
}

impl Round {
    /// Reads the log starts, then the committed offsets, then the topics, and then the high watermarks. `metadata` is that of an
    /// update of the topics that has just ended.
    pub(super) async fn begin(
        context: &mut Context,
        topics: &mut TopicUpdater,
        mut metadata: SourceMetadata,
        require_stable: bool,
    ) -> SourceResult<Self> {
        let link = context.link.name.clone();
        let image = context.host.image();
        let mut round = Self {
            started_at: context.host.time(),
            began: context.host.now(),
            known_partitions: BTreeSet::from_iter(partitions_in(&image, &link, |_| true)),
            source_ids: image
                .links()
                .mirrors_of(&link)
                .map(|(id, mirror)| (id, mirror.source_topic_id))
                .collect(),
            starts: BTreeMap::new(),
            groups: Vec::new(),
            ends: BTreeMap::new(),
            end_errors: BTreeMap::new(),
            promoted_ends: BTreeMap::new(),
            ends_read_at: Duration::ZERO,
            ends_checked_at: context.host.now(),
            local: BTreeMap::new(),
            waiting: Vec::new(),
        };
        retain_same_topics(&mut round.known_partitions, &image, &metadata);

        let partitions = partitions_in(&image, &link, is_copying);
        round.starts = read_edges(context, &metadata, &partitions, LogEdge::Start).await;
        if is_injected(Bug::EndsBeforeOffsets) {
            round.ends = partitions.iter().map(|id| (*id, None)).collect();
            round.read_ends(context, &metadata).await;
        }

        round.groups = read_offsets(context, require_stable).await?;
        if !is_injected(Bug::TopicsBeforeOffsets) {
            let asked_brokers = std::mem::take(&mut metadata.brokers);
            metadata = topics.update(context, Scope::Partitions).await?;
            if metadata
                .brokers
                .keys()
                .any(|broker| !asked_brokers.contains_key(broker))
            {
                return Err(SourceError::transient(
                    "the source has a new broker, which may have groups",
                ));
            }
        }

        let image = context.host.image();
        retain_same_topics(&mut round.known_partitions, &image, &metadata);
        for id in partitions_in(&image, &link, is_copying) {
            round.ends.entry(id).or_default();
        }
        round.read_ends(context, &metadata).await;

        let promoted = partitions_in(&image, &link, MirrorState::is_promoted);
        round.promoted_ends =
            read_edges(context, &metadata, &promoted, LogEdge::HighWatermark).await;
        Ok(round)
    }

    /// Reads the high watermarks that are still unknown. A later value only makes the round wait for more records.
    async fn read_ends(&mut self, context: &mut Context, metadata: &SourceMetadata) {
        self.poll_mirrors(context).await;

        let unknown = self.ends.iter().filter(|(_, end)| end.is_none());
        let partitions: Vec<_> = unknown.map(|(id, _)| *id).collect();
        let results = try_read_edges(context, metadata, &partitions, LogEdge::HighWatermark).await;
        self.end_errors.clear();
        for (id, result) in results {
            match result {
                // An end below what was already copied is that of a stale broker or of another log, and would rewind the groups.
                Ok(end) if self.local.get(&id).is_some_and(|local| local.end <= end) => {
                    self.ends.insert(id, Some(end));
                }
                Err(error) if error.kind.needs_operator() => {
                    self.end_errors.insert(id, error);
                }
                _ => {}
            }
        }
        self.ends_read_at = context.host.now();
    }

    async fn poll_mirrors(&mut self, context: &mut Context) {
        for (id, range) in context.host.committed_ranges(&context.link.name).await {
            // A new leader may not know its high watermark yet.
            let local = self.local.entry(id).or_insert(range.clone());
            *local = local.start.max(range.start)..local.end.max(range.end);
        }
    }

    pub(super) fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.began)
    }

    pub(super) fn wait(&self, now: Duration) -> Option<Wait> {
        let partitions = self.waiting.iter().map(|id| (*id, self.ends[id]));
        (!self.waiting.is_empty()).then(|| Wait {
            duration: self.age(now),
            partitions: partitions.collect(),
        })
    }

    /// The error that keeps the round from learning an end for which it waits.
    pub(super) fn problem(&self, now: Duration) -> Option<Problem> {
        let error = self.waiting.iter().find_map(|id| self.end_errors.get(id))?;
        Some(Problem {
            kind: error.kind,
            message: error.message.clone(),
            duration: self.age(now),
        })
    }

    fn has_reached(&self, id: &TopicPartition, end: Option<Offset>) -> bool {
        self.local
            .get(id)
            .zip(end)
            .is_some_and(|(local, end)| local.end >= end)
    }

    fn update_waiting(&mut self, context: &Context, lagging: &Lagging) {
        let image = context.host.image();
        let links = image.links();
        let is_overdue = self.age(context.host.now()) >= LASTING;

        let must_wait = |id: &TopicPartition, end: Option<Offset>| {
            let (Some(mirror), Some(partition)) = (links.mirror(id.topic_id), links.partition(id))
            else {
                return false;
            };
            let is_left_out = partition.failure.is_some()
                || partition.behind_since.is_some()
                    && (is_overdue
                        || lagging
                            .get(id)
                            .is_some_and(|end| !self.has_reached(id, *end)));
            is_copying(mirror.state) && !is_left_out && !self.has_reached(id, end)
        };
        let ends = self.ends.iter().filter(|(id, end)| must_wait(id, **end));
        self.waiting = ends.map(|(id, _)| *id).collect();
    }

    /// Whether a partition's log at the source ends below the offset for which the round waits, as after an unclean election.
    async fn waits_for_lost_records(&mut self, context: &mut Context) -> SourceResult<bool> {
        let metadata = context.client.metadata(None).await?;
        let ends = read_edges(context, &metadata, &self.waiting, LogEdge::HighWatermark).await;
        self.ends_checked_at = context.host.now();
        Ok(ends.iter().any(|(id, end)| Some(*end) < self.ends[id]))
    }

    pub(super) async fn advance(
        &mut self,
        context: &mut Context,
        lagging: &Lagging,
    ) -> SourceResult<Progress> {
        self.update_waiting(context, lagging);
        if self.waiting.is_empty() {
            return Ok(Progress::Done);
        }
        if context.host.now() >= self.ends_checked_at + RECHECK_INTERVAL
            && self.waits_for_lost_records(context).await?
        {
            return Ok(Progress::Obsolete);
        }

        let has_unknown_end = self.waiting.iter().any(|id| self.ends[id].is_none());
        if has_unknown_end && context.host.now() >= self.ends_read_at + RETRY_INTERVAL {
            context.client.change_broker();
            let metadata = context.client.newest_metadata().await?;
            self.read_ends(context, &metadata).await;
        } else {
            self.poll_mirrors(context).await;
        }

        self.update_waiting(context, lagging);
        Ok(if self.waiting.is_empty() {
            Progress::Done
        } else {
            Progress::Waiting
        })
    }

    pub(super) fn coverage(&self, image: &MetadataImage, link: &LinkName) -> Coverage {
        let links = image.links();
        let mut coverage = Coverage::default();
        for (topic, mirror) in links.mirrors_of(link) {
            for (id, partition) in links.partitions_of(topic) {
                let is_known = self.known_partitions.contains(&id)
                    && self.source_ids.get(&topic) == Some(&mirror.source_topic_id);
                let local = self.local.get(&id).cloned().unwrap_or_default();
                let end = self.ends.get(&id).copied().flatten();

                let offset_range = match (mirror.state, end) {
                    (MirrorState::Copying, Some(end))
                        if partition.failure.is_none() && local.end >= end =>
                    {
                        let start = self.starts.get(&id).copied().filter(|_| is_known);
                        let start = start.unwrap_or_default().min(end);
                        coverage.covered.insert(id, start..end);
                        Some(start.max(local.start)..end)
                    }
                    (MirrorState::Copying, _) => {
                        coverage.left_out.insert(id);
                        None
                    }
                    (MirrorState::Promoted, _) => {
                        partition.handover.map(|handover| local.start..handover.end)
                    }
                    (MirrorState::Forced | MirrorState::Closed, _) => None,
                };
                if is_known && let Some(range) = offset_range {
                    coverage.offset_ranges.insert(id, range);
                }
            }
        }
        coverage
    }

    /// The partitions that the next round need not wait for.
    pub(super) fn lagging(&self, coverage: &Coverage, previous: &Lagging) -> Lagging {
        let entry = |id: &TopicPartition| {
            let end = *self.ends.get(id)?;
            let target = previous.get(id).copied().flatten();

            // A target that moved with the source's end would never be reached while transactions overlap.
            let target = match (target, end) {
                (Some(target), Some(end)) if !self.has_reached(id, Some(target)) => {
                    Some(target.min(end))
                }
                _ => end.or(target),
            };
            Some((*id, target))
        };
        coverage.left_out.iter().filter_map(entry).collect()
    }

    /// The offsets that the source has in promoted partitions and that were not copied (LK-15).
    pub(super) fn late_records(
        &self,
        image: &MetadataImage,
    ) -> Vec<(TopicPartition, Range<Offset>)> {
        let late_range = |(id, end): (&TopicPartition, &Offset)| {
            let handover = image.links().partition(id)?.handover?;
            (handover.end < *end).then_some((*id, handover.end..*end))
        };
        self.promoted_ends.iter().filter_map(late_range).collect()
    }

    /// Raises the log starts, and moves the recovery point. The offsets must have been committed.
    pub(super) async fn finish(
        &self,
        context: &mut Context,
        coverage: &Coverage,
    ) -> SourceResult<()> {
        let starts: Vec<_> = coverage
            .covered
            .iter()
            .filter(|(id, source)| {
                self.local
                    .get(id)
                    .is_some_and(|local| local.start < source.start)
            })
            .map(|(id, source)| (*id, source.start))
            .collect();
        // The older offsets of a group that could not be read may still need the records.
        if !starts.is_empty() && !self.groups.iter().any(GroupOffsets::is_delayed) {
            context.host.delete_records(starts).await;
        }

        let image = context.host.image();
        let is_behind = |id: &TopicPartition| {
            let partition = image.links().partition(id);
            partition.is_some_and(|partition| partition.behind_since.is_some())
        };
        let change = RoundChange::Complete {
            started_at: self.started_at,
            ended_at: context.host.time(),
            left_out: coverage
                .left_out
                .iter()
                .copied()
                .filter(|id| !is_behind(id))
                .collect(),
            caught_up: coverage.covered.keys().copied().filter(is_behind).collect(),
        };
        match context.propose(change).await? {
            Outcome::Refused(refusal) => Err(SourceError::transient(refusal.message)),
            _ => Ok(()),
        }
    }
}
