//! Deletes uploaded segments while the disk is more than 80% full, whatever the topics' local retention (TS-10).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::{DataDirectory, Space};
use quorate_metadata::MetadataImage;
use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use quorate_types::{Offset, Timestamp, TopicPartition};

use crate::clock::Clock;
use crate::replicas::hosted::HostedReplicas;
use crate::replicas::mailbox::{Mail, Mailbox};

/// The interval between checks. It leaves time for the previous deletions to free their space.
const INTERVAL: Duration = Duration::from_secs(3);

/// A closed segment whose records are all in the store.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct UploadedSegment {
    /// The time of the newest record up to the segment's end, so that each log's segments are sorted by offset.
    newest: Option<Timestamp>,
    partition: TopicPartition,
    end: Offset,
    size: u64,
}

/// The number of bytes to free so that a fifth of the disk is free, and at least twice its reserve.
fn excess_bytes(space: Space) -> u64 {
    (space.size / 5)
        .max(2 * space.reserve)
        .saturating_sub(space.free)
}

fn uploaded_segments(image: &MetadataImage, hosted: &HostedReplicas) -> Vec<UploadedSegment> {
    let mut uploaded = Vec::new();
    for (partition, remote) in &image.store().logs {
        let Some(replica) = hosted.get(partition) else {
            continue;
        };

        let mut newest = None;
        let segments = replica.reader.segments(Clock::wall());
        for pair in segments
            .windows(2)
            .take_while(|pair| pair[1].base <= remote.max_local_start())
        {
            newest = newest.max(pair[0].newest);
            uploaded.push(UploadedSegment {
                newest,
                partition: *partition,
                end: pair[1].base,
                size: pair[0].size,
            });
        }
    }
    uploaded.sort_unstable();
    uploaded
}

/// Runs until it is dropped.
pub(crate) async fn free_uploaded_space(
    quorum: QuorumHandle,
    directory: Arc<DataDirectory>,
    hosted: HostedReplicas,
    mailbox: Mailbox,
) {
    let mut ticks = aligned_interval(INTERVAL);
    loop {
        ticks.tick().await;
        let image = quorum.image();
        if image.store().logs.is_empty() {
            continue;
        }
        let mut excess = directory.space().measure().map_or(0, excess_bytes);
        if excess == 0 {
            continue;
        }

        for segment in uploaded_segments(&image, &hosted) {
            let mail = Mail::DeleteUploaded {
                partition: segment.partition,
                before: segment.end,
            };
            mailbox.send(mail).await;

            excess = excess.saturating_sub(segment.size);
            if excess == 0 {
                break;
            }
        }
    }
}
