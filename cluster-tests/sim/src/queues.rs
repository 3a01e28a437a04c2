//! A queue and its workers, in the runs of their own range of seeds.
//!
//! Each node runs the production `Dispatcher` on its replicas' logs. These modules stand in for `gateway`, which runs the
//! dispatcher's jobs and serves the workers. Where that awaits a result, they pass a closure that continues the work.

mod dead_letters;
mod host;
pub(crate) mod plan;
mod reads;
mod sessions;
mod starts;
mod workers;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{Command, Outcome};
use quorate_replication::RequestId;
use quorate_types::{GroupId, MemberId, NodeId};

use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::invariants::queues::QueueOracle;
use crate::plan::Plan;
use crate::queues::host::QueueHost;
use crate::queues::plan::QueuePlan;
use crate::queues::workers::Worker;
use crate::world::World;

/// The work that follows a result.
pub(crate) type Continuation<T> = Box<dyn FnOnce(&mut World, T)>;

pub(crate) struct QueueEvent {
    /// The node and the ID of its process, unless a worker or an operator acts.
    pub(crate) process: Option<(NodeId, u64)>,
    pub(crate) action: Box<dyn FnOnce(&mut World)>,
}

/// The state of a run that has a queue.
pub(crate) struct QueueRun {
    pub(crate) plan: QueuePlan,
    pub(crate) oracle: QueueOracle,
    hosts: BTreeMap<NodeId, QueueHost>,
    workers: BTreeMap<MemberId, Worker>,
    /// No worker fetches before this time.
    break_ends_at: Duration,
    /// The writes of dead letters that wait for their replica, which says whether they succeeded.
    letter_writes: BTreeMap<RequestId, Continuation<bool>>,
    last_number: u64,
}

pub(crate) fn queue_id() -> GroupId {
    GroupId::new("queue").expect("the name is valid")
}

impl QueueRun {
    /// Returns `None` unless the seed's run has a queue. Adapts the plan to it.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        let plan = QueuePlan::draw(seed, plan)?;
        Some(Box::new(Self {
            oracle: QueueOracle::new(plan),
            plan,
            hosts: BTreeMap::new(),
            workers: BTreeMap::new(),
            break_ends_at: Duration::ZERO,
            letter_writes: BTreeMap::new(),
            last_number: 0,
        }))
    }

    /// Drops the dispatcher of a process that has ended.
    pub(crate) fn end_process(&mut self, node: NodeId, now: Duration) {
        self.hosts.remove(&node);
        self.oracle.locks.on_process_ended(node, now);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl World {
    pub(crate) fn queue_run(&mut self) -> &mut QueueRun {
        self.queue.as_mut().expect("the run has a queue")
    }

    pub(crate) fn handle_queue_event(&mut self, event: QueueEvent) {
        (event.action)(self);
        self.made_progress = false;
        self.report_queue_violation();
    }

    /// Lets a worker or an operator act after `wait`.
    fn after(&mut self, wait: Duration, action: impl FnOnce(&mut Self) + 'static) {
        let event = QueueEvent {
            process: None,
            action: Box::new(action),
        };
        self.schedule(wait, SimEvent::Queue(event));
    }

    /// Lets a node's current process act after `wait`, if it is still running then.
    fn after_on(&mut self, node: NodeId, wait: Duration, action: impl FnOnce(&mut Self) + 'static) {
        if let Some(process) = self.process(node) {
            let event = QueueEvent {
                process: Some((node, process.process_id)),
                action: Box::new(action),
            };
            self.schedule(wait, SimEvent::Queue(event));
        }
    }

    /// Like [`Self::after_on`], with the delay of a call.
    fn soon_on(&mut self, node: NodeId, action: impl FnOnce(&mut Self) + 'static) {
        let wait = self.draw_delay();
        self.after_on(node, wait, action);
    }

    /// Lets a node act once its image has all entries that are committed now.
    fn with_fresh_image(&mut self, node: NodeId, action: impl FnOnce(&mut Self) + 'static) {
        self.wait_for_image(node, self.quorum.index(), Box::new(action));
    }

    fn wait_for_image(&mut self, node: NodeId, index: usize, action: Box<dyn FnOnce(&mut Self)>) {
        self.after_on(node, ms(1), move |world| {
            if world.process(node).is_some_and(|it| it.image < index) {
                world.wait_for_image(node, index, action);
            } else {
                action(world);
            }
        });
    }

    /// Proposes a command, and continues with its outcome if that arrives in time.
    fn propose_then(
        &mut self,
        node: NodeId,
        command: Command,
        then: impl FnOnce(&mut Self, Option<Outcome>) + 'static,
    ) {
        self.propose(node, ProposalPurpose::Queue(Box::new(then)), None, command);
    }
}
