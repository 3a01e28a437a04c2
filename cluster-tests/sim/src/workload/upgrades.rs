//! An operator upgrades the cluster from feature level 1 while faults strike (OPS-24). Every start of a node runs either
//! release, with one of several configuration files. The choices come from a random stream of their own.

use quorate_metadata::{Command, MAX_LEVEL, MIN_LEVEL, MetadataImage};
use quorate_types::NodeId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::quorum::Delivery;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::trace::note;
use crate::workload::upgrade_plan::Installation;
use crate::world::World;

/// The values of `retention.ms` in the configuration files. All are far longer than a run.
const RETENTIONS: [&str; 4] = ["86400000", "604800000", "2592000000", "-1"];

impl World {
    pub(crate) fn installation(&self, node: NodeId) -> Installation {
        let upgrade = self.upgrade.as_ref();
        let installation = upgrade.and_then(|upgrade| upgrade.installations.get(&node));
        installation.cloned().unwrap_or_default()
    }

    /// Chooses the release and the configuration file for the next process of a node.
    pub(crate) fn install(&mut self, node: NodeId) {
        let Some(upgrade) = &mut self.upgrade else {
            return;
        };
        if self.is_converging {
            upgrade.installations.entry(node).or_default().max_level = MAX_LEVEL;
            return;
        }

        let is_first_start = !upgrade.installations.contains_key(&node);
        let is_old = is_first_start || upgrade.rng.random_bool(upgrade.rollback_rate);
        let installation = upgrade.installations.entry(node).or_default();
        installation.max_level = if is_old { MIN_LEVEL } else { MAX_LEVEL };
        if upgrade.rng.random_bool(0.3) {
            let retention = RETENTIONS[upgrade.rng.random_range(0..RETENTIONS.len())];
            installation.topic_defaults = [("retention.ms".into(), retention.into())].into();
        }
    }

    /// Whether a node must stop instead of applying an image, because its release does not support the level (M7).
    pub(crate) fn refuses_level(&mut self, node: NodeId, image: &MetadataImage) -> bool {
        if self.upgrade.is_none() || image.feature_level() <= self.installation(node).max_level {
            return false;
        }

        note!(self, None, "node {node} does not support the level");
        self.counts.refused_levels += 1;
        true
    }

    pub(crate) fn schedule_upgrade_turn(&mut self) {
        if let Some(upgrade) = &mut self.upgrade {
            let wait = ms(upgrade.rng.random_range(5..40));
            self.schedule(wait, SimEvent::UpgradeTurn);
        }
    }

    /// Restarts a node that runs the old release, or tries to finish the upgrade, whether or not the cluster is ready.
    pub(crate) fn upgrade_turn(&mut self) {
        if self.is_converging || self.quorum.latest().feature_level() == MAX_LEVEL {
            return;
        }
        self.schedule_upgrade_turn();

        let are_all_up = self.nodes.values().all(|node| node.process.is_some());
        let mut old_nodes = self.node_ids();
        old_nodes.retain(|node| self.installation(*node).max_level < MAX_LEVEL);
        let Some(upgrade) = &mut self.upgrade else {
            return;
        };
        let delivery = Delivery::draw(&mut upgrade.rng, 0.5);
        let is_clean = upgrade.rng.random_bool(0.5);
        let restarts = are_all_up && upgrade.rng.random_bool(0.8);

        match old_nodes.choose(&mut upgrade.rng).copied() {
            Some(node) if restarts && is_clean => self.begin_shutdown(node),
            Some(node) if restarts => {
                self.kill(node);
                self.start_later(node);
            }
            _ => self.propose_as_operator(Command::SetFeature { level: MAX_LEVEL }, delivery),
        }
    }
}
