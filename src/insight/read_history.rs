//! Reads the history of all nodes as one.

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

/// How long a page waits for the other nodes. The part of a node that takes longer is missing.
const PATIENCE: Duration = Duration::from_millis(150);
/// Histories that are kept for the next page, and for how long.
const MAX_KEPT: usize = 32;
const FRESH: Duration = Duration::from_millis(900);

impl Insight {
    /// What this node remembers.
    pub fn history_here(&self, query: &HistoryQuery) -> HistoryPart {
        let wants = |quantity: &Quantity| query.wants(quantity);
        let mut part = self.state.history.lock().read(query.span, wants);
        if query.latest {
            part.series.values_mut().for_each(|samples| {
                samples.drain(..samples.len().saturating_sub(1));
            });
            part.series
                .retain(|_, samples| samples.last().is_some_and(|last| *last > 0.0));
            // The nodes' last samples belong together, even if one of them is a step ahead.
            part.end = 0;
            if query.sizes {
                self.add_sizes(&mut part);
            }
        }
        part
    }

    /// Adds the sizes of the partitions that this node leads.
    fn add_sizes(&self, part: &mut HistoryPart) {
        let image = self.state.quorum.image();
        let hosted = self.state.broker.hosted().into_iter();
        for led in hosted.filter(|partition| partition.leading) {
            if let Some(topic) = image.topic(led.id.topic_id)
                && let Some(size @ 1..) = self.state.broker.log_size(&led.id)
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
        let at = self.state.quorum.image().broker(node)?.internal.clone();
        let told = self.state.others.read_history(node, &at, query);
        timeout(PATIENCE, told).await.ok()?.ok()
    }

    /// What all nodes remember, added up. It may be a second old.
    #[boxed]
    pub async fn history(&self, query: HistoryQuery) -> Arc<ClusterHistory> {
        if let Some((read, history)) = self.state.histories.lock().get(&query)
            && read.elapsed() < FRESH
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
        for (node, part) in nodes.into_iter().zip(parts) {
            match part {
                Some(known) => merged.part.merge(known),
                None => merged.missing.push(node),
            }
        }
        if query.latest {
            let down = self.state.quorum.outage().unwrap_or_default().silent;
            let counts = self.counts(&image);
            merged.part.mark_unknown(&image, &counts, &down);
        }
        let history = Arc::new(merged);
        let mut cached = self.state.histories.lock();
        if cached.len() >= MAX_KEPT {
            cached.retain(|_, (read, _)| read.elapsed() < FRESH);
        }
        if cached.len() < MAX_KEPT {
            cached.insert(query, (Instant::now(), Arc::clone(&history)));
        }
        history
    }
}
