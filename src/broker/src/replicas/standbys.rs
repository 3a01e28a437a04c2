//! Remembers how far the links of other clusters have fetched from a replica. It is only shown to operators: no decision may
//! depend on it, because any client that may read the topic can use a link's client ID.

use std::time::Duration;

use quorate_types::{LinkName, Offset};

/// The maximum number of links that are remembered for a replica.
const MAX_STANDBYS: usize = 4;

/// The last fetch of another cluster's link from a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyFetch {
    /// The link's name in that cluster.
    pub link: LinkName,
    /// The time since the fetch.
    pub age: Duration,
    /// The number of offsets from the one that it requested to the current high watermark.
    pub lag: u64,
    /// The link has fetched all records that the partition had this long ago. `None` if it has not caught up yet.
    pub caught_up_age: Option<Duration>,
}

/// The last fetch of a link. Times are monotonic.
struct LastFetch {
    link: LinkName,
    at: Duration,
    offset: Offset,
    /// An earlier high watermark that the link has not reached yet, and its time. A busy partition's current one would
    /// always be out of reach.
    target: (Offset, Duration),
    /// The time of the last target that the link has reached.
    caught_up_at: Option<Duration>,
}

/// The last fetch of each link, oldest first.
#[derive(Default)]
pub(crate) struct Standbys(Vec<LastFetch>);

impl Standbys {
    pub(crate) fn note_fetch(
        &mut self,
        link: &LinkName,
        offset: Offset,
        high_watermark: Offset,
        now: Duration,
    ) {
        let position = self.0.iter().position(|fetch| fetch.link == *link);
        let previous = position.map(|position| self.0.remove(position));
        if self.0.len() == MAX_STANDBYS {
            self.0.remove(0);
        }

        let new_target = (high_watermark, now);
        let (target, caught_up_at) = match previous {
            _ if offset >= high_watermark => (new_target, Some(now)),
            // A link whose offset falls has started over.
            Some(previous) if offset >= previous.offset => match previous.target {
                (end, time) if offset >= end => (new_target, Some(time)),
                target => (target, previous.caught_up_at),
            },
            _ => (new_target, None),
        };
        self.0.push(LastFetch {
            link: link.clone(),
            at: now,
            offset,
            target,
            caught_up_at,
        });
    }

    pub(crate) fn describe(&self, high_watermark: Offset, now: Duration) -> Vec<StandbyFetch> {
        let describe = |fetch: &LastFetch| StandbyFetch {
            link: fetch.link.clone(),
            age: now.saturating_sub(fetch.at),
            lag: high_watermark.since(fetch.offset),
            caught_up_age: fetch.caught_up_at.map(|at| now.saturating_sub(at)),
        };
        self.0.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_catches_up_with_a_partition_that_keeps_growing() {
        let link = LinkName::new("a").unwrap();
        let mut standbys = Standbys::default();
        let mut caught_up_age = |second, offset, high_watermark| {
            let now = Duration::from_secs(second);
            let high_watermark = Offset::new(high_watermark);
            standbys.note_fetch(&link, Offset::new(offset), high_watermark, now);
            standbys.describe(high_watermark, now)[0]
                .caught_up_age
                .map(|age| age.as_secs())
        };

        assert_eq!(caught_up_age(0, 0, 100), None);
        assert_eq!(caught_up_age(10, 99, 110), None);
        assert_eq!(caught_up_age(20, 100, 120), Some(20));
        assert_eq!(caught_up_age(21, 119, 121), Some(21));
        assert_eq!(caught_up_age(22, 120, 122), Some(2));
        assert_eq!(caught_up_age(23, 122, 122), Some(0));
        assert_eq!(caught_up_age(24, 0, 122), None);
    }

    #[test]
    fn the_link_that_has_been_silent_longest_is_forgotten() {
        let mut standbys = Standbys::default();
        for (second, name) in (0..).zip(["a", "b", "c", "d", "a", "e"]) {
            let link = LinkName::new(name).unwrap();
            standbys.note_fetch(
                &link,
                Offset::new(10 * second),
                Offset::new(50),
                Duration::from_secs(second),
            );
        }

        let fetches = standbys.describe(Offset::new(50), Duration::from_secs(6));

        let fetches: Vec<_> = fetches
            .iter()
            .map(|fetch| (fetch.link.as_str(), fetch.age.as_secs(), fetch.lag))
            .collect();
        assert_eq!(
            fetches,
            [("c", 4, 30), ("d", 3, 20), ("a", 2, 10), ("e", 1, 0)]
        );
    }
}
