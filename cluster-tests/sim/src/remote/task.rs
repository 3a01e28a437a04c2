//! A task is a future that works on one replica of one process. It reaches the rest of the run only by calls, which the
//! event loop answers after a simulated delay.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_metadata::{AlterRemoteLog, MetadataImage, RemoteLog};
use quorate_replication::{
    Event, FetchPosition, OffsetPosition, ProposalResult, ReadView, RemoteBlock, StoreError,
    TimedOffset,
};
use quorate_types::{ClusterTime, LeaderEpoch, NodeId, Offset, TopicPartition};

use crate::queues::continuation::Continuation;
use crate::remote::store::{StoreRequest, StoreResponse};

pub(crate) enum RemoteEvent {
    /// Delivers the reply to a task's call, and polls the task.
    Resume(TaskCallId, Option<TaskReply>),
    /// A request takes effect in the store. Nobody gets the response if there is no caller.
    RequestArrives {
        request: StoreRequest,
        caller: Option<TaskCallId>,
    },
    ReaderTurn,
    OperatorTurn,
    /// Blocks a leader's replica loop and fences its node, whose image then gets ahead of its replicas.
    ReplaceLeader(NodeId),
    /// Stops all replicas of a partition except one, which has fallen behind.
    LoseReplicas {
        id: TopicPartition,
        survivor: NodeId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskCallId {
    pub(crate) task: u64,
    /// The position among the task's calls, from 1.
    pub(crate) number: u64,
}

pub(crate) enum TaskCall {
    /// Returns a [`Snapshot`] at once.
    Snapshot,
    Sleep(Duration),
    /// Waits as long as a read of the disk takes.
    WaitForDisk,
    Store(StoreRequest),
    Propose(AlterRemoteLog),
    /// Passes an event to the replica.
    Notify(Box<Event>),
}

pub(crate) enum TaskReply {
    Done,
    /// `None` if the process no longer hosts the replica.
    Snapshot(Option<Box<Snapshot>>),
    Store(Result<StoreResponse, StoreError>),
    Proposal(ProposalResult),
}

/// The state of a replica and its node.
pub(crate) struct Snapshot {
    pub(crate) view: ReadView,
    pub(crate) image: Arc<MetadataImage>,
    /// Whether the controller has responded within a session timeout.
    pub(crate) has_contact: bool,
    pub(crate) now: Duration,
    pub(crate) cluster_time: ClusterTime,
    /// The number of the replica's current pair of leader tasks.
    pub(crate) leader_tasks: Option<u64>,
}

/// A load for a consumer's fetch.
pub(crate) struct BlockLoad {
    pub(crate) position: FetchPosition,
    pub(crate) log: Arc<RemoteLog>,
    pub(crate) result: Result<RemoteBlock, StoreError>,
}

/// A lookup by time, or of the highest timestamp.
pub(crate) struct Lookup {
    pub(crate) position: OffsetPosition,
    pub(crate) leader_epoch: LeaderEpoch,
    /// The offsets that the client could read when the lookup began.
    pub(crate) range: Range<Offset>,
    pub(crate) log: Arc<RemoteLog>,
    pub(crate) result: Option<TimedOffset>,
}

/// The result of a task.
pub(crate) enum TaskOutput {
    None,
    Loaded(Box<BlockLoad>),
    LookedUp(Lookup),
    /// Work that has waited for the task.
    Continue(Continuation<()>),
}

#[derive(Default)]
struct PendingCalls {
    count: u64,
    unsent: Vec<(u64, TaskCall)>,
    replies: BTreeMap<u64, TaskReply>,
}

/// The connection between a task and the event loop.
#[derive(Clone, Default)]
pub(crate) struct CallChannel(Rc<RefCell<PendingCalls>>);

impl CallChannel {
    pub(crate) async fn call(&self, call: TaskCall) -> TaskReply {
        let number = {
            let mut calls = self.0.borrow_mut();
            calls.count += 1;
            let number = calls.count;
            calls.unsent.push((number, call));
            number
        };
        poll_fn(|_| {
            self.0
                .borrow_mut()
                .replies
                .remove(&number)
                .map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    pub(crate) fn take_calls(&self) -> Vec<(u64, TaskCall)> {
        std::mem::take(&mut self.0.borrow_mut().unsent)
    }

    pub(crate) fn reply(&self, number: u64, reply: TaskReply) {
        self.0.borrow_mut().replies.insert(number, reply);
    }
}

/// The replica that a task works on.
#[derive(Clone, Copy)]
pub(crate) struct TaskOwner {
    pub(crate) node: NodeId,
    pub(crate) id: TopicPartition,
    /// The number of the hosted replica, which no other one has.
    pub(crate) replica: u64,
}

pub(crate) struct Task {
    pub(crate) owner: TaskOwner,
    pub(crate) channel: CallChannel,
    pub(crate) future: Pin<Box<dyn Future<Output = TaskOutput>>>,
}

impl Task {
    /// Runs the task until it waits for replies. It needs no waker, because it is polled after each of them.
    pub(crate) fn poll(&mut self) -> Poll<TaskOutput> {
        self.future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
    }
}
