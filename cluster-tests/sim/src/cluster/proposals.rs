//! Carries proposals to the quorum, where they may arrive late, twice or never. Carries their outcomes back, and the new
//! images to each node after its own delay.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Command, Delta, Envelope, MetadataImage, Origin, Outcome};
use quorate_replication::{Event, ProposalId, ProposalResult};
use quorate_types::{DirectoryId, ErrorCode, Incarnation, NodeId, Term, Timestamp, TopicPartition};
use rand::RngExt;

use crate::cluster::node::ProposalPurpose;
use crate::cluster::quorum::{Delivery, describe_proposal};
use crate::environment::clock::{ms, us};
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::invariants::AppliedEntry;
use crate::invariants::groups::i48_running_members as running_members;
use crate::outcomes::refused_items;
use crate::trace::note;
use crate::world::World;

/// How long a node waits for the outcome of a proposal.
const PROPOSAL_TIMEOUT: Duration = ms(40);

/// The origin of an operator's commands.
const OPERATOR: Origin = Origin {
    node: NodeId::new(100),
    directory: DirectoryId::from_bytes([9; 16]),
    incarnation: Incarnation {
        start: 1,
        random: 1,
    },
};

impl World {
    /// Time until the quorum is available.
    pub(crate) fn quorum_wait(&self) -> Duration {
        self.quorum.available_at.saturating_sub(self.now)
    }

    /// Sends a proposal from a node's process to the quorum. With `required_term`, it is applied in that term
    /// only.
    pub(crate) fn propose(
        &mut self,
        node: NodeId,
        purpose: ProposalPurpose,
        required_term: Option<Term>,
        command: Command,
    ) {
        if self.is_dying(node) {
            return;
        }
        let Some(process) = self.process_mut(node) else {
            return;
        };

        process.next_sequence += 1;
        let process_id = process.process_id;
        let sequence = process.next_sequence;
        process.proposals.insert(sequence, purpose);

        let origin = Origin {
            node,
            directory: process.directory,
            incarnation: process.incarnation,
        };
        let envelope = self.envelope(origin, sequence, required_term, command);
        self.schedule(
            PROPOSAL_TIMEOUT,
            SimEvent::ProposalTimeout {
                node,
                process_id,
                sequence,
            },
        );

        let leader = self.quorum.election.leader;
        let is_reachable = leader.is_some_and(|id| {
            self.network
                .blocked_until(node, id, Traffic::Control, self.now)
                .is_none()
        });
        if is_reachable {
            self.send_proposal(envelope);
        }
    }

    /// Proposes what a replica wants. ISR changes wait a moment, so that a node can batch them.
    pub(crate) fn propose_for_replica(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        number: ProposalId,
        command: Command,
    ) {
        self.check_handover_report(&command);
        let Command::AlterPartition(change) = command else {
            return self.propose(node, ProposalPurpose::Replica(id, number), None, command);
        };

        let wait = self.draw_delay();
        let Some(process) = self.process_mut(node) else {
            return;
        };
        process.isr_changes.push((id, number, change));
        if process.isr_changes.len() == 1 {
            let process_id = process.process_id;
            self.schedule(wait, SimEvent::ProposeIsrChanges { node, process_id });
        }
    }

    pub(crate) fn propose_isr_changes(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let entries = std::mem::take(&mut process.isr_changes).into_iter();
        let (proposals, changes) = entries
            .map(|(id, number, change)| ((id, number), change))
            .unzip();
        let command = Command::AlterPartitions { changes };
        self.propose(node, ProposalPurpose::Isrs(proposals), None, command);
    }

    /// Sends an operator's proposal to the quorum.
    pub(crate) fn propose_as_operator(&mut self, command: Command, delivery: Delivery) {
        self.quorum.next_sequence += 1;
        let sequence = self.quorum.next_sequence;
        let envelope = self.envelope(OPERATOR, sequence, None, command);

        let extra = if delivery == Delivery::Late {
            ms(self.rng.random_range(0..40))
        } else {
            Duration::ZERO
        };
        let wait = extra + self.draw_delay();
        self.schedule(wait, SimEvent::ProposalArrives(Box::new(envelope)));
    }

    fn envelope(
        &self,
        origin: Origin,
        sequence: u64,
        required_term: Option<Term>,
        command: Command,
    ) -> Envelope {
        Envelope {
            origin,
            sequence,
            required_term,
            time: Timestamp::from_millis(self.now.as_millis() as i64),
            commands: vec![command],
        }
    }

    fn send_proposal(&mut self, envelope: Envelope) {
        let is_lossy = !self.is_converging;
        if is_lossy && self.rng.random_bool(0.05) {
            note!(
                self,
                None,
                "proposal lost: {}",
                describe_proposal(&envelope)
            );
            return;
        }

        if is_lossy && self.rng.random_bool(0.1) {
            let delay = self.draw_delay() + us(self.rng.random_range(0..150_000));
            let duplicate = SimEvent::ProposalArrives(Box::new(envelope.clone()));
            self.schedule(delay, duplicate);
        }

        let is_slow = is_lossy && self.rng.random_bool(0.08);
        let extra = us(if is_slow {
            self.rng.random_range(0..80_000)
        } else {
            0
        });
        let delay = extra + self.draw_delay();
        self.schedule(delay, SimEvent::ProposalArrives(Box::new(envelope)));
    }

    /// A proposal reaches the leader of the quorum.
    pub(crate) fn proposal_arrives(&mut self, envelope: Box<Envelope>) {
        let quorum_wait = self.quorum_wait();
        if quorum_wait > Duration::ZERO {
            let wait = quorum_wait + self.draw_delay();
            return self.schedule(wait, SimEvent::ProposalArrives(envelope));
        }

        let outcome = self.apply(&envelope);
        if self.is_converging || !self.rng.random_bool(0.05) {
            let delay = self.draw_delay();
            let Origin {
                node, incarnation, ..
            } = envelope.origin;
            let event = SimEvent::ProposalAnswered {
                node,
                incarnation,
                sequence: envelope.sequence,
                outcome: Box::new(outcome),
            };
            self.schedule(delay, event);
        }
    }

    fn apply(&mut self, envelope: &Envelope) -> Outcome {
        let before = Arc::clone(self.quorum.latest());
        let mut image = MetadataImage::clone(&before);
        let at = self.quorum.next_log_id();
        let Incarnation { start, random } = envelope.origin.incarnation;
        let Origin {
            node, directory, ..
        } = envelope.origin;
        let proposal = (node, directory, start, random, envelope.sequence);
        let repeat = !self.quorum.applied.insert(proposal);

        let mut applied = image.apply(envelope, at);
        let outcome = applied.outcomes.pop().unwrap_or(Outcome::Done);
        note!(
            self,
            None,
            "quorum applies {}/{}: {} -> {}",
            at.index,
            at.term,
            describe_proposal(envelope),
            match &outcome {
                Outcome::Refused(refusal) => refusal.code.to_string(),
                other => format!("{other:?}"),
            }
        );

        let entry = AppliedEntry {
            before: &before,
            after: &image,
            envelope,
            at,
            outcome: &outcome,
            repeat,
        };
        self.check_entry(&entry);
        self.publish(image);
        outcome
    }

    /// Runs the checkers of the metadata log, before any node can see the entry.
    fn check_entry(&mut self, entry: &AppliedEntry<'_>) {
        for checker in &mut self.entry_checkers {
            if let Err((partition, why)) = checker.check(entry) {
                let why = format!("{}: {why}", checker.name());
                self.violation.get_or_insert((partition, why));
            }
        }

        if let Some(groups) = &mut self.groups {
            let deleted = groups.deletions.check_entry(entry);
            let offsets = groups.offsets.check_entry(entry);
            let offsets = offsets.and_then(|()| running_members::check_commits(groups, entry));
            match deleted.and_then(|topic| offsets.map(|()| topic)) {
                Ok(count) => self.counts.groups_deleted += count,
                Err(violation) => {
                    self.violation.get_or_insert(violation);
                }
            }
        }

        if let Err((partition, why)) =
            self.shutdowns
                .check_entry(entry, &self.quorum.images, self.now)
        {
            self.report_violation(partition, why);
        }

        let result = self.missed_pulses.on_entry(entry, self.now);
        self.counts.vanished_brokers = self.missed_pulses.fencings();
        if let Err(why) = result {
            self.report_violation(None, why);
        }

        if let Command::FenceBroker { node: fenced, .. } = entry.envelope.commands[0] {
            self.check_lease(fenced);
        }
        self.check_queue_entry(entry);
        self.check_link_entry(entry);
        self.check_schema_entry(entry);
        self.check_transactions_of_entry(entry.after);
    }

    /// Appends the image after the next entry and sends it to every node.
    pub(crate) fn publish(&mut self, applied: MetadataImage) {
        let before = Arc::clone(self.quorum.latest());
        let image = Arc::new(applied);
        self.quorum.images.push(Arc::clone(&image));
        let index = self.quorum.index();

        let leader = self.quorum.election.leader;
        for node in self.node_ids() {
            let process_id = self.process_id(node);
            if process_id == 0 {
                continue;
            }
            let blocked_until = leader.and_then(|id| {
                self.network
                    .blocked_until(id, node, Traffic::Control, self.now)
            });
            let blocked = blocked_until.unwrap_or_default().saturating_sub(self.now);
            let lag = blocked + self.draw_image_lag(node);
            self.schedule(
                lag,
                SimEvent::ImageArrives {
                    node,
                    process_id,
                    index,
                },
            );
        }

        self.check_numbers(&before, &image);

        if let Some(groups) = &mut self.groups
            && let Err((partition, why)) =
                running_members::check_image(groups, &before, &image, self.now, &mut self.counts)
        {
            self.report_violation(partition, why);
        }
        self.on_committed(&before, &image, &Delta::between(&before, &image));
    }

    /// Passes an outcome to the process that proposed, unless another one runs by now.
    pub(crate) fn proposal_answered(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        sequence: u64,
        outcome: Outcome,
    ) {
        let process = self.process_mut(node);
        let Some(process) = process.filter(|process| process.incarnation == incarnation) else {
            return;
        };

        match process.proposals.remove(&sequence) {
            None | Some(ProposalPurpose::Plan) => {}
            Some(ProposalPurpose::Registration) => match outcome {
                Outcome::Registered { epoch } => self.on_registered(node, epoch),
                Outcome::Refused(why) if why.code == ErrorCode::StaleBrokerEpoch => {
                    self.restart_with_new_directory_id(node);
                }
                // A restored backup counts fewer starts than the quorum has seen: start it once more.
                Outcome::Refused(why) if why.code == ErrorCode::StaleProposal => {
                    self.kill(node);
                    self.start_later(node);
                }
                refused => {
                    note!(self, None, "node {node}: not registered: {refused:?}");
                    let process_id = self.process_id(node);
                    self.schedule(ms(10), SimEvent::Register { node, process_id });
                }
            },
            Some(ProposalPurpose::Replica(id, number)) => {
                let result = match outcome {
                    Outcome::Refused(refusal) => ProposalResult::Refused(refusal.code),
                    _ => ProposalResult::Applied,
                };
                self.replica_proposal_done(node, id, number, result);
            }
            Some(ProposalPurpose::Isrs(changes)) => {
                for (at, (id, number)) in (0..).zip(changes) {
                    let refused = refused_items(&outcome, at).next();
                    let result = refused.map_or(ProposalResult::Applied, |(_, code)| {
                        ProposalResult::Refused(code)
                    });
                    self.replica_proposal_done(node, id, number, result);
                }
            }
            Some(ProposalPurpose::Transaction(request)) => {
                self.transaction_proposal_done(request, &outcome)
            }
            Some(ProposalPurpose::Groups(proposal)) => {
                self.groups_proposal_done(node, proposal, Some(&outcome))
            }
            Some(ProposalPurpose::Continue(then)) => then.run(self, Some(outcome)),
            Some(ProposalPurpose::RemoteLog(call)) => {
                self.remote_proposal_done(call, Some(&outcome))
            }
            Some(ProposalPurpose::Controller(term, about)) => {
                self.controller_proposal_done(node, term, about)
            }
        }
    }

    fn replica_proposal_done(
        &mut self,
        node: NodeId,
        partition: TopicPartition,
        id: ProposalId,
        result: ProposalResult,
    ) {
        note!(
            self,
            Some(partition),
            "node {node}: proposal {} {result:?}",
            id.0
        );
        self.deliver_event(node, partition, Event::ProposalEnded { id, result });
    }

    /// Gives up waiting for an outcome. Returns `false` if nothing was waiting for it.
    pub(crate) fn proposal_timed_out(&mut self, node: NodeId, sequence: u64) -> bool {
        let Some(process) = self.process_mut(node) else {
            return false;
        };
        let process_id = process.process_id;

        match process.proposals.remove(&sequence) {
            None | Some(ProposalPurpose::Transaction(_) | ProposalPurpose::Plan) => return false,
            Some(ProposalPurpose::Registration) => {
                self.schedule(ms(2), SimEvent::Register { node, process_id })
            }
            Some(ProposalPurpose::Replica(id, number)) => {
                self.replica_proposal_done(node, id, number, ProposalResult::Unknown);
            }
            Some(ProposalPurpose::Isrs(changes)) => {
                for (id, number) in changes {
                    self.replica_proposal_done(node, id, number, ProposalResult::Unknown);
                }
            }
            Some(ProposalPurpose::Groups(proposal)) => {
                self.groups_proposal_done(node, proposal, None)
            }
            Some(ProposalPurpose::RemoteLog(call)) => self.remote_proposal_done(call, None),
            Some(ProposalPurpose::Continue(then)) => then.run(self, None),
            Some(ProposalPurpose::Controller(term, about)) => {
                self.controller_proposal_done(node, term, about)
            }
        }
        true
    }

    /// Applies a command at once, without the network.
    pub(crate) fn apply_now(&mut self, command: Command) -> Outcome {
        self.quorum.next_sequence += 1;
        let envelope = self.envelope(OPERATOR, self.quorum.next_sequence, None, command);
        self.apply(&envelope)
    }
}
