//! What a page of messages searches for.

use quorate_metadata::Topic;
use quorate_types::{PartitionId, Timestamp};

use crate::address::PageAddress;
use crate::search::{From, Wanted};

/// Paths that can be chosen as columns.
const MAX_COLUMNS: usize = 8;

pub(super) const STARTS: [(From, &str, &str); 3] = [
    (From::Newest, "newest", "newest"),
    (From::Oldest, "oldest", "oldest"),
    (From::Now, "now", "now (follow)"),
];

/// What the address asks for.
pub(super) fn wanted(topic: &Topic, address: &PageAddress) -> Wanted {
    let start = STARTS
        .iter()
        .find(|(_, name, _)| address.get("from") == Some(name));
    let from = start.map_or(From::Newest, |(from, _, _)| *from);
    let before = address.get("before").and_then(|text| text.parse().ok());
    let names = address.get("columns").unwrap_or_default().split(',');
    let columns = names.map(str::trim).filter(|name| !name.is_empty());
    Wanted {
        topic: topic.name.to_string(),
        filter: address.get("where").unwrap_or_default().to_owned(),
        from,
        with_aborted: address.get("aborted") == Some("show"),
        before: before
            .map(Timestamp::from_millis)
            .filter(|_| from == From::Newest),
        columns: columns.take(MAX_COLUMNS).map(str::to_owned).collect(),
        partition: address
            .get("partition")
            .and_then(|text| text.parse().ok())
            .map(PartitionId::new),
    }
}
