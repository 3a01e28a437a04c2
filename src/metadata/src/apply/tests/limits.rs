//! The limits that tenants share in the image (SEC-36, SEC-37).

use std::sync::Arc;

use quorate_auth::{Principal, Tenant};
use quorate_types::{ErrorCode, GroupId, MemberId, TopicId};

use crate::TransactionChange::{End, Init, Stage};
use crate::TransactionResult::{Done, OffsetsRefused, Refused};
use crate::apply::tests::groups::{alter, commit, group, joins};
use crate::apply::tests::transactions::{cluster, init, offsets};
use crate::apply::transactions::MAX_PRODUCERS;
use crate::limits::stored_size::{MAX_GROUP_BYTES, MAX_STAGED_BYTES};
use crate::test_cluster::{Cluster, P0, TOPIC, code, create};
use crate::{
    AddPartitions, AlterGroup, Assignment, ClassicChange, ClassicMember, ClassicMembers, Command,
    CreateTopic, EndTransaction, GroupClaim, InitTransactions, Ledger, MetadataImage, OffsetCommit,
    Outcome, TransactionOffsets, TransactionStatus,
};

const MAX_GROUPS: u64 = 16;

fn tenant(name: &str) -> Tenant {
    Tenant::Principal(Principal::new(name).unwrap())
}

fn claim(name: &str) -> Option<GroupClaim> {
    Some(GroupClaim {
        tenant: tenant(name),
        max_groups: MAX_GROUPS,
    })
}

fn init_as(name: &str, id: &str) -> InitTransactions {
    InitTransactions {
        tenant: tenant(name),
        ..init(id)
    }
}

/// Charges a tenant with all that it may still take, as if it had created that much.
fn fill(ledger: &mut Ledger, name: &str, capacity: u64) {
    let tenant = tenant(name);
    let headroom = ledger.headroom(&tenant, capacity);
    ledger.replace(None, Some((&tenant, headroom)));
}

fn first_refusal(outcome: Outcome) -> Option<ErrorCode> {
    let Outcome::ItemResults { refused } = outcome else {
        panic!("{outcome:?}");
    };
    refused.first().map(|item| item.code)
}

impl Cluster {
    fn commit_as(&mut self, name: &str, id: &str, metadata: &str) -> Option<ErrorCode> {
        let group = GroupId::new(id).unwrap();
        let mut commit = OffsetCommit {
            coordinator_epoch: self.image.coordinator(&group).epoch,
            group,
            claim: claim(name),
            ..commit(&self.image, None, P0, 1)
        };
        commit.offsets[0].metadata = metadata.to_owned();

        let commits = vec![commit];
        first_refusal(self.run(Command::CommitOffsets { commits }))
    }

    fn join_as(&mut self, name: &str, id: &str) -> Option<ErrorCode> {
        let group = GroupId::new(id).unwrap();
        let epoch = self.image.coordinator(&group).epoch;
        let changes = vec![AlterGroup {
            members: vec![joins("m", &[P0])],
            claim: claim(name),
            ..AlterGroup::of(group, epoch, None)
        }];
        first_refusal(self.run(Command::AlterGroups { changes }))
    }

    fn change_classic(&mut self, change: ClassicChange) -> Option<ErrorCode> {
        let changes = vec![AlterGroup {
            classic: Some(change),
            claim: claim("eve"),
            ..alter(&self.image, Vec::new(), &[])
        }];
        first_refusal(self.run(Command::AlterGroups { changes }))
    }

    fn groups_of(&self, name: &str) -> usize {
        let groups = self.image.groups().values();
        groups.filter(|group| group.tenant == tenant(name)).count()
    }

    /// The accounts that were updated step by step equal those that a snapshot is loaded with.
    fn assert_survives_snapshot(&self) {
        let restored = MetadataImage::decode(&self.image.encode()).unwrap();
        assert_eq!(restored, self.image);
    }
}

fn generation(metadata_bytes: usize) -> ClassicChange {
    let member = Arc::new(ClassicMember {
        instance: None,
        client_id: "\"".repeat(200),
        client_host: String::new(),
        session_timeout_ms: u32::MAX,
        rebalance_timeout_ms: u32::MAX,
        metadata: vec![0; metadata_bytes].into(),
        assignment: Arc::default(),
    });
    let members = ClassicMembers {
        protocol: "\u{1}".repeat(1_000),
        members: [(MemberId::new("m").unwrap(), member)]
            .into_iter()
            .collect(),
        ..ClassicMembers::default()
    };
    ClassicChange::Generation(members.to_stored())
}

fn assignments(bytes: usize) -> ClassicChange {
    ClassicChange::Assignments(vec![Assignment {
        member: MemberId::new("m").unwrap(),
        assignment: vec![0; bytes].into(),
    }])
}

#[test]
fn a_tenant_with_a_new_group_at_each_start_replaces_only_its_own() {
    let mut cluster = cluster();
    assert_eq!(cluster.commit_as("bob", "billing", ""), None);

    for number in 0..40 {
        assert_eq!(cluster.commit_as("eve", &format!("e{number}"), ""), None);
    }

    assert_eq!(cluster.groups_of("bob"), 1);
    assert_eq!(cluster.groups_of("eve"), 11);
    cluster.assert_survives_snapshot();
}

#[test]
fn the_tenant_with_the_most_groups_makes_room_for_a_smaller_one() {
    let mut cluster = cluster();
    for (name, groups) in [("eve", 12), ("bob", 5)] {
        for number in 0..groups {
            cluster.commit_as(name, &format!("{name}{number}"), "");
        }
    }

    assert_eq!(cluster.groups_of("bob"), 5);
    assert!(cluster.groups_of("eve") < 12);
}

#[test]
fn the_largest_tenant_keeps_its_groups_until_the_cluster_is_full() {
    let mut cluster = cluster();
    for (name, groups) in [("bob", 8), ("eve", 20)] {
        for number in 0..groups {
            let id = format!("{name}{number}");
            assert_eq!(cluster.commit_as(name, &id, ""), None);
        }
    }

    assert_eq!(cluster.groups_of("bob"), 8);
}

#[test]
fn a_transaction_does_not_evict_a_group_that_it_commits_to() {
    let mut cluster = cluster();
    cluster.commit_as("eve", group().as_str(), "");
    for number in 0..11 {
        assert_eq!(cluster.join_as("eve", &format!("e{number}")), None);
    }
    let key = cluster.begin(init_as("eve", "x"));
    let old_group = TransactionOffsets {
        claim: claim("eve"),
        ..offsets(None, 2)
    };
    assert_eq!(cluster.change(Stage(key, old_group.clone())), Done(key));

    let new_group = TransactionOffsets {
        group: GroupId::new("new").unwrap(),
        ..old_group
    };
    let ended = cluster.change(End(EndTransaction {
        offsets: Some(new_group),
        ..EndTransaction::commit(key)
    }));

    assert_eq!(ended, OffsetsRefused(ErrorCode::PolicyViolation));
    assert!(cluster.image.group(&group()).is_some());
}

#[test]
fn a_tenant_without_free_bytes_can_still_take_a_group_over() {
    let mut cluster = cluster();
    let commits = vec![commit(&cluster.image, None, P0, 1)];
    cluster.run(Command::CommitOffsets { commits });
    fill(
        &mut cluster.image.group_accounts.bytes,
        "eve",
        MAX_GROUP_BYTES,
    );

    assert_eq!(cluster.commit_as("eve", group().as_str(), ""), None);
    assert_eq!(cluster.groups_of("eve"), 1);
}

#[test]
fn an_open_cluster_without_free_bytes_refuses_a_new_group_and_deletes_none() {
    let mut cluster = cluster();
    let old_group = commit(&cluster.image, None, P0, 1);
    let id = GroupId::new("new").unwrap();
    let new_group = OffsetCommit {
        coordinator_epoch: cluster.image.coordinator(&id).epoch,
        group: id,
        claim: Some(GroupClaim {
            tenant: Tenant::Privileged,
            max_groups: MAX_GROUPS,
        }),
        ..old_group.clone()
    };
    cluster.run(Command::CommitOffsets {
        commits: vec![old_group],
    });
    let bytes = &mut cluster.image.group_accounts.bytes;
    bytes.replace(
        None,
        Some((&Tenant::Privileged, MAX_GROUP_BYTES - bytes.total())),
    );

    let outcome = cluster.run(Command::CommitOffsets {
        commits: vec![new_group],
    });

    assert_eq!(first_refusal(outcome), Some(ErrorCode::GroupMaxSizeReached));
    assert!(cluster.image.group(&group()).is_some());
}

#[test]
fn groups_with_members_lock_out_only_their_tenant_even_in_a_transaction() {
    let mut cluster = cluster();
    cluster.commit_as("bob", "billing", "");
    let refusals = (0..20).filter_map(|number| cluster.join_as("eve", &format!("e{number}")));
    assert_eq!(
        refusals.collect::<Vec<_>>(),
        [ErrorCode::PolicyViolation; 9]
    );

    let key = cluster.begin(init_as("eve", "x"));
    let new_group = TransactionOffsets {
        claim: claim("eve"),
        ..offsets(None, 1)
    };
    let staged = cluster.change(Stage(key, new_group.clone()));
    assert_eq!(staged, Refused(ErrorCode::PolicyViolation));
    let ended = cluster.change(End(EndTransaction {
        offsets: Some(new_group),
        ..EndTransaction::commit(key)
    }));
    assert_eq!(ended, OffsetsRefused(ErrorCode::PolicyViolation));

    assert_eq!(cluster.join_as("bob", "new"), None);
    assert_eq!(cluster.groups_of("bob"), 2);
    cluster.assert_survives_snapshot();
}

#[test]
fn the_first_principal_that_uses_a_group_of_a_super_user_pays_for_it() {
    let mut cluster = cluster();
    let commits = vec![commit(&cluster.image, None, P0, 1)];
    cluster.run(Command::CommitOffsets { commits });

    for name in ["eve", "bob"] {
        cluster.commit_as(name, group().as_str(), "");
        assert_eq!(cluster.groups_of("eve"), 1);
    }
    cluster.assert_survives_snapshot();
}

#[test]
fn the_accounts_cover_what_a_snapshot_stores() {
    let mut cluster = cluster();
    let empty = cluster.image.encode().len() as u64;

    cluster.commit_as("eve", "control", &"\u{1}".repeat(4_096));
    assert!(cluster.image.group_accounts.bytes.total() < 6_500);
    cluster.commit_as("eve", &"\\".repeat(4_096), &"\"".repeat(4_096));
    cluster.join_as("eve", "joined");
    cluster.change_classic(generation(10_000));
    cluster.change_classic(assignments(10_000));

    let growth = cluster.image.encode().len() as u64 - empty;
    let charged = cluster.image.group_accounts.bytes.held_by(&tenant("eve"));
    assert!(
        (growth..growth + 5_000).contains(&charged),
        "{charged} for {growth}"
    );
    cluster.assert_survives_snapshot();

    cluster.run(Command::DeleteTopic { topic_id: TOPIC });
    cluster.assert_survives_snapshot();
}

#[test]
fn a_tenant_whose_groups_fill_its_share_can_commit_but_not_grow() {
    let mut cluster = cluster();
    cluster.commit_as("eve", "e", "old");
    cluster.change_classic(generation(10));
    fill(
        &mut cluster.image.group_accounts.bytes,
        "eve",
        MAX_GROUP_BYTES,
    );

    let full = Some(ErrorCode::GroupMaxSizeReached);
    assert_eq!(cluster.commit_as("eve", "e", "new"), None);
    assert_eq!(cluster.commit_as("eve", "e", "longer"), full);
    assert_eq!(cluster.change_classic(assignments(10)), full);
    assert_eq!(cluster.change_classic(generation(100)), full);

    // A new group replaces an idle one of the same tenant.
    assert_eq!(cluster.commit_as("eve", "f", ""), None);
    assert_eq!(cluster.groups_of("eve"), 2);

    assert_eq!(cluster.commit_as("bob", "b", "longer"), None);
    assert_eq!(cluster.groups_of("bob"), 1);
}

#[test]
fn a_tenant_with_its_share_of_transactional_ids_is_refused_and_nothing_expires() {
    let mut cluster = cluster();
    let keys = [("bob", "b"), ("eve", "e-1")].map(|(name, id)| cluster.begin(init_as(name, id)));
    fill(
        &mut cluster.image.transactions.id_counts,
        "eve",
        MAX_PRODUCERS,
    );

    let refused = cluster.change(Init(init_as("eve", "e-2")));

    assert_eq!(refused, Refused(ErrorCode::PolicyViolation));
    for key in keys {
        let status = cluster.image.transactions().status(key);
        assert_eq!(status, TransactionStatus::Open);
    }
    cluster.begin(init_as("eve", "e-1"));
    cluster.begin(init_as("bob", "new"));
}

#[test]
fn aborts_and_staged_offsets_of_one_tenant_do_not_hold_up_another() {
    let mut cluster = cluster();
    let [eve, bob] = ["eve", "bob"].map(|name| cluster.begin(init_as(name, name)));
    let transactions = &mut cluster.image.transactions;
    fill(&mut transactions.staged_bytes, "eve", MAX_STAGED_BYTES);
    fill(
        &mut transactions.abort_counts,
        "eve",
        crate::limits::stored_size::MAX_ABORTS,
    );

    let busy = Refused(ErrorCode::CoordinatorLoadInProgress);
    assert_eq!(cluster.change(Stage(eve, offsets(None, 1))), busy);
    assert_eq!(cluster.change(End(EndTransaction::abort(eve))), busy);
    assert_eq!(cluster.change(Stage(bob, offsets(None, 1))), Done(bob));
    let aborted = cluster.change(End(EndTransaction::abort(bob)));
    assert_eq!(aborted, Done(bob.next()));

    // A timeout is never refused, but the producer has to wait afterwards.
    cluster.change(crate::TransactionChange::Abort(eve));
    let transactions = cluster.image.transactions();
    assert!(transactions.must_wait(transactions.producer(eve.id).unwrap()));
}

#[test]
fn tenants_share_the_partitions_of_the_cluster() {
    let mut cluster = cluster();
    let set = [("max-partitions".to_owned(), "32".to_owned())].into();
    let unset = Vec::new();
    cluster.run(Command::AlterCluster { set, unset });
    let create_as = |cluster: &mut Cluster, name: &str, partitions| {
        let topic_id = TopicId::from_bytes([name.as_bytes()[0]; 16]);
        let Command::CreateTopic(create) = create(name, topic_id, partitions, 1) else {
            unreachable!();
        };
        let tenant = tenant(name);
        code(cluster.run(Command::CreateTopic(CreateTopic { tenant, ..create })))
    };

    let refused = Some(ErrorCode::PolicyViolation);
    assert_eq!(create_as(&mut cluster, "eve", 22), refused);
    assert_eq!(create_as(&mut cluster, "eve", 21), None);
    let add = Command::AddPartitions(AddPartitions {
        topic_id: TOPIC,
        partitions: 4,
        seed: 0,
        assignment: Vec::new(),
        tenant: tenant("eve"),
    });
    assert_eq!(code(cluster.run(add.clone())), refused);
    assert_eq!(create_as(&mut cluster, "bob", 4), None);

    let topic_id = TopicId::from_bytes([b'e'; 16]);
    cluster.run(Command::DeleteTopic { topic_id });
    assert_eq!(cluster.run(add), Outcome::Done);
    cluster.assert_survives_snapshot();
}

#[test]
fn large_outcomes_are_kept_for_fewer_proposals_and_never_applied_twice() {
    let mut cluster = cluster();
    let mut stale = commit(&cluster.image, Some(("nobody", 1, 1)), P0, 1);
    stale.offsets = vec![stale.offsets[0].clone(); 40];
    let command = Command::CommitOffsets {
        commits: vec![stale],
    };
    let envelopes: Vec<_> = (0..65)
        .map(|_| cluster.envelope(vec![command.clone()]))
        .collect();
    let mut apply = |envelope| {
        let at = cluster.at();
        code(cluster.image.apply(envelope, at).outcomes.remove(0))
    };
    for envelope in &envelopes {
        assert_eq!(apply(envelope), None);
    }

    assert_eq!(apply(&envelopes[0]), Some(ErrorCode::StaleProposal));
    assert_eq!(apply(&envelopes[1]), None);
    cluster.assert_survives_snapshot();
}
