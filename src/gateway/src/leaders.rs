//! Long polling for metadata, so that clients learn of new leaders and coordinators as soon as this node does.

use std::hash::Hasher;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{MetadataImage, Topic};
use quorate_types::{PartitionId, RaftIndex, TopicPartition};
use tokio::time::timeout;
use xxhash_rust::xxh3::Xxh3Default;

use crate::caller::Caller;

/// The maximum time to wait for a leader change.
const ELECTION_WAIT: Duration = Duration::from_secs(1);

/// A fingerprint of the leaders of some topics and the coordinators of all groups, as of one metadata log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeadersVersion {
    /// The index of the last entry that the image had applied.
    pub applied: RaftIndex,
    /// A hash of the leader and coordinator epochs.
    pub epochs: u64,
}

impl LeadersVersion {
    /// Computes the version of `topics` in an image.
    pub fn new<'a>(image: &MetadataImage, topics: impl IntoIterator<Item = &'a Topic>) -> Self {
        let mut hash = Xxh3Default::new();
        for topic in topics {
            hash.write(topic.id.as_bytes());
            for number in 0..topic.partitions {
                let id = TopicPartition::new(topic.id, PartitionId::new(number));
                let epoch = image.partition(&id).map(|partition| partition.leader_epoch);
                hash.write(&epoch.map_or(-1, |epoch| epoch.to_signed()).to_be_bytes());
            }
        }

        for shard in image.shards().values() {
            hash.write(&shard.epoch.to_signed().to_be_bytes());
        }

        Self {
            applied: image.applied().index,
            epochs: hash.finish(),
        }
    }
}

impl Caller {
    /// Returns the metadata as soon as its leaders are newer than `client_version`, or after one second at the latest.
    /// `version` must compute the version for the same topics as `client_version`.
    pub async fn newer_leaders(
        &self,
        client_version: LeadersVersion,
        version: impl Fn(&MetadataImage) -> LeadersVersion,
    ) -> Arc<MetadataImage> {
        let mut images = self.gateway.quorum().images();
        let mut last_image: Option<Arc<MetadataImage>> = None;

        let change = async {
            loop {
                let image = images.borrow_and_update().clone();
                // Most log entries are offset commits, which change no leader. Skip the hash for those.
                let has_same_leaders = last_image.as_ref().is_some_and(|last| {
                    last.partitions().ptr_eq(image.partitions())
                        && last.shards().ptr_eq(image.shards())
                });
                if !has_same_leaders && image.applied().index >= client_version.applied {
                    if version(&image).epochs != client_version.epochs {
                        return;
                    }
                    last_image = Some(image);
                }

                if images.changed().await.is_err() {
                    return;
                }
            }
        };

        let _timed_out = timeout(ELECTION_WAIT, change).await;
        self.metadata()
    }
}
