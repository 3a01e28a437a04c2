//! Starts and polls the tasks, and dispatches the events of runs with remote logs.

use std::task::Poll;
use std::time::Duration;

use quorate_types::{NodeId, TopicPartition};

use crate::events::SimEvent;
use crate::remote::host::SimHost;
use crate::remote::leaders::LeaderLoop;
use crate::remote::state::{LeaderTasks, RemoteRun};
use crate::remote::task::{
    CallChannel, RemoteEvent, Task, TaskCallId, TaskOutput, TaskOwner, TaskReply,
};
use crate::world::World;

impl World {
    pub(super) fn remote_run(&mut self) -> &mut RemoteRun {
        self.remote.as_mut().expect("the run has remote logs")
    }

    pub(super) fn schedule_remote(&mut self, wait: Duration, event: RemoteEvent) {
        self.schedule(wait, SimEvent::Remote(Box::new(event)));
    }

    pub(crate) fn recipient_of_remote_event(&self, event: &RemoteEvent) -> Option<NodeId> {
        match event {
            RemoteEvent::Resume(call, _) => {
                Some(self.remote.as_ref()?.tasks.get(&call.task)?.owner.node)
            }
            _ => None,
        }
    }

    pub(crate) fn handle_remote_event(&mut self, event: RemoteEvent) {
        self.made_progress = false;
        match event {
            RemoteEvent::Resume(call, reply) => self.resume_task(call, reply),
            RemoteEvent::RequestArrives { request, caller } => {
                self.store_request_arrives(&request, caller)
            }
            _ if self.is_converging => {}
            RemoteEvent::ReaderTurn => self.remote_reader_turn(),
            RemoteEvent::OperatorTurn => self.remote_operator_turn(),
            RemoteEvent::ReplaceLeader(node) => self.replace_leader(node),
            RemoteEvent::LoseReplicas { id, survivor } => self.lose_replicas(id, survivor),
        }
    }

    /// Starts a task for a node's replica, if there is one.
    pub(super) fn spawn<F>(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        start: impl FnOnce(SimHost) -> F,
    ) where
        F: Future<Output = TaskOutput> + 'static,
    {
        let Some(hosted) = self.published(node, id) else {
            return;
        };

        let owner = TaskOwner {
            node,
            id,
            replica: hosted.number,
        };
        let channel = CallChannel::default();
        let future = Box::pin(start(SimHost {
            owner,
            channel: channel.clone(),
            reader: hosted.reader.clone(),
        }));

        let run = self.remote_run();
        run.last_task += 1;
        let task = run.last_task;
        run.tasks.insert(
            task,
            Task {
                owner,
                channel,
                future,
            },
        );

        self.schedule_remote(
            Duration::ZERO,
            RemoteEvent::Resume(TaskCallId { task, number: 0 }, None),
        );
    }

    /// Starts or stops the loops of a replica that has gained or lost the leadership of a remote log.
    pub(crate) fn update_leader_tasks(&mut self, node: NodeId, id: TopicPartition) {
        let Some(hosted) = self.published(node, id) else {
            return;
        };

        let replica = hosted.number;
        let epoch = hosted.view.remote_leader_epoch();
        let run = self.remote_run();
        let Some(epoch) = epoch else {
            run.leaders.remove(&(node, id));
            return;
        };

        let running = run.leaders.get(&(node, id));
        if running.is_some_and(|tasks| tasks.replica == replica && tasks.epoch == epoch) {
            return;
        }

        let number = run.last_task;
        let sizes = run.sizes;
        let interval = run.interval;
        run.leaders.insert(
            (node, id),
            LeaderTasks {
                replica,
                epoch,
                number,
            },
        );

        let new_loop = |host| LeaderLoop {
            host,
            epoch,
            number,
            interval,
            failures: 0,
        };
        self.spawn(node, id, |host| new_loop(host).upload(sizes));
        self.spawn(node, id, |host| new_loop(host).clean());
    }

    fn resume_task(&mut self, call: TaskCallId, reply: Option<TaskReply>) {
        let Some(mut task) = self.remote_run().tasks.remove(&call.task) else {
            return;
        };
        if let Some(reply) = reply {
            task.channel.reply(call.number, reply);
        }

        let mut has_replies = true;
        while std::mem::take(&mut has_replies) {
            match task.poll() {
                Poll::Pending => {}
                Poll::Ready(TaskOutput::None) => return,
                Poll::Ready(TaskOutput::Continue(then)) => return then.run(self, ()),
                Poll::Ready(TaskOutput::Loaded(load)) => {
                    return self.complete_fetch(task.owner, *load);
                }
                Poll::Ready(TaskOutput::LookedUp(lookup)) => {
                    return self.check_lookup(task.owner, &lookup);
                }
            }

            for (number, next_call) in task.channel.take_calls() {
                if let Some(reply) =
                    self.begin_call(task.owner, TaskCallId { number, ..call }, next_call)
                {
                    task.channel.reply(number, reply);
                    has_replies = true;
                }
            }
        }
        self.remote_run().tasks.insert(call.task, task);
    }
}
