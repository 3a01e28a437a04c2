//! Sets the ID and feature level of a new cluster, and raises the level (M7).

mod level_2;

use quorate_types::words::nodes;
use quorate_types::{ClusterId, ErrorCode};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::event::{EventKind, EventSubject};
use crate::features::LEVEL_2;
use crate::image::broker::BrokerState;

impl PendingImage<'_> {
    pub(crate) fn bootstrap(&mut self, id: ClusterId, level: u32) -> Outcome {
        match self.image.cluster_id {
            Some(cluster_id) if cluster_id != id => {
                let message = format!("the cluster already has the id {cluster_id}");
                return Outcome::refused(ErrorCode::InconsistentClusterId, message);
            }
            Some(_) => {}
            None => {
                self.creates_cluster = true;
                self.image.cluster_id = Some(id);
                if level > self.image.feature_level {
                    self.raise_level(level);
                }
            }
        }
        Outcome::Done
    }

    pub(crate) fn set_feature(&mut self, level: u32) -> Outcome {
        let current = self.image.feature_level;
        if level == current {
            return Outcome::Done;
        }
        if level < current {
            return Outcome::refused(
                ErrorCode::InvalidRequest,
                format!(
                    "the cluster is at feature level {current}, and the level cannot be lowered"
                ),
            );
        }

        // Without a registered broker, nothing shows that any binary supports the new level.
        if self.image.brokers.is_empty() {
            let message = "no node is registered".to_owned();
            return Outcome::refused(ErrorCode::BrokerNotAvailable, message);
        }

        if let Err(refusal) = self.check_brokers_support(level) {
            return refusal;
        }

        self.emit(
            EventSubject::Cluster,
            EventKind::FeatureLevelRaised(level),
            self.request_reason.clone(),
        );
        self.raise_level(level);
        Outcome::Done
    }

    /// Sets a higher level, and runs the migration of each level that this reaches. They are part of the entry, so a node
    /// that is interrupted repeats them when it applies the entry again.
    fn raise_level(&mut self, level: u32) {
        let previous = std::mem::replace(&mut self.image.feature_level, level);
        if previous < LEVEL_2 && level >= LEVEL_2 {
            self.migrate_to_level_2();
        }
        self.track_upgrade();
    }

    /// Refuses a level that some broker does not support. A broker that is down counts too, because its binary may have
    /// been replaced since it registered (OPS-24).
    fn check_brokers_support(&self, level: u32) -> Result<(), Outcome> {
        let mut incompatible = Vec::new();
        let mut down = Vec::new();
        for broker in self.image.brokers.values() {
            if !(broker.min_level..=broker.max_level).contains(&level) {
                incompatible.push(format!(
                    "node {} supports {} to {}",
                    broker.node, broker.min_level, broker.max_level
                ));
            }
            if broker.is_gone() || broker.state == BrokerState::ShuttingDown {
                down.push(broker.node);
            }
        }

        let mut reasons = Vec::new();
        let mut code = ErrorCode::InvalidRequest;
        if !incompatible.is_empty() {
            let brokers = incompatible.join(", ");
            reasons.push(format!(
                "not every node supports feature level {level}: {brokers}"
            ));
            code = ErrorCode::UnsupportedVersion;
        }
        if !down.is_empty() {
            let verb = if down.len() == 1 { "is" } else { "are" };
            reasons.push(format!("{} {verb} down", nodes(down, "and")));
        }

        if reasons.is_empty() {
            return Ok(());
        }
        Err(Outcome::refused(code, reasons.join("; ")))
    }

    /// Updates the start time of an unfinished upgrade. Call it whenever the level or the registered brokers change.
    pub(crate) fn track_upgrade(&mut self) {
        let level = self.image.feature_level;
        let mut brokers = self.image.brokers.values();
        if brokers.any(|broker| broker.max_level > level) {
            self.image.upgrade_started_at.get_or_insert(self.time);
        } else {
            self.image.upgrade_started_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::test_cluster::{Cluster, node, register};
    use crate::{Command, EventKind, MetadataImage, Outcome};

    use super::*;
    use crate::features::MAX_LEVEL;

    fn register_levels(cluster: &mut Cluster, id: u32, min_level: u32, max_level: u32) -> Outcome {
        cluster.run(Command::RegisterBroker(crate::RegisterBroker {
            min_level,
            max_level,
            ..register(id, 1, id as u8, 1)
        }))
    }

    fn refused(outcome: &Outcome) -> ErrorCode {
        match outcome {
            Outcome::Refused(refusal) => refusal.code,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_level_rises_only_if_all_registered_brokers_support_it_and_never_falls() {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.image.feature_level(), 1);
        let without_brokers = cluster.run(Command::SetFeature { level: 2 });
        assert_eq!(refused(&without_brokers), ErrorCode::BrokerNotAvailable);
        register_levels(&mut cluster, 1, 1, 3);
        register_levels(&mut cluster, 2, 1, 1);
        let outcome = cluster.run(Command::SetFeature { level: 2 });
        assert_eq!(refused(&outcome), ErrorCode::UnsupportedVersion);
        assert!(format!("{outcome:?}").contains("node 2 supports 1 to 1"));
        // Node 2 comes back with a newer version.
        let newer = crate::RegisterBroker {
            max_level: 2,
            ..register(2, 2, 2, 1)
        };
        cluster.run(Command::RegisterBroker(newer));
        let envelope = cluster.envelope(vec![Command::SetFeature { level: 2 }]);
        let at = cluster.at();
        let applied = cluster.image.apply(&envelope, at);
        assert_eq!(applied.outcomes, [Outcome::Done]);
        assert_eq!(applied.events[0].kind, EventKind::FeatureLevelRaised(2));
        assert_eq!(cluster.image.feature_level(), 2);
        assert_eq!(cluster.run(Command::SetFeature { level: 2 }), Outcome::Done);
        let fall = cluster.run(Command::SetFeature { level: 1 });
        assert_eq!(refused(&fall), ErrorCode::InvalidRequest);
        // A binary that does not support the level cannot register any more. A newer one can.
        let old = register_levels(&mut cluster, 3, 1, 1);
        assert_eq!(refused(&old), ErrorCode::UnsupportedVersion);
        assert!(matches!(
            register_levels(&mut cluster, 3, 2, 9),
            Outcome::Registered { .. }
        ));
        let broker = cluster.image.broker(node(3)).unwrap();
        assert_eq!((broker.min_level, broker.max_level), (2, 9));
    }

    /// Restarts a broker with a binary that supports the levels from 1 to `max_level`.
    fn restart(cluster: &mut Cluster, id: u32, life: u64, max_level: u32) {
        cluster.run(Command::RegisterBroker(crate::RegisterBroker {
            max_level,
            ..register(id, life, id as u8, 1)
        }));
    }

    #[test]
    fn a_broker_that_is_down_prevents_a_new_level_even_if_it_supported_it() {
        let mut cluster = Cluster::default();
        restart(&mut cluster, 1, 1, 1);
        restart(&mut cluster, 2, 1, 2);
        cluster.fence(2);
        let outcome = format!("{:?}", cluster.run(Command::SetFeature { level: 2 }));
        assert!(
            outcome.contains("node 1 supports 1 to 1; node 2 is down"),
            "{outcome}"
        );

        restart(&mut cluster, 1, 2, 2);
        let outcome = cluster.run(Command::SetFeature { level: 2 });
        assert_eq!(refused(&outcome), ErrorCode::InvalidRequest);
        assert_eq!(cluster.image.feature_level(), 1);

        restart(&mut cluster, 2, 2, 2);
        assert_eq!(cluster.run(Command::SetFeature { level: 2 }), Outcome::Done);
    }

    #[test]
    fn an_upgrade_lasts_from_the_first_newer_broker_until_it_is_finished_or_undone() {
        let mut cluster = Cluster::default();
        restart(&mut cluster, 1, 1, 1);
        restart(&mut cluster, 2, 1, 1);
        assert_eq!(cluster.image.upgrade_started_at(), None);
        restart(&mut cluster, 1, 2, 2);
        assert!(cluster.image.upgrade_started_at().is_some());
        restart(&mut cluster, 1, 3, 1);
        assert_eq!(cluster.image.upgrade_started_at(), None);

        restart(&mut cluster, 1, 4, 2);
        let began = cluster.image.upgrade_started_at();
        restart(&mut cluster, 2, 2, 2);
        restart(&mut cluster, 1, 5, 2);
        let snapshot = MetadataImage::decode(&cluster.image.encode()).unwrap();
        assert_eq!(snapshot.upgrade_started_at(), began);

        cluster.run(Command::SetFeature { level: 2 });
        assert_eq!(cluster.image.upgrade_started_at(), None);
    }

    #[test]
    fn a_new_cluster_has_no_unfinished_upgrade_even_if_its_brokers_registered_first() {
        let mut cluster = Cluster::of_three();
        cluster.run(Command::BootstrapCluster {
            cluster_id: ClusterId::from_bytes([1; 16]),
            level: MAX_LEVEL,
        });
        assert_eq!(cluster.image.feature_level(), MAX_LEVEL);
        assert_eq!(cluster.image.upgrade_started_at(), None);
    }

    #[test]
    fn the_format_of_an_image_rises_with_its_level() {
        let mut cluster = Cluster::of_three();
        assert_eq!(cluster.image.encode()[0], 16);

        cluster.run(Command::SetFeature { level: 2 });
        let snapshot = cluster.image.encode();
        assert_eq!(snapshot[0], 17);
        assert_eq!(MetadataImage::decode(&snapshot).unwrap(), cluster.image);
    }

    #[test]
    fn an_image_at_an_unsupported_level_is_refused() {
        let mut cluster = Cluster::default();
        let level = MAX_LEVEL + 1;
        register_levels(&mut cluster, 1, 1, level);
        cluster.run(Command::SetFeature { level });
        let error = MetadataImage::decode(&cluster.image.encode()).unwrap_err();
        assert!(error.to_string().contains("feature level"), "{error}");
    }
}
