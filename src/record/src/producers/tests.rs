//! Sequences, forgetting, snapshots and open transactions.

use super::*;
use crate::{BatchBuilder, Compression, Marker};
use quorate_types::LeaderEpoch;

fn tag(epoch: u16, sequence: u32) -> ProducerTag {
    tag_of(7, epoch, sequence)
}

fn tag_of(id: u64, epoch: u16, sequence: u32) -> ProducerTag {
    ProducerTag {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(epoch),
        base_sequence: Sequence::new(sequence),
    }
}

fn check(
    states: &ProducerStates,
    tag: ProducerTag,
    count: u32,
) -> Result<SequenceCheck, SequenceError> {
    states.check(&tag, count, tag.key())
}

fn append(states: &mut ProducerStates, tag: ProducerTag, count: u32, at: u64) {
    let mut builder = BatchBuilder::new(Compression::None).producer(tag);
    for _ in 0..count {
        builder.push(Timestamp::from_millis(1), None, Some(b"v"), &[]);
    }
    let batch = builder
        .build()
        .stamped(Offset::new(at), LeaderEpoch::new(1));
    states.update(batch.header());
}

#[test]
fn numbers_that_no_batch_can_have_are_rejected() {
    let mut states = ProducerStates::default();
    append(&mut states, tag(0, 0), 1, 5);
    let good = states.encode();
    assert_eq!(ProducerStates::decode(&good), Some(states));
    let offset = good.len() - 20;
    let sequence = offset - 8;
    for (at, bytes) in [
        (offset, &u64::MAX.to_be_bytes()[..]),
        (offset, &i64::MAX.to_be_bytes()[..]),
        (sequence, &u32::MAX.to_be_bytes()[..]),
    ] {
        let mut wrong = good.clone();
        wrong[at..at + bytes.len()].copy_from_slice(bytes);
        assert_eq!(ProducerStates::decode(&wrong), None);
    }
}

#[test]
fn a_duplicate_within_the_window_gets_its_original_offsets() {
    let mut states = ProducerStates::default();
    for i in 0..6 {
        assert_eq!(check(&states, tag(0, i * 2), 2), Ok(SequenceCheck::Append));
        append(&mut states, tag(0, i * 2), 2, u64::from(i) * 10);
    }
    let duplicate = SequenceCheck::Duplicate {
        base: Offset::new(10),
        end: Offset::new(12),
    };
    assert_eq!(check(&states, tag(0, 2), 2), Ok(duplicate));
    let old = SequenceError::Duplicate {
        got: Sequence::ZERO,
    };
    assert_eq!(check(&states, tag(0, 0), 2), Err(old));
    let gap = SequenceError::OutOfOrder {
        expected: Sequence::new(12),
        got: Sequence::new(14),
    };
    assert_eq!(check(&states, tag(0, 14), 2), Err(gap));
}

#[test]
fn a_batch_with_old_and_new_sequences_is_no_duplicate() {
    for first in [0, i32::MAX as u32 - 1] {
        let mut states = ProducerStates::default();
        append(&mut states, tag(0, first), 3, 0);
        let overlap = SequenceError::OutOfOrder {
            expected: Sequence::new(first).plus(3),
            got: Sequence::new(first + 1),
        };
        assert_eq!(check(&states, tag(0, first + 1), 3), Err(overlap));
    }
}

#[test]
fn a_newer_epoch_begins_at_zero_and_fences_the_older() {
    let mut states = ProducerStates::default();
    append(&mut states, tag(0, 0), 3, 0);
    assert!(check(&states, tag(1, 3), 1).is_err());
    assert_eq!(check(&states, tag(1, 0), 1), Ok(SequenceCheck::Append));
    append(&mut states, tag(1, 0), 1, 3);
    assert!(matches!(
        check(&states, tag(0, 3), 1),
        Err(SequenceError::StaleEpoch { .. })
    ));
}

#[test]
fn a_state_is_decoded_as_it_was_encoded_and_never_from_a_part_of_it() {
    let mut states = ProducerStates::default();
    append(&mut states, tag(3, 0), 3, 0);
    append(&mut states, tag(3, 3), 1, 3);
    let bytes = states.encode();
    assert_eq!(ProducerStates::decode(&bytes), Some(states));
    for cut in 0..bytes.len() {
        assert_eq!(ProducerStates::decode(&bytes[..cut]), None);
    }
}

fn silence(states: &mut ProducerStates, rounds: u8) -> usize {
    (0..rounds).map(|_| states.age()).sum()
}

#[test]
fn only_producers_that_are_silent_for_all_rounds_are_forgotten() {
    let mut states = ProducerStates::default();
    append(&mut states, tag_of(1, 0, 0), 1, 0);
    append(&mut states, tag_of(2, 0, 0), 1, 1);
    assert_eq!(silence(&mut states, SILENT_ROUNDS), 0, "23 whole rounds");
    append(&mut states, tag_of(2, 0, 1), 1, 2);
    assert_eq!(states.age(), 1);
    let known: Vec<u64> = states.iter().map(|state| state.id.get()).collect();
    assert_eq!(known, [2]);
    let got = Sequence::new(1);
    let unknown = Err(SequenceError::UnknownProducer { got });
    assert_eq!(check(&states, tag_of(1, 0, 1), 1), unknown);
    assert_eq!(
        check(&states, tag_of(1, 1, 0), 1),
        Ok(SequenceCheck::Append),
        "a new instance is always accepted"
    );
    assert_eq!(silence(&mut states, SILENT_ROUNDS), 1);
    let without_producers = ProducerStates {
        records_end: Offset::new(3),
        ..ProducerStates::default()
    };
    assert_eq!(states, without_producers);
}

#[test]
fn a_decoded_state_starts_counting_silence_again() {
    let mut states = ProducerStates::default();
    append(&mut states, tag(0, 0), 1, 0);
    silence(&mut states, SILENT_ROUNDS);
    let mut read = ProducerStates::decode(&states.encode()).unwrap();
    assert_eq!((states.age(), read.age()), (1, 0));
}

#[test]
fn a_repeated_first_sequence_drops_the_earlier_batches() {
    // The leader has forgotten the producer, and the follower has not.
    let (mut leader, mut follower) = (ProducerStates::default(), ProducerStates::default());
    for sequence in 0..5 {
        append(&mut follower, tag(0, sequence), 1, u64::from(sequence));
    }
    assert_eq!(check(&leader, tag(0, 0), 1), Ok(SequenceCheck::Append));
    append(&mut leader, tag(0, 0), 1, 5);
    append(&mut follower, tag(0, 0), 1, 5);
    assert_eq!(follower, leader);
    // This is a new batch, not a duplicate of the one at offset 1.
    assert_eq!(check(&follower, tag(0, 1), 1), Ok(SequenceCheck::Append));
}

#[test]
fn replicas_agree_after_a_forgotten_producer_has_begun_anywhere() {
    for (epoch, sequence) in [(0, 2), (0, 9), (1, 2), (1, 5)] {
        let mut leader = ProducerStates::default();
        let mut follower = ProducerStates::default();
        for earlier in 0..5 {
            append(&mut follower, tag(0, earlier), 1, u64::from(earlier));
        }

        append(&mut leader, tag(epoch, sequence), 1, 5);
        append(&mut follower, tag(epoch, sequence), 1, 5);
        assert_eq!(follower, leader, "epoch {epoch}, sequence {sequence}");
    }
}

#[test]
fn a_sequence_that_wraps_to_zero_keeps_the_earlier_batches() {
    let mut states = ProducerStates::default();
    let last = i32::MAX as u32;
    append(&mut states, tag(0, last), 1, 0);
    append(&mut states, tag(0, 0), 1, 1);
    let duplicate = SequenceCheck::Duplicate {
        base: Offset::ZERO,
        end: Offset::new(1),
    };
    assert_eq!(check(&states, tag(0, last), 1), Ok(duplicate));
}

#[test]
fn above_the_limit_the_producer_with_the_oldest_last_batch_is_forgotten() {
    let mut states = ProducerStates::default();
    let count = PRODUCERS_MAX as u64;
    for id in 0..count {
        append(&mut states, tag_of(id, 0, 0), 1, id);
    }
    append(&mut states, tag_of(0, 0, 1), 1, count);
    append(&mut states, tag_of(count, 0, 0), 1, count + 1);
    assert_eq!(states.len(), PRODUCERS_MAX);
    let forgotten = |id: u64| check(&states, tag_of(id, 0, 1), 1).is_err();
    assert!(!forgotten(0) && forgotten(1) && !forgotten(2) && !forgotten(count));
}

const FIRST: TransactionKey =
    TransactionKey::new(ProducerId::transactional(1), ProducerEpoch::new(32_766));

fn write(states: &mut ProducerStates, key: TransactionKey, sequence: u32, at: u64) {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(Timestamp::from_millis(1), None, Some(b"v"), &[]);
    let batch = builder
        .build()
        .in_transaction(ProducerTag::of(key, Sequence::new(sequence)));
    states.update(batch.stamped(Offset::new(at), LeaderEpoch::ZERO).header());
}

fn end(states: &mut ProducerStates, key: TransactionKey, at: u64) {
    let marker = Marker {
        commits: true,
        first_offset: Offset::ZERO,
    }
    .to_batch(key, Timestamp::default());
    states.update(marker.stamped(Offset::new(at), LeaderEpoch::ZERO).header());
}

#[test]
fn a_transaction_is_open_until_its_marker_however_long_its_producer_is_silent() {
    let mut states = ProducerStates::default();
    write(&mut states, FIRST, 0, 4);
    write(&mut states, FIRST, 1, 7);
    assert_eq!(silence(&mut states, 255), 0);
    let open = OpenTransaction {
        key: FIRST,
        first_offset: Offset::new(4),
        end: Offset::new(8),
    };
    assert_eq!(states.open_transactions().collect::<Vec<_>>(), [open]);
    assert_eq!(
        ProducerStates::decode(&states.encode()).as_ref(),
        Some(&states)
    );
    end(&mut states, FIRST, 9);
    assert_eq!(
        (states.open_count(), states.markers_end()),
        (0, Offset::new(10))
    );
    assert_eq!(
        ProducerStates::decode(&states.encode()).as_ref(),
        Some(&states)
    );
    assert_eq!(silence(&mut states, SILENT_ROUNDS + 1), 1);
}

#[test]
fn a_sequence_goes_on_over_transactions_and_ids_but_not_over_an_init() {
    let mut states = ProducerStates::default();
    write(&mut states, FIRST, 0, 4);
    end(&mut states, FIRST, 5);
    let next = FIRST.next();
    assert_ne!(next.id, FIRST.id);
    let judge =
        |sequence, since| states.check(&ProducerTag::of(next, Sequence::new(sequence)), 1, since);
    let (base, end) = (Offset::new(4), Offset::new(5));
    assert_eq!(judge(0, FIRST), Ok(SequenceCheck::Duplicate { base, end }));
    assert_eq!(judge(1, FIRST), Ok(SequenceCheck::Append));
    assert_eq!(judge(0, next), Ok(SequenceCheck::Append));
    assert!(judge(1, next).is_err());
}

#[test]
fn a_compacted_batch_does_not_end_its_transaction() {
    let mut states = ProducerStates::default();
    write(&mut states, FIRST, 0, 4);
    append(&mut states, ProducerTag::of(FIRST, Sequence::new(1)), 1, 8);
    assert_eq!(
        states
            .open_transaction(FIRST.id)
            .map(|open| open.first_offset),
        Some(Offset::new(4))
    );
}
