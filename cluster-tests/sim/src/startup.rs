//! Starts a run: boots the nodes, creates the topics and starts the clients.

use std::time::Duration;

use quorate_metadata::{BrokerState, Command, Outcome};
use quorate_types::TopicName;

use super::events::SimEvent;
use super::world::World;
use crate::environment::clock::ms;

/// All brokers must be active within this time.
const STARTUP_TIMEOUT: Duration = ms(6_000);

impl World {
    /// Starts the nodes, elects a controller and creates the topics. Most runs apply the registrations
    /// directly, which saves the simulated exchange.
    pub(super) fn start_cluster(&mut self) {
        for node in self.node_ids() {
            self.start(node);
        }

        self.elect();
        if !self.plan.simulated_registration {
            for node in self.node_ids() {
                let Some(register) = self.registration_of(node) else {
                    continue;
                };
                let command = Command::RegisterBroker(register);
                if let Outcome::Registered { epoch } = self.apply_now(command) {
                    self.on_registered(node, epoch);
                    self.apply_now(Command::UnfenceBroker { node, epoch });
                }
            }
        }

        while self.violation.is_none() && !self.are_all_brokers_active() {
            if !self.run_next_event(STARTUP_TIMEOUT) || self.now >= STARTUP_TIMEOUT {
                return self.report_violation(
                    None,
                    "the brokers did not become active in time".to_owned(),
                );
            }
        }

        self.warm_up_pulses();
        self.start_remote_logs();
        let mut topics = self.plan.topics.clone();
        if self
            .link
            .as_ref()
            .is_some_and(|run| !run.plan.has_own_topic)
        {
            topics.clear();
        }
        for (number, plan) in topics.into_iter().enumerate() {
            let name = TopicName::new(["a", "b", "c"][number % 3]).expect("the name is valid");
            self.create_topic(&name, plan);
        }

        let index = self.quorum.index();
        for node in self.node_ids() {
            self.image_arrives(node, index);
        }

        self.schedule(ms(1), SimEvent::ConsumerTurn);
        if self.plan.has_operator {
            self.schedule_operator();
        }

        self.schedule_setting_change();
        self.schedule_upgrade_turn();
        self.start_moves();
        self.start_groups();
        self.start_transactions();
        self.start_queue();
        self.start_link();
        self.schedule_schema_turn();
    }

    fn are_all_brokers_active(&self) -> bool {
        let brokers = self.quorum.latest().brokers();
        let active = brokers
            .values()
            .filter(|broker| broker.state == BrokerState::Active);
        active.count() == self.nodes.len()
    }
}
