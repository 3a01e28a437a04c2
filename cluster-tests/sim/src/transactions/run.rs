//! Starts the transactional clients, dispatches their events, and moves the pipeline's input from member to member.

use std::time::Duration;

use quorate_metadata::{
    AlterGroup, Command, MemberChange, MemberProfile, MemberProtocol, TransactionChange,
};
use quorate_types::{Assignor, MemberId, NodeId, ProducerEpoch, TransactionKey};
use rand::RngExt;

use super::oracle::pipeline_group;
use super::{TransactionEvent, Transactions, init_change};
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::world::World;

impl World {
    pub(super) fn transaction_state(&mut self) -> &mut Transactions {
        self.transactions
            .as_mut()
            .expect("the run has transactions")
    }

    pub(super) fn schedule_transaction_event(&mut self, wait: Duration, event: TransactionEvent) {
        self.schedule(wait, SimEvent::Transaction(event));
    }

    pub(crate) fn start_transactions(&mut self) {
        let Some(transactions) = &mut self.transactions else {
            return;
        };

        transactions.input = self.partitions.keys().next().copied();
        for client in 0..transactions.clients.len() {
            let name = self.transaction_state().clients[client].name.clone();
            if self.rng.random_bool(0.5) {
                // Start near the highest epoch, so that the producer exhausts its epochs within the run.
                self.apply_now(Command::AlterTransactions {
                    changes: vec![init_change(&name, None)],
                });

                let open = self
                    .quorum
                    .latest()
                    .transactions()
                    .by_name(&name)
                    .map(|producer| producer.open);
                let last_key =
                    open.map(|key| TransactionKey::new(key.id, ProducerEpoch::new(32_762)));
                let changes = last_key.map(TransactionChange::Abort).into_iter().collect();
                self.apply_now(Command::AlterTransactions { changes });
            }
            self.schedule_transaction_event(ms(1), TransactionEvent::Turn { client, step: 0 });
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
            // The clients stop when the faults end.
            _ if self.is_converging => {}
            TransactionEvent::Turn { client, step } => self.transaction_client_turn(client, step),
            TransactionEvent::Arrives { id, waits } => self.serve_transaction_request(id, waits),
            TransactionEvent::Answered { id, answer } => self.on_transaction_answer(id, answer),
            TransactionEvent::Rebalance => {
                self.rebalance_pipeline();
                let wait = ms(self.rng.random_range(10..150));
                self.schedule_transaction_event(wait, TransactionEvent::Rebalance);
            }
        }
    }

    /// Assigns the input to a new member. The former owner continues until one of its commits is refused.
    fn rebalance_pipeline(&mut self) {
        let image = self.quorum.latest().clone();
        let Some(input) = self
            .transaction_state()
            .input
            .filter(|id| image.partition(id).is_some())
        else {
            return;
        };

        let client_index = self.rng.random_range(0..3);
        let transactions = self.transaction_state();
        transactions.members += 1;
        let member =
            MemberId::new(&format!("m{}", transactions.members)).expect("the name is valid");
        let count = transactions.clients.len();
        transactions.clients[client_index % count].member = Some(member.clone());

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

        let join = MemberChange {
            profile: Some(profile),
            assign: vec![input],
            ..MemberChange::of(member)
        };
        let old_members = image
            .consumer_members(&pipeline_group())
            .into_iter()
            .flat_map(|group| group.members.keys());
        let version = image.group(&pipeline_group()).map(|group| group.version());
        let change = AlterGroup {
            removed_members: old_members.cloned().collect(),
            members: vec![join],
            ..AlterGroup::of(
                pipeline_group(),
                image.coordinator(&pipeline_group()).epoch,
                version,
            )
        };
        self.apply_now(Command::AlterGroups {
            changes: vec![change],
        });
    }
}
