//! Findings about long-running transactions, which block `read_committed` consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use metrics::gauge;
use quorate_broker::PartitionTransaction;
use quorate_metadata::MetadataImage;
use quorate_types::Timestamp;
use quorate_types::words::{counted, duration, topics};
use tokio::time::timeout;

use super::{Finding, Severity};
use crate::incidents::Subject;
use crate::insight::Insight;

/// A transaction is reported once it has been open for this long.
const LONG_TRANSACTION: Duration = Duration::from_secs(10);
/// How long to wait for a node to list its open transactions.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum number of transactions that are reported.
const MAX_REPORTED: usize = 10;

/// Describes one transaction. `parts` has an entry for each of its partitions, the oldest first.
fn finding(image: &MetadataImage, parts: &[PartitionTransaction]) -> Option<Finding> {
    let (key, age) = parts.first().map(|oldest| (oldest.key, oldest.age))?;
    let producer = image.transactions().producer(key.id)?;

    let affected_topics = parts
        .iter()
        .filter_map(|part| image.topic(part.partition.topic_id));
    let names: BTreeSet<_> = affected_topics.map(|topic| topic.name.clone()).collect();
    let blocked_records = counted(
        parts.iter().map(|part| part.held_back).sum(),
        "record",
        "records",
    );
    let remaining = Duration::from_millis(producer.timeout_ms.into()).saturating_sub(age);
    let name = producer.name.as_ref()?;

    Some(Finding {
        severity: Severity::Warning,
        subject: Subject::Topic(names.first()?.clone()),
        other_nodes: Vec::new(),
        transaction: Some(key),
        summary: format!("Transaction {name} is blocking read_committed consumers"),
        since: Some(Timestamp::from_millis(
            Timestamp::now().millis() - age.as_millis() as i64,
        )),
        details: format!(
            "Client {} has not committed or aborted it, so consumers are waiting for {blocked_records} in {}. The cluster \
             will abort it in {}.",
            producer.client,
            topics(names.iter()),
            duration(remaining)
        ),
        advice: format!(
            "If the client is no longer running, abort the transaction now with `quorate transaction abort {name}`."
        ),
    })
}

impl Insight {
    /// Reports the long-running transactions that the partition leaders know of.
    pub(super) async fn long_transactions(&self, image: &MetadataImage) -> Vec<Finding> {
        let state = &self.state;
        let running = image
            .brokers()
            .values()
            .filter(|broker| !broker.is_gone() && image.transactions().were_ever_used());
        let requests = running.map(async |broker| {
            let request = async {
                if broker.node == state.me {
                    return state.broker.open_transactions().await;
                }
                state.others.open_transactions(&broker.internal).await
            };
            timeout(REQUEST_TIMEOUT, request).await.ok()?
        });
        let mut open: Vec<_> = join_all(requests)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect();

        open.sort_by_key(|part| std::cmp::Reverse(part.age));
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for part in open {
            let is_selected = by_key.contains_key(&part.key);
            let may_select = part.age >= LONG_TRANSACTION && by_key.len() < MAX_REPORTED;
            if is_selected || may_select {
                by_key.entry(part.key).or_default().push(part);
            }
        }

        by_key
            .values()
            .filter_map(|parts| finding(image, parts))
            .collect()
    }

    /// Updates the transaction gauges for the partitions that this node leads.
    pub(crate) async fn measure_transactions(&self) {
        if self.state.quorum.image().transactions().were_ever_used()
            && let Ok(Some(open)) =
                timeout(REQUEST_TIMEOUT, self.state.broker.open_transactions()).await
        {
            let oldest = open.first().map(|part| part.age).unwrap_or_default();
            let keys: BTreeSet<_> = open.iter().map(|part| part.key).collect();
            gauge!("quorate_transactions_open").set(keys.len() as f64);
            gauge!("quorate_transaction_oldest_age_seconds").set(oldest);
        }
    }
}
