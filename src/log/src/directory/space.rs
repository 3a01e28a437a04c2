//! Tracks the free space of the disk that holds a data directory.
//!
//! Records must leave a reserve free, because the metadata log, checkpoints and deletions need space too. Without the
//! reserve, a node with a full disk could never recover, because nothing could be deleted.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_os::Capacity;
use quorate_types::ByteSize;
use tracing::warn;

/// How long a measurement of the free space is reused. During that time, the size of written records is subtracted from
/// it, so records cannot use up the reserve. Only writes that claim no space, such as those of other programs, can.
const MEASUREMENT_TTL: Duration = Duration::from_millis(100);

/// How long a full disk must have free space before records are accepted again. The delay is ten times as long if less
/// than 1.4 times the reserve is free.
const RECOVERY_DELAY: Duration = Duration::from_secs(3);

/// How often to log that the disk is still full.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The default reserve is the disk's size divided by this number, clamped between `RESERVE_MIN` and `RESERVE_MAX`
/// bytes. The metadata that needs the reserve does not grow with the disk, but other programs may use the disk too.
const RESERVE_DIVISOR: u64 = 20;
const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 2 << 30;
/// On a small disk, the default reserve is at most the disk's size divided by this number.
const RESERVE_MAX_DIVISOR: u64 = 4;

/// The disk has no space for records: the free space is reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk is full: {} are free, and {} are reserved for metadata and deletions",
    ByteSize(*.free),
    ByteSize(*.reserve)
)]
pub struct DiskFull {
    /// Free bytes.
    pub free: u64,
    /// Bytes that records leave free.
    pub reserve: u64,
}

/// The space of a disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The size of the file system.
    pub size: u64,
    /// The space available to unprivileged processes.
    pub free: u64,
    /// The space that records leave free.
    pub reserve: u64,
}

impl Space {
    fn claim(&mut self, bytes: u64) -> Result<(), DiskFull> {
        match self.free.checked_sub(bytes) {
            Some(free) if free > self.reserve => {
                self.free = free;
                Ok(())
            }
            _ => Err(self.full()),
        }
    }

    fn full(&self) -> DiskFull {
        DiskFull {
            free: self.free,
            reserve: self.reserve,
        }
    }
}

/// How much space is left for records, in addition to the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SpaceState {
    /// At least as much as the reserve.
    #[default]
    Enough,
    /// Less than the reserve.
    Low,
    /// No space. Records are accepted again once 1.4 times the reserve has been free for 3 s, or more than the reserve
    /// for 30 s.
    Full,
}

impl SpaceState {
    /// The state after a measurement. `free_since` is the time at which a full disk first had free space again.
    fn next(self, space: Space, free_since: &mut Option<Instant>, now: Instant) -> Self {
        let has_percent_of_reserve_free =
            |percent: u128| u128::from(space.free) * 100 >= u128::from(space.reserve) * percent;
        if space.free <= space.reserve {
            *free_since = None;
            return Self::Full;
        }

        let delay = if has_percent_of_reserve_free(140) {
            RECOVERY_DELAY
        } else {
            RECOVERY_DELAY * 10
        };
        if self == Self::Full && now.duration_since(*free_since.get_or_insert(now)) < delay {
            return Self::Full;
        }

        // Hysteresis: leaving `Low` takes slightly more free space than the threshold for entering it.
        let enough_percent = if self == Self::Enough { 200 } else { 220 };
        if has_percent_of_reserve_free(enough_percent) {
            Self::Enough
        } else {
            Self::Low
        }
    }
}

#[derive(Debug, Default)]
struct State {
    space: SpaceState,
    /// The time at which a full disk first had free space again.
    free_since: Option<Instant>,
    /// The configured reserve; `None` for the default, which depends on the disk's size.
    reserve: Option<u64>,
    measured: Option<(Instant, Space)>,
    /// When a full disk was last logged.
    warned: Option<Instant>,
}

impl State {
    fn recent_measurement(&self) -> Option<(Instant, Space)> {
        self.measured
            .filter(|(at, _)| at.elapsed() < MEASUREMENT_TTL)
    }

    fn update(&mut self, space: Space) -> SpaceState {
        self.space = self.space.next(space, &mut self.free_since, Instant::now());
        self.space
    }
}

/// The space of the disk with a data directory, shared by all its logs.
#[derive(Debug)]
pub struct DiskSpace {
    root: Option<Arc<File>>,
    state: Mutex<State>,
}

fn default_reserve(size: u64) -> u64 {
    let part = size / RESERVE_DIVISOR;
    part.clamp(RESERVE_MIN, RESERVE_MAX)
        .min(size / RESERVE_MAX_DIVISOR)
}

impl DiskSpace {
    /// Tracks the disk that holds the open directory `root`, initially without a reserve. If `root` is `None`, nothing
    /// can be measured, and every claim succeeds.
    pub(crate) fn new(root: Option<Arc<File>>) -> Self {
        let space = Self {
            root,
            state: Mutex::default(),
        };
        space.set_reserve(Some(0));
        space
    }

    /// Sets how many bytes records leave free. The default is 5 % of the disk, at least 256 MiB and
    /// at most 2 GiB, but never more than a quarter of the disk.
    pub fn set_reserve(&self, reserve: Option<u64>) {
        *self.state.lock() = State {
            reserve,
            ..State::default()
        };
    }

    /// Measures the disk; `None` if the file system does not report its size.
    pub fn measure(&self) -> Option<Space> {
        let Capacity { size, free } = quorate_os::capacity(self.root.as_deref()?).ok()?;
        (size > 0).then(|| Space {
            size,
            free,
            reserve: self.state.lock().reserve.unwrap_or(default_reserve(size)),
        })
    }

    /// Measures the disk, and classifies the space that is left for records. `None` if the file system does not report
    /// its size.
    pub fn check(&self) -> Option<(Space, SpaceState)> {
        let space = self.measure()?;
        let mut state = self.state.lock();
        Some((space, state.update(space)))
    }

    /// Claims space for records before they are written.
    ///
    /// # Errors
    /// [`DiskFull`] if the records would use up the reserve.
    pub(crate) fn claim(&self, bytes: u64) -> Result<(), DiskFull> {
        let mut state = self.state.lock();
        let (at, mut space) = match state.recent_measurement() {
            Some(recent) => recent,
            None => {
                let Some(space) = MutexGuard::unlocked(&mut state, || self.measure()) else {
                    return Ok(());
                };
                // Another replica loop may have measured and claimed space meanwhile.
                state
                    .recent_measurement()
                    .unwrap_or((Instant::now(), space))
            }
        };

        let is_full = state.space == SpaceState::Full && state.update(space) == SpaceState::Full;
        let result = if is_full {
            Err(space.full())
        } else {
            space.claim(bytes)
        };
        if result.is_err() && state.space != SpaceState::Full {
            state.space = SpaceState::Full;
            state.free_since = None;
        }
        state.measured = Some((at, space));

        if let Err(full) = &result
            && state.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY)
        {
            warn!(
                "{full}; the node rejects new records until you delete topics or enlarge the disk"
            );
            state.warned = Some(Instant::now());
        }
        result
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_default_reserve_fits_small_and_large_disks() {
        assert_eq!(default_reserve(64 * MIB), 16 * MIB);
        assert_eq!(default_reserve(2_048 * MIB), 256 * MIB);
        assert_eq!(default_reserve(20_480 * MIB), 1_024 * MIB);
        assert_eq!(default_reserve(1_048_576 * MIB), 2_048 * MIB);
    }

    #[test]
    fn claims_between_two_measurements_leave_the_reserve() {
        let mut space = Space {
            size: 100,
            free: 50,
            reserve: 20,
        };
        space.claim(25).unwrap();
        let (free, reserve) = (25, 20);
        assert_eq!(space.claim(5), Err(DiskFull { free, reserve }));
        space.claim(4).unwrap();
        assert!(space.claim(1).is_err());
        assert!(space.claim(u64::MAX).is_err());
    }

    #[test]
    fn concurrent_claims_are_all_subtracted() {
        let disk = DiskSpace::new(None);
        let space = Space {
            size: MIB,
            free: MIB,
            reserve: 0,
        };
        // A measurement from the future does not expire.
        disk.state.lock().measured = Some((Instant::now() + Duration::from_secs(3_600), space));

        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| (0..100_000).for_each(|_| disk.claim(1).unwrap()));
            }
        });

        assert_eq!(disk.state.lock().measured.unwrap().1.free, MIB - 400_000);
    }

    #[test]
    fn a_full_disk_takes_records_again_once_there_is_space_for_some_seconds() {
        let begun = Instant::now();
        let (mut state, mut since) = (SpaceState::Enough, None);
        // Seconds, free space, and the state from then on. The reserve is 100.
        for (at, free, expected) in [
            (0, 199, SpaceState::Low),
            (1, 210, SpaceState::Low),
            (1, 220, SpaceState::Enough),
            (2, 100, SpaceState::Full),
            (3, 139, SpaceState::Full),
            (5, 140, SpaceState::Full),
            (6, 100, SpaceState::Full),
            (7, 300, SpaceState::Full),
            (9, 300, SpaceState::Full),
            (10, 300, SpaceState::Enough),
            (11, 90, SpaceState::Full),
            (12, 110, SpaceState::Full),
            (41, 110, SpaceState::Full),
            (42, 110, SpaceState::Low),
        ] {
            let (size, reserve) = (1_000, 100);
            let space = Space {
                size,
                free,
                reserve,
            };
            state = state.next(space, &mut since, begun + Duration::from_secs(at));
            assert_eq!(state, expected, "{free} after {at} s");
        }
    }

    #[test]
    fn a_disk_is_full_when_only_the_reserve_is_left() {
        let root = tempfile::tempdir().unwrap();
        let space = DiskSpace::new(File::open(root.path()).ok().map(Arc::new));
        space.claim(1).unwrap();
        space.set_reserve(Some(u64::MAX));
        space.claim(0).unwrap_err();
        assert!(DiskSpace::new(None).claim(u64::MAX).is_ok(), "not known");
    }
}
