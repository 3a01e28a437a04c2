//! Answers that a client takes as final (R18): the log ends before a reader's position, a producer's
//! sequence does not follow, a member is unknown. As in the shipped shell, a node first asks the quorum
//! for its last index; the shipped code then decides whether the answer may be given.
//!
//! None of this draws from the run's seed or counts as a step. It only changes where a consumer reads on.

use quorate_replication::{FetchPosition, Status, Tenure};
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
        let replica = self
            .process(node)
            .and_then(|process| process.replicas.get(&id));
        if let Some(Status::Leader { epoch, .. }) = replica.map(|held| held.core.status()) {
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
        let confirmed = SimEvent::GiveFinalAnswer {
            node,
            process_id,
            reached,
            unconfirmed,
        };
        self.schedule(wait, confirmed);
    }

    /// Gives the answer if the node still holds its tenure, and checks that the client deserves it.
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
        let fresh = (reached && applied >= index).then_some(&**image);
        if !unconfirmed.tenure.holds(node, fresh) {
            return;
        }
        self.counts.final_answers += 1;
        if let Err((id, why)) = final_answers::check(self, node, &unconfirmed.answer) {
            self.report_violation(id, why);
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
