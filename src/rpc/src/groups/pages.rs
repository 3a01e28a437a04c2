//! Splits long responses into pages that fit into gRPC's default message size limit of 4 MiB.

use quorate_proto::v1;
use quorate_types::{PartitionId, TopicPartition};
use quorate_wire::ErrorInfo;

use crate::convert::status::invalid_request;

/// The size of a page in bytes. The last row may exceed it.
const PAGE_BYTES: usize = 1 << 20;

/// A page that is being filled.
#[derive(Debug)]
pub(super) struct Page {
    bytes_left: usize,
    is_full: bool,
}

impl Default for Page {
    fn default() -> Self {
        Self {
            bytes_left: PAGE_BYTES,
            is_full: false,
        }
    }
}

impl Page {
    /// Takes as many rows as fit.
    pub(super) fn take<T>(
        &mut self,
        rows: impl Iterator<Item = T>,
        bytes: impl Fn(&T) -> usize,
    ) -> Vec<T> {
        let mut page_rows = Vec::new();
        for row in rows {
            if self.bytes_left == 0 {
                self.is_full = true;
                break;
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes(&row));
            page_rows.push(row);
        }
        page_rows
    }

    /// Whether a row did not fit.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }
}

/// Parses the partition at which the previous page ended.
pub(super) fn parse_page_cursor(place: &v1::PartitionKey) -> Result<TopicPartition, ErrorInfo> {
    let topic_id = quorate_wire::topic_id_from_proto(&place.topic_id).map_err(invalid_request)?;
    let partition = PartitionId::from_signed(place.partition).map_err(invalid_request)?;
    Ok(TopicPartition::new(topic_id, partition))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_with_the_row_that_fills_it() {
        let take = |rows: usize, bytes| {
            let mut page = Page::default();
            let taken = page.take(0..rows, |_| bytes);
            (taken.len(), page.is_full())
        };
        assert_eq!(take(0, 1), (0, false));
        assert_eq!(take(4, PAGE_BYTES / 4), (4, false));
        assert_eq!(take(5, PAGE_BYTES / 4), (4, true));
        // A row that is larger than a page gets a page of its own.
        assert_eq!(take(2, PAGE_BYTES * 2), (1, true));
        let mut page = Page::default();
        assert_eq!(page.take(0..1, |_| PAGE_BYTES), [0]);
        assert_eq!((page.take(0..0, |_| 1).len(), page.is_full()), (0, false));
        assert_eq!((page.take(0..1, |_| 1).len(), page.is_full()), (0, true));
    }
}
