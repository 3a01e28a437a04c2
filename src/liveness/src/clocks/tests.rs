//! Which time follows from which clocks, and what a node keeps of it.

use std::time::Duration;

use quorate_types::ClusterTime::{Agreed, Disputed, Estimated, Unknown};
use quorate_types::{ClusterTime, NodeId, Timestamp};

use super::{ClockOwner, ClockReading, ClockSurvey, Timekeeper};

const SESSION: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);
const MONTH: i64 = 30 * 86_400;

/// The time that is this many seconds from the true time at the start of a test.
fn at(seconds: i64) -> Timestamp {
    Timestamp::from_millis(1_700_000_000_000 + seconds * 1_000)
}

/// A survey of nodes whose clocks are off by these seconds. A node without a clock is down.
fn survey(errors: &[Option<i64>]) -> (ClockSurvey, Vec<ClockOwner>) {
    let mut survey = ClockSurvey::new(SESSION);
    let mut owners = Vec::new();
    for (node, error) in (1..).map(NodeId::new).zip(errors) {
        if let Some(error) = error {
            let reading = Timekeeper::new(SESSION).reading(Duration::ZERO, at(*error));
            survey.record(node, reading, Duration::ZERO);
        }
        let is_gone = error.is_none();
        owners.push(ClockOwner { node, is_gone });
    }
    (survey, owners)
}

fn time_of(errors: &[Option<i64>]) -> ClusterTime {
    let (survey, owners) = survey(errors);
    survey.cluster_time(&owners, Duration::ZERO)
}

#[test]
fn no_single_clock_moves_the_time_toward_a_deletion_whichever_nodes_are_down() {
    for count in 3..=7 {
        for running in 1..=count {
            for error in [-120 * MONTH, -MONTH, -59, 0, 59, MONTH, 120 * MONTH] {
                let mut errors = vec![None; count];
                errors[..running].fill(Some(0));
                errors[0] = Some(error);
                let time = time_of(&errors);

                let case = format!("{errors:?}: {time:?}");
                assert!(time.agreed().is_none_or(|time| time <= at(0)), "{case}");
                assert!(time.latest().is_none_or(|time| time >= at(0)), "{case}");
                let agreeing = running - usize::from(error.abs() > 60);
                assert_eq!(time.agreed().is_some(), agreeing * 2 > count, "{case}");
            }
        }
    }
}

#[test]
fn without_a_majority_the_time_is_as_certain_as_the_running_clocks_allow() {
    assert_eq!(time_of(&[Some(0), None, None]), Unknown);
    assert_eq!(time_of(&[Some(-MONTH), Some(0), None]), Disputed(at(0)));
    let minority = [Some(MONTH), Some(0), Some(2), None, None];
    assert_eq!(time_of(&minority), Estimated(at(2)));

    // A node that has restarted with a wrong clock learns the time from one that remembers an agreement.
    let (mut survey, owners) = survey(&[Some(MONTH), Some(0), None]);
    let reading = ClockReading {
        wall: at(0),
        holdover: Some(at(0)),
    };
    survey.record(NodeId::new(2), reading, Duration::ZERO);
    assert_eq!(survey.cluster_time(&owners, SECOND), Estimated(at(1)));
}

#[test]
fn readings_expire_after_a_session() {
    let (survey, owners) = survey(&[Some(0), Some(5), None]);
    let agreed = Agreed {
        earliest: at(3),
        latest: at(8),
    };
    assert_eq!(survey.cluster_time(&owners, SESSION), agreed);
    assert_eq!(survey.cluster_time(&owners, SESSION + SECOND), Unknown);
}

#[test]
fn one_or_two_nodes_know_the_time_unless_they_contradict_each_other() {
    assert_eq!(time_of(&[Some(0)]), ClusterTime::exactly(at(0)));
    assert_eq!(time_of(&[Some(0), None]), ClusterTime::exactly(at(0)));

    for (error, is_agreed) in [(0, true), (MONTH, false)] {
        let (mut survey, mut owners) = survey(&[Some(error), Some(0)]);
        owners[1].is_gone = true;
        let later = SECOND * 100;
        let reading = Timekeeper::new(SESSION).reading(later, at(error + 100));
        survey.record(NodeId::new(1), reading, later);
        let time = survey.cluster_time(&owners, later);
        assert_eq!(time.agreed(), is_agreed.then_some(at(100)));
    }
}

#[test]
fn an_agreement_lasts_for_a_session_and_then_becomes_an_estimate() {
    let wall = at(-MONTH);
    let mut keeper = Timekeeper::new(SESSION);
    assert_eq!(keeper.time(Duration::ZERO, wall), Unknown);

    keeper.on_response(ClusterTime::exactly(at(0)), Duration::ZERO, Duration::ZERO);
    keeper.on_response(Unknown, SECOND, SECOND);
    assert_eq!(keeper.time(SESSION, wall), ClusterTime::exactly(at(3)));

    let later = SECOND * 20;
    keeper.on_response(Unknown, later, later);
    assert_eq!(keeper.time(later, wall), Estimated(at(20)));
    assert_eq!(keeper.reading(later, wall).holdover, Some(at(20)));
    assert_eq!(keeper.disagreement(), SECOND * 19);

    keeper.on_response(ClusterTime::exactly(at(20)), later, later);
    assert_eq!(keeper.disagreement(), Duration::ZERO);
}

#[test]
fn a_response_that_was_held_up_is_ignored() {
    let mut keeper = Timekeeper::new(SESSION);
    let now = SECOND * 600;
    keeper.on_response(ClusterTime::exactly(at(0)), Duration::ZERO, now);
    assert_eq!(keeper.time(now, at(600)), Unknown);
}
