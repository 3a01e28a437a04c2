//! A queue and its workers, in the runs of their own range of seeds.
//!
//! Each node runs the production `Dispatcher` on its replicas' logs. These modules stand in for `gateway`, which runs the
//! dispatcher's jobs and serves the workers. Where that awaits a result, they pass a closure that continues the work.

pub(crate) mod continuation;
mod dead_letters;
mod host;
pub(crate) mod plan;
mod reads;
mod sessions;
mod starts;
pub(crate) mod state;
mod workers;

use std::time::Duration;

use quorate_metadata::{Command, Outcome};
use quorate_types::NodeId;

use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::queues::continuation::Continuation;
use crate::queues::state::{QueueEvent, QueueRun};
use crate::world::World;

impl World {
    pub(crate) fn queue_run(&mut self) -> &mut QueueRun {
        self.queue.as_mut().expect("the run has a queue")
    }

    pub(crate) fn handle_queue_event(&mut self, event: QueueEvent) {
        event.action.run(self, ());
        self.made_progress = false;
        self.report_queue_violation();
    }

    /// Lets a worker or an operator act after `wait`.
    fn after(&mut self, wait: Duration, action: impl FnOnce(&mut Self) + 'static) {
        let event = QueueEvent {
            process: None,
            action: Continuation::new(|world, ()| action(world)),
        };
        self.schedule(wait, SimEvent::Queue(event));
    }

    /// Lets a node's current process act after `wait`, if it is still running then.
    fn after_on(&mut self, node: NodeId, wait: Duration, action: impl FnOnce(&mut Self) + 'static) {
        if let Some(process) = self.process(node) {
            let event = QueueEvent {
                process: Some((node, process.process_id)),
                action: Continuation::new(|world, ()| action(world)),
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
        let purpose = ProposalPurpose::Continue(Continuation::new(then));
        self.propose(node, purpose, None, command);
    }
}
