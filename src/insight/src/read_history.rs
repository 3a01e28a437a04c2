//! Reads the history of every node and merges the results.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_macros::boxed;
use quorate_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::counts::is_up;
use crate::history::{HistoryPart, Quantity};
use crate::history_query::{ClusterHistory, HistoryQuery};
use crate::insight::Insight;
use crate::lag::{lags, led_logs};
use crate::unknown_samples::LagCoverage;

/// How long to wait for another node. A node that times out is reported as missing.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(150);
/// The same for a query for which the node has to measure the lag.
const LAG_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of cached query results.
const MAX_CACHED: usize = 32;
/// How long a cached result is reused.
const MAX_AGE: Duration = Duration::from_millis(900);

impl Insight {
    /// Reads this node's own history.
    pub fn history_here(&self, query: &HistoryQuery) -> HistoryPart {
        let wants = |quantity: &Quantity| query.wants(quantity);
        let mut part = self.state.history.lock().read(query.span, wants);

        if query.latest {
            part.series.values_mut().for_each(|samples| {
                samples.drain(..samples.len().saturating_sub(1));
            });
            part.series
                .retain(|_, samples| samples.last().is_some_and(|last| *last > 0.0));
            // Give all nodes the same end, so that `merge` adds up their last samples even if one node is a sample ahead.
            part.end = 0;
            if query.sizes {
                self.add_sizes(&mut part);
            }
        }
        if query.measures_lag() {
            self.add_lag(&mut part);
        }
        part
    }

    /// Adds the current lag in the partitions that this node leads, and their number.
    fn add_lag(&self, part: &mut HistoryPart) {
        let image = self.state.quorum.image();
        let logs = led_logs(&self.state.broker);
        let entries: Vec<_> = lags(&image, &logs).filter(|entry| entry.lag > 0).collect();
        let mut sums = self.lag_sums(&image, &logs, &entries);

        let leads = self.counts(&image).node(self.state.me).leads;
        sums.insert(Quantity::Leaders, leads as f32);
        let series = sums
            .into_iter()
            .map(|(quantity, sum)| (quantity, vec![sum]));
        part.series.extend(series);
    }

    /// Adds the sizes of the partitions that this node leads.
    fn add_sizes(&self, part: &mut HistoryPart) {
        let image = self.state.quorum.image();
        let hosted = self.state.broker.hosted().into_iter();
        for log in hosted.filter(|log| log.leading) {
            if let Some(topic) = image.topic(log.id.topic_id)
                && let Some(size @ 1..) = self.state.broker.log_size(&log.id)
            {
                let quantity = Quantity::TopicSize(topic.name.clone());
                let sizes = part.series.entry(quantity).or_insert_with(|| vec![0.0]);
                sizes[0] += size as f32;
            }
        }
    }

    async fn history_at(&self, node: NodeId, query: &HistoryQuery) -> Option<HistoryPart> {
        if node == self.state.me {
            return Some(self.history_here(query));
        }
        let endpoint = self.state.quorum.image().broker(node)?.internal.clone();
        let request = self.state.others.read_history(node, &endpoint, query);
        let limit = if query.measures_lag() {
            LAG_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        timeout(limit, request).await.ok()?.ok()
    }

    /// The sum of all nodes' histories. The result may be up to a second old.
    #[boxed]
    pub async fn history(&self, query: HistoryQuery) -> Arc<ClusterHistory> {
        if let Some((read_at, history)) = self.state.histories.lock().get(&query)
            && read_at.elapsed() < MAX_AGE
        {
            return Arc::clone(history);
        }

        let image = self.state.quorum.image();
        let active = image
            .brokers()
            .values()
            .filter(|broker| is_up(Some(broker)));
        let nodes: Vec<NodeId> = active.map(|broker| broker.node).collect();
        let parts = join_all(nodes.iter().map(|node| self.history_at(*node, &query))).await;

        let mut merged = ClusterHistory::default();
        let mut coverage = LagCoverage::default();
        for (node, part) in nodes.into_iter().zip(parts) {
            let Some(mut part) = part else {
                merged.missing.push(node);
                continue;
            };
            if query.measures_lag() {
                coverage.add(node, &mut part);
            }
            merged.combined.merge(part);
        }

        if query.latest {
            let down = self.state.quorum.outage().unwrap_or_default().silent;
            let counts = self.counts(&image);
            merged.combined.mark_unknown(&image, &counts);
            if query.measures_lag() {
                merged
                    .combined
                    .mark_unknown_lag(&image, &counts, &down, coverage);
            }
        }

        let history = Arc::new(merged);
        let mut cache = self.state.histories.lock();
        if cache.len() >= MAX_CACHED {
            cache.retain(|_, (read_at, _)| read_at.elapsed() < MAX_AGE);
        }
        if cache.len() < MAX_CACHED {
            cache.insert(query, (Instant::now(), Arc::clone(&history)));
        }
        history
    }
}
