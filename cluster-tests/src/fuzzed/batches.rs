//! Fuzz target for batches: parses, iterates, recompresses and stamps a batch, and splits it from its
//! neighbors.

use bytes::Bytes;
use quorate_record::{Batch, BatchHeader, Compression, ProducerTag};
use quorate_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

use super::seeds::CODECS;
use crate::hostile::{at, batch, seal};

/// The most bytes of decompressed records.
const LIMIT: usize = 1 << 20;

/// If the lowest bit of the first byte is set, the length and the CRC of the rest are corrected, so that
/// the code behind these checks is reached.
///
/// # Panics
/// If an accepted batch contradicts its header.
pub fn batches(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else {
        return;
    };
    let mut input = rest.to_vec();
    if first & 1 != 0 && input.len() >= at::RECORDS {
        let length = i32::try_from(input.len() - at::LENGTH - 4).unwrap_or(i32::MAX);
        input[at::LENGTH..at::LENGTH + 4].copy_from_slice(&length.to_be_bytes());
        seal(&mut input);
    }
    let bytes = Bytes::from(input);
    let _refused = BatchHeader::read(&bytes);
    if let Ok(batch) = Batch::parse(bytes.clone()) {
        use_batch(&batch);
    }
    let whole = batch(Compression::None, 1_000, &[b"whole"]);
    let several = [&whole.bytes()[..], &bytes, &whole.bytes()[..]].concat();
    for batch in Batch::split(Bytes::from(several)).unwrap_or_default() {
        use_batch(&batch);
    }
}

/// Does everything that the shipped code does with an accepted batch.
fn use_batch(batch: &Batch) {
    let header = batch.header().clone();
    assert_eq!(header.size, batch.size());
    assert!(header.record_count <= header.offset_count());
    let mut lowest = batch.base_offset();
    if let Ok(records) = batch.iter(LIMIT) {
        for record in records.map_while(Result::ok) {
            assert!(record.offset >= lowest, "offsets rise");
            lowest = record.offset.plus(1);
        }
    }
    assert!(lowest <= batch.end_offset());
    if let Ok(found) = batch.check_records(LIMIT)
        && header.is_dense()
    {
        // Every consumer can read what a leader takes.
        let records = batch.records().expect("the records were checked");
        assert_eq!(records.len(), header.record_count as usize);
        assert_eq!(
            found.has_all_keys,
            records.iter().all(|record| record.key.is_some())
        );
    }
    for codec in CODECS {
        if let Ok(other) = batch.clone().recompressed(codec, None, LIMIT) {
            assert_eq!(other.header().compression, codec);
            assert_eq!(other.header().record_count, header.record_count);
        }
    }
    let tag = ProducerTag {
        id: ProducerId::new(7),
        epoch: ProducerEpoch::new(0),
        base_sequence: Sequence::ZERO,
    };
    for changed in [
        batch.clone().stamped(Offset::new(5), LeaderEpoch::new(3)),
        batch
            .clone()
            .with_log_append_time(Timestamp::from_millis(9)),
        batch.clone().with_producer(tag),
    ] {
        assert_eq!(Batch::parse(changed.bytes().clone()), Ok(changed));
    }
}
