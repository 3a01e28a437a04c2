//! A node's data directory: who may open it, what a start finds in it, and deleted partitions.

use std::fs;
use std::time::Duration;

use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, NodeId, Offset, PartitionId, RaftIndex, TopicId, TopicName,
    TopicPartition,
};
use tempfile::TempDir;

use crate::test_log::{AFTER_KILL, append, flush, open, options, segment};
use crate::{DataDirectory, Delays, Dir, OsDir, PartitionLog};

fn partition() -> TopicPartition {
    TopicPartition::new(TopicId::from_bytes([4; 16]), PartitionId::new(2))
}

#[test]
fn a_directory_of_another_build_is_refused_and_left_unchanged() {
    for (version, expected) in [
        (
            4,
            "directory format 4 is from 1.0.0-rc.1 or an earlier build",
        ),
        (99, "directory format 99 is newer than this version"),
    ] {
        let root = TempDir::new().unwrap();
        let body = format!("version={version}\nnode.id=1\n");
        let crc = crate::partition::checkpoint::crc(body.as_bytes());
        let text = format!("{body}crc={crc:08x}\n");
        let path = root.path().join(crate::directory::identity::META);
        fs::write(&path, &text).unwrap();
        let partition = root.path().join("logs/orders-0");
        fs::create_dir_all(&partition).unwrap();
        fs::write(partition.join("00000000000000000000.log"), "").unwrap();

        for error in [
            DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).err(),
            crate::StoppedDirectory::open(root.path(), NodeId::new(1)).err(),
            crate::Offline::open(root.path()).err(),
            crate::Offline::open(&partition).err(),
        ] {
            let message = error.unwrap().to_string();
            assert!(message.contains(expected), "{message}");
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }
}

#[test]
fn a_partition_that_was_copied_out_of_a_newer_directory_is_not_called_damaged() {
    use crate::partition::checkpoint::{CHECKPOINT_FILE, Positions, crc};

    let root = TempDir::new().unwrap();
    fs::write(root.path().join("00000000000000000000.log"), "").unwrap();
    let mut record = Positions::default().encode();
    record[0] = 2;
    let checksum = crc(&record[..28]);
    record[28..].copy_from_slice(&checksum.to_be_bytes());
    fs::write(root.path().join(CHECKPOINT_FILE), record).unwrap();

    let message = crate::Offline::open(root.path()).unwrap_err().to_string();

    assert!(
        message.contains("checkpoint format 2 is newer"),
        "{message}"
    );
}

#[test]
fn a_directory_counts_starts_and_refuses_other_nodes_and_processes() {
    let root = TempDir::new().unwrap();
    let path = root.path().join("data");
    let open = |node| DataDirectory::open(&path, NodeId::new(node), Delays::NONE);
    let first = open(1).unwrap();
    assert_eq!(first.incarnation().start, 1);
    assert!(
        open(1)
            .err()
            .unwrap()
            .to_string()
            .contains("another process")
    );
    first.state().mark_logs_opened(&[]).unwrap();
    first.mark_clean_shutdown(BrokerEpoch::new(77)).unwrap();
    let directory = first.directory_id();
    drop(first);
    assert!(
        open(2)
            .err()
            .unwrap()
            .to_string()
            .contains("belongs to node 1")
    );
    let second = open(1).unwrap();
    assert_eq!(second.incarnation().start, 2);
    assert_eq!(second.directory_id(), directory);
    assert_eq!(
        second.clean_shutdown_epoch().map(|epoch| epoch.get()),
        Some(77)
    );
    assert!(second.state().recovery_context(&partition()).same_boot);
    second.state().mark_logs_opened(&[]).unwrap();
    drop(second);
    assert_eq!(open(1).unwrap().clean_shutdown_epoch(), None);
}

#[test]
fn a_released_directory_with_a_new_id_can_be_opened_again() {
    let root = TempDir::new().unwrap();
    let open = || DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).unwrap();
    let held = open();
    held.note_seen(RaftIndex::new(9)).unwrap();
    let new = DirectoryId::from_bytes([5; 16]);
    held.change_id(new).unwrap();
    held.release();
    let again = open();
    assert_eq!(again.directory_id(), new);
    assert_eq!(again.seen_index_at_open(), Some(RaftIndex::ZERO));
}

#[test]
fn an_unfinished_start_leaves_the_state_unchanged() {
    let root = TempDir::new().unwrap();
    let start = || DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).unwrap();
    let first = start();
    first.state().mark_logs_opened(&[]).unwrap();
    let epoch = BrokerEpoch::new(7);
    first.mark_clean_shutdown(epoch).unwrap();
    drop(first);
    let (mut log, _) = open(&root, AFTER_KILL);
    append(&mut log, 1, 1, 0);
    flush(&mut log);
    log.checkpoint().unwrap();
    let torn = append(&mut log, 1, 1, 1).size();
    drop(log);
    // The machine has rebooted since, and the unsynced data came back as zeros.
    let other = BootId::from_bytes([1; 16]);
    crate::directory::identity::write_boot(&OsDir::new(root.path()), other, &Default::default())
        .unwrap();
    let mut bytes = fs::read(segment(&root, 0)).unwrap();
    let whole = bytes.len() - torn;
    bytes[whole..].fill(0);
    fs::write(segment(&root, 0), bytes).unwrap();
    drop(start());
    let second = start();
    assert_eq!(second.clean_shutdown_epoch(), Some(epoch));
    let (log, report) = open(&root, second.state().recovery_context(&partition()));
    assert_eq!((report.damaged, log.log_end()), (None, Offset::new(1)));
    second.state().mark_logs_opened(&[]).unwrap();
    drop(second);
    let third = start();
    assert!(third.state().recovery_context(&partition()).same_boot);
    assert_eq!(third.clean_shutdown_epoch(), None);
}

#[test]
fn a_damaged_state_file_is_named_and_prevents_the_start() {
    let id = partition();
    for name in ["start-count", "seen-index", "hosted"] {
        let root = TempDir::new().unwrap();
        let start = || DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE);
        let first = start().unwrap();
        first.state().note_hosted([id]).unwrap();
        drop(first);
        let again = start().unwrap();
        assert_eq!(again.incarnation().start, 2);
        assert_eq!(again.state().hosted().into_iter().collect::<Vec<_>>(), [id]);
        drop(again);
        let whole = fs::read(root.path().join(name)).unwrap();
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 1;
        for damaged in [&flipped[..], &whole[..whole.len() / 2]] {
            fs::write(root.path().join(name), damaged).unwrap();
            let why = start().err().expect("it is damaged").to_string();
            assert!(why.contains(name) && why.contains("new member"), "{why}");
        }
        fs::write(root.path().join(name), whole).unwrap();
        start().unwrap().state().mark_deleted(&[id].into()).unwrap();
        assert!(start().unwrap().state().hosted().is_empty());
    }
}

#[test]
fn a_deleted_partition_is_not_listed() {
    let root = TempDir::new().unwrap();
    let directory = DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).unwrap();
    let topic = TopicName::new("orders.v1-eu").unwrap();
    let id = TopicPartition::new(TopicId::from_bytes([7; 16]), PartitionId::new(3));
    let path = directory.state().partition_path(&topic, &id);
    let (log, _) = PartitionLog::open(directory.dir(), &path, options(), AFTER_KILL).unwrap();
    assert_eq!(log.name(), "orders.v1-eu-3", "as people know it");
    drop(log);
    let found = directory.state().partitions().unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!(
        (&found[0].topic, found[0].id, &found[0].path),
        (&topic.to_string(), id, &path)
    );
    directory.state().mark_deleted(&[id].into()).unwrap();
    assert!(directory.state().partitions().unwrap().is_empty());
    let left = || fs::read_dir(root.path().join("logs")).unwrap().count();
    assert_eq!(left(), 1);
}

#[test]
fn only_deleted_partitions_are_removed_in_the_background() {
    let root = TempDir::new().unwrap();
    let directory = DataDirectory::open(root.path(), NodeId::new(1), Delays::NONE).unwrap();
    let topic = TopicName::new("orders.deleted-1").unwrap();
    let id = |number| {
        let topic = TopicId::from_bytes([7; 16]);
        TopicPartition::new(topic, PartitionId::new(number))
    };
    let paths = [0, 1].map(|number| directory.state().partition_path(&topic, &id(number)));
    for path in &paths {
        directory.dir().create_dir(path).unwrap();
    }
    directory.remove_deleted_after(Duration::ZERO);
    directory.state().mark_deleted(&[id(0)].into()).unwrap();
    directory.on_deleted();
    let names = || directory.dir().list("logs").unwrap();
    let until = std::time::Instant::now() + Duration::from_secs(10);
    while names().len() > 1 && std::time::Instant::now() < until {
        std::thread::yield_now();
    }
    let left = names();
    assert_eq!(left.len(), 1, "{left:?}");
    assert_eq!(format!("logs/{}", left[0].name), paths[1]);
}
