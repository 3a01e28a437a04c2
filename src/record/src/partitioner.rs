//! Chooses the partition of a record in the same way as Kafka's Java client.

use quorate_types::PartitionId;

/// MurmurHash2 with Kafka's seed, the same as `Utils.murmur2` in Kafka's Java client.
fn murmur2(data: &[u8]) -> i32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    let mut hash = SEED ^ data.len() as u32;
    let (chunks, rest) = data.as_chunks();
    for chunk in chunks {
        let mut k = u32::from_le_bytes(*chunk);
        k = k.wrapping_mul(M);
        k ^= k >> 24;
        hash = hash.wrapping_mul(M) ^ k.wrapping_mul(M);
    }

    if !rest.is_empty() {
        for (index, byte) in rest.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * index);
        }
        hash = hash.wrapping_mul(M);
    }

    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    (hash ^ (hash >> 15)) as i32
}

/// The partition for records with this key. `partitions` is the topic's partition count.
pub fn partition_for_key(key: &[u8], partitions: u32) -> PartitionId {
    let positive = (murmur2(key) & 0x7fff_ffff) as u32;
    PartitionId::new(positive % partitions.max(1))
}

/// Sends records without a key to one partition until its batch is complete, then to the next
/// (KIP-480). This gives few large batches instead of many small ones.
#[derive(Debug, Clone)]
pub struct StickyPartitioner {
    current: u32,
}

impl StickyPartitioner {
    /// Creates a partitioner for the producer with this number. Producers with successive numbers start at different
    /// partitions, alternating between the first and the second half. The members of a consumer group usually own
    /// adjacent partitions, so this lets even a few producers keep all members busy.
    pub fn new(producer: u64, partitions: u32) -> Self {
        let count = partitions.max(1);
        let number = (producer % u64::from(count)) as u32;
        let half_start = number % 2 * count.div_ceil(2);
        Self {
            current: half_start + number / 2,
        }
    }

    /// The partition for the next record without a key.
    pub fn current(&self, partitions: u32) -> PartitionId {
        PartitionId::new(self.current % partitions.max(1))
    }

    /// Moves to the next partition. Call it when a batch is complete.
    pub fn advance(&mut self) {
        self.current = self.current.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successive_producers_start_at_different_partitions() {
        let starts = |partitions: u32| {
            let producers = 0..u64::from(partitions) + 1;
            let partitioners = producers.map(|id| StickyPartitioner::new(id, partitions));
            let first = |partitioner: StickyPartitioner| partitioner.current(partitions).get();
            partitioners.map(first).collect()
        };
        let [one, two, five, six]: [Vec<u32>; 4] = [1, 2, 5, 6].map(starts);
        assert_eq!((one, two), (vec![0, 0], vec![0, 1, 0]));
        assert_eq!(five, [0, 3, 1, 4, 2, 0]);
        assert_eq!(six, [0, 3, 1, 4, 2, 5, 0]);
    }

    #[test]
    fn hashes_equal_those_of_kafkas_client() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            (
                "lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8",
                -58_897_971,
            ),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()), hash, "{key}");
        }
    }
}
