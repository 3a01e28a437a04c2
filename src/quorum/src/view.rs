//! Publishes the applied metadata to the rest of the node: the newest image, the last events, and
//! the rolling hashes of the last entries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use quorate_metadata::{ClusterEvent, EventKind, MetadataImage, VANISHED};
use quorate_types::RaftIndex;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use crate::store::snapshot_policy::LogGrowth;

/// The number of recent events that are kept for queries.
const MAX_EVENTS: usize = 10_000;
/// The number of events by which a subscriber may lag. Beyond that it misses events, and is told how many.
const MAX_EVENT_LAG: usize = 1_024;
/// The number of recent entries whose rolling hashes are kept for comparison with lagging brokers.
const MAX_HASHES: usize = 4_096;

/// An entry's index, and the rolling hash of the image after it.
pub(crate) type HashAt = (RaftIndex, u64);

pub(crate) fn hash_of(image: &MetadataImage) -> HashAt {
    (image.applied().index, image.rolling_hash())
}

/// A callback for every event.
pub(crate) type EventListener = Box<dyn FnMut(&ClusterEvent) + Send>;

pub(crate) struct View {
    images: watch::Sender<Arc<MetadataImage>>,
    events: Mutex<VecDeque<ClusterEvent>>,
    listeners: Mutex<Vec<EventListener>>,
    live_events: broadcast::Sender<ClusterEvent>,
    /// Sorted by index.
    hashes: Mutex<VecDeque<HashAt>>,
    pub(crate) since_snapshot: Mutex<LogGrowth>,
    /// The size of the image in the newest snapshot.
    pub(crate) snapshot_bytes: AtomicU64,
    /// The number of events applied by this process in which a broker was fenced because most nodes had stopped receiving
    /// its heartbeats.
    pub(crate) vanished: AtomicU64,
    /// The number of those fencings after which the broker was back within seconds, because it had only been slow.
    pub(crate) false_alarms: AtomicU64,
    /// Canceled when the state machine has stopped, after which the image never changes again.
    pub(crate) ended: CancellationToken,
    /// Why the state machine has stopped, if it could not apply an entry, or install or load a snapshot.
    pub(crate) error: Mutex<Option<String>>,
}

impl View {
    pub(crate) fn new(image: &MetadataImage) -> Self {
        Self {
            images: watch::Sender::new(Arc::new(image.clone())),
            events: Mutex::new(VecDeque::new()),
            listeners: Mutex::default(),
            live_events: broadcast::Sender::new(MAX_EVENT_LAG),
            hashes: Mutex::new(VecDeque::from([hash_of(image)])),
            since_snapshot: Mutex::default(),
            snapshot_bytes: AtomicU64::new(0),
            vanished: AtomicU64::new(0),
            false_alarms: AtomicU64::new(0),
            ended: CancellationToken::new(),
            error: Mutex::default(),
        }
    }

    /// Publishes a newer image, with the events and the hashes of the entries that led to it.
    pub(crate) fn publish(
        &self,
        image: &MetadataImage,
        events: Vec<ClusterEvent>,
        hashes: Vec<HashAt>,
    ) {
        {
            let mut recent_hashes = self.hashes.lock();
            recent_hashes.extend(hashes);
            let surplus = recent_hashes.len().saturating_sub(MAX_HASHES);
            recent_hashes.drain(..surplus);
        }

        self.images.send_replace(Arc::new(image.clone()));
        if events.is_empty() {
            return;
        }

        let mut recent_events = self.events.lock();
        let mut listeners = self.listeners.lock();
        for event in events {
            if event.kind == EventKind::FalseAlarm {
                self.false_alarms.fetch_add(1, Relaxed);
            } else if event.kind == EventKind::BrokerFenced && event.cause.starts_with(VANISHED) {
                self.vanished.fetch_add(1, Relaxed);
            }

            for notify in listeners.iter_mut() {
                notify(&event);
            }

            if recent_events.len() == MAX_EVENTS {
                recent_events.pop_front();
            }
            if self.live_events.receiver_count() > 0 {
                let _unsubscribed = self.live_events.send(event.clone());
            }
            recent_events.push_back(event);
        }
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.images.borrow().clone()
    }

    pub(crate) fn images(&self) -> watch::Receiver<Arc<MetadataImage>> {
        self.images.subscribe()
    }

    /// The rolling hash after the entry at `index`, or `None` if this node does not have it.
    pub(crate) fn hash_at(&self, index: RaftIndex) -> Option<u64> {
        let hashes = self.hashes.lock();
        let position = hashes.binary_search_by_key(&index, |(index, _)| *index);
        position.ok().map(|position| hashes[position].1)
    }

    pub(crate) fn events(&self) -> Vec<ClusterEvent> {
        self.events.lock().iter().cloned().collect()
    }

    /// Adds an event listener. It is called first with the retained events, then with each new one.
    pub(crate) fn listen_to_events(&self, mut listener: EventListener) {
        let events = self.events.lock();
        events.iter().for_each(&mut listener);
        self.listeners.lock().push(listener);
    }

    pub(crate) fn subscribe_events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.live_events.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::EventSubject;
    use quorate_types::{NodeId, Timestamp};

    use super::*;

    #[test]
    fn every_listener_gets_all_events_of_a_large_entry() {
        let image = MetadataImage::new();
        let view = View::new(&image);
        let counts = [(); 2].map(|()| Arc::new(AtomicU64::new(0)));
        for count in counts.clone() {
            view.listen_to_events(Box::new(move |_| {
                count.fetch_add(1, Relaxed);
            }));
        }

        let event = ClusterEvent {
            index: RaftIndex::new(1),
            time: Timestamp::from_millis(0),
            subject: EventSubject::Broker(NodeId::new(1)),
            kind: EventKind::BrokerFenced,
            cause: String::new(),
            broker_change: None,
        };
        view.publish(&image, vec![event; 30_000], Vec::new());

        assert_eq!(counts.map(|count| count.load(Relaxed)), [30_000; 2]);
    }
}
