//! Tests of what the writes show.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use super::*;

/// In µs.
const SECOND: u64 = 1_000_000;

fn answered(number: u64, offset: Option<i64>) -> SentRecord {
    SentRecord {
        key: "k".to_owned(),
        number,
        acknowledged: offset.map(|stored_at| (0, stored_at)),
    }
}

fn stored(number: u64, offset: i64) -> StoredRecord {
    StoredRecord {
        partition: 0,
        offset,
        key: "k".to_owned(),
        number,
    }
}

fn state(answered: impl IntoIterator<Item = SentRecord>) -> ProbeState {
    let partition = ProbedPartition {
        answered: answered.into_iter().collect(),
        ..ProbedPartition::default()
    };
    ProbeState {
        partitions: vec![partition],
        ..ProbeState::default()
    }
}

fn probe(state: ProbeState) -> WriteProbe {
    let stopped = CancellationToken::new();
    WriteProbe {
        topic: "t".to_owned(),
        state: Arc::new(Mutex::new(state)),
        _stop: stopped.clone().drop_guard(),
        stopped,
    }
}

#[test]
fn records_are_compared_once_they_are_answered_and_read() {
    let mut state = state([
        answered(1, Some(0)),
        answered(2, None),
        answered(3, Some(1)),
    ]);
    state.on_read(0, vec![stored(1, 0)]);
    assert_eq!((state.checked, state.partitions[0].answered.len()), (1, 2));
    // The next record is read before its answer has come.
    state.on_read(0, vec![stored(3, 1), stored(4, 2)]);
    assert_eq!((state.checked, state.partitions[0].stored.len()), (2, 1));
    state.partitions[0].answered.push_back(answered(4, Some(2)));
    state.on_read(0, vec![stored(5, 3)]);
    assert_eq!((state.checked, state.lost, state.duplicates), (3, 0, 0));
}

#[test]
fn lost_and_repeated_records_are_counted() {
    let mut lossy = state([
        answered(1, Some(0)),
        answered(2, Some(1)),
        answered(3, Some(2)),
    ]);
    lossy.on_read(0, vec![stored(1, 0), stored(3, 2)]);
    assert_eq!((lossy.checked, lossy.lost), (3, 1));
    lossy.partitions[0].answered.push_back(answered(4, Some(4)));
    lossy.on_read(0, vec![stored(3, 3), stored(4, 4)]);
    assert_eq!((lossy.lost, lossy.duplicates), (1, 1));
}

#[tokio::test]
async fn writes_end_when_nobody_looks_at_them() {
    let ended = async |last_looked_at| {
        let state = ProbeState {
            last_report: last_looked_at,
            ..ProbeState::default()
        };
        let stopped = CancellationToken::new();
        let watching = end_when_idle(Arc::new(Mutex::new(state)), stopped.clone());
        let _running = tokio::time::timeout(Duration::from_millis(100), watching).await;
        stopped.is_cancelled()
    };
    assert!(ended(micros_now() - IDLE_TIMEOUT_US - 1).await);
    assert!(!ended(micros_now()).await);
}

#[test]
fn the_result_stays_as_it_was_when_the_writes_were_stopped() {
    let probe = probe(state([]));
    probe.add_fault(NodeId::new(2), Fault::Killed);
    assert!(!probe.report().has_ended);
    probe.stop();
    let result = probe.report();
    assert!(result.has_ended && probe.stopped.is_cancelled());
    // Neither later faults nor the time that passes belong to the test.
    probe.add_fault(NodeId::new(3), Fault::Killed);
    probe.stop();
    assert_eq!(probe.report(), result);
    assert_eq!(result.faults.len(), 1);
}

#[test]
fn a_pause_lasts_until_the_next_acknowledgement() {
    let killed = 100 * SECOND;
    let probe = probe(state([]));
    probe.state.lock().partitions[0].times.push_back(killed - 1);
    probe.add_fault_at(killed, NodeId::new(3), Fault::Killed);
    let mut state = probe.state.lock();
    state.update_ongoing_faults(killed + 70 * SECOND);
    assert!(!state.faults[0].is_over);
    let resumed = killed + 183 * SECOND;
    state.partitions[0].times.push_back(resumed);
    state.update_ongoing_faults(resumed);
    assert!(state.faults[0].is_over);
    assert_eq!(state.faults[0].gaps, [183 * SECOND]);
}

#[test]
fn a_partition_that_goes_on_while_another_waits_has_a_short_pause() {
    let killed = 100 * SECOND;
    let mut both = state([]);
    both.partitions.push(ProbedPartition::default());
    let probe = probe(both);
    probe.add_fault_at(killed, NodeId::new(3), Fault::Killed);
    let mut state = probe.state.lock();
    let went_on = killed + SECOND / 2;
    state.partitions[0].times.push_back(went_on);
    state.update_ongoing_faults(went_on);
    // Two minutes later, that acknowledgment is forgotten.
    let later = (0..MAX_ACK_TIMES as u64).map(|number| went_on + 60 * SECOND + number * 8_000);
    state.partitions[0].times = later.collect();
    let now = went_on + 120 * SECOND;
    state.update_ongoing_faults(now);
    assert!(!state.faults[0].is_over);
    assert_eq!(state.faults[0].gaps, [SECOND / 2, now - killed]);
}

#[test]
fn a_fault_that_is_noticed_late_began_with_the_silence() {
    let probe = probe(state([]));
    let times = [100 * SECOND, 283 * SECOND];
    probe.state.lock().partitions[0].times = times.into();
    let notice = |seconds| probe.add_noticed_fault(seconds * SECOND, NodeId::new(3), Fault::Down);
    notice(99);
    notice(103);
    let state = probe.state.lock();
    let faults: Vec<u64> = state.faults.iter().map(|fault| fault.at).collect();
    assert_eq!(faults, [100 * SECOND]);
}

#[test]
fn the_longest_pause_after_a_fault_begins_with_it() {
    let times: VecDeque<u64> = [100, 200, 300, 900, 950].into();
    assert_eq!(longest_pause(&times, 250, 1_000), 600);
    assert_eq!(longest_pause(&times, 400, 1_000), 500);
    assert_eq!(longest_pause(&times, 950, 2_000), 1_050);
}
