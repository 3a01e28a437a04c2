//! Offset commits and fetches at the coordinator.
//!
//! Commits are proposed to the quorum in batches. A fetch waits until the node's image has reached the index that the
//! quorum had at the time of the request.

use std::sync::Arc;

use quorate_group::GroupError;
use quorate_metadata::{Committer, OffsetCommit, OffsetToCommit, Outcome, Tenant};
use quorate_types::NodeId;

use super::calls::CallBody;
use super::{CallId, GroupEvent, Reply};
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::invariants::committed_offset;
use crate::outcomes::refused_items;
use crate::world::World;

impl World {
    pub(super) fn commit_arrives(
        &mut self,
        node: NodeId,
        call: CallId,
        group: usize,
        by: Option<Committer>,
        offsets: Vec<OffsetToCommit>,
    ) {
        let Some(id) = self.groups.as_ref().map(|groups| groups.ids[group].clone()) else {
            return;
        };

        let mut result = None;
        self.with_coordinator(node, |coordinator, context, _out| {
            result = Some(coordinator.commit(context, &id, by.as_ref(), &Tenant::Privileged));
        });

        let (coordinator_epoch, claim) = match result {
            None => return,
            Some(Err(GroupError::NotCoordinator { coordinator })) => {
                return self.send_reply(call, Reply::NotCoordinator(coordinator));
            }
            Some(Err(GroupError::CutOff)) => {
                return self.send_reply(call, Reply::NotCoordinator(None));
            }
            Some(Err(_refused)) => return self.send_reply(call, Reply::Commit),
            Some(Ok(accepted)) => accepted,
        };

        let is_unnumbered = by
            .as_ref()
            .is_some_and(|committer| committer.sequence.is_none());
        let commit = OffsetCommit {
            arrival_order: is_unnumbered.then_some(call.0),
            group: id,
            coordinator_epoch,
            committer: by,
            offsets,
            claim,
        };
        if let Some(host) = self.group_host(node) {
            host.add_commit(call, commit);
        }
        self.propose_soon(node);
    }

    /// Answers a commit, unless its outcome is unknown. The checkers expect the accepted offsets to be kept, even if
    /// the answer is lost.
    pub(super) fn commit_decided(
        &mut self,
        call: CallId,
        number: u32,
        commit: &OffsetCommit,
        outcome: Option<&Outcome>,
    ) {
        // The member will commit again. A Kafka consumer gets a timeout error.
        let Some(outcome) = outcome else {
            if self.is_on_connection(call) {
                self.send_reply(call, Reply::Commit);
            }
            return;
        };

        let is_command_refused = matches!(outcome, Outcome::Refused(_));
        let refused: Vec<_> = refused_items(outcome, number).collect();
        let image = Arc::clone(self.quorum.latest());
        let items = commit.offsets.iter().enumerate();
        let accepted = items.filter(|(index, _)| {
            !is_command_refused && !refused.iter().any(|(item, _)| item == index)
        });
        let mut violation = None;
        if let Some(groups) = &mut self.groups {
            for (_, item) in accepted {
                if let Err(error) = groups.offsets.acknowledge(commit, item, &image) {
                    violation.get_or_insert(error);
                }
            }
        }

        if let Some((partition, reason)) = violation {
            self.report_violation(partition, reason);
        }
        self.counts.commits += 1;
        self.send_reply(call, Reply::Commit);
    }

    pub(super) fn fetch_arrives(&mut self, node: NodeId, call: CallId, group: usize) {
        match self.check_coordinator(node, group) {
            None => {}
            Some(Err(reply)) => self.send_reply(call, reply),
            Some(Ok(_)) => {
                let leader = self.quorum.election.leader;
                let is_reachable = leader.is_some_and(|id| {
                    self.network
                        .can_connect(node, id, Traffic::Control, self.now)
                });
                if is_reachable {
                    let process_id = self.process_id(node);
                    let wait = self.quorum_wait() + self.draw_delay();
                    let event = GroupEvent::ReadConfirmed {
                        node,
                        process_id,
                        call,
                    };
                    self.schedule(wait, SimEvent::Group(event));
                }
            }
        }
    }

    /// Continues a fetch after the quorum has returned its last index.
    pub(super) fn read_confirmed(&mut self, node: NodeId, call: CallId) {
        let index = self.quorum.index();
        if let Some(host) = self.group_host(node) {
            host.reads.push((index, call));
        }
        self.serve_reads(node);
    }

    /// Answers the fetches whose index the node's image has reached.
    pub(super) fn serve_reads(&mut self, node: NodeId) {
        let Some(applied_index) = self.process(node).map(|process| process.image) else {
            return;
        };
        let Some(image) = self.image_of(node) else {
            return;
        };
        let Some(host) = self.group_host(node).filter(|host| !host.reads.is_empty()) else {
            return;
        };

        let ready = host
            .reads
            .extract_if(.., |(index, _)| *index <= applied_index);
        let due: Vec<(usize, CallId)> = ready.collect();
        for (_, call) in due {
            let Some(groups) = &self.groups else {
                return;
            };
            let Some(request) = groups.calls.get(&call) else {
                continue;
            };
            let CallBody::Fetch(min_offsets) = &request.body else {
                continue;
            };

            let offsets = image.offsets(&groups.ids[request.group]);
            let offsets = min_offsets.keys().filter_map(|id| {
                let committed = offsets.get(id)?;
                Some((*id, committed_offset(committed.offset)))
            });
            let offsets = offsets.collect();
            self.send_reply(call, Reply::Fetch(offsets));
        }
    }
}
