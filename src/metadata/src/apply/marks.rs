//! Drains and removes brokers (OPS-12, OPS-43), reports new voters (OPS-21), and changes cluster settings (OPS-29).

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_config::{ClusterSettings, Throttle, TopicDefaults};
use quorate_types::{BrokerEpoch, ErrorCode, NodeId};

use crate::apply::PendingImage;
use crate::apply::election::Unclean;
use crate::command::Outcome;
use crate::event::cause::{Cause, Reason, truncated};
use crate::event::{EventKind, EventSubject};
use crate::image::broker::BrokerMark;
use crate::image::moves::MoveReason;
use crate::image::partition::Registration;

/// The number of removed brokers whose data directories the image remembers.
const MAX_REMOVED_DIRECTORIES: usize = 1_000;

impl PendingImage<'_> {
    /// Marks a broker to be drained or removed, or clears that mark. A marked broker hands over the leadership of every
    /// partition for which another in-sync replica can lead.
    pub(crate) fn mark_broker(&mut self, node: NodeId, mark: BrokerMark) -> Outcome {
        let Some(broker) = self.image.brokers.get_mut(&node) else {
            let message = format!("node {node} does not exist");
            return Outcome::refused(ErrorCode::BrokerIdNotRegistered, message);
        };
        if std::mem::replace(&mut broker.mark, mark) == mark {
            return Outcome::Done;
        }

        self.emit(
            node,
            EventKind::BrokerMarked(mark),
            self.request_reason.clone(),
        );
        self.assign_shards();

        let cause = Cause::from(Reason::Move(MoveReason::Drain(node)));
        for (id, old) in self.partitions_of(node) {
            let can_lead = |member: &NodeId| {
                self.image.is_active(*member) && !self.image.avoids_leading(*member)
            };
            if !mark.stays() && old.leader == Some(node) && old.isr.iter().any(can_lead) {
                let mut new = Registration::clone(&old);
                self.elect(id, &mut new, Some(node), Unclean::Never);
                self.update_partition(id, new, cause.clone());
            }
        }
        Outcome::Done
    }

    pub(crate) fn forget_broker(&mut self, node: NodeId, epoch: BrokerEpoch) -> Outcome {
        if let Err(refusal) = self.check_broker_epoch(node, epoch) {
            return refusal;
        }

        let directory = match self.image.broker(node) {
            Some(broker)
                if broker.mark == BrokerMark::Leaving && self.partitions_of(node).is_empty() =>
            {
                broker.directory
            }
            _ => {
                let message =
                    format!("node {node} is not marked for removal, or still has replicas");
                return Outcome::refused(ErrorCode::InvalidRequest, message);
            }
        };

        self.release_transactions_of(node);
        self.image.brokers.remove(&node);
        self.track_upgrade();
        self.image.transactions.settled.remove(&node);
        self.image.store.access.remove(&node);
        for throttle in Throttle::ALL {
            Arc::make_mut(&mut self.image.config).remove(&throttle.key(Some(node)));
        }
        self.assign_shards();

        self.emit(node, EventKind::BrokerRemoved, "it has no replicas left");
        self.image.history.remove_broker(node);
        self.adopt_configured_defaults();

        let directories = &mut self.image.removed_directories;
        directories.push_back((directory, self.at.index));
        if directories.len() > MAX_REMOVED_DIRECTORIES {
            directories.pop_front();
        }
        Outcome::Done
    }

    pub(crate) fn report_voters(&mut self, voters: &[NodeId], replaced: Option<NodeId>) -> Outcome {
        let reason = match replaced {
            Some(node) => Reason::Text(format!("node {node} is down or leaving").into()),
            None => self.request_reason.clone(),
        };
        let kind = EventKind::VotersChanged(voters.into());
        self.emit(EventSubject::Cluster, kind, reason);
        Outcome::Done
    }

    pub(crate) fn alter_cluster(
        &mut self,
        set: &BTreeMap<String, String>,
        unset: &[String],
    ) -> Outcome {
        let refuse = |message| Outcome::refused(ErrorCode::InvalidConfig, message);
        let mut config = BTreeMap::clone(&self.image.config);
        let mut defaults = self.image.topic_defaults.dynamic.clone();
        for key in unset {
            if TopicDefaults::find(key).is_some() {
                defaults.remove(key);
                continue;
            }
            if let Err(error) = ClusterSettings::check_name(key) {
                return refuse(format!("{key}: {error}"));
            }
            config.remove(key);
        }

        for key in set.keys() {
            if let Some((_, Some(node))) = Throttle::from_key(key)
                && self.image.broker(node).is_none()
            {
                return refuse(format!("{key}: node {node} does not exist"));
            }
        }

        for (key, value) in set {
            match TopicDefaults::find(key) {
                Some(_) => defaults.insert(key.clone(), value.clone()),
                None => config.insert(key.clone(), value.clone()),
            };
        }
        self.image.settings = match ClusterSettings::parse(&config) {
            Ok(settings) => settings,
            Err(error) => return refuse(error.to_string()),
        };

        if config != *self.image.config || defaults != self.image.topic_defaults.dynamic {
            self.image.config = config.into();
            self.end_grace_periods();
            let kind = EventKind::ClusterAltered(describe_settings(set, unset).into());
            self.emit(EventSubject::Cluster, kind, self.request_reason.clone());
        }
        match self.set_dynamic_defaults(defaults) {
            Ok(()) => Outcome::Done,
            Err(refusal) => refusal,
        }
    }
}

/// Describes a change of settings for the history. Long values, such as lists of replicas, are truncated.
pub(crate) fn describe_settings(set: &BTreeMap<String, String>, unset: &[String]) -> String {
    let assignments = set
        .iter()
        .map(|(key, value)| format!("{key}={}", truncated(value)));
    let resets = unset
        .iter()
        .map(|key| format!("{key} reset to its default"));
    assignments.chain(resets).collect::<Vec<_>>().join(", ")
}
