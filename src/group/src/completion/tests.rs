use quorate_types::PartitionId;

use super::*;
use crate::test_world::{SESSION, TOPIC, group, member};

fn partitions(numbers: &[u32]) -> BTreeSet<TopicPartition> {
    let ids = numbers.iter().copied().map(PartitionId::new);
    ids.map(|id| TopicPartition::new(TOPIC, id)).collect()
}

fn partial(epoch: u32) -> PartialHeartbeat {
    PartialHeartbeat {
        epoch: GroupEpoch::new(epoch),
        ..PartialHeartbeat::default()
    }
}

fn report(epoch: u32, owned: &[u32]) -> PartialHeartbeat {
    PartialHeartbeat {
        owned: Some(partitions(owned)),
        ..partial(epoch)
    }
}

fn full(epoch: u32, owned: &[u32]) -> PartialHeartbeat {
    PartialHeartbeat {
        rebalance_timeout: Some(Duration::from_secs(20)),
        topics: Some([TopicName::new("t").unwrap()].into()),
        ..report(epoch, owned)
    }
}

fn answer(epoch: u32, assigned: &[u32]) -> Answer {
    Answer {
        epoch: GroupEpoch::new(epoch),
        assigned: partitions(assigned).into_iter().collect(),
        heartbeat_interval: Duration::from_secs(1),
        session_timeout: SESSION,
    }
}

fn complete(completion: &mut Completion, request: PartialHeartbeat) -> Heartbeat {
    completion.on_request(request).unwrap();
    completion.heartbeat(HeartbeatSender {
        group: group(),
        member: member("a"),
        client_id: String::new(),
        client_host: String::new(),
        tenant: Tenant::Privileged,
        session_timeout: SESSION,
        heartbeat_interval: Duration::from_secs(1),
        is_worker: false,
    })
}

#[test]
fn a_null_field_keeps_its_value_and_an_empty_pattern_removes_it() {
    let mut completion = Completion::default();
    let join = PartialHeartbeat {
        pattern: Some("a.*".to_owned()),
        assignor: Some(Assignor::Range),
        ..full(0, &[])
    };
    let profile = complete(&mut completion, join).profile.unwrap();
    assert_eq!(profile.rebalance_timeout_ms, 21_000);
    assert_eq!(
        complete(&mut completion, partial(1)).profile.unwrap(),
        profile
    );

    let without_pattern = PartialHeartbeat {
        pattern: Some(String::new()),
        ..partial(1)
    };
    let expected = MemberProfile {
        pattern: None,
        ..profile
    };
    assert_eq!(
        complete(&mut completion, without_pattern).profile,
        Some(expected)
    );
}

#[test]
fn a_member_owns_what_it_may_still_take_from_a_response() {
    let mut completion = Completion::default();
    complete(&mut completion, full(0, &[]));
    completion.on_answer(&answer(1, &[0]));
    assert_eq!(
        complete(&mut completion, partial(1)).owned,
        partitions(&[0])
    );

    // The client acknowledges the first assignment after it has received the second.
    completion.on_answer(&answer(2, &[0, 1]));
    assert_eq!(
        complete(&mut completion, report(2, &[0])).owned,
        partitions(&[0, 1])
    );
    completion.on_answer(&answer(3, &[0]));
    assert_eq!(
        complete(&mut completion, partial(3)).owned,
        partitions(&[0, 1])
    );
    assert_eq!(
        complete(&mut completion, report(3, &[0])).owned,
        partitions(&[0])
    );

    assert_eq!(
        complete(&mut completion, full(0, &[])).owned,
        partitions(&[])
    );
}

#[test]
fn the_assignment_is_sent_after_a_full_request_or_a_change() {
    let mut completion = Completion::default();
    let steps = [
        (full(0, &[]), answer(1, &[0]), true),
        (report(1, &[0]), answer(1, &[0]), false),
        (full(1, &[0]), answer(1, &[0]), true),
        (partial(1), answer(2, &[0]), true),
        (partial(2), answer(2, &[0]), false),
    ];
    for (step, (request, answer, expected)) in steps.into_iter().enumerate() {
        complete(&mut completion, request);
        assert_eq!(completion.on_answer(&answer), expected, "step {step}");
    }
}

#[test]
fn a_new_connection_asks_once_for_everything_and_then_only_extends_the_session() {
    let mut completion = Completion::default();
    assert_eq!(
        completion.on_request(partial(4)),
        Err(GroupError::Incomplete)
    );
    assert_eq!(complete(&mut completion, partial(4)).profile, None);
    completion.on_answer(&answer(5, &[0, 1]));

    let heartbeat = complete(&mut completion, full(5, &[0]));
    assert!(heartbeat.profile.is_some());
    assert_eq!(heartbeat.owned, partitions(&[0, 1]));
}

#[test]
fn a_new_connection_accepts_a_leave_but_no_join_without_a_subscription() {
    let leave = PartialHeartbeat {
        leave: Leave::Permanent,
        ..PartialHeartbeat::default()
    };
    assert_eq!(
        complete(&mut Completion::default(), leave).leave,
        Leave::Permanent
    );

    let join = PartialHeartbeat {
        topics: None,
        ..full(0, &[])
    };
    let result = Completion::default().on_request(join);
    assert!(matches!(result, Err(GroupError::Invalid(_))), "{result:?}");
}

#[test]
fn another_connection_continues_only_if_the_client_knows_its_last_assignment() {
    let mut completion = Completion::default();
    complete(&mut completion, full(1, &[0]));
    completion.on_answer(&answer(1, &[0]));
    assert!(completion.is_continued_by(&partial(1)));

    complete(&mut completion, partial(1));
    completion.on_answer(&answer(2, &[0, 1]));
    assert!(completion.is_continued_by(&partial(2)));
    assert!(!completion.is_continued_by(&partial(1)));

    complete(&mut completion, partial(2));
    completion.on_answer(&answer(2, &[1]));
    assert!(completion.is_continued_by(&report(2, &[1])));
    assert!(!completion.is_continued_by(&partial(2)));
}
