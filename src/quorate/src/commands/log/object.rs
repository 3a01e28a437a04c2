//! Reads the file of an object from the object store (TS-4), for `quorate log dump` and `quorate log verify`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use quorate_metadata::ObjectName;
use quorate_record::Batch;
use quorate_replication::{BlockEntry, OBJECT_PREFIX, ObjectHead, ObjectIndex};
use quorate_types::Offset;

/// A damaged part of an object.
#[derive(Debug)]
pub(super) struct ObjectDamage {
    /// Its position in the file, in bytes.
    pub(super) bytes: Range<u64>,
    /// The first offset that cannot be read, if that is known.
    pub(super) offset: Option<Offset>,
    pub(super) what: String,
}

/// The content of an object. An object has at most 16 MiB or one batch, so it is read as a whole.
pub(super) struct ObjectFile(Vec<u8>);

impl ObjectFile {
    /// Reads a file that begins like an object, or that is named like one, so that damage to its first bytes is reported
    /// too. Returns `None` for any other path, and fails for an object of another build.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        if !path.is_file() {
            return Ok(None);
        }

        let mut magic = Vec::new();
        File::open(path)?
            .take(OBJECT_PREFIX.len() as u64)
            .read_to_end(&mut magic)?;
        let has_object_name = path.to_str().and_then(ObjectName::from_path).is_some();
        if magic != OBJECT_PREFIX && !has_object_name {
            return Ok(None);
        }

        let bytes = fs::read(path)?;
        ObjectHead::check_format(&bytes).map_err(io::Error::other)?;
        Ok(Some(Self(bytes)))
    }

    /// The size of the file in bytes.
    pub(super) fn size(&self) -> u64 {
        self.0.len() as u64
    }

    /// Decodes the head and the index. Without them, no block can be checked.
    pub(super) fn index(&self) -> Result<ObjectIndex, ObjectDamage> {
        ObjectIndex::decode(&self.0).map_err(|defect| ObjectDamage {
            bytes: 0..self.size(),
            offset: None,
            what: defect.to_string(),
        })
    }

    /// Checks a block and returns its batches.
    pub(super) fn batches(&self, block: &BlockEntry) -> Result<Vec<Batch>, ObjectDamage> {
        let damage = |what| ObjectDamage {
            bytes: block.bytes.clone(),
            offset: Some(block.offsets.start),
            what,
        };
        let within_file = |position: u64| position.min(self.size()) as usize;
        let bytes = &self.0[within_file(block.bytes.start)..within_file(block.bytes.end)];

        block
            .check(bytes)
            .map_err(|defect| damage(defect.to_string()))?;
        Batch::split(bytes.to_vec().into()).map_err(|error| damage(error.to_string()))
    }

    /// The bytes after the last block, which an intact object does not have.
    pub(super) fn surplus(&self, index: &ObjectIndex) -> Option<ObjectDamage> {
        let end = index.blocks.last()?.bytes.end;
        (self.size() > end).then(|| ObjectDamage {
            bytes: end..self.size(),
            offset: None,
            what: "it continues after its last block".to_owned(),
        })
    }

    /// Checks the whole object. Passes each intact batch to `on_batch`, and returns the damage.
    pub(super) fn check(&self, mut on_batch: impl FnMut(&Batch)) -> Vec<ObjectDamage> {
        let index = match self.index() {
            Ok(index) => index,
            Err(damage) => return vec![damage],
        };

        let mut damages = Vec::new();
        for block in &index.blocks {
            match self.batches(block) {
                Ok(batches) => batches.iter().for_each(&mut on_batch),
                Err(damage) => damages.push(damage),
            }
        }
        damages.extend(self.surplus(&index));
        damages
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::{RemoteTotals, WriterId};
    use quorate_record::{BatchBuilder, Compression};
    use quorate_replication::{ObjectPlan, encode_object};
    use quorate_types::{LeaderEpoch, Timestamp};

    use super::*;

    /// An object with two blocks of one record each.
    fn object() -> Vec<u8> {
        let block = |offset| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(Timestamp::from_millis(1), None, Some(b"value"), &[]);
            let batch = builder
                .build()
                .stamped(Offset::new(offset), LeaderEpoch::ZERO);
            batch.bytes().clone()
        };
        let plan = ObjectPlan {
            number: 0,
            before: RemoteTotals::EMPTY,
            after: RemoteTotals {
                end: Offset::new(2),
                ..RemoteTotals::EMPTY
            },
            log_start: Offset::ZERO,
            log_next: 0,
            path_checksum: 0,
            writer: WriterId::default(),
        };
        encode_object(plan, vec![block(0), block(1)], &[]).concat()
    }

    /// The offsets of the intact batches, and the damage.
    fn check(bytes: &[u8]) -> (Vec<u64>, Vec<ObjectDamage>) {
        let mut offsets = Vec::new();
        let damages =
            ObjectFile(bytes.to_vec()).check(|batch| offsets.push(batch.base_offset().get()));
        (offsets, damages)
    }

    #[test]
    fn every_flipped_bit_is_reported_at_its_position() {
        let intact = object();
        let (offsets, damages) = check(&intact);
        assert_eq!(offsets, [0, 1]);
        assert!(damages.is_empty(), "{damages:?}");

        for bit in 0..intact.len() * 8 {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);

            let (offsets, damages) = check(&bytes);

            let [damage] = &damages[..] else {
                panic!("bit {bit}: {damages:?}");
            };
            assert!(
                damage.bytes.contains(&(bit as u64 / 8)),
                "bit {bit}: {damage:?}"
            );
            let other_block = damage.offset.map(|offset| 1 - offset.get());
            assert_eq!(offsets, Vec::from_iter(other_block), "bit {bit}");
        }
    }

    #[test]
    fn every_cut_and_any_surplus_is_reported() {
        let mut bytes = object();
        for length in 0..bytes.len() {
            let (offsets, damages) = check(&bytes[..length]);
            assert!(!damages.is_empty() && offsets.len() < 2, "{length} bytes");
        }

        bytes.push(0);
        assert_eq!(check(&bytes).1.len(), 1);
    }

    #[test]
    fn an_object_of_another_build_is_not_called_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("download");
        for (content, expected) in [
            ("quorobj1 and its own head", "object format 1 is from"),
            ("quorobj3 and its own head", "object format 3 is newer"),
        ] {
            fs::write(&path, content).unwrap();
            let message = ObjectFile::open(&path).err().unwrap().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn an_object_is_recognized_by_its_first_bytes_or_by_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let is_object = |name: &str, bytes: &[u8]| {
            let path = directory.path().join(name);
            fs::write(&path, bytes).unwrap();
            ObjectFile::open(&path).unwrap().is_some()
        };

        assert!(is_object("download", &object()));
        assert!(is_object("000000000003-17", b""));
        assert!(!is_object("00000000000000000000.log", b"records"));
        assert!(ObjectFile::open(directory.path()).unwrap().is_none());
    }
}
