//! A histogram of a topic's records over time. It is computed from the offsets at a few timestamps, without a scan.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use maud::{Html, html};
use quorate_broker::LogDescription;
use quorate_gateway::{PartitionMetadata, TopicKey};
use quorate_types::words::counted;
use quorate_types::{Offset, PartitionId, Timestamp};
use tokio::time::timeout;

use crate::address::PageUrl;
use crate::console::Console;
use crate::format::time;
use crate::search::SearchQuery;

/// The maximum and minimum number of bars. A histogram with fewer bars is not useful, and is omitted.
const MAX_BARS: usize = 24;
const MIN_BARS: usize = 12;
/// The maximum number of offset lookups by timestamp for one page. Each reads a batch from disk.
const MAX_LOOKUPS: usize = 240;
/// The histogram is omitted if computing it takes longer than this.
const TIMEOUT: Duration = Duration::from_millis(200);
/// The dimensions in SVG units. The browser stretches the histogram to the available space.
const BAR_WIDTH: u64 = 25;
const HEIGHT: u64 = 40;

/// Counts a partition's records between each pair of adjacent `edges`. Returns `None` if a lookup fails.
async fn count(
    console: &Console,
    partition: &PartitionMetadata,
    log: &LogDescription,
    edges: &[Timestamp],
) -> Option<Vec<u64>> {
    let inner_edges = &edges[1..edges.len() - 1];
    let lookups = inner_edges
        .iter()
        .map(|edge| console.caller().logs().offset_at(partition, *edge));
    let mut offsets = vec![log.log_start];
    for offset in try_join_all(lookups).await.ok()? {
        let last = offsets.last().copied().unwrap_or_default();
        // Timestamps need not increase with offsets, so keep the offsets in order.
        offsets.push(offset.unwrap_or(log.high_watermark).max(last));
    }
    offsets.push(log.high_watermark);

    let distance = |pair: &[Offset]| pair[1].get().saturating_sub(pair[0].get());
    Some(offsets.windows(2).map(distance).collect())
}

/// Renders the histogram of the partitions that a query selects. Each bar links to the records before its end. Returns
/// `None` if there are too many partitions, if the timestamps span no usable range, or if a leader is slow.
pub(super) async fn render(console: &Console, query: &SearchQuery, url: &PageUrl) -> Option<Html> {
    timeout(TIMEOUT, count_all(console, query, url))
        .await
        .ok()?
}

async fn count_all(console: &Console, query: &SearchQuery, url: &PageUrl) -> Option<Html> {
    let caller = console.caller();
    let topic = caller
        .topics()
        .find_cached(TopicKey::Name(&query.topic))
        .ok()?;
    let numbers: Vec<PartitionId> = match query.partition {
        Some(partition) => vec![partition],
        None => (0..topic.partitions).map(PartitionId::new).collect(),
    };
    let bars = (MAX_LOOKUPS / numbers.len().max(1)).min(MAX_BARS);
    if bars < MIN_BARS {
        return None;
    }

    let logs = caller.logs().describe_logs(&topic, &numbers).await;
    let first = logs.iter().flatten().filter_map(|log| log.oldest).min()?;
    let oldest = first.millis();
    let now = Timestamp::now().millis();
    if now.saturating_sub(oldest) < bars as i64 || oldest < 0 {
        return None;
    }

    let edge = |index: usize| oldest + (now - oldest) / bars as i64 * index as i64;
    let times = (0..=bars).map(|index| Timestamp::from_millis(edge(index)));
    let edges: Vec<Timestamp> = times.collect();
    let edges = &edges;

    let lookups = numbers.iter().zip(&logs).map(|(number, log)| async {
        let partition = caller
            .topics()
            .find_cached_partition(topic.clone(), *number)
            .ok()?;
        count(console, &partition, log.as_ref()?, edges).await
    });
    let counts: Option<Vec<_>> = join_all(lookups).await.into_iter().collect();

    let mut totals = vec![0; bars];
    for counts in counts? {
        for (total, count) in totals.iter_mut().zip(counts) {
            *total += count;
        }
    }

    Some(draw(
        &totals,
        edges,
        &PageUrl::parse(&url.with("from", None)),
    ))
}

fn draw(totals: &[u64], edges: &[Timestamp], url: &PageUrl) -> Html {
    let max_total = totals.iter().copied().max().unwrap_or_default().max(1);
    let width = totals.len() as u64 * BAR_WIDTH;
    let oldest = edges[0];
    let now = edges[edges.len() - 1];

    html! {
        div.bars {
            svg viewBox={ "0 0 " (width) " " (HEIGHT) } preserveAspectRatio="none" role="group" aria-label="Records over time" {
                @for (index, total) in totals.iter().enumerate().filter(|(_, total)| **total > 0) {
                    // Round up, so that every nonempty bar is visible.
                    @let height = (total * HEIGHT).div_ceil(max_total);
                    @let text = counted(*total, "record", "records");
                    @let before = edges[index + 1].millis().to_string();
                    a href=(url.with("before", Some(&before))) aria-label=(text) {
                        title { (text) }
                        rect.all x=(index as u64 * BAR_WIDTH) width=(BAR_WIDTH) height=(HEIGHT) {}
                        rect.count x=(index as u64 * BAR_WIDTH + 1) y=(HEIGHT - height) width=(BAR_WIDTH - 2) height=(height) {}
                    }
                }
            }
            div.axis.q { span { (time(oldest)) } span { (time(now)) } }
        }
    }
}
