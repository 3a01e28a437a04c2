//! A topic with a remote log, from its creation to its restore and its second deletion.

use quorate_types::{Offset, PartitionId, Timestamp, TopicId, TopicPartition};

use super::Life;
use crate::apply::tests::remote_logs::{change, done, plan, report_access, restore};
use crate::test_cluster::create;
use crate::{
    Command, OwnershipChange, RemoteChange, RemoteTotals, Rival, SkippedObjects, StoreChange,
};

pub(super) fn remote_logs(life: &mut Life) {
    life.run(Command::AlterStore(StoreChange::SetMarker { marker: 1 }));
    for node in life.image.brokers().clone().keys() {
        life.unfence(node.get());
        life.run(report_access(node.get(), Some(1)));
    }

    let propose = OwnershipChange::Propose {
        token: 7,
        host: 8,
        has_moved: true,
    };
    let confirm = OwnershipChange::Confirm {
        lacks_conditional_writes: true,
    };
    let rival = OwnershipChange::ReportRival(Rival::SameId);
    // The second one is refused, because it is based on an earlier version.
    for (version, change) in [(0, propose), (0, rival), (1, confirm), (2, rival)] {
        life.run(Command::AlterStore(StoreChange::AlterOwnership {
            version,
            change,
        }));
    }

    let topic_id = TopicId::from_bytes([0x37; 16]);
    let partition = TopicPartition::new(topic_id, PartitionId::ZERO);
    let mut creation = create("tiered", topic_id, 2, 1);
    if let Command::CreateTopic(topic) = &mut creation {
        topic
            .config
            .insert("remote.storage.enable".into(), "true".into());
    }
    life.run(creation);

    let totals = |end| RemoteTotals {
        end: Offset::new(end),
        ..RemoteTotals::EMPTY
    };
    let missing = Some((Offset::new(10), Offset::new(12)));
    for remote_change in [
        RemoteChange::ReportWaiting {
            next: 0,
            since: Timestamp::from_millis(1_000),
        },
        plan(0, &[10, 20, 30, 40]),
        done(0, 1),
        done(0, 1),
        RemoteChange::ConfirmUpload {
            next: 1,
            count: 2,
            missing,
        },
        RemoteChange::DeleteRecords {
            start: Offset::new(5),
        },
        RemoteChange::Expire {
            start: Offset::new(10),
            retention_ms: Some(604_800_000),
            retention_bytes: None,
        },
        RemoteChange::DropObjects {
            first: 1,
            dropped_bytes: 1_000,
        },
        RemoteChange::ConfirmDeletion { bytes: 1_000 },
        RemoteChange::RemoveRuns { first: 1 },
        RemoteChange::BeginRun { next: 3 },
        RemoteChange::Skip(SkippedObjects {
            numbers: 1..2,
            before: totals(10),
            after: totals(20),
        }),
    ] {
        life.run(change(&life.image, partition, remote_change));
    }

    life.run(Command::DeleteTopic { topic_id });
    let deletion = life
        .image
        .store()
        .deleted
        .get_max()
        .expect("a deleted topic")
        .0;
    // The first of these is refused because the topic can be restored, and the last because it has been.
    life.run(Command::AlterStore(StoreChange::RemoveDeletedTopic {
        deletion,
    }));
    life.run(restore(deletion, "restored"));
    life.run(restore(deletion, "twice"));

    let topic_id = TopicId::from_bytes([10; 16]);
    life.run(Command::DeleteTopic { topic_id });
}
