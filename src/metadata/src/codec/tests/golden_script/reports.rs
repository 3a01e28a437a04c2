//! An election by report.

use quorate_auth::Tenant;
use quorate_types::{PartitionId, TopicId, TopicName, TopicPartition};

use super::Life;
use crate::apply::tests::moves::nodes;
use crate::apply::tests::recovery::{log, report};
use crate::{Command, CreateTopic};

/// Needs brokers 2 and 3 to be active, and leaves them so.
pub(super) fn election_by_report(life: &mut Life) {
    let topic_id = TopicId::from_bytes([0x34; 16]);
    let partition = TopicPartition::new(topic_id, PartitionId::ZERO);
    life.run(Command::CreateTopic(CreateTopic {
        name: TopicName::new("reported").expect("a good name"),
        topic_id,
        partitions: 1,
        replication_factor: 2,
        seed: 0,
        config: [("min.insync.replicas".into(), "1".into())].into(),
        assignment: vec![nodes(&[2, 3])],
        tenant: Tenant::Privileged,
    }));
    life.fence(3);
    life.fence(2);
    life.unfence(3);

    // The second time, both commands are refused.
    for _ in 0..2 {
        life.run(Command::RecoverPartition { partition });
        life.run(report(&life.image, partition, 3, Some(log(Some(0), 10))));
    }
    life.unfence(2);
}
