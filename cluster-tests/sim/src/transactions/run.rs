//! Starts the transactional clients, passes their events on, and moves the input of their chain from member to member.

use quorate_metadata::{
    AlterGroup, Command, MemberChange, MemberProfile, MemberProtocol, TransactionChange,
};
use quorate_types::{Assignor, MemberId, NodeId, ProducerEpoch, TransactionKey};
use rand::Rng;

use super::oracle::group;
use super::{TransactionEvent, Transactions, init_of};
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::world::World;

impl World {
    pub(super) fn txns(&mut self) -> &mut Transactions {
        self.transactions
            .as_mut()
            .expect("the run has transactions")
    }

    pub(super) fn schedule_transaction_event(
        &mut self,
        wait: std::time::Duration,
        event: TransactionEvent,
    ) {
        self.schedule(wait, SimEvent::Transaction(event));
    }

    pub(crate) fn start_transactions(&mut self) {
        let Some(all) = &mut self.transactions else {
            return;
        };
        all.input = self.partitions.keys().next().copied();
        for client in 0..all.clients.len() {
            let name = self.txns().clients[client].name.clone();
            if self.rng.random_bool(0.5) {
                // Its epochs run out within the run.
                self.apply_now(Command::AlterTransactions {
                    changes: vec![init_of(&name, None)],
                });
                let open = self
                    .quorum
                    .latest()
                    .transactions()
                    .by_name(&name)
                    .map(|it| it.open);
                let late = open.map(|key| TransactionKey::new(key.id, ProducerEpoch::new(32_762)));
                let changes = late.map(TransactionChange::Abort).into_iter().collect();
                self.apply_now(Command::AlterTransactions { changes });
            }
            self.schedule_transaction_event(ms(1), TransactionEvent::Turn { client, step: 0 });
        }
        for node in self.node_ids() {
            self.schedule_transaction_event(ms(5), TransactionEvent::ReportSettlement { node });
        }
        self.schedule_transaction_event(ms(1), TransactionEvent::Rebalance);
    }

    pub(crate) fn recipient_of_transaction_event(
        &self,
        event: &TransactionEvent,
    ) -> Option<NodeId> {
        match event {
            TransactionEvent::Arrives { id, .. } => {
                Some(self.transactions.as_ref()?.requests.get(id)?.node)
            }
            _ => None,
        }
    }

    pub(crate) fn handle_transaction_event(&mut self, event: TransactionEvent) {
        match event {
            // Clients are gone once faults are over.
            _ if self.is_converging => {}
            TransactionEvent::Turn { client, step } => self.client_turn(client, step),
            TransactionEvent::Arrives { id, waits } => self.serve(id, waits),
            TransactionEvent::Answered { id, answer } => self.on_answer(id, answer),
            TransactionEvent::ReportSettlement { node } => {
                self.report_settlement(node);
                let wait = us(self.rng.random_range(2_000..25_000));
                self.schedule_transaction_event(wait, TransactionEvent::ReportSettlement { node });
            }
            TransactionEvent::Rebalance => {
                self.rebalance();
                let wait = ms(self.rng.random_range(10..150));
                self.schedule_transaction_event(wait, TransactionEvent::Rebalance);
            }
        }
    }

    /// Gives the input to a new member. The former owner continues until a commit of its is refused.
    fn rebalance(&mut self) {
        let image = self.quorum.latest().clone();
        let Some(input) = self.txns().input.filter(|id| image.partition(id).is_some()) else {
            return;
        };
        let drawn = self.rng.random_range(0..3);
        let all = self.txns();
        all.members += 1;
        let member = MemberId::new(&format!("m{}", all.members)).expect("a good name");
        let count = all.clients.len();
        all.clients[drawn % count].member = Some(member.clone());
        let profile = MemberProfile {
            instance: None,
            client_id: String::new(),
            client_host: String::new(),
            topics: Default::default(),
            session_timeout_ms: 1,
            rebalance_timeout_ms: 1,
            assignor: Assignor::Uniform,
            protocol: MemberProtocol::Grpc,
            pattern: None,
            is_away: false,
            is_worker: false,
            assignment_checksum: None,
        };
        let joins = MemberChange {
            profile: Some(profile),
            assign: vec![input],
            ..MemberChange::of(member)
        };
        let former = image
            .consumer_members(&group())
            .into_iter()
            .flat_map(|it| it.members.keys());
        let version = image.group(&group()).map(|known| known.version());
        let change = AlterGroup {
            gone: former.cloned().collect(),
            members: vec![joins],
            ..AlterGroup::of(group(), image.coordinator(&group()).epoch, version)
        };
        self.apply_now(Command::AlterGroups {
            changes: vec![change],
        });
    }
}
