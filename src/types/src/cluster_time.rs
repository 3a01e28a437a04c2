//! What a node knows about the current time without relying on any single wall clock (R15).

use crate::Timestamp;

/// The current time according to the nodes' wall clocks, and how certain it is.
///
/// Each use of the time has an accessor, which errs on the side that keeps records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClusterTime {
    /// At most one clock is known, and it may be wrong.
    #[default]
    Unknown,
    /// The known clocks contradict each other. This is the later one.
    Disputed(Timestamp),
    /// No majority agrees now. This is the time of an earlier agreement plus the time since, or the time of a minority
    /// whose clocks agree.
    Estimated(Timestamp),
    /// The clocks of a majority of the nodes agree.
    Agreed {
        /// The latest time that a majority has reached.
        earliest: Timestamp,
        /// The upper median of the known clocks.
        latest: Timestamp,
    },
}

impl ClusterTime {
    /// The time of a cluster whose clocks all show `time`.
    pub const fn exactly(time: Timestamp) -> Self {
        Self::Agreed {
            earliest: time,
            latest: time,
        }
    }

    /// A time that has certainly come. Only this one may expire a record or make it due.
    pub const fn agreed(self) -> Option<Timestamp> {
        match self {
            Self::Agreed { earliest, .. } => Some(earliest),
            Self::Unknown | Self::Disputed(_) | Self::Estimated(_) => None,
        }
    }

    /// A time that is not in the past, for the timestamps that a node writes. It may be far in the future.
    pub const fn latest(self) -> Option<Timestamp> {
        match self {
            Self::Agreed { latest, .. } | Self::Estimated(latest) | Self::Disputed(latest) => {
                Some(latest)
            }
            Self::Unknown => None,
        }
    }

    /// Like [`Self::latest`], but `None` if that may be far in the future.
    pub const fn undisputed(self) -> Option<Timestamp> {
        match self {
            Self::Disputed(_) => None,
            _ => self.latest(),
        }
    }

    /// Applies `change` to each timestamp.
    #[must_use]
    pub fn map(self, change: impl Fn(Timestamp) -> Timestamp) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::Disputed(time) => Self::Disputed(change(time)),
            Self::Estimated(time) => Self::Estimated(change(time)),
            Self::Agreed { earliest, latest } => Self::Agreed {
                earliest: change(earliest),
                latest: change(latest),
            },
        }
    }
}
