//! Simulates the answers that a client treats as final (R18): the log ends before a consumer's position, a producer's
//! sequence is out of order, or a member is unknown. As in the server, a node first asks the quorum for its last index,
//! and the production code then decides whether the answer may be given.
//!
//! This module must not draw random numbers or count steps. It only changes where a consumer resumes.

use quorate_replication::{FetchPosition, Tenure};
use quorate_types::{NodeId, TopicPartition};

use crate::checks::observation::{FinalAnswer, UnconfirmedAnswer};
use crate::environment::clock::{ms, us};
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::invariants::rules::r18_final_answers as final_answers;
use crate::world::World;

impl World {
    /// Prepares a final answer if the node believes that it leads the partition.
    pub(crate) fn answer_as_leader(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        answer: FinalAnswer,
    ) {
        let replica = self.published(node, id);
        if let Some((epoch, _)) = replica.and_then(|replica| replica.view.leading) {
            self.prepare_final_answer(node, Tenure::Leader(id, epoch), answer);
        }
    }

    /// Asks the quorum to confirm the node's `tenure` before it gives a final answer.
    pub(crate) fn prepare_final_answer(
        &mut self,
        node: NodeId,
        tenure: Tenure,
        answer: FinalAnswer,
    ) {
        // While the run converges, an extra event could change when it ends.
        if self.is_converging {
            return;
        }

        let leader = self.quorum.election.leader;
        let reached = leader.is_some_and(|id| {
            self.network
                .can_connect(node, id, Traffic::Control, self.now)
        });
        let wait = if reached {
            self.quorum_wait() + us(500)
        } else {
            ms(20)
        };
        let process_id = self.process_id(node);
        let unconfirmed = Box::new(UnconfirmedAnswer { tenure, answer });
        let event = SimEvent::GiveFinalAnswer {
            node,
            process_id,
            reached,
            unconfirmed,
        };
        self.schedule(wait, event);
    }

    /// Gives the answer if the node still holds its tenure, and checks that the answer is justified.
    pub(crate) fn give_final_answer(
        &mut self,
        node: NodeId,
        reached: bool,
        unconfirmed: &UnconfirmedAnswer,
    ) {
        let index = self.quorum.index();
        let Some(applied) = self.process(node).map(|process| process.image) else {
            return;
        };

        let image = &self.quorum.images[applied];
        let current_image = (reached && applied >= index).then_some(&**image);
        if !unconfirmed.tenure.holds(node, current_image) {
            return;
        }

        self.counts.final_answers += 1;
        if let Err((id, reason)) = final_answers::check(self, node, &unconfirmed.answer) {
            self.report_violation(id, reason);
        }

        if let FinalAnswer::Reader {
            id,
            position,
            resume_at,
        } = unconfirmed.answer
            && let Some(monitor) = self.partitions.get_mut(&id)
            && monitor.reader.offset == position.offset
        {
            monitor.reader = FetchPosition {
                offset: resume_at,
                ..FetchPosition::default()
            };
        }
    }
}
