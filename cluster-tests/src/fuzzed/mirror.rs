//! Fuzz target for the conversion of a source's batches into those of a mirror (LK-5).

use quorate_record::{Batch, BatchBuilder, Compression, ProducerTag, SourceRecords};
use quorate_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

use crate::hostile::{at, resealed, seal};

/// The size limit of a batch.
const LIMIT: usize = 1 << 20;
const PRODUCER: u64 = 3;
const TRANSACTIONAL: u8 = 0x10;
const CONTROL: u8 = 0x20;
const DELETE_HORIZON: u8 = 0x40;

/// The first four bytes are flags, the offset of the fetch, and the producer and first offset of an aborted transaction. If the
/// lowest flag is set, the CRCs of the batches are corrected. The next one moves the fetch to the end of the range of offsets.
///
/// # Panics
/// If a log could not take the result, or a consumer could not read it.
pub fn mirror(bytes: &[u8]) {
    let [flags, start, producer, first_offset, rest @ ..] = bytes else {
        return;
    };
    let mut input = rest.to_vec();
    if flags & 1 != 0 {
        seal_all(&mut input);
    }

    let last_stable = Offset::new(i64::MAX as u64);
    let start = match flags & 2 {
        0 => Offset::new((*start).into()),
        _ => Offset::new(last_stable.get() - u64::from(*start)),
    };
    let records = SourceRecords {
        bytes: input.into(),
        aborted: vec![((*producer).into(), Offset::new((*first_offset).into()))],
        last_stable,
    };
    let Ok(Some(range)) = records.convert(start, LIMIT) else {
        return;
    };

    let offsets = range.offsets();
    assert!(offsets.start == start && start < offsets.end && offsets.end <= last_stable);
    let mut end = start;
    for batch in range.into_batches() {
        assert!(batch.base_offset() >= end, "batches do not overlap");
        end = batch.end_offset();
        check_batch(&batch);
    }
}

fn seal_all(mut bytes: &mut [u8]) {
    while let Some(length) = bytes.get(at::LENGTH..).and_then(<[u8]>::first_chunk) {
        let size = at::LENGTH + 4 + u32::from_be_bytes(*length) as usize;
        if !(at::RECORDS..=bytes.len()).contains(&size) {
            return;
        }
        let (batch, rest) = bytes.split_at_mut(size);
        seal(batch);
        bytes = rest;
    }
}

fn check_batch(batch: &Batch) {
    assert_eq!(Batch::parse(batch.bytes().clone()).as_ref(), Ok(batch));
    let bytes = batch.bytes();
    let producer = &bytes[at::PRODUCER_ID..at::PRODUCER_EPOCH];
    if batch.header().is_control {
        assert_eq!(producer, ProducerId::FILLER.to_signed().to_be_bytes());
        return;
    }

    assert_eq!(producer, [0xff; 8]);
    assert_eq!(
        bytes[at::ATTRIBUTES_LOW] & (TRANSACTIONAL | DELETE_HORIZON),
        0
    );
    let mut end = batch.base_offset();
    for record in batch
        .iter(Batch::MAX_DECOMPRESSED)
        .expect("the records were checked")
    {
        let offset = record.expect("the records were checked").offset;
        assert!(offset >= end, "offsets rise");
        end = offset.next();
    }
    assert!(batch.base_offset() < end && end <= batch.end_offset());
}

/// For each codec: a batch that begins below the fetch, an aborted one, its marker, and one with a delete horizon.
pub(super) fn samples(codecs: &[Compression]) -> Vec<Vec<u8>> {
    let tag = ProducerTag {
        id: ProducerId::new(PRODUCER),
        epoch: ProducerEpoch::ZERO,
        base_sequence: Sequence::ZERO,
    };
    let batch = |codec, offset, keys: &[&[u8]], attributes: u8| {
        let mut builder = BatchBuilder::new(codec);
        for key in keys {
            builder.push(Timestamp::from_millis(5), Some(key), Some(&[0; 6]), &[]);
        }
        let batch = builder
            .build()
            .with_producer(tag)
            .stamped(Offset::new(offset), LeaderEpoch::new(2));
        resealed(&batch, |bytes| bytes[at::ATTRIBUTES_LOW] |= attributes).to_vec()
    };

    let sample = |&codec| {
        let parts = [
            vec![1, 1, PRODUCER as u8, 2],
            batch(codec, 0, &[b"a", b"b"], 0),
            batch(codec, 2, &[b"c"], TRANSACTIONAL),
            batch(codec, 3, &[&[0; 4]], TRANSACTIONAL | CONTROL),
            batch(codec, 9, &[b"d", b"e"], TRANSACTIONAL | DELETE_HORIZON),
        ];
        parts.concat()
    };
    codecs.iter().map(sample).collect()
}
