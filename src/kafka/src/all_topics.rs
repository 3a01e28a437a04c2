//! Caches the encoded Metadata responses that describe all topics.
//!
//! After a metadata change, many clients request the same response, which is large with 10,000 partitions. Only callers
//! that are allowed to see everything are served from the cache (SEC-24).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;
use quorate_auth::Security;
use quorate_metadata::{Broker, MetadataImage, Registration, Topic};
use quorate_types::{NodeId, TopicId, TopicPartition};

/// The cache key: everything that a response depends on, other than the image (the snapshot of the cluster metadata).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResponseKey {
    pub(crate) version: i16,
    pub(crate) listener: Arc<str>,
    pub(crate) topic_operations: bool,
    pub(crate) cluster_operations: bool,
    /// Fenced brokers that are still listed because they are probably restarting.
    pub(crate) restarting: Vec<NodeId>,
}

/// The encoded responses for the image of the most recent request.
#[derive(Default)]
pub(crate) struct AllTopicsCache {
    encoded: Mutex<Encoded>,
}

#[derive(Default)]
struct Encoded {
    brokers: OrdMap<NodeId, Broker>,
    topics: OrdMap<TopicId, Topic>,
    partitions: OrdMap<TopicPartition, Arc<Registration>>,
    security: Arc<Security>,
    /// At most one response for each combination of the fields of the key.
    responses: BTreeMap<ResponseKey, Bytes>,
}

impl AllTopicsCache {
    /// Returns the cached response for this image, or calls `encode` if there is none yet.
    pub(crate) fn response(
        &self,
        image: &MetadataImage,
        key: ResponseKey,
        encode: impl FnOnce() -> Bytes,
    ) -> Bytes {
        // Holding the lock while encoding makes concurrent requests share one encoding.
        let mut encoded = self.encoded.lock();

        // A new image shares the maps that did not change with the previous image, so comparing pointers is enough.
        // Offset commits create new images too, but they change none of these maps.
        let is_current = encoded.brokers.ptr_eq(image.brokers())
            && encoded.topics.ptr_eq(image.topics())
            && encoded.partitions.ptr_eq(image.partitions())
            && Arc::ptr_eq(&encoded.security, image.security());
        if !is_current {
            *encoded = Encoded {
                brokers: image.brokers().clone(),
                topics: image.topics().clone(),
                partitions: image.partitions().clone(),
                security: Arc::clone(image.security()),
                responses: BTreeMap::new(),
            };
        }

        let response = encoded.responses.entry(key);
        response.or_insert_with(encode).clone()
    }
}
