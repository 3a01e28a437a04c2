//! The futures of a link in one process. They reach the rest of the run only by calls, which the event loop answers.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_link::SyncRequest;
use quorate_metadata::MetadataImage;
use quorate_replication::ReadView;
use quorate_types::{NodeId, Timestamp, TopicPartition};

use crate::queues::continuation::Continuation;

/// Work that is due in a run with a link.
pub(crate) struct LinkEvent {
    /// The process that does the work. `None` for the source and the operator.
    pub(crate) process: Option<ProcessId>,
    pub(crate) work: Continuation<()>,
}

/// A node and one of its processes.
pub(crate) type ProcessId = (NodeId, u64);

/// The beginning of a call. Its argument is the world.
type LinkCall = Box<dyn FnOnce(&mut dyn Any) + Send>;

/// The state of a process as its futures see it. It is updated before they are polled.
pub(crate) struct NodeView {
    /// The link's monotonic clock.
    pub(crate) now: Duration,
    pub(crate) time: Timestamp,
    pub(crate) image: Arc<MetadataImage>,
    pub(crate) replicas: BTreeMap<TopicPartition, ReadView>,
}

/// The connection between the futures of a process and the event loop.
pub(crate) struct LinkChannel {
    pub(crate) process: ProcessId,
    pub(crate) view: Mutex<NodeView>,
    /// The operator's requests that the coordinator has not seen yet.
    pub(crate) requests: Mutex<Vec<SyncRequest>>,
    calls: Mutex<Vec<LinkCall>>,
}

impl LinkChannel {
    pub(crate) fn new(process: ProcessId, view: NodeView) -> Self {
        Self {
            process,
            view: Mutex::new(view),
            requests: Mutex::default(),
            calls: Mutex::default(),
        }
    }

    /// Has the event loop run `begin`, and waits for the reply.
    pub(crate) async fn call<W: Any, T: Send + 'static>(
        &self,
        begin: impl FnOnce(&mut W, LinkReply<T>) + Send + 'static,
    ) -> T {
        let slot = Arc::new(Mutex::new(Slot::Waiting(None)));
        let reply = LinkReply {
            process: self.process,
            slot: Arc::clone(&slot),
        };
        self.calls.lock().push(Box::new(|world| {
            let world = world.downcast_mut().expect("there is one type of world");
            begin(world, reply);
        }));

        poll_fn(|context| {
            let mut slot = slot.lock();
            if let Slot::Answered(value) = &mut *slot {
                return Poll::Ready(value.take().expect("a reply is taken only once"));
            }
            *slot = Slot::Waiting(Some(context.waker().clone()));
            Poll::Pending
        })
        .await
    }

    pub(crate) fn take_calls(&self) -> Vec<LinkCall> {
        std::mem::take(&mut self.calls.lock())
    }
}

enum Slot<T> {
    Waiting(Option<Waker>),
    Answered(Option<T>),
}

/// Answers a call. Only the first answer counts, so a clone can serve as a timeout.
pub(crate) struct LinkReply<T> {
    pub(crate) process: ProcessId,
    slot: Arc<Mutex<Slot<T>>>,
}

impl<T> Clone for LinkReply<T> {
    fn clone(&self) -> Self {
        Self {
            process: self.process,
            slot: Arc::clone(&self.slot),
        }
    }
}

impl<T> LinkReply<T> {
    /// Returns whether the call was still waiting.
    pub(crate) fn send(self, value: T) -> bool {
        let mut slot = self.slot.lock();
        let Slot::Waiting(waker) = &mut *slot else {
            return false;
        };

        let waker = waker.take();
        *slot = Slot::Answered(Some(value));
        drop(slot);
        waker.into_iter().for_each(Waker::wake);
        true
    }
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A future that runs until it is dropped.
pub(crate) struct LinkTask {
    future: Pin<Box<dyn Future<Output = ()>>>,
    is_woken: Arc<WakeFlag>,
}

impl LinkTask {
    pub(crate) fn new(future: impl Future<Output = ()> + 'static) -> Self {
        Self {
            future: Box::pin(future),
            is_woken: Arc::new(WakeFlag(AtomicBool::new(true))),
        }
    }

    /// Runs the future until it waits for replies.
    pub(crate) fn run(&mut self) {
        while self.is_woken.0.swap(false, Ordering::Relaxed) {
            let waker = Waker::from(Arc::clone(&self.is_woken));
            let result = self.future.as_mut().poll(&mut Context::from_waker(&waker));
            assert!(result.is_pending(), "a task of a link never ends");
        }
    }
}
