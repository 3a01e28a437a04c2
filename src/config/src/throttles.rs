//! Kafka's replication throttles (KIP-73, OPS-30). A throttle applies to a replica if its topic lists the replica and
//! its broker has a rate.
//!
//! The lists are topic settings, and the rates are cluster settings: `broker.3.leader.replication.throttled.rate` is the
//! rate of broker 3, and `leader.replication.throttled.rate` is the default for all brokers.

use std::collections::BTreeMap;

use quorate_types::{InvalidValue, NodeId, PartitionId};

/// One of the rates that Kafka's tools set on brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Throttle {
    /// Limits what a broker sends as a leader.
    Leader,
    /// Limits what a broker receives as a follower.
    Follower,
    /// Limits copies between the directories of a broker. It has no effect, because a node has one directory.
    LogDirs,
}

impl Throttle {
    /// All throttles.
    pub const ALL: [Self; 3] = [Self::Leader, Self::Follower, Self::LogDirs];

    /// The name of the rate setting in Kafka.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader.replication.throttled.rate",
            Self::Follower => "follower.replication.throttled.rate",
            Self::LogDirs => "replica.alter.log.dirs.io.max.bytes.per.second",
        }
    }

    /// Kafka's name of the topic setting that lists the throttled replicas; empty for [`Self::LogDirs`], which has none.
    pub(crate) const fn replicas_name(self) -> &'static str {
        match self {
            Self::Leader => "leader.replication.throttled.replicas",
            Self::Follower => "follower.replication.throttled.replicas",
            Self::LogDirs => "",
        }
    }

    /// The help text of the rate setting.
    pub const fn help(self) -> &'static str {
        match self {
            Self::Leader => {
                "Maximum bytes per second that a node sends for replica moves, for the replicas \
                 in leader.replication.throttled.replicas"
            }
            Self::Follower => {
                "Maximum bytes per second that a node receives for replica moves, for the \
                 replicas in follower.replication.throttled.replicas"
            }
            Self::LogDirs => "Has no effect: a node has one data directory",
        }
    }

    /// Finds a throttle by the name of its rate setting in Kafka.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|throttle| throttle.name() == name)
    }

    /// The name of the cluster setting that holds this rate for `broker`, or for all brokers if that is `None`.
    pub fn key(self, broker: Option<NodeId>) -> String {
        match broker {
            Some(node) => format!("broker.{node}.{}", self.name()),
            None => self.name().to_owned(),
        }
    }

    /// The reverse of [`Self::key`]; `None` for any other name.
    pub fn from_key(key: &str) -> Option<(Self, Option<NodeId>)> {
        let Some(rest) = key.strip_prefix("broker.") else {
            return Some((Self::find(key)?, None));
        };
        let (node, name) = rest.split_once('.')?;
        let throttle = Self::find(name)?;
        let broker = Some(node.parse().ok()?);

        // Accept only the canonical spelling. A key such as `broker.01.…` would be stored but never read.
        (throttle.key(broker) == key).then_some((throttle, broker))
    }

    /// Checks a rate, and returns the reason if it is invalid.
    pub(crate) fn check_rate(value: &str) -> Result<(), InvalidValue> {
        match value.parse::<i64>() {
            // Limit the length, because the string is stored and could have any number of leading zeros.
            Ok(0..) if value.len() <= 20 => Ok(()),
            _ => Err("must be a number of bytes per second, 0 or more".into()),
        }
    }

    /// The bytes per second, at least 1, that all throttled replicas on `node` share. Returns `None` if the broker has no
    /// rate, or if the topic does not list this replica.
    pub fn rate_for(
        self,
        cluster_config: &BTreeMap<String, String>,
        topic_config: &BTreeMap<String, String>,
        partition: PartitionId,
        node: NodeId,
    ) -> Option<u64> {
        let replicas = topic_config.get(self.replicas_name())?;
        let own_rate = cluster_config.get(&self.key(Some(node)));
        let rate = own_rate.or_else(|| cluster_config.get(self.name()))?;
        let rate: u64 = rate.parse().ok()?;

        let replica = format!("{partition}:{node}");
        let is_listed = replicas == "*" || replicas.split(',').any(|item| item.trim() == replica);
        is_listed.then_some(rate.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_applies_to_listed_replicas_and_a_broker_overrides_the_default() {
        let rate = |replicas: &str, partition, node| {
            let cluster_config = BTreeMap::from([
                (Throttle::Leader.key(None), "100".to_owned()),
                (Throttle::Leader.key(Some(NodeId::new(2))), "0".to_owned()),
            ]);
            let list = Throttle::Leader.replicas_name().to_owned();
            Throttle::Leader.rate_for(
                &cluster_config,
                &BTreeMap::from([(list, replicas.to_owned())]),
                PartitionId::new(partition),
                NodeId::new(node),
            )
        };

        assert_eq!(rate("0:1,1:2", 0, 1), Some(100));
        assert_eq!(rate("0:1,1:2", 1, 2), Some(1));
        assert_eq!(rate("10:1,0:11", 0, 1), None);
        assert_eq!(rate("*", 7, 3), Some(100));
        assert_eq!(rate("", 0, 1), None);
    }

    #[test]
    fn each_rate_has_exactly_one_key() {
        for broker in [None, Some(NodeId::new(12))] {
            for throttle in Throttle::ALL {
                let key = throttle.key(broker);
                assert_eq!(Throttle::from_key(&key), Some((throttle, broker)));
            }
        }
        let padded = "broker.01.leader.replication.throttled.rate";
        assert_eq!(Throttle::from_key(padded), None);
    }
}
