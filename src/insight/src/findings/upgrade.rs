//! The reminder of an upgrade that was begun but not finished (OPS-24).

use quorate_metadata::MetadataImage;
use quorate_types::Timestamp;
use quorate_types::words::nodes;

use super::{Evidence, Finding, Severity};
use crate::incidents::Subject;

/// The age at which an unfinished upgrade becomes a finding: one week.
const REMIND_AFTER_MS: i64 = 7 * 24 * 3_600_000;

impl Evidence<'_> {
    pub(super) fn check_upgrade(&mut self) {
        self.findings.extend(reminder(self.image, self.now));
    }
}

fn reminder(image: &MetadataImage, now: Timestamp) -> Option<Finding> {
    let began = image.upgrade_started_at()?;
    if now.millis().saturating_sub(began.millis()) < REMIND_AFTER_MS {
        return None;
    }

    let level = image.feature_level();
    let brokers = image.brokers().values();
    let old_brokers = brokers.filter(|broker| broker.max_level <= level);
    let old_nodes: Vec<_> = old_brokers.map(|broker| broker.node).collect();
    let advice = if old_nodes.is_empty() {
        "If the new version works well, run `quorate cluster upgrade finish`.".to_owned()
    } else {
        format!(
            "Restart {} with the new version, and then run `quorate cluster upgrade finish`.",
            nodes(old_nodes, "and")
        )
    };

    Some(Finding {
        severity: Severity::Warning,
        subject: Subject::Cluster,
        other_nodes: Vec::new(),
        transaction: None,
        summary: "An upgrade has been unfinished for more than a week".to_owned(),
        since: Some(began),
        details: format!(
            "The cluster is still at feature level {level}. The features of the new version are disabled, and \
             the next upgrade cannot begin."
        ),
        advice,
    })
}

#[cfg(test)]
mod tests {
    use quorate_metadata::{Command, Envelope, LogId, Origin, RegisterBroker};
    use quorate_types::{DirectoryId, Endpoint, Incarnation, NodeId, Term};

    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::from_millis(number * 24 * 3_600_000)
    }

    fn register(image: &mut MetadataImage, id: u8, max_level: u32, time: Timestamp) {
        let index = image.applied().index.next();
        let origin = Origin {
            node: NodeId::new(id.into()),
            directory: DirectoryId::from_bytes([id; 16]),
            incarnation: Incarnation {
                start: index.get(),
                random: 1,
            },
        };
        let endpoint = Endpoint {
            host: "h".into(),
            port: id.into(),
        };
        let broker = RegisterBroker {
            max_level,
            ..RegisterBroker::new(origin.node, origin.directory, origin.incarnation, endpoint)
        };
        let envelope = Envelope {
            origin,
            sequence: 1,
            required_term: None,
            time,
            commands: vec![Command::RegisterBroker(broker)],
        };
        let term = Term::new(1);
        image.apply(&envelope, LogId { term, index });
    }

    #[test]
    fn the_reminder_comes_a_week_after_the_first_node_was_upgraded() {
        let mut image = MetadataImage::new();
        register(&mut image, 1, 1, day(0));
        register(&mut image, 2, 1, day(0));
        assert_eq!(reminder(&image, day(10)), None);

        register(&mut image, 1, 2, day(10));
        assert_eq!(reminder(&image, day(16)), None);
        let finding = reminder(&image, day(17)).unwrap();
        assert_eq!(finding.since, Some(day(10)));
        assert!(finding.advice.starts_with("Restart node 2 "), "{finding:?}");

        register(&mut image, 2, 2, day(17));
        let finding = reminder(&image, day(17)).unwrap();
        assert!(
            finding.advice.starts_with("If the new version"),
            "{finding:?}"
        );
    }
}
