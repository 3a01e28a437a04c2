//! The responses to Metadata that describe all topics. After a change many clients ask for the same one, and with
//! 10,000 partitions it is large. Only callers that may see everything get them (SEC-24).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;
use quorate_auth::Security;
use quorate_metadata::{Broker, MetadataImage, Registration, Topic};
use quorate_types::{NodeId, TopicId, TopicPartition};

/// What a response depends on besides the image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Variant {
    pub(crate) version: i16,
    pub(crate) listener: Arc<str>,
    pub(crate) topic_operations: bool,
    pub(crate) cluster_operations: bool,
    /// Brokers that are listed although they do not serve.
    pub(crate) restarting: Vec<NodeId>,
}

/// The encoded responses for the newest image that was asked for.
#[derive(Default)]
pub(crate) struct AllTopics {
    encoded: Mutex<Encoded>,
}

#[derive(Default)]
struct Encoded {
    brokers: OrdMap<NodeId, Broker>,
    topics: OrdMap<TopicId, Topic>,
    partitions: OrdMap<TopicPartition, Arc<Registration>>,
    security: Arc<Security>,
    /// At most one for each version, listener, choice of operations and set of restarting brokers.
    responses: BTreeMap<Variant, Bytes>,
}

impl AllTopics {
    /// The response for this image. `encode` makes it if no client has asked since the last change.
    pub(crate) fn response(
        &self,
        image: &MetadataImage,
        variant: Variant,
        encode: impl FnOnce() -> Bytes,
    ) -> Bytes {
        // Clients that ask at the same time wait for one encoding instead of making one each.
        let mut encoded = self.encoded.lock();
        // Unchanged maps are shared between images. Commits of offsets change none of these.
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
        let response = encoded.responses.entry(variant);
        response.or_insert_with(encode).clone()
    }
}
