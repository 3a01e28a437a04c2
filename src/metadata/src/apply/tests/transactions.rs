//! Tests of TX-1 to TX-3, TX-9, TX-11 and TX-14 in the image.

use std::sync::Arc;

use quorate_auth::Tenant;
use quorate_types::{ErrorCode, MemberId, Offset, TransactionKey, TransactionalId};

use crate::TransactionChange::{Abort, Begin, End, Init, Stage};
use crate::TransactionResult::{Done, Duplicate, OffsetsRefused, Refused};
use crate::TransactionStatus::{Aborted, Committed, Open, Unknown};
use crate::apply::tests::groups::{alter, commit, group, joins};
use crate::test_cluster::{Cluster, P0, node, register};
use crate::{
    AlterGroup, ClassicChange, ClassicMember, ClassicMembers, Command, EndTransaction,
    InitTransactions, MetadataImage, OffsetStability, Outcome, TransactionChange,
    TransactionOffsets, TransactionResult, TransactionStatus,
};

pub(crate) fn name(id: &str) -> TransactionalId {
    TransactionalId::new(id).expect("a legal name")
}

pub(crate) fn init(id: &str) -> InitTransactions {
    InitTransactions {
        name: name(id),
        timeout_ms: 60_000,
        client: "c (h)".to_owned(),
        previous_key: None,
        live_index: None,
        node: None,
        tenant: Tenant::Privileged,
    }
}

/// An offset of `P0`, from the member with this name and epoch.
pub(crate) fn offsets(by: Option<(&str, u32)>, offset: u64) -> TransactionOffsets {
    let plain = commit(
        &Cluster::of_three().image,
        by.map(|(member, epoch)| (member, epoch, 1)),
        P0,
        offset,
    );
    TransactionOffsets {
        group: group(),
        committer: plain.committer,
        receiving_node: None,
        offsets: plain.offsets,
        claim: None,
    }
}

pub(crate) fn cluster() -> Cluster {
    let mut cluster = Cluster::of_three();
    for id in 1..=3 {
        cluster.run(Command::RegisterBroker(register(id, 2, id as u8, 1)));
        cluster.unfence(id);
    }
    cluster
}

impl Cluster {
    pub(crate) fn change(&mut self, change: TransactionChange) -> TransactionResult {
        match self.run(Command::AlterTransactions {
            changes: vec![change],
        }) {
            Outcome::Transactions { results } => results[0],
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn begin(&mut self, init: InitTransactions) -> TransactionKey {
        match self.change(Init(init)) {
            Done(key) => key,
            other => panic!("{other:?}"),
        }
    }

    fn end(&mut self, key: TransactionKey, commits: bool) -> TransactionResult {
        self.change(End(EndTransaction::new(key, commits)))
    }

    fn status(&self, key: TransactionKey) -> TransactionStatus {
        self.image.transactions().status(key)
    }

    fn offset(&self) -> Option<u64> {
        let committed = self.image.offsets(&group()).get(&P0).cloned()?;
        Some(
            committed
                .offset
                .next_in(&(Offset::ZERO..Offset::ZERO))
                .get(),
        )
    }

    fn settle(&mut self, id: u32) {
        let settled = self.image.applied().index;
        self.run(Command::ReportSettledIndex {
            node: node(id),
            settled_index: settled,
        });
    }
}

#[test]
fn one_entry_decides_and_a_repeat_gets_the_same_answer() {
    let mut cluster = cluster();
    let key = cluster.begin(init("a"));
    assert_eq!(
        (cluster.status(key), cluster.status(key.next())),
        (Open, Unknown)
    );
    assert_eq!(
        cluster.end(key.next(), true),
        Refused(ErrorCode::ProducerFenced)
    );
    for _ in 0..2 {
        assert_eq!(cluster.end(key, true), Done(key.next()));
    }
    assert_eq!(cluster.end(key, false), Refused(ErrorCode::InvalidTxnState));
    assert_eq!(
        cluster.change(Abort(key)),
        Refused(ErrorCode::InvalidTxnState)
    );
    assert_eq!(
        (cluster.status(key), cluster.status(key.next())),
        (Committed, Open)
    );
}

#[test]
fn offsets_wait_while_others_have_staged_too_many() {
    let mut cluster = cluster();
    let (large, small) = (cluster.begin(init("a")), cluster.begin(init("b")));
    let mut many = offsets(None, 1);
    many.offsets[0].metadata = "m".repeat((64 << 20) - 1_000);
    assert_eq!(cluster.change(Stage(large, many)), Done(large));
    let busy = Refused(ErrorCode::CoordinatorLoadInProgress);
    assert_eq!(cluster.change(Stage(small, offsets(None, 2))), busy);
    cluster.end(large, false);
    assert_eq!(cluster.change(Stage(small, offsets(None, 2))), Done(small));
}

#[test]
fn a_second_instance_fences_the_first_for_good() {
    let mut cluster = cluster();
    let first = cluster.begin(init("a"));
    let second = cluster.begin(init("a"));
    assert_eq!(
        (cluster.status(first), cluster.status(second)),
        (Aborted, Open)
    );
    let fenced = Refused(ErrorCode::ProducerFenced);
    assert_eq!(
        [cluster.end(first, true), cluster.end(first, false)],
        [fenced; 2]
    );
    assert_eq!(
        cluster.change(Init(InitTransactions {
            previous_key: Some(first),
            ..init("a")
        })),
        fenced
    );
    for _ in 0..2 {
        assert_eq!(
            cluster.begin(InitTransactions {
                previous_key: Some(second),
                ..init("a")
            }),
            second.next()
        );
    }
}

/// A client's request for a new instance that is sent now.
fn new_instance(cluster: &Cluster) -> InitTransactions {
    InitTransactions {
        live_index: Some(cluster.image.applied().index),
        ..init("a")
    }
}

#[test]
fn an_abandoned_initialization_does_not_fence_the_instance_that_its_retry_started() {
    let mut cluster = cluster();

    // The transactional ID is new in the first round, and exists in the second.
    for _ in 0..2 {
        let request = new_instance(&cluster);
        let key = cluster.begin(request.clone());
        assert_eq!(
            cluster.change(Init(request)),
            Refused(ErrorCode::ConcurrentTransactions)
        );
        assert_eq!(cluster.status(key), Open);
    }
}

#[test]
fn a_busy_instance_does_not_delay_a_new_one() {
    let mut cluster = cluster();
    let first = cluster.begin(new_instance(&cluster));
    let request = new_instance(&cluster);

    assert_eq!(cluster.end(first, true), Done(first.next()));
    cluster.begin(InitTransactions {
        previous_key: Some(first.next()),
        ..init("a")
    });
    let of_node = cluster.begin(InitTransactions {
        node: Some(node(1)),
        ..init("a")
    });

    assert_eq!(cluster.change(Init(request)), Done(of_node.next()));
}

#[test]
fn after_a_timeout_the_client_can_abort_but_not_commit() {
    let mut cluster = cluster();
    let key = cluster.begin(init("a"));
    cluster.change(Abort(key));
    assert_eq!(cluster.end(key, true), Refused(ErrorCode::ProducerFenced));
    assert_eq!(cluster.end(key, false), Done(key.next()));
}

#[test]
fn offsets_count_at_the_commit_if_the_member_still_has_the_partition() {
    let mut cluster = cluster();
    cluster.run(Command::AlterGroups {
        changes: vec![alter(&cluster.image, vec![joins("m", &[P0])], &[])],
    });
    let mut key = cluster.begin(init("a"));
    for (offset, commits, after) in [(3, false, None), (5, true, Some(5))] {
        assert_eq!(
            cluster.change(Stage(key, offsets(Some(("m", 1)), offset))),
            Done(key)
        );
        assert_eq!(cluster.offset(), None);
        assert_eq!(cluster.end(key, commits), Done(key.next()));
        assert_eq!(cluster.offset(), after);
        key = key.next();
    }
    cluster.change(Stage(key, offsets(Some(("m", 1)), 9)));
    cluster.run(Command::AlterGroups {
        changes: vec![alter(&cluster.image, Vec::new(), &["m"])],
    });
    assert_eq!(
        cluster.end(key, true),
        OffsetsRefused(ErrorCode::UnknownMemberId)
    );
    assert_eq!((cluster.status(key), cluster.offset()), (Aborted, Some(5)));
}

#[test]
fn a_number_commits_once_and_a_fencing_aborts_the_transactions_of_its_node() {
    let mut cluster = cluster();
    let on = |id| InitTransactions {
        node: Some(node(id)),
        ..init("a")
    };
    let numbered = |key| {
        End(EndTransaction {
            number: Some(7),
            ..EndTransaction::commit(key)
        })
    };
    let first = cluster.begin(on(1));
    assert_eq!(cluster.change(numbered(first)), Done(first.next()));
    cluster.fence(1);
    assert_eq!(cluster.status(first.next()), Aborted);
    let repeat = cluster.begin(on(2));
    assert_eq!(cluster.change(numbered(repeat)), Duplicate(repeat.next()));
    assert_eq!(
        (cluster.status(first), cluster.status(repeat)),
        (Committed, Aborted)
    );
}

#[test]
fn an_abort_is_forgotten_when_every_leader_has_settled_it_since_the_last_election() {
    let mut cluster = cluster();
    let key = cluster.begin(init("a"));
    cluster.end(key, false);
    let leader = cluster.p0().leader.expect("a leader").get();
    let others = (1..=3).filter(|id| *id != leader);
    others.clone().for_each(|id| cluster.settle(id));
    cluster.fence(leader);
    cluster.settle(leader);
    assert_eq!(cluster.status(key), Aborted);
    others.for_each(|id| cluster.settle(id));
    assert_eq!(
        (cluster.status(key), cluster.status(key.next())),
        (Unknown, Open)
    );
}

#[test]
fn a_full_image_takes_offsets_only_where_it_has_some() {
    let mut cluster = cluster();
    let mut key = cluster.begin(init("a"));
    let refused = OffsetsRefused(ErrorCode::GroupMaxSizeReached);
    let others = Tenant::Principal(quorate_auth::Principal::anonymous());
    for (is_full, is_taken) in [(true, false), (false, true), (true, true)] {
        let bytes = &mut cluster.image.group_accounts.bytes;
        bytes.replace(Some((&others, bytes.held_by(&others))), None);
        if is_full {
            let free = crate::limits::stored_size::MAX_GROUP_BYTES - bytes.total();
            bytes.replace(None, Some((&others, free)));
        }

        let end = EndTransaction {
            offsets: Some(offsets(None, 1)),
            ..EndTransaction::commit(key)
        };
        key = key.next();
        assert_eq!(
            cluster.change(End(end)),
            if is_taken { Done(key) } else { refused }
        );
        assert_eq!(cluster.offset().is_some(), is_taken);
    }
}

/// Starts a generation of the classic group with these members, and returns its number.
fn rebalance(cluster: &mut Cluster, members: &[&str]) -> u32 {
    let member = Arc::new(ClassicMember {
        instance: None,
        client_id: String::new(),
        client_host: String::new(),
        session_timeout_ms: 1,
        rebalance_timeout_ms: 1,
        metadata: Arc::default(),
        assignment: Arc::default(),
    });
    let generation = ClassicMembers {
        members: members
            .iter()
            .map(|id| (MemberId::new(id).unwrap(), Arc::clone(&member)))
            .collect(),
        ..ClassicMembers::default()
    };
    let change = AlterGroup {
        classic: Some(ClassicChange::Generation(generation.to_stored())),
        ..alter(&cluster.image, Vec::new(), &[])
    };
    cluster.run(Command::AlterGroups {
        changes: vec![change],
    });
    cluster.image.group(&group()).unwrap().epoch.get()
}

fn stability(cluster: &Cluster) -> OffsetStability {
    cluster.image.offset_stability(&group(), P0)
}

#[test]
fn offsets_that_a_classic_group_accepted_commit_after_any_rebalance() {
    for (names_member, next_members) in [
        (true, &["m", "n"][..]),
        (true, &["n"]),
        (true, &[]),
        (false, &["m", "n"]),
    ] {
        let mut cluster = cluster();
        let generation = rebalance(&mut cluster, &["m"]);
        let key = cluster.begin(init("a"));
        let staged = offsets(names_member.then_some(("m", generation)), 5);
        assert_eq!(cluster.change(Stage(key, staged)), Done(key));
        assert_eq!(stability(&cluster), OffsetStability::Pending);

        rebalance(&mut cluster, next_members);
        assert_eq!(stability(&cluster), OffsetStability::PendingAcrossRebalance);
        let restored = MetadataImage::decode(&cluster.image.encode()).unwrap();
        assert_eq!(restored.transactions(), cluster.image.transactions());

        assert_eq!(cluster.end(key, true), Done(key.next()));
        assert_eq!(cluster.offset(), Some(5));
        assert_eq!(stability(&cluster), OffsetStability::Stable);
    }
}

#[test]
fn offsets_of_an_old_generation_are_refused_without_ending_the_transaction() {
    let mut cluster = cluster();
    let old = rebalance(&mut cluster, &["m"]);
    rebalance(&mut cluster, &["m", "n"]);
    let key = cluster.begin(init("a"));

    let staged = cluster.change(Stage(key, offsets(Some(("m", old)), 5)));

    assert_eq!(staged, Refused(ErrorCode::IllegalGeneration));
    assert_eq!(cluster.status(key), Open);
}

#[test]
fn staged_offsets_fail_only_if_a_member_that_does_not_wait_has_taken_their_partition() {
    let join = |cluster: &mut Cluster, member, partitions| {
        let changes = vec![alter(&cluster.image, vec![joins(member, partitions)], &[])];
        cluster.run(Command::AlterGroups { changes });
    };
    let mut cluster = cluster();
    let key = cluster.begin(init("a"));

    cluster.change(Stage(key, offsets(None, 3)));
    join(&mut cluster, "m", &[]);
    assert_eq!(cluster.end(key, true), Done(key.next()));

    cluster.change(Stage(key.next(), offsets(None, 5)));
    join(&mut cluster, "n", &[P0]);
    let refused = OffsetsRefused(ErrorCode::PartitionNotOwned);
    assert_eq!(cluster.end(key.next(), true), refused);
    assert_eq!(cluster.offset(), Some(3));
}

#[test]
fn the_offset_that_was_sent_last_stays_whichever_commits_last() {
    for first_commits_last in [true, false] {
        let mut cluster = cluster();
        let mut keys = [cluster.begin(init("a")), cluster.begin(init("b"))];
        cluster.change(Stage(keys[0], offsets(None, 3)));
        cluster.change(Stage(keys[1], offsets(None, 5)));

        if first_commits_last {
            keys.reverse();
        }
        for key in keys {
            assert_eq!(cluster.end(key, true), Done(key.next()));
        }
        assert_eq!(cluster.offset(), Some(5));
    }

    let mut cluster = cluster();
    let key = cluster.begin(init("a"));
    cluster.change(Stage(key, offsets(None, 3)));
    cluster.run(Command::CommitOffsets {
        commits: vec![commit(&cluster.image, None, P0, 9)],
    });
    assert_eq!(cluster.end(key, true), Done(key.next()));
    assert_eq!(cluster.offset(), Some(9));
}

#[test]
fn an_end_repeats_the_last_one_until_the_next_transaction_begins() {
    let mut cluster = cluster();
    let named = cluster.begin(init("a"));
    let begin = Begin {
        client_key: named,
        coordinator: node(1),
    };
    let end = |cluster: &mut Cluster, commits| {
        let producer = cluster.image.transactions().producer(named.id).unwrap();
        cluster.change(End(EndTransaction {
            keeps_epoch: true,
            ..EndTransaction::new(producer.transaction_to_end(), commits)
        }))
    };

    let mut key = named;
    for commits in [false, true, true, false] {
        assert_eq!(cluster.change(begin.clone()), Done(key));
        assert_eq!(end(&mut cluster, commits), Done(named));
        assert_eq!(end(&mut cluster, commits), Done(named));
        assert_eq!(
            end(&mut cluster, !commits),
            Refused(ErrorCode::InvalidTxnState)
        );
        key = key.next();
        assert_eq!(cluster.status(key), Open);
    }
}

#[test]
fn a_fenced_node_neither_begins_a_transaction_nor_remains_its_coordinator() {
    let mut cluster = cluster();
    let named = cluster.begin(init("a"));
    let begin_at = |id| Begin {
        client_key: named,
        coordinator: node(id),
    };
    let coordinator = |cluster: &Cluster| cluster.image.transaction_coordinator(&name("a"));

    cluster.fence(1);
    assert_eq!(
        cluster.change(begin_at(1)),
        Refused(ErrorCode::NotCoordinator)
    );
    assert_eq!(cluster.image.transactions().ongoing().count(), 0);

    assert_eq!(cluster.change(begin_at(2)), Done(named));
    assert_eq!(coordinator(&cluster), Some(node(2)));

    cluster.fence(2);
    assert_eq!(
        cluster.change(begin_at(2)),
        Refused(ErrorCode::NotCoordinator)
    );
    assert_eq!(coordinator(&cluster), Some(node(3)));
}

#[test]
fn a_program_with_many_ids_pushes_out_only_its_own() {
    let mut cluster = cluster();
    let idle = cluster.begin(init("billing"));
    let ongoing = cluster.begin(init("job-0"));
    cluster.change(Begin {
        client_key: ongoing,
        coordinator: node(1),
    });
    let used_again = cluster.begin(init("job-1"));
    let oldest = cluster.begin(init("job-2"));
    cluster.end(used_again, true);

    let changes = (3..100_000).map(|number| Init(init(&format!("job-{number}"))));
    cluster.run(Command::AlterTransactions {
        changes: changes.collect(),
    });

    assert_eq!(cluster.image.transactions().iter().count(), 100_000);
    assert_eq!(cluster.status(oldest), Aborted);
    for key in [idle, ongoing, used_again.next()] {
        assert_eq!(cluster.status(key), Open);
    }
}
