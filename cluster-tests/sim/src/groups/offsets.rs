//! Committing and fetching offsets at the coordinator. Commits are proposed to the quorum in batches. A
//! fetch waits until the node's image has reached the quorum's index at the time of the request.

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
        let mut checked = None;
        self.with_coordinator(node, |coordinator, cx, _out| {
            checked = Some(coordinator.commit(cx, &id, by.as_ref(), &Tenant::Privileged));
        });
        let (coordinator_epoch, claim) = match checked {
            None => return,
            Some(Err(GroupError::NotCoordinator { coordinator })) => {
                return self.reply(call, Reply::Elsewhere(coordinator));
            }
            Some(Err(GroupError::CutOff)) => return self.reply(call, Reply::Elsewhere(None)),
            Some(Err(_refused)) => return self.reply(call, Reply::Commit),
            Some(Ok(accepted)) => accepted,
        };
        let is_unnumbered = by.as_ref().is_some_and(|committer| committer.seq.is_none());
        let commit = OffsetCommit {
            arrival: is_unnumbered.then_some(call.0),
            group: id,
            coordinator_epoch,
            by,
            offsets,
            claim,
        };
        if let Some(host) = self.host(node) {
            host.commits.push_back((call, commit));
        }
        self.propose_soon(node);
    }

    /// Answers a commit, unless its outcome is unknown. The checkers hold the cluster to the offsets that
    /// were accepted, even if the answer is lost.
    pub(super) fn commit_decided(
        &mut self,
        call: CallId,
        number: u32,
        commit: &OffsetCommit,
        decided: Option<&Outcome>,
    ) {
        // The member will commit again. A Kafka consumer gets a timeout error.
        let Some(outcome) = decided else {
            if self.is_on_connection(call) {
                self.reply(call, Reply::Commit);
            }
            return;
        };
        let whole = matches!(outcome, Outcome::Refused(_));
        let refused: Vec<_> = refused_items(outcome, number).collect();
        let image = std::sync::Arc::clone(self.quorum.latest());
        let items = commit.offsets.iter().enumerate();
        let taken = items.filter(|(at, _)| !whole && !refused.iter().any(|(item, _)| item == at));
        let mut wrong = None;
        if let Some(groups) = &mut self.groups {
            for (_, item) in taken {
                if let Err(found) = groups.offsets.acknowledge(commit, item, &image) {
                    wrong.get_or_insert(found);
                }
            }
        }
        if let Some((partition, why)) = wrong {
            self.report_violation(partition, why);
        }
        self.counts.commits += 1;
        self.reply(call, Reply::Commit);
    }

    pub(super) fn fetch_arrives(&mut self, node: NodeId, call: CallId, group: usize) {
        match self.coordinates(node, group) {
            None => {}
            Some(Err(elsewhere)) => self.reply(call, elsewhere),
            Some(Ok(_)) => {
                let leader = self.quorum.election.leader;
                let reached = leader.is_some_and(|id| {
                    self.network
                        .can_connect(node, id, Traffic::Control, self.now)
                });
                if reached {
                    let process_id = self.process_id(node);
                    let wait = self.quorum_wait() + self.draw_delay();
                    let confirmed = GroupEvent::ReadConfirmed {
                        node,
                        process_id,
                        call,
                    };
                    self.schedule(wait, SimEvent::Group(confirmed));
                }
            }
        }
    }

    /// The quorum has told the node its last index.
    pub(super) fn read_confirmed(&mut self, node: NodeId, call: CallId) {
        let index = self.quorum.index();
        if let Some(host) = self.host(node) {
            host.reads.push((index, call));
        }
        self.serve_reads(node);
    }

    /// Answers the fetches whose index the node's image has reached.
    pub(super) fn serve_reads(&mut self, node: NodeId) {
        let Some(reached) = self.process(node).map(|process| process.image) else {
            return;
        };
        let Some(image) = self.image_of(node) else {
            return;
        };
        let Some(host) = self.host(node).filter(|host| !host.reads.is_empty()) else {
            return;
        };
        let ready = host.reads.extract_if(.., |(index, _)| *index <= reached);
        let due: Vec<(usize, CallId)> = ready.collect();
        for (_, call) in due {
            let Some(groups) = &self.groups else {
                return;
            };
            let Some(sent) = groups.calls.get(&call) else {
                continue;
            };
            let CallBody::Fetch(wanted) = &sent.body else {
                continue;
            };
            let offsets = image.offsets(&groups.ids[sent.group]);
            let found = wanted.keys().filter_map(|id| {
                let committed = offsets.get(id)?;
                Some((*id, committed_offset(committed.offset)))
            });
            let known = found.collect();
            self.reply(call, Reply::Fetch(known));
        }
    }
}
