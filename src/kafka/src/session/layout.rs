//! Numbers the versions of the metadata that decides where and whether a client may read: topics, partitions, brokers
//! and permissions. A connection compares two numbers to tell whether its lookups still hold (G12), so it does not keep
//! old metadata alive while it is idle.

use std::sync::Arc;

use imbl::OrdMap;
use parking_lot::Mutex;
use quorate_auth::Security;
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_metadata::{Broker, MetadataImage, Registration, Topic};
use quorate_types::{NodeId, TopicId, TopicPartition};

/// One version of that metadata. Most entries of the metadata log, such as offset commits, do not change it.
pub(crate) struct Layout {
    pub(crate) version: u64,
    topics: OrdMap<TopicId, Topic>,
    partitions: OrdMap<TopicPartition, Arc<Registration>>,
    brokers: OrdMap<NodeId, Broker>,
    security: Arc<Security>,
}

impl Layout {
    /// Looks up a partition without checking any permission.
    pub(crate) fn partition(&self, id: TopicPartition) -> Option<PartitionMetadata> {
        Some(PartitionMetadata {
            id,
            topic: self.topics.get(&id.topic_id)?.clone(),
            registration: Arc::clone(self.partitions.get(&id)?),
        })
    }

    fn matches(&self, image: &MetadataImage) -> bool {
        self.topics.ptr_eq(image.topics())
            && self.partitions.ptr_eq(image.partitions())
            && self.brokers.ptr_eq(image.brokers())
            && Arc::ptr_eq(&self.security, image.security())
    }
}

/// The newest layout that any connection has seen.
#[derive(Default)]
pub(crate) struct LayoutTracker(Mutex<Option<Arc<Layout>>>);

impl LayoutTracker {
    /// The layout of this node's current image.
    pub(crate) fn current(&self, caller: &Caller) -> Arc<Layout> {
        let mut newest = self.0.lock();
        // The image is taken under the lock, so that a higher version never has an older image.
        let image = caller.metadata();
        if let Some(layout) = &*newest
            && layout.matches(&image)
        {
            return Arc::clone(layout);
        }

        let layout = Arc::new(Layout {
            version: newest.as_ref().map_or(0, |layout| layout.version + 1),
            topics: image.topics().clone(),
            partitions: image.partitions().clone(),
            brokers: image.brokers().clone(),
            security: Arc::clone(image.security()),
        });
        *newest = Some(Arc::clone(&layout));
        layout
    }
}
