//! Reads the assigned partitions: looks up where each one starts, then runs its reader.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered, SelectAll, StreamExt};
use quorate_gateway::{Caller, PartitionReader, ReadResponse, Start, StreamReaders, with_retries};
use quorate_group::AssignmentId;
use quorate_metadata::CommittedPosition;
use quorate_types::{ErrorCode, Offset, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::options::SubscribeOptions;
use crate::groups::offsets::image_with_commits;

/// A partition and the ID of its assignment. The ID tells apart separate assignments of that partition to the member.
pub(super) type AssignmentKey = (TopicPartition, AssignmentId);

/// An event from the reader of a partition.
pub(super) enum ReadEvent {
    /// The start offset is known.
    Started(Box<PartitionReader>, StartOffset),
    /// Reading continues at another offset because of this error.
    Moved(Box<PartitionReader>, Offset, ErrorInfo),
    Records(ReadResponse),
    Failed(ErrorInfo),
    /// This node's image does not contain the partition.
    Unknown,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StartOffset {
    pub(super) offset: Offset,
    /// Whether this is the group's committed offset, as opposed to the client's default position.
    pub(super) is_committed: bool,
}

/// Partitions with their start positions, and whether these were committed.
type StartPositions = Vec<(AssignmentKey, Start, bool)>;

/// The readers of one member.
pub(super) struct PartitionReaders {
    caller: Caller,
    stream: StreamReaders,
    lookups: FuturesUnordered<BoxFuture<'static, Result<StartPositions, ErrorInfo>>>,
    starting: FuturesUnordered<BoxFuture<'static, (AssignmentKey, ReadEvent)>>,
    readers: SelectAll<BoxStream<'static, (AssignmentKey, ReadEvent)>>,
    /// Dropping a guard stops the partition's reader.
    stop_guards: BTreeMap<TopicPartition, DropGuard>,
}

impl PartitionReaders {
    pub(super) fn new(caller: &Caller, options: &SubscribeOptions) -> Self {
        Self {
            caller: caller.clone(),
            stream: StreamReaders::new(caller, options.reads),
            lookups: FuturesUnordered::new(),
            starting: FuturesUnordered::new(),
            readers: SelectAll::new(),
            stop_guards: BTreeMap::new(),
        }
    }

    /// Starts reading partitions at their committed offsets, or at the client's default position if there are none.
    pub(super) fn start(&mut self, options: &SubscribeOptions, assigned: Vec<AssignmentKey>) {
        if assigned.is_empty() {
            return;
        }

        let caller = self.caller.clone();
        let name = options.group.clone();
        let start = options.start;
        self.lookups.push(Box::pin(async move {
            let group = quorate_wire::group_id_from_proto(&name)?;
            // This image also contains the assigned partitions, unless they have been deleted in the meantime.
            let image = with_retries(None, || image_with_commits(&caller)).await?;
            let committed = image.offsets(&group);

            // If the group subscribed before the topic was created, all of the topic's records are new to it.
            let is_new = |topic| match (image.group(&group), image.topic(topic)) {
                (Some(group), Some(topic)) => group.subscribed_before_creation(topic),
                _ => false,
            };

            let start_of = |assigned: AssignmentKey| match (committed.get(&assigned.0), start) {
                (Some(commit), _) => match commit.offset {
                    CommittedPosition::Offset(offset) => {
                        (assigned, Start::Offset(offset, commit.leader_epoch), true)
                    }
                    CommittedPosition::Earliest => (assigned, Start::Earliest, false),
                    CommittedPosition::Latest => (assigned, Start::Latest, false),
                },
                (None, Start::Latest) if is_new(assigned.0.topic_id) => {
                    (assigned, Start::Earliest, false)
                }
                (None, default) => (assigned, default, false),
            };
            Ok(assigned.into_iter().map(start_of).collect())
        }));
    }

    /// Returns the next event: a start offset (to be passed to [`Self::read`]), records if `wants_records` is set, or
    /// an error. An error without a partition applies to all partitions. Stays pending if nothing is being read.
    pub(super) async fn next(&mut self, wants_records: bool) -> (Option<AssignmentKey>, ReadEvent) {
        loop {
            tokio::select! {
                Some(lookup) = self.lookups.next() => match lookup {
                    Ok(starts) => self.start_readers(starts),
                    Err(error) => return (None, ReadEvent::Failed(error)),
                },
                Some((assigned, event)) = self.starting.next() => return (Some(assigned), event),
                Some((assigned, event)) = self.readers.next(), if wants_records => {
                    return (Some(assigned), event);
                }
                else => std::future::pending().await,
            }
        }
    }

    fn new_reader(&self, partition: TopicPartition, start: Start) -> Option<PartitionReader> {
        let image = self.caller.metadata();
        let topic = image.topic(partition.topic_id)?;
        Some(self.stream.reader(topic, partition.partition, start))
    }

    /// Looks up a new offset after an error. [`Self::read`] then continues from there.
    pub(super) fn restart_at(&mut self, assigned: AssignmentKey, start: Start, why: ErrorInfo) {
        self.stop(&assigned.0);
        // No reader can be created if the topic was deleted. The coordinator will revoke the partition.
        if let Some(mut reader) = self.new_reader(assigned.0, start) {
            self.starting.push(Box::pin(async move {
                let event = match reader.start().await {
                    Ok(offset) => ReadEvent::Moved(Box::new(reader), offset, why),
                    Err(error) => ReadEvent::Failed(error),
                };
                (assigned, event)
            }));
        }
    }

    fn start_readers(&mut self, starts: StartPositions) {
        for (assigned, start, is_committed) in starts {
            let reader = self.new_reader(assigned.0, start);
            self.starting.push(Box::pin(async move {
                let Some(mut reader) = reader else {
                    return (assigned, ReadEvent::Unknown);
                };
                let event = match reader.start().await {
                    Ok(offset) => ReadEvent::Started(
                        Box::new(reader),
                        StartOffset {
                            offset,
                            is_committed,
                        },
                    ),
                    Err(error) => ReadEvent::Failed(error),
                };
                (assigned, event)
            }));
        }
    }

    /// Reads a partition whose start offset is known.
    pub(super) fn read(&mut self, assigned: AssignmentKey, reader: PartitionReader) {
        let token = CancellationToken::new();
        let records = stream::unfold(Some(reader), move |state| async move {
            let mut reader = state?;
            match reader.next_response().await {
                Ok(Some(response)) => {
                    Some(((assigned, ReadEvent::Records(response)), Some(reader)))
                }
                Ok(None) => None,
                Err(error) => Some(((assigned, ReadEvent::Failed(error)), None)),
            }
        });

        let until = token.clone().cancelled_owned();
        self.readers.push(records.take_until(until).boxed());
        self.stop_guards.insert(assigned.0, token.drop_guard());
    }

    pub(super) fn stop(&mut self, partition: &TopicPartition) {
        self.stop_guards.remove(partition);
    }
}

/// Returns the position at which to continue after this error, or `None` if the partition cannot be read any further.
/// `default` is the start position for partitions without a committed offset.
pub(super) fn resume_position(error: &ErrorInfo, default: Start) -> Option<Start> {
    let current = error.metadata.get("offset")?.parse().ok()?;
    match error.resume_offset(Offset::new(current)) {
        Some(offset) => Some(Start::Offset(offset, None)),
        None => (error.code == ErrorCode::OffsetOutOfRange).then_some(default),
    }
}
