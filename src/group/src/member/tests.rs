//! Which partitions a member owns, reads, commits and gives up.

use std::time::Duration;

use quorate_types::{ErrorCode, GroupEpoch, MemberId, Offset};

use crate::events::Answer;
use crate::member::{AssignmentId, Member, OffsetAndEpoch, PartitionState, SILENT_AFTER};

const SESSION: Duration = Duration::from_secs(8);
const START: Duration = Duration::ZERO;

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn at(offset: u64) -> OffsetAndEpoch {
    (Offset::new(offset), None)
}

fn answer(member: &mut Member<u32>, epoch: u32, assigned: &[u32]) -> Vec<u32> {
    let answer = Answer {
        epoch: GroupEpoch::new(epoch),
        assigned: assigned.to_vec(),
        heartbeat_interval: SESSION,
        session_timeout: SESSION,
    };
    member.on_answer(member.incarnation(), START, answer)
}

/// Starts all assigned partitions at offset 0, which is committed.
fn start(member: &mut Member<u32>) -> Vec<(u32, AssignmentId)> {
    let taken = member.take_assigned();
    for (partition, id) in &taken {
        assert!(!member.may_read(partition));
        assert!(member.on_started(partition, *id, at(0), true));
        assert!(member.may_read(partition));
    }
    taken
}

fn reading(auto_commit: bool, partitions: &[u32]) -> Member<u32> {
    let mut member = Member::new(id("a"), auto_commit, START);
    answer(&mut member, 1, partitions);
    start(&mut member);
    member
}

fn owned(member: &Member<u32>) -> Vec<u32> {
    member.report(START).owned
}

fn in_use(member: &Member<u32>) -> Vec<u32> {
    member.report(SILENT_AFTER).in_use
}

#[test]
fn a_revoked_partition_stays_in_the_heartbeats_until_it_is_released() {
    let mut member = Member::new(id("a"), false, START);
    assert_eq!(member.report(START).wait, Duration::ZERO);
    answer(&mut member, 1, &[0, 1]);
    assert_eq!(member.report(START).wait, SESSION / 6);
    // Nothing is owned before it is taken, so the coordinator could still assign it to another
    // member without waiting.
    assert_eq!(owned(&member), [0; 0]);
    start(&mut member);
    assert_eq!(answer(&mut member, 2, &[0]), [1]);
    assert_eq!(
        answer(&mut member, 2, &[0]),
        [0; 0],
        "the program is told once"
    );
    assert!(!member.may_read(&1));
    assert_eq!(answer(&mut member, 1, &[]), [0; 0], "a late answer");
    assert_eq!(owned(&member), [0, 1]);
    assert!(member.release(&1) && !member.release(&0));
    assert_eq!(owned(&member), [0]);
}

#[test]
fn a_revoked_partition_is_released_even_if_it_is_assigned_again_first() {
    let mut member = reading(false, &[0]);
    answer(&mut member, 2, &[]);
    assert_eq!(answer(&mut member, 3, &[0]), [0; 0]);
    assert!(!member.may_read(&0));
    assert_eq!(member.take_assigned(), []);
    assert!(member.release(&0));
    assert_eq!(start(&mut member).len(), 1);
}

#[test]
fn a_partition_that_the_program_does_not_know_of_is_released_at_once() {
    let mut member = Member::new(id("a"), false, START);
    answer(&mut member, 1, &[0]);
    let (_, first) = member.take_assigned()[0];
    assert_eq!(answer(&mut member, 2, &[]), [0; 0]);
    assert_eq!(owned(&member), [0; 0]);
    // Assigned again: the first look-up does not count.
    answer(&mut member, 3, &[0]);
    let (_, second) = member.take_assigned()[0];
    assert!(!member.on_started(&0, first, at(5), true));
    assert!(member.on_started(&0, second, at(5), true));
}

#[test]
fn a_session_starts_when_its_heartbeat_was_sent() {
    let mut member = reading(false, &[0]);
    let session_end = SESSION - SESSION / 8;
    assert_eq!(member.session_end(), Some(session_end));
    assert!(!member.expire(session_end - Duration::from_millis(1)));
    let former = member.incarnation();
    assert!(member.expire(session_end) && !member.expire(session_end));
    assert_eq!(owned(&member), [0; 0]);
    assert_eq!(member.take_lost(), [0]);
    assert_eq!(member.take_lost(), [0; 0]);
    let late = Answer {
        epoch: GroupEpoch::new(1),
        assigned: vec![0],
        heartbeat_interval: SESSION,
        session_timeout: SESSION,
    };
    member.on_answer(former, session_end, late);
    assert_eq!(member.session_end(), None);
    // It is still the same member, until the coordinator says that it is not.
    assert_eq!((member.id(), member.epoch().get()), (&id("a"), 1));
    member.join_again(id("b"));
    assert_eq!((member.id(), member.epoch().get()), (&id("b"), 0));
    assert_eq!(member.previous_id(), Some(&id("a")));
}

#[test]
fn with_auto_commit_only_what_the_last_poll_returned_is_in_hand() {
    let mut member = reading(true, &[0, 1, 2]);
    for partition in [0, 1] {
        member.on_poll_start();
        member.on_returned(&partition, at(5));
    }
    member.on_sign_of_life(START);
    assert_eq!(in_use(&member), [1]);
    assert_eq!(member.uncommitted_processed(), [(0, at(5))]);
    assert_eq!(member.uncommitted_returned(), [(0, at(5)), (1, at(5))]);
    answer(&mut member, 2, &[]);
    assert_eq!(member.releasable(), [2], "0 is not committed");
    member.on_committed(&[(0, at(5))]);
    assert_eq!(member.releasable(), [0, 2]);
    assert_eq!(member.take_revoked(), [0, 1, 2]);
    assert_eq!(
        member.releasable(),
        [0; 0],
        "the program may be finishing them"
    );
    assert_eq!(in_use(&member), [0; 0]);
    assert_eq!(member.in_state(PartitionState::Finishing).count(), 3);
}

#[test]
fn without_auto_commit_what_is_not_committed_is_in_hand() {
    let mut member = reading(false, &[0, 1, 2]);
    for partition in [0, 1, 2] {
        member.on_returned(&partition, at(5));
    }
    assert_eq!(in_use(&member), [0, 1, 2]);
    member.on_processed(&0, at(5));
    member.on_committed(&[(1, at(5)), (2, at(4))]);
    assert_eq!(in_use(&member), [2]);
    member.seek(&2, at(0));
    member.on_committed(&[(2, at(5))]);
    assert_eq!(in_use(&member), [0; 0], "a commit from before the seek");
}

#[test]
fn records_in_hand_are_not_committed_because_the_log_lacks_the_next_ones() {
    let mut member = reading(true, &[0]);
    member.on_returned(&0, at(100));
    member.on_processed(&0, at(20));
    let moved = member.skip_to(&0, at(100)).unwrap();
    assert_eq!(member.state(&0, moved), Some(PartitionState::Reading));
    assert_eq!(member.uncommitted_processed(), [(0, at(20))]);
    assert_eq!(member.check_commit(&0, Offset::new(60)), Ok(()));
    member.on_processed(&0, at(10));
    assert_eq!(member.uncommitted_processed(), [(0, at(20))]);
    member.on_processed(&0, at(100));
    assert_eq!(member.uncommitted_processed(), [(0, at(100))]);
}

#[test]
fn records_that_the_program_abandons_are_not_waited_for() {
    let mut member = reading(true, &[0]);
    member.on_returned(&0, at(5));
    member.abandon(&0);
    assert_eq!(in_use(&member), [0], "it is not revoked");
    answer(&mut member, 2, &[]);
    assert_eq!(member.releasable(), [0; 0]);
    member.abandon(&0);
    assert_eq!(member.releasable(), [0]);
}

#[test]
fn only_what_was_returned_in_this_assignment_is_committed() {
    let mut member = Member::new(id("a"), false, START);
    answer(&mut member, 1, &[0]);
    let may = |member: &Member<u32>, offset| member.check_commit(&0, Offset::new(offset));
    let (_, first) = member.take_assigned()[0];
    assert_eq!(may(&member, 0), Err(ErrorCode::PartitionNotOwned));
    member.on_started(&0, first, at(5), false);
    assert_eq!(member.uncommitted_processed(), [(0, at(5))]);
    member.on_returned(&0, at(9));
    for (offset, allowed) in [(4, false), (5, true), (9, true), (10, false)] {
        assert_eq!(may(&member, offset).is_ok(), allowed, "{offset}");
    }
    answer(&mut member, 2, &[]);
    assert_eq!(may(&member, 7), Ok(()), "before it is released");
    let second = member.seek(&0, at(4));
    assert_eq!(may(&member, 7), Err(ErrorCode::OffsetOutOfRange));
    assert_eq!(member.state(&0, first), None);
    assert_eq!(
        member.state(&0, second.unwrap()),
        Some(PartitionState::Revoked)
    );
}

#[test]
fn a_partition_without_returned_records_loses_none() {
    for auto_commit in [false, true] {
        let mut member = reading(auto_commit, &[0, 1]);
        member.on_returned(&0, at(5));
        member.lose(&1);
        assert!(!member.has_lost_records());
        if !auto_commit {
            member.on_processed(&0, at(5));
            member.lose(&0);
            assert!(
                !member.has_lost_records(),
                "its offsets were committed one by one"
            );
        }
    }
}

#[test]
fn the_program_hears_of_the_lost_partitions_that_it_knows() {
    let mut member = reading(false, &[0, 1]);
    answer(&mut member, 2, &[0, 1, 2]);
    member.take_assigned();
    member.lose(&0);
    assert!(!member.has_lost_records());
    member.on_returned(&1, at(5));
    member.join_again(id("b"));
    assert!(member.has_lost_records());
    assert_eq!(member.uncommitted_returned(), []);
    assert_eq!(member.take_lost(), [0, 1]);
}

#[test]
fn a_member_remembers_that_it_has_dropped_records_but_not_mere_markers() {
    for is_released in [false, true] {
        let mut member = reading(false, &[0, 1]);
        member.on_returned_nothing(&0, at(5));
        member.on_returned(&1, at(5));
        member.on_returned_nothing(&1, at(6));
        answer(&mut member, 2, &[]);
        for (partition, has_dropped) in [(0, false), (1, true)] {
            if is_released {
                member.release(&partition);
            } else {
                member.lose(&partition);
                member.take_lost();
            }
            assert_eq!(member.has_dropped_records(), has_dropped);
        }
    }
}

#[test]
fn a_held_heartbeat_is_answered_before_the_member_gives_up_on_it() {
    let member = reading(true, &[0]);
    let session_end = member.session_end().unwrap();
    let round_trip = Duration::from_millis(100);

    for tenth in 0..10 {
        let now = session_end * tenth / 10;
        let answered_after = member.report(now).wait + round_trip;

        assert!(now + answered_after < session_end, "at {now:?}");
        assert!(
            Some(answered_after) < member.answer_timeout(now, SESSION),
            "at {now:?}"
        );
    }
}
