//! Record values: slices of random bytes. The bytes are generated once, so that this does not slow
//! the load down. Successive values differ, so that a batch does not compress well by accident.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The values repeat after this many bytes, which is more than a default batch holds.
const POOL_BYTES: usize = 2 << 20;
/// The size of the stamp at the beginning of a value: the run's ID and the intended send time.
pub(crate) const STAMP_BYTES: usize = 16;

/// Marks the values of one run with their intended send times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp {
    /// A random ID that distinguishes this run's records from others in the topic.
    pub(crate) run: u64,
    /// The time relative to which send times are written.
    pub(crate) base: Instant,
}

impl Stamp {
    /// The intended send time of a value; `None` if it is from another run.
    pub(crate) fn read(&self, value: &[u8]) -> Option<Instant> {
        let (run, rest) = value.split_first_chunk()?;
        let nanos = rest.first_chunk()?;
        if u64::from_be_bytes(*run) != self.run {
            return None;
        }
        self.base
            .checked_add(Duration::from_nanos(u64::from_be_bytes(*nanos)))
    }

    fn write(&self, value: &mut [u8], at: Instant) {
        let elapsed = at.saturating_duration_since(self.base).as_nanos();
        let nanos = u64::try_from(elapsed).unwrap_or(u64::MAX);
        value[..8].copy_from_slice(&self.run.to_be_bytes());
        value[8..STAMP_BYTES].copy_from_slice(&nanos.to_be_bytes());
    }
}

/// Generates values of one size. Clones are cheap and start with the same value.
#[derive(Clone)]
pub(crate) struct Payload {
    pool: Arc<[u8]>,
    size: usize,
    position: usize,
    stamp: Option<Stamp>,
    stamped: Vec<u8>,
}

impl Payload {
    /// Generates values of `size` bytes, or [`STAMP_BYTES`] if that is more and there is a stamp.
    pub(crate) fn new(size: usize, stamp: Option<Stamp>) -> Self {
        let size = if stamp.is_some() {
            size.max(STAMP_BYTES)
        } else {
            size
        };
        let mut pool = vec![0; POOL_BYTES + size];
        // The same bytes in every run, so that results can be compared.
        StdRng::seed_from_u64(7).fill_bytes(&mut pool);

        Self {
            pool: pool.into(),
            size,
            position: 0,
            stamp,
            stamped: Vec::new(),
        }
    }

    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// The value of the next record, whose intended send time is `at`.
    pub(crate) fn next(&mut self, at: Instant) -> &[u8] {
        let value = &self.pool[self.position..self.position + self.size];
        self.position = (self.position + self.size) % POOL_BYTES;

        match &self.stamp {
            None => value,
            Some(stamp) => {
                self.stamped.clear();
                self.stamped.extend_from_slice(value);
                stamp.write(&mut self.stamped, at);
                &self.stamped
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_differ_and_never_run_out() {
        let mut payload = Payload::new(1_000, None);
        let now = Instant::now();
        let first = payload.next(now).to_vec();
        assert_eq!(first.len(), 1_000);
        for _ in 0..3 * POOL_BYTES / 1_000 {
            assert_ne!(payload.next(now), first);
        }
    }

    #[test]
    fn a_stamp_has_the_send_time_and_only_reads_its_own_run() {
        let stamp = Stamp {
            run: 5,
            base: Instant::now(),
        };
        let at = stamp.base + Duration::from_micros(1_234_567);
        let mut payload = Payload::new(1, Some(stamp));
        let value = payload.next(at).to_vec();
        assert_eq!(value.len(), STAMP_BYTES);
        assert_eq!(stamp.read(&value), Some(at));
        let other = Stamp { run: 6, ..stamp };
        assert_eq!(other.read(&value), None);
        assert_eq!(stamp.read(&value[..15]), None);
    }
}
