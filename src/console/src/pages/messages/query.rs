//! Parses the search query from the URL of a records page.

use quorate_metadata::Topic;
use quorate_types::{PartitionId, Timestamp};

use crate::address::PageUrl;
use crate::search::{SearchQuery, SearchStart};

/// The maximum number of JSON paths that can be chosen as columns.
const MAX_COLUMNS: usize = 8;

/// The start positions, each with its value in the URL and its label.
pub(super) const STARTS: [(SearchStart, &str, &str); 3] = [
    (SearchStart::Newest, "newest", "newest"),
    (SearchStart::Oldest, "oldest", "oldest"),
    (SearchStart::Now, "now", "now (follow)"),
];

/// Returns the search that a URL describes.
pub(super) fn parse_query(topic: &Topic, url: &PageUrl) -> SearchQuery {
    let start = STARTS
        .iter()
        .find(|(_, name, _)| url.get("from") == Some(name));
    let from = start.map_or(SearchStart::Newest, |(from, _, _)| *from);
    let before = match from {
        SearchStart::Newest => url.get("before").and_then(|text| text.parse().ok()),
        SearchStart::Oldest | SearchStart::Now => None,
    };
    let names = url.get("columns").unwrap_or_default().split(',');
    let columns = names.map(str::trim).filter(|name| !name.is_empty());

    SearchQuery {
        topic: topic.name.to_string(),
        filter: url.get("where").unwrap_or_default().to_owned(),
        from,
        with_aborted: url.get("aborted") == Some("show"),
        before: before.map(Timestamp::from_millis),
        columns: columns.take(MAX_COLUMNS).map(str::to_owned).collect(),
        partition: url
            .get("partition")
            .and_then(|text| text.parse().ok())
            .map(PartitionId::new),
    }
}
