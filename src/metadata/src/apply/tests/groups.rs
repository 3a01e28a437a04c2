//! Changes of groups, commits of offsets, and the assignment of shards to coordinators.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_types::{
    Assignor, CommitSeq, CoordinatorEpoch, ErrorCode, GroupEpoch, GroupId, MemberId, Offset,
    PartitionId, TopicPartition,
};

use crate::test_cluster::{Cluster, P0, TOPIC, node, register};
use crate::{
    AlterGroup, Assignment, ClassicChange, ClassicMember, ClassicMembers, Command, Committer,
    GROUP_SHARDS, MemberChange, MemberProfile, MemberProtocol, MetadataImage, OffsetCommit,
    OffsetToCommit, Outcome,
};

const P1: TopicPartition = TopicPartition::new(TOPIC, PartitionId::new(1));

pub(crate) fn group() -> GroupId {
    GroupId::new("g").expect("a legal name")
}

pub(crate) fn member(name: &str) -> MemberId {
    MemberId::new(name).expect("a legal name")
}

pub(crate) fn profile() -> MemberProfile {
    MemberProfile {
        instance: None,
        client_id: "c".to_owned(),
        client_host: "h".to_owned(),
        topics: BTreeSet::new(),
        session_timeout_ms: 45_000,
        rebalance_timeout_ms: 60_000,
        assignor: Assignor::Uniform,
        protocol: MemberProtocol::Grpc,
        pattern: None,
        is_away: false,
        is_worker: false,
        assignment_checksum: None,
    }
}

/// A new member with its first partitions.
pub(crate) fn joins(name: &str, assign: &[TopicPartition]) -> MemberChange {
    MemberChange {
        profile: Some(profile()),
        assign: assign.to_vec(),
        ..MemberChange::of(member(name))
    }
}

/// A change from the group's coordinator, whose image is up to date.
pub(crate) fn alter(
    image: &MetadataImage,
    members: Vec<MemberChange>,
    gone: &[&str],
) -> AlterGroup {
    let version = image.group(&group()).map(|group| group.version());
    AlterGroup {
        removed_members: gone.iter().map(|name| member(name)).collect(),
        members,
        ..AlterGroup::of(group(), image.coordinator(&group()).epoch, version)
    }
}

pub(crate) fn commit(
    image: &MetadataImage,
    by: Option<(&str, u32, u64)>,
    at: TopicPartition,
    offset: u64,
) -> OffsetCommit {
    OffsetCommit {
        arrival_order: None,
        group: group(),
        coordinator_epoch: image.coordinator(&group()).epoch,
        committer: by.map(|(name, epoch, seq)| Committer {
            member: member(name),
            epoch: GroupEpoch::new(epoch),
            sequence: Some(CommitSeq::new(seq)),
        }),
        offsets: vec![OffsetToCommit {
            partition: at,
            offset: Some(Offset::new(offset).into()),
            leader_epoch: None,
            metadata: String::new(),
        }],
        claim: None,
    }
}

fn cluster() -> Cluster {
    Cluster::of_three()
}

impl Cluster {
    fn start(&mut self, broker: crate::RegisterBroker) {
        let id = broker.node.get();
        self.run(Command::RegisterBroker(broker));
        self.unfence(id);
    }

    fn alter_group(&mut self, members: Vec<MemberChange>, gone: &[&str]) -> Option<ErrorCode> {
        let changes = vec![alter(&self.image, members, gone)];
        only(self.run(Command::AlterGroups { changes }))
    }

    fn commit(
        &mut self,
        by: Option<(&str, u32, u64)>,
        at: TopicPartition,
        offset: u64,
    ) -> Option<ErrorCode> {
        let commits = vec![commit(&self.image, by, at, offset)];
        only(self.run(Command::CommitOffsets { commits }))
    }

    fn group_epoch(&self) -> u32 {
        self.image.group(&group()).unwrap().epoch.get()
    }

    fn committed(&self, at: TopicPartition) -> Option<u64> {
        let offsets = self.image.offsets(&group());
        let all = Offset::ZERO..Offset::ZERO;
        offsets
            .get(&at)
            .map(|committed| committed.offset.next_in(&all).get())
    }
}

fn only(outcome: Outcome) -> Option<ErrorCode> {
    match outcome {
        Outcome::ItemResults { refused } => refused.first().map(|item| item.code),
        other => panic!("{other:?}"),
    }
}

fn classic_member(metadata: &[u8]) -> ClassicMember {
    ClassicMember {
        instance: None,
        client_id: "c".to_owned(),
        client_host: "h".to_owned(),
        session_timeout_ms: 45_000,
        rebalance_timeout_ms: 60_000,
        metadata: metadata.into(),
        assignment: Arc::default(),
    }
}

/// A generation with these members. The first one leads.
pub(crate) fn generation(names: &[&str]) -> ClassicChange {
    let profiles = names.iter().map(|name| {
        let says = classic_member(name.as_bytes());
        (member(name), Arc::new(says))
    });
    let members = ClassicMembers {
        protocol_type: "consumer".to_owned(),
        protocol: "range".to_owned(),
        leader: names.first().map(|name| member(name)),
        is_assigned: false,
        members: profiles.collect(),
    };
    ClassicChange::Generation(members.to_stored())
}

pub(crate) fn assigns(to: &str, what: &[u8]) -> ClassicChange {
    ClassicChange::Assignments(vec![Assignment {
        member: member(to),
        assignment: what.into(),
    }])
}

/// A conversion with these members, each of which is assigned one partition.
pub(crate) fn conversion(members: &[(&str, TopicPartition)]) -> ClassicChange {
    let profile = MemberProfile {
        protocol: MemberProtocol::Classic {
            assignor: "range".to_owned(),
        },
        ..profile()
    };
    let changes = members.iter().map(|(name, partition)| MemberChange {
        profile: Some(profile.clone()),
        ..joins(name, &[*partition])
    });
    ClassicChange::Conversion(changes.collect())
}

impl Cluster {
    fn alter_classic(&mut self, classic: ClassicChange) -> Option<ErrorCode> {
        let change = AlterGroup {
            classic: Some(classic),
            ..alter(&self.image, Vec::new(), &[])
        };
        let changes = vec![change];
        only(self.run(Command::AlterGroups { changes }))
    }

    fn classic(&self) -> &ClassicMembers {
        let group = self.image.group(&group()).unwrap();
        group.members.classic().unwrap()
    }
}

#[test]
fn a_classic_generation_is_never_reused_and_assigned_once() {
    let mut cluster = cluster();
    assert_eq!(cluster.alter_classic(generation(&["a", "b"])), None);
    assert_eq!(cluster.group_epoch(), 1);
    let unknown = cluster.alter_classic(assigns("c", b"all"));
    assert_eq!(unknown, Some(ErrorCode::UnknownMemberId));
    assert!(!cluster.classic().is_assigned);
    assert_eq!(cluster.alter_classic(assigns("b", b"all")), None);
    let again = cluster.alter_classic(assigns("a", b"all"));
    assert_eq!(again, Some(ErrorCode::InvalidRequest));
    // A static member that comes back keeps its place in the generation.
    let back = ClassicChange::Replacement {
        previous_member: member("a"),
        member: member("a2"),
        profile: Box::new((*cluster.classic().members[&member("a")]).clone()),
    };
    assert_eq!(cluster.alter_classic(back), None);
    assert_eq!(cluster.group_epoch(), 1);
    let now = cluster.classic();
    assert_eq!(now.leader, Some(member("a2")));
    assert_eq!(&now.members[&member("a2")].metadata[..], b"a");
    assert_eq!(&now.members[&member("b")].assignment[..], b"all");
    let decoded = MetadataImage::decode(&cluster.image.encode()).unwrap();
    assert_eq!(decoded, cluster.image);
    assert_eq!(cluster.alter_classic(generation(&["b"])), None);
    assert_eq!(cluster.group_epoch(), 2);
    assert!(
        cluster.classic().members[&member("b")]
            .assignment
            .is_empty()
    );
}

#[test]
fn a_conversion_must_name_the_members_of_an_assigned_generation() {
    let mut cluster = cluster();
    let both = conversion(&[("a", P0), ("b", P1)]);
    cluster.alter_classic(generation(&["a", "b"]));
    assert_eq!(
        cluster.alter_classic(both.clone()),
        Some(ErrorCode::StaleGroupEpoch)
    );

    cluster.alter_classic(assigns("a", b"all"));
    let replaced = cluster.alter_classic(conversion(&[("a", P0), ("former", P1)]));
    assert_eq!(replaced, Some(ErrorCode::StaleGroupEpoch));
    let two_owners = cluster.alter_classic(conversion(&[("a", P0), ("b", P0)]));
    assert_eq!(two_owners, Some(ErrorCode::InvalidRequest));

    assert_eq!(cluster.alter_classic(both), None);
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 5), None);
    let decoded = MetadataImage::decode(&cluster.image.encode()).unwrap();
    assert_eq!(decoded, cluster.image);
}

#[test]
fn a_classic_member_commits_at_its_generation_only() {
    let mut cluster = cluster();
    cluster.alter_classic(generation(&["a"]));
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 5), None);
    let outside = cluster.commit(None, P0, 9);
    assert_eq!(outside, Some(ErrorCode::NonEmptyGroup));
    let stranger = cluster.commit(Some(("b", 1, 1)), P0, 9);
    assert_eq!(stranger, Some(ErrorCode::UnknownMemberId));
    cluster.alter_classic(generation(&["a"]));
    let late = cluster.commit(Some(("a", 1, 2)), P0, 9);
    assert_eq!(late, Some(ErrorCode::IllegalGeneration));
    assert_eq!(cluster.committed(P0), Some(5));
}

#[test]
fn a_group_changes_its_type_only_without_members() {
    let mut cluster = cluster();
    cluster.alter_classic(generation(&["a"]));
    let other = Some(ErrorCode::InconsistentGroupProtocol);
    assert_eq!(cluster.alter_group(vec![joins("b", &[])], &[]), other);
    assert_eq!(cluster.alter_classic(generation(&[])), None);
    assert!(cluster.image.group(&group()).unwrap().empty_since.is_some());
    assert_eq!(cluster.alter_group(vec![joins("b", &[])], &[]), None);
    assert_eq!(cluster.alter_classic(generation(&["a"])), other);
    assert_eq!(cluster.alter_classic(assigns("b", b"")), other);
}

#[test]
fn a_partition_has_one_owner_until_it_is_released() {
    let mut cluster = cluster();
    assert_eq!(cluster.alter_group(vec![joins("a", &[P0, P1])], &[]), None);
    let taken = cluster.alter_group(vec![joins("b", &[P1])], &[]);
    assert_eq!(taken, Some(ErrorCode::InvalidRequest));
    let revoke = MemberChange {
        revoke: vec![P1],
        ..MemberChange::of(member("a"))
    };
    assert_eq!(
        cluster.alter_group(vec![joins("b", &[]), revoke], &[]),
        None
    );
    let assign = MemberChange {
        assign: vec![P1],
        ..MemberChange::of(member("b"))
    };
    let early = cluster.alter_group(vec![assign.clone()], &[]);
    assert_eq!(early, Some(ErrorCode::InvalidRequest));
    let release = MemberChange {
        release: vec![P1],
        ..MemberChange::of(member("a"))
    };
    assert_eq!(cluster.alter_group(vec![assign, release], &[]), None);
    assert_eq!(cluster.group_epoch(), 3);
    let group = cluster.image.consumer_members(&group()).unwrap();
    assert_eq!(group.owners.get(&P1), Some(&member("b")));
    let a: Vec<_> = group.members[&member("a")].assigned().collect();
    assert_eq!(a, [P0]);
    assert_eq!(
        group.members[&member("b")].owned[&P1].assigned_epoch,
        GroupEpoch::new(3)
    );
}

#[test]
fn a_member_may_keep_a_partition_that_it_was_to_revoke() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    for change in [
        MemberChange {
            revoke: vec![P0],
            ..MemberChange::of(member("a"))
        },
        MemberChange {
            assign: vec![P0],
            ..MemberChange::of(member("a"))
        },
    ] {
        assert_eq!(cluster.alter_group(vec![change], &[]), None);
    }
    let group = cluster.image.consumer_members(&group()).unwrap();
    let owned = group.members[&member("a")].owned[&P0];
    assert_eq!(
        (owned.assigned_epoch, owned.revoking),
        (GroupEpoch::new(1), false)
    );
}

#[test]
fn a_refused_change_of_a_group_does_not_affect_others() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    let before = cluster.image.group(&group()).cloned();
    let good = AlterGroup {
        group: GroupId::new("h").unwrap(),
        version: None,
        coordinator_epoch: cluster.image.coordinator(&GroupId::new("h").unwrap()).epoch,
        ..alter(&cluster.image, vec![joins("b", &[P0])], &[])
    };
    let stale = AlterGroup {
        version: None,
        ..alter(&cluster.image, vec![joins("b", &[])], &[])
    };
    let unknown = alter(&cluster.image, vec![MemberChange::of(member("x"))], &["a"]);
    let gone = alter(&cluster.image, vec![], &["x"]);
    let changes = vec![stale, good, unknown, gone];
    let outcome = cluster.run(Command::AlterGroups { changes });
    let Outcome::ItemResults { refused } = outcome else {
        panic!("{outcome:?}")
    };
    let codes: Vec<_> = refused.iter().map(|item| (item.group, item.code)).collect();
    let unknown = ErrorCode::UnknownMemberId;
    assert_eq!(
        codes,
        [(0, ErrorCode::StaleGroupEpoch), (2, unknown), (3, unknown)]
    );
    assert_eq!(cluster.image.group(&group()).cloned(), before);
    assert_eq!(cluster.image.groups().len(), 2);
}

#[test]
fn only_the_owner_can_commit_and_only_in_order() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0]), joins("b", &[])], &[]);
    assert_eq!(cluster.commit(Some(("a", 1, 2)), P0, 20), None);
    // A late commit and a repeated one change nothing.
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 10), None);
    assert_eq!(cluster.commit(Some(("a", 1, 2)), P0, 99), None);
    assert_eq!(cluster.committed(P0), Some(20));
    // A newer commit may go back to a lower offset.
    assert_eq!(cluster.commit(Some(("a", 1, 3)), P0, 5), None);
    assert_eq!(cluster.committed(P0), Some(5));
    let code = cluster.commit(Some(("b", 1, 9)), P0, 1);
    assert_eq!(code, Some(ErrorCode::PartitionNotOwned));
    let code = cluster.commit(Some(("x", 1, 9)), P0, 1);
    assert_eq!(code, Some(ErrorCode::UnknownMemberId));
    let code = cluster.commit(Some(("a", 7, 9)), P0, 1);
    assert_eq!(code, Some(ErrorCode::FencedMemberEpoch));
    let code = cluster.commit(None, P0, 1);
    assert_eq!(code, Some(ErrorCode::NonEmptyGroup));
    // The partition moves to the other member and back. Earlier commits are refused.
    let release = MemberChange {
        release: vec![P0],
        ..MemberChange::of(member("a"))
    };
    let assign = |name| MemberChange {
        assign: vec![P0],
        ..MemberChange::of(member(name))
    };
    cluster.alter_group(vec![release, assign("b")], &[]);
    assert_eq!(cluster.commit(Some(("b", 2, 1)), P0, 30), None);
    let release = MemberChange {
        release: vec![P0],
        ..MemberChange::of(member("b"))
    };
    cluster.alter_group(vec![release, assign("a")], &[]);
    let code = cluster.commit(Some(("a", 1, 4)), P0, 6);
    assert_eq!(code, Some(ErrorCode::StaleMemberEpoch));
    assert_eq!(cluster.committed(P0), Some(30));
    assert_eq!(cluster.commit(Some(("a", 3, 4)), P0, 31), None);
    assert_eq!(cluster.committed(P0), Some(31));
}

#[test]
fn a_member_cannot_delete_a_committed_offset() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 10), None);
    // Otherwise a late repeat of the first commit would count again.
    let mut deletion = commit(&cluster.image, Some(("a", 1, 2)), P0, 0);
    deletion.offsets[0].offset = None;
    let commits = vec![deletion];
    let refused = only(cluster.run(Command::CommitOffsets { commits }));
    assert_eq!(refused, Some(ErrorCode::InvalidRequest));
    assert_eq!(cluster.committed(P0), Some(10));
}

#[test]
fn a_deletion_is_refused_if_offsets_were_committed_since() {
    let mut cluster = cluster();
    assert_eq!(cluster.commit(None, P0, 4), None);
    let delete = AlterGroup {
        delete: true,
        ..alter(&cluster.image, Vec::new(), &[])
    };
    // A tool resets the offset after the coordinator has decided to delete the expired group.
    assert_eq!(cluster.commit(None, P0, 9), None);
    let changes = vec![delete];
    let refused = only(cluster.run(Command::AlterGroups { changes }));
    assert_eq!(refused, Some(ErrorCode::StaleGroupEpoch));
    assert_eq!(cluster.committed(P0), Some(9));
}

#[test]
fn proposals_of_a_replaced_coordinator_are_refused() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    let late = alter(&cluster.image, vec![joins("b", &[])], &[]);
    let late_commit = commit(&cluster.image, Some(("a", 1, 1)), P0, 1);
    let coordinator = cluster.image.coordinator(&group()).coordinator.unwrap();
    let epoch = cluster.image.broker(coordinator).unwrap().epoch;
    cluster.run(Command::FenceBroker {
        node: coordinator,
        epoch,
        cause: "test".to_owned(),
    });
    let next = cluster.image.coordinator(&group());
    assert_ne!(next.coordinator, Some(coordinator));
    assert!(next.epoch > late.coordinator_epoch);
    let outcome = cluster.run(Command::AlterGroups {
        changes: vec![late],
    });
    assert_eq!(only(outcome), Some(ErrorCode::NotCoordinator));
    let commits = vec![late_commit];
    let outcome = cluster.run(Command::CommitOffsets { commits });
    assert_eq!(only(outcome), Some(ErrorCode::NotCoordinator));
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 1), None);
}

#[test]
fn shards_are_spread_evenly_and_a_broker_moves_only_its_own() {
    let mut cluster = cluster();
    let all = |image: &MetadataImage| -> Vec<_> {
        (0..GROUP_SHARDS)
            .map(|shard| image.shard(quorate_types::GroupShard::new(shard)))
            .collect()
    };
    let before = all(&cluster.image);
    for id in 1..=3 {
        let led = before
            .iter()
            .filter(|shard| shard.coordinator == Some(node(id)));
        assert!(led.count() >= 10, "node {id}");
    }
    let two = node(2);
    let epoch = cluster.image.broker(two).unwrap().epoch;
    cluster.run(Command::BeginControlledShutdown { node: two, epoch });
    for (before, after) in before.iter().zip(all(&cluster.image)) {
        if before.coordinator == Some(two) {
            assert_ne!(after.coordinator, Some(two));
            assert!(after.epoch > before.epoch);
        } else {
            assert_eq!(*before, after);
        }
    }
    // The broker returns and gets its shards back at new epochs.
    cluster.start(register(2, 2, 2, 1));
    for (before, after) in before.iter().zip(all(&cluster.image)) {
        assert_eq!(before.coordinator, after.coordinator);
        let its = before.coordinator == Some(two);
        assert_eq!(its, after.epoch > before.epoch);
    }
    assert!(
        before
            .iter()
            .all(|shard| shard.epoch > CoordinatorEpoch::ZERO)
    );
}

#[test]
fn deleting_a_topic_deletes_its_offsets_and_owners() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0, P1])], &[]);
    cluster.commit(Some(("a", 1, 1)), P0, 4);
    cluster.run(Command::DeleteTopic { topic_id: TOPIC });
    assert_eq!(cluster.committed(P0), None);
    assert_eq!(cluster.group_epoch(), 2);
    let group = cluster.image.consumer_members(&group()).unwrap();
    assert!(group.owners.is_empty());
    assert!(group.members[&member("a")].owned.is_empty());
}

#[test]
fn a_late_deletion_does_not_affect_a_new_group_of_the_same_name() {
    let mut cluster = cluster();
    assert_eq!(cluster.commit(None, P0, 4), None);
    let delete = AlterGroup {
        delete: true,
        ..alter(&cluster.image, Vec::new(), &[])
    };
    let changes = vec![delete];
    let twice = Command::AlterGroups { changes };
    assert_eq!(only(cluster.run(twice.clone())), None);
    assert_eq!(cluster.commit(None, P0, 9), None);
    // A late repeat, meant for the deleted group.
    let refused = only(cluster.run(twice));
    assert_eq!(refused, Some(ErrorCode::StaleGroupEpoch));
    assert_eq!(cluster.committed(P0), Some(9));
}

/// The member joins the new group under its old id, and then its old commit arrives.
#[test]
fn a_late_commit_to_a_deleted_group_does_not_count_in_the_next_one() {
    let mut cluster = cluster();
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    assert_eq!(cluster.commit(Some(("a", 1, 1)), P0, 4), None);
    assert_eq!(cluster.alter_group(Vec::new(), &["a"]), None);
    let delete = AlterGroup {
        delete: true,
        ..alter(&cluster.image, Vec::new(), &[])
    };
    let changes = vec![delete];
    assert_eq!(only(cluster.run(Command::AlterGroups { changes })), None);
    cluster.image = MetadataImage::from_stored(cluster.image.to_stored());
    assert_eq!(cluster.commit(None, P0, 9), None);
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    let late = cluster.commit(Some(("a", 1, 2)), P0, 5);
    assert_eq!(late, Some(ErrorCode::StaleMemberEpoch));
    assert_eq!(cluster.committed(P0), Some(9));
}

#[test]
fn a_group_without_epochs_left_can_be_deleted_and_created_again() {
    let mut cluster = cluster();
    assert_eq!(cluster.commit(None, P0, 4), None);
    let used_up = cluster.image.groups.get_mut(&group()).unwrap();
    Arc::make_mut(used_up).epoch = GroupEpoch::new(u32::MAX);
    let refused = Some(ErrorCode::InvalidRequest);
    assert_eq!(cluster.commit(None, P0, 5), refused);
    assert_eq!(cluster.alter_group(vec![joins("a", &[P0])], &[]), refused);
    assert_eq!(cluster.committed(P0), Some(4));
    let delete = AlterGroup {
        delete: true,
        ..alter(&cluster.image, Vec::new(), &[])
    };
    let changes = vec![delete];
    assert_eq!(only(cluster.run(Command::AlterGroups { changes })), None);
    assert_eq!(cluster.commit(None, P0, 5), None);
}

#[test]
fn a_group_is_deleted_only_without_members_and_with_its_offsets() {
    let mut cluster = cluster();
    assert_eq!(cluster.commit(None, P0, 4), None);
    cluster.alter_group(vec![joins("a", &[P0])], &[]);
    let delete = |image: &MetadataImage, gone: &[&str]| AlterGroup {
        delete: true,
        ..alter(image, Vec::new(), gone)
    };
    let changes = vec![delete(&cluster.image, &[])];
    let outcome = cluster.run(Command::AlterGroups { changes });
    assert_eq!(only(outcome), Some(ErrorCode::NonEmptyGroup));
    assert_eq!(cluster.committed(P0), Some(4));
    assert_eq!(cluster.alter_group(Vec::new(), &["a"]), None);
    assert!(cluster.image.group(&group()).unwrap().empty_since.is_some());
    let changes = vec![delete(&cluster.image, &[])];
    assert_eq!(only(cluster.run(Command::AlterGroups { changes })), None);
    assert!(cluster.image.group(&group()).is_none());
    assert_eq!(cluster.committed(P0), None);
}
