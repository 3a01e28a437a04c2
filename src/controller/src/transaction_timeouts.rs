//! Aborts the transactions that the image shows as ongoing for longer than their timeout (TX-9).
//!
//! Partition leaders time out the transactions that have records. This module covers transactions without any records.
//! Their pending offset commits would otherwise block the consumer that is assigned those partitions next.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_metadata::{Command, TransactionChange};
use quorate_quorum::QuorumHandle;
use quorate_types::TransactionKey;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

/// The interval between two checks. A transaction is aborted up to twice this long after its timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of aborts in one metadata log entry. The next check proposes the rest.
const MAX_ABORTS: usize = 1_000;

/// Checks the timeouts whenever this node leads the quorum. Never returns.
///
/// A timeout starts when this node, as the active controller, first sees the transaction. It uses the monotonic clock.
#[boxed]
pub async fn run_transaction_timeouts(quorum: QuorumHandle) {
    let mut leadership = quorum.leadership();
    let mut deadlines = BTreeMap::<TransactionKey, Instant>::new();
    loop {
        if !leadership.borrow_and_update().is_self {
            deadlines.clear();
            if leadership.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }

        let now = Instant::now();
        let image = quorum.image();
        let ongoing = image.transactions().ongoing().map(|producer| {
            let timeout = Duration::from_millis(producer.timeout_ms.into());
            let deadline = deadlines.get(&producer.open).copied();
            (producer.open, deadline.unwrap_or(now + timeout))
        });
        deadlines = ongoing.collect();
        drop(image);

        let changes: Vec<_> = deadlines
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(key, _)| TransactionChange::Abort(*key))
            .take(MAX_ABORTS)
            .collect();
        if !changes.is_empty() {
            info!(
                count = changes.len(),
                "aborting transactions that have timed out"
            );
            let command = Command::AlterTransactions { changes };
            if let Err(error) = quorum.propose(vec![command], PROPOSE_TIMEOUT).await {
                debug!(%error, "the quorum did not decide on the aborts");
            }
        }

        sleep(CHECK_INTERVAL).await;
    }
}
