//! Answers the calls of tasks. The store loses requests and responses, and completes some writes long after their callers
//! have given up or died.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Command, Outcome};
use quorate_replication::{ProposalResult, StoreError};
use rand::RngExt;

use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::{ms, us};
use crate::outcomes::refused_items;
use crate::plan::SESSION_TIMEOUT;
use crate::remote::store::StoreRequest;
use crate::remote::task::{RemoteEvent, Snapshot, TaskCall, TaskCallId, TaskOwner, TaskReply};
use crate::trace::note;
use crate::world::World;

/// How long a node waits for the store's response.
const STORE_TIMEOUT: Duration = ms(15);
/// The longest time after which a write that has timed out takes effect.
const LATEST_WRITE: Duration = ms(400);

impl World {
    /// Returns the reply if there is one at once. Otherwise a later event delivers it.
    pub(super) fn begin_call(
        &mut self,
        owner: TaskOwner,
        id: TaskCallId,
        call: TaskCall,
    ) -> Option<TaskReply> {
        match call {
            TaskCall::Snapshot => return Some(TaskReply::Snapshot(self.snapshot(owner))),
            TaskCall::Sleep(time) => self.reply_after(time, id, TaskReply::Done),
            TaskCall::WaitForDisk => {
                let wait = self.draw_stream_delay();
                self.reply_after(wait, id, TaskReply::Done);
            }
            TaskCall::Store(request) => self.send_store_request(id, request),
            TaskCall::Propose(change) => {
                let command = Command::AlterRemoteLogs {
                    changes: vec![change],
                };
                self.propose(owner.node, ProposalPurpose::RemoteLog(id), None, command);
            }
            TaskCall::Notify(event) => {
                if self.snapshot(owner).is_some() {
                    self.deliver_event(owner.node, owner.id, *event);
                }
                self.reply_after(Duration::ZERO, id, TaskReply::Done);
            }
        }
        None
    }

    fn reply_after(&mut self, wait: Duration, id: TaskCallId, reply: TaskReply) {
        self.schedule_remote(wait, RemoteEvent::Resume(id, Some(reply)));
    }

    pub(super) fn snapshot(&self, owner: TaskOwner) -> Option<Box<Snapshot>> {
        let run = self.remote.as_ref()?;
        let process = self.process(owner.node)?;
        let hosted = process.replicas.get(&owner.id);
        let hosted = hosted.filter(|hosted| hosted.number == owner.replica)?;

        let clock = self.node(owner.node).clock;
        let now = clock.now(self.now);
        Some(Box::new(Snapshot {
            view: hosted.view,
            image: Arc::clone(&self.quorum.images[process.image]),
            has_contact: now.saturating_sub(process.controller_contact) <= SESSION_TIMEOUT,
            now: now + run.skipped_time,
            cluster_time: self.cluster_time(owner.node),
            leader_tasks: run
                .leaders
                .get(&(owner.node, owner.id))
                .map(|tasks| tasks.number),
        }))
    }

    /// Passes on the outcome of a proposal, or `None` after a timeout. The node's image usually shows it by then.
    pub(crate) fn remote_proposal_done(&mut self, id: TaskCallId, outcome: Option<&Outcome>) {
        let result = match outcome.map(|outcome| refused_items(outcome, 0).next()) {
            None => ProposalResult::Unknown,
            Some(None) => ProposalResult::Applied,
            Some(Some((_, code))) => ProposalResult::Refused(code),
        };
        let wait = self.draw_delay();
        self.reply_after(wait, id, TaskReply::Proposal(result));
    }

    /// Draws whether a request to the store fails.
    fn store_fails(&mut self, probability: f64) -> bool {
        !self.is_converging && self.rng.random_bool(probability)
    }

    fn time_out(&mut self, id: TaskCallId) {
        let error = StoreError::Failed("the request has timed out".to_owned());
        self.reply_after(STORE_TIMEOUT, id, TaskReply::Store(Err(error)));
    }

    fn send_store_request(&mut self, id: TaskCallId, request: StoreRequest) {
        let now = self.now;
        let run = self.remote_run();
        let loss_rate = run.loss_rate;
        let late_rate = if now < run.store.slow_until {
            1.0
        } else {
            run.late_rate
        };
        let available_at = run.store.available_at;
        let is_unavailable = !self.is_converging && now < available_at;
        if is_unavailable || self.store_fails(loss_rate) {
            return self.time_out(id);
        }

        let is_write = !request.changed_paths().is_empty();
        let is_late = is_write && self.store_fails(late_rate);
        let wait = if is_late {
            self.counts.remote.late_writes += 1;
            self.rng.random_range(STORE_TIMEOUT..LATEST_WRITE)
        } else {
            us(self.rng.random_range(100..2_000))
        };
        if is_write {
            let at = now + wait;
            let store = &mut self.remote_run().store;
            store.last_write_at = store.last_write_at.max(at);
        }

        let mut caller = Some(id);
        if is_late || self.store_fails(loss_rate) {
            caller = None;
            self.time_out(id);
        }
        self.schedule_remote(wait, RemoteEvent::RequestArrives { request, caller });
    }

    pub(super) fn store_request_arrives(
        &mut self,
        request: &StoreRequest,
        caller: Option<TaskCallId>,
    ) {
        let result = self.remote_run().store.serve(request);
        match request {
            StoreRequest::Put { path, .. } => note!(self, None, "the store writes {path}"),
            StoreRequest::Delete { paths } => {
                note!(self, None, "the store deletes {paths:?}");
                self.counts.remote.deleted_objects += paths.len() as u64;
            }
            StoreRequest::Get { .. } | StoreRequest::List { .. } => {}
        }
        self.check_changed_objects(request.changed_paths());

        if let Some(id) = caller {
            let wait = self.draw_delay();
            self.reply_after(wait, id, TaskReply::Store(result));
        }
    }
}
