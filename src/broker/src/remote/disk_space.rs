//! Deletes uploaded segments while the disk is more than 80% full, whatever the topics' local retention (TS-10).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{DataDirectory, SegmentSummary, Space};
use quorate_metadata::MetadataImage;
use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use quorate_replication::Event;
use quorate_types::{Offset, Timestamp, TopicPartition};

use crate::remote::leaders::RemoteLeaders;
use crate::replicas::hosted::HostedReplicas;
use crate::replicas::mailbox::{Mail, Mailboxes};

/// The interval between checks. It leaves time for the previous deletions to free their space.
const INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of active segments that one check closes. Each takes new files and a sync.
const MAX_CLOSED: usize = 512;

/// The order in which segments are given up.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A closed segment, by the time of the newest record up to its end, so that each log's segments are sorted by offset.
    Closed(Option<Timestamp>),
    /// An active segment, by its size. Consumers are more likely to need these.
    Active(Reverse<u64>),
}

/// A closed segment whose records are all in the store, or an active one of which some are.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct UploadedSegment {
    rank: Rank,
    partition: TopicPartition,
    end: Offset,
    size: u64,
}

/// The number of bytes to free so that a fifth of the disk is free, and 2.5 times its reserve. With less than 2.2 times the
/// reserve, a disk would remain almost full (R19).
fn excess_bytes(space: Space) -> u64 {
    (space.size / 5)
        .max(space.reserve.saturating_mul(5) / 2)
        .saturating_sub(space.free)
}

/// The uploaded segments of one log, whose records below `uploaded_end` are in the store.
fn uploaded_in(
    partition: TopicPartition,
    segments: &[SegmentSummary],
    log_end: Offset,
    uploaded_end: Offset,
) -> Vec<UploadedSegment> {
    let mut uploaded = Vec::new();
    let mut newest = None;
    for pair in segments
        .windows(2)
        .take_while(|pair| pair[1].base <= uploaded_end)
    {
        newest = newest.max(pair[0].newest);
        uploaded.push(UploadedSegment {
            rank: Rank::Closed(newest),
            partition,
            end: pair[1].base,
            size: pair[0].size,
        });
    }

    if let Some(active) = segments.last()
        && active.base < uploaded_end.min(log_end)
    {
        uploaded.push(UploadedSegment {
            rank: Rank::Active(Reverse(active.size)),
            partition,
            end: log_end,
            size: active.size,
        });
    }
    uploaded
}

fn uploaded_segments(image: &MetadataImage, hosted: &HostedReplicas) -> Vec<UploadedSegment> {
    let mut uploaded = Vec::new();
    for (partition, remote) in &image.store().logs {
        if let Some(replica) = hosted.get(partition) {
            let segments = replica.reader.segments(None);
            let log_end = replica.state().log_end;
            uploaded.extend(uploaded_in(
                *partition,
                &segments,
                log_end,
                remote.max_local_start(),
            ));
        }
    }

    uploaded.sort_unstable();
    let closed_count = uploaded.partition_point(|segment| matches!(segment.rank, Rank::Closed(_)));
    uploaded.truncate(closed_count + MAX_CLOSED);
    uploaded
}

/// Runs until it is dropped.
pub(crate) async fn free_uploaded_space(
    quorum: QuorumHandle,
    directory: Arc<DataDirectory>,
    hosted: HostedReplicas,
    mailboxes: Mailboxes,
    leaders: Arc<RemoteLeaders>,
) {
    let mut ticks = aligned_interval(INTERVAL);
    loop {
        ticks.tick().await;
        let image = quorum.image();
        if image.store().logs.is_empty() {
            continue;
        }
        let mut excess = directory.space().measure().map_or(0, excess_bytes);
        leaders.set_short_of_space(excess > 0);
        if excess == 0 {
            continue;
        }

        for segment in uploaded_segments(&image, &hosted) {
            let before = segment.end;
            let mail = Mail::event(segment.partition, Event::DeleteUploaded { before });
            mailboxes.of(&segment.partition).send(mail).await;

            excess = excess.saturating_sub(segment.size);
            if excess == 0 {
                break;
            }
        }
    }
}
