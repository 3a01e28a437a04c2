//! Findings about a recovery of the metadata quorum, and about elections by report (OPS-34).

use std::collections::BTreeMap;

use quorate_types::words::{counted, sentence};

use super::{Evidence, RECENT_MS, Severity};
use crate::counts::OfflinePartitions;
use crate::explain::ElectionObstacle;
use crate::incidents::Subject;

impl Evidence<'_> {
    pub(super) fn check_recovery(&mut self) {
        if self.missing.is_none() && self.counts.all.offline > 0 {
            self.check_elections_by_report();
        }

        let last_recovery = self.image.former_clusters().last();
        if let Some(former) = last_recovery
            && self.now.millis() - former.recovered_at.millis() < RECENT_MS
        {
            let what = "The cluster was recovered with a new quorum".to_owned();
            let why = format!(
                "All metadata changes after entry {} are lost. Acknowledged records may be lost too, and \
                 transactions may be aborted in some of their partitions.",
                former.last_entry.index
            );
            let advice = "The events records-in-doubt and transaction-aborted of each partition list the affected \
                 offsets. Check recent changes to topics, users and ACLs, and restart transactional producers.";
            let finding = self.add(Severity::Warning, Subject::Cluster, what, why, advice);
            finding.since = Some(former.recovered_at);
        }

        let brokers = self.image.brokers().values();
        for broker in brokers.filter(|broker| broker.recovered_logs > 0) {
            let node = broker.node;
            let logs = counted(broker.recovered_logs, "log", "logs");
            let what = format!("Node {node} has {logs} that the recovered cluster does not use");
            let why = "Only lost metadata had assigned these partitions to the node, so the recovery moved their \
                 logs to logs/recovered/ in its data directory. They may contain records that no replica has.";
            let advice = "Read them with `quorate log dump`, and then delete the folder. This finding ends when \
                 the node next starts without it.";
            let subject = Subject::Node(node);
            self.add(Severity::Warning, subject, what, why.to_owned(), advice);
        }
    }

    /// Adds one finding for all partitions whose elections have the same obstacle.
    fn check_elections_by_report(&mut self) {
        let mut waiting = BTreeMap::new();
        for (id, registration) in self.image.partitions() {
            if let Some(obstacle) = ElectionObstacle::of(self.image, registration) {
                let partitions = waiting.entry(obstacle).or_insert(OfflinePartitions {
                    example: *id,
                    count: 0,
                });
                partitions.count += 1;
            }
        }

        for (obstacle, partitions) in waiting {
            let Some(topic) = self.image.topic(partitions.example.topic_id) else {
                continue;
            };
            let name = format!("{}-{}", topic.name, partitions.example.partition);
            let what = match partitions.count {
                1 => format!("{name} has no leader"),
                count => format!(
                    "{} have no leader",
                    counted(count.into(), "partition", "partitions")
                ),
            };

            let why = format!(
                "The replica with the most recent log will lead, but {}.",
                obstacle.describe()
            );
            let advice = sentence(&obstacle.advice(&name));
            let subject = Subject::Topic(topic.name.clone());
            self.add(Severity::Critical, subject, what, why, &advice);
        }
    }
}
