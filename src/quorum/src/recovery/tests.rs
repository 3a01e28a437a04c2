//! Tests what a recovery reads and writes. `cluster-tests` has the tests with running nodes.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use openraft::EntryPayload;
use openraft::testing::blank_ent;
use quorate_auth::{Principal, Secret, SecurityChange};
use quorate_log::{DataDirectory, Delays, StoppedDirectory};
use quorate_metadata::{Command, Envelope, MetadataImage, Origin};
use quorate_types::{ClusterId, Incarnation, NodeId, Timestamp};
use tempfile::TempDir;

use crate::ids::{Proposal, RaftId, TypeConfig, Vote};
use crate::recovery::backup::Backup;
use crate::recovery::stopped_node::{RecoveryConfig, StoppedNode};
use crate::store::disk::Disk;

const NODE: NodeId = NodeId::new(1);
const OLD_CLUSTER: ClusterId = ClusterId::from_bytes([5; 16]);
const LAST_INDEX: u64 = 9;

/// A data directory with the entries up to [`LAST_INDEX`], of which only the first two are known to be committed.
fn old_node() -> TempDir {
    let data = TempDir::new().unwrap();
    let directory = DataDirectory::open(data.path(), NODE, Delays::NONE).unwrap();
    directory.set_cluster_id(OLD_CLUSTER).unwrap();
    let me = RaftId {
        node: NODE,
        directory: directory.directory_id(),
    };

    let bootstrap = Envelope {
        origin: Origin {
            node: NODE,
            directory: me.directory,
            incarnation: Incarnation {
                start: 1,
                random: 1,
            },
        },
        sequence: 1,
        required_term: None,
        time: Timestamp::default(),
        commands: vec![
            Command::BootstrapCluster {
                cluster_id: OLD_CLUSTER,
                level: 1,
            },
            Command::AlterSecurity {
                changes: vec![SecurityChange::InitKey(Secret::new([7; 32]))],
            },
        ],
    };
    let mut entries: Vec<_> = (0..=LAST_INDEX)
        .map(|index| blank_ent::<TypeConfig>(1, me, index))
        .collect();
    entries[1].payload = EntryPayload::Normal(Proposal(bootstrap.encode().into()));

    let (disk, _) = Disk::open(&data.path().join("metadata/log")).unwrap();
    disk.set_vote(&Vote::new_committed(1, me)).unwrap();
    disk.append(&entries).unwrap();
    disk.set_committed(&Some(entries[1].log_id)).unwrap();
    disk.sync().unwrap();
    data
}

fn open(data: &TempDir) -> StoppedNode {
    let config = RecoveryConfig {
        node: NODE,
        data_dir: data.path().to_owned(),
        tls_dir: data.path().join("tls"),
        advertise: "node1:7071".parse().unwrap(),
        controllers: Vec::new(),
    };
    StoppedNode::open(config).unwrap()
}

fn image_of(data: &TempDir) -> MetadataImage {
    open(data).metadata().unwrap().image.clone()
}

/// Forms a new quorum, and checks that the directory then holds it completely.
async fn recover_and_check(data: &TempDir, backup: Option<Backup>) -> MetadataImage {
    let node = open(data);
    let plan = node.plan_recovery(BTreeSet::new(), backup).await.unwrap();
    let image = node.form_quorum(&plan).unwrap().image;
    let former = image.former_cluster(OLD_CLUSTER).unwrap();
    assert_eq!(former.last_entry.index.get(), LAST_INDEX);

    let metadata = open(data).metadata().unwrap().clone();
    assert_eq!(metadata.image.encode(), image.encode());
    let members = metadata.members.iter();
    let members: Vec<_> = members
        .map(|member| (member.id.node, member.voter))
        .collect();
    assert_eq!(members, [(NODE, true)]);

    let directory = StoppedDirectory::open(data.path(), NODE).unwrap().unwrap();
    assert_eq!(directory.cluster_id(), image.cluster_id());
    assert_ne!(directory.cluster_id(), Some(OLD_CLUSTER));
    image
}

#[tokio::test]
async fn a_recovery_keeps_uncommitted_entries_and_can_be_repeated_after_each_step() {
    for finished_steps in 1..=3 {
        let data = old_node();
        let path = |name: &str| data.path().join(name);
        let former = path(&format!("metadata.former-{OLD_CLUSTER}"));
        let old_identity = fs::read(path("meta.properties")).unwrap();
        recover_and_check(&data, None).await;

        // Undo the later steps, as if the process had been killed before them.
        fs::write(path("meta.properties"), old_identity).unwrap();
        if finished_steps < 3 {
            fs::rename(path("metadata"), path("metadata.new")).unwrap();
        }
        if finished_steps < 2 {
            fs::rename(&former, path("metadata")).unwrap();
        } else if finished_steps == 2 {
            // A start of the node fails, but leaves an empty log behind.
            Disk::open(&path("metadata/log")).unwrap();
        }

        assert_eq!(image_of(&data).cluster_id(), Some(OLD_CLUSTER));
        let image = recover_and_check(&data, None).await;
        assert_eq!(image.former_clusters().len(), 1);
        assert!(former.join("log/db").is_file());
        assert!(!path("metadata.new").exists());
    }
}

#[tokio::test]
async fn a_backup_has_no_key_and_restores_onto_an_empty_directory_with_a_new_one() {
    let key_hash = |image: &MetadataImage| {
        let principal = Principal::new("alice").unwrap();
        image.security().producer_owner(&principal)
    };
    let original = image_of(&old_node());
    let file = Backup::encode(&original, Timestamp::from_millis(77));
    let backup = Backup::decode(&file).unwrap();
    assert_eq!(backup.taken_at.millis(), 77);
    assert!(key_hash(&original).is_some());
    assert!(key_hash(&backup.image).is_none());

    let empty = TempDir::new().unwrap();
    let restored = recover_and_check(&empty, Some(backup)).await;
    assert!(key_hash(&restored).is_some());
    let permissions = fs::metadata(empty.path()).unwrap().permissions();
    assert_eq!(permissions.mode() & 0o777, 0o700);
}

#[test]
fn a_backup_with_any_damage_is_refused() {
    let file = Backup::encode(&image_of(&old_node()), Timestamp::default());
    for position in 0..file.len() {
        assert!(
            Backup::decode(&file[..position]).is_err(),
            "cut at {position}"
        );
        let mut flipped = file.clone();
        flipped[position] ^= 4;
        assert!(Backup::decode(&flipped).is_err(), "flipped at {position}");
    }
}
