//! Orders the writes to a partition, so that nothing is appended between the search for a write's key and its append (R26).

use std::sync::Arc;
use std::time::Duration;

use quorate_record::Batch;
use quorate_replication::{KeyScan, KeyScanner, ProduceError};
use quorate_types::Offset;
use tokio::sync::{MutexGuard, RwLockReadGuard, RwLockWriteGuard};
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};

use super::Broker;
use crate::replicas::hosted::HostedReplica;
use crate::replicas::mailbox::Inspection;

/// The longest time for which one search holds up the other writes to its partition.
const MAX_EXCLUSIVE_TIME: Duration = Duration::from_secs(1);

/// The permission to put a batch into the mailbox. Hold it until the batch is there.
#[derive(Default)]
pub(super) struct AppendTurn<'a> {
    _shared: Option<RwLockReadGuard<'a, ()>>,
    _exclusive: Option<(RwLockWriteGuard<'a, ()>, MutexGuard<'a, ()>)>,
    /// The search for the batch's key, if it has such a condition.
    pub(super) key_scan: Option<KeyScan>,
}

fn scan_result(
    result: Result<Result<KeyScanner, ProduceError>, JoinError>,
) -> Result<KeyScanner, ProduceError> {
    result.map_err(|_stopped| ProduceError::StaleKeyScan)?
}

impl Broker {
    /// Waits for the turn of a batch, at most until `until`. `hosted` is its partition, if this node has it.
    pub(super) async fn take_turn<'a>(
        &self,
        hosted: Option<&'a Arc<HostedReplica>>,
        batch: &Batch,
        key_unchanged_since: Option<Offset>,
        until: Instant,
    ) -> Result<AppendTurn<'a>, ProduceError> {
        match (hosted, key_unchanged_since) {
            (None, None) => Ok(AppendTurn::default()),
            (None, Some(_)) => Err(ProduceError::NotLeader),
            (Some(hosted), None) => {
                let turns = &hosted.append_turns;
                let guard = match turns.try_read() {
                    Ok(guard) => guard,
                    Err(_) => Box::pin(self.wait_unless_blocked(until, turns.read())).await?,
                };
                Ok(AppendTurn {
                    _shared: Some(guard),
                    ..AppendTurn::default()
                })
            }
            (Some(hosted), Some(since)) => {
                let scan = self.scan_for_key(hosted, batch.clone(), since);
                Box::pin(self.wait_unless_blocked(until, scan)).await?
            }
        }
    }

    /// Searches most of the log while other writes continue, and the rest while they wait. Without that, a busy partition
    /// would always have grown again by the time the leader gets the batch.
    async fn scan_for_key<'a>(
        &self,
        hosted: &'a Arc<HostedReplica>,
        batch: Batch,
        since: Offset,
    ) -> Result<AppendTurn<'a>, ProduceError> {
        let inner = &self.inner;
        let replica = Arc::clone(hosted);
        let search = move || -> Result<_, ProduceError> {
            let state = replica.state();
            let (epoch, _) = state.leading.ok_or(ProduceError::NotLeader)?;
            let mut scanner = KeyScanner::new(&batch, since, epoch, state.generation)?;
            scanner.advance(&replica.reader, state.log_end)?;
            scanner.advance(&replica.reader, replica.state().log_end)?;
            Ok(scanner)
        };
        let mut scanner = scan_result(inner.timestamp_lookups.run(search).await)?;

        let mut turn = AppendTurn::default();
        if scanner.is_behind(Offset::new(u64::MAX)) {
            let place = hosted.exclusive_turns.lock().await;
            let log_end = hosted.state().log_end;
            scanner = self.continue_scan(hosted, scanner, log_end).await?;

            turn._exclusive = Some((hosted.append_turns.write().await, place));
            let rest = timeout(MAX_EXCLUSIVE_TIME, self.scan_to_end(hosted, scanner)).await;
            scanner = rest.map_err(|_elapsed| ProduceError::StaleKeyScan)??;
        }
        turn.key_scan = Some(scanner.result());
        Ok(turn)
    }

    /// Continues a search through all batches that are in the log or in the mailbox.
    async fn scan_to_end(
        &self,
        hosted: &HostedReplica,
        scanner: KeyScanner,
    ) -> Result<KeyScanner, ProduceError> {
        let mailbox = self.inner.mailboxes.of(&hosted.id);
        let query = self.inspect(mailbox, |reply_tx| Inspection::LogEnd(hosted.id, reply_tx));
        let log_end = query.await.ok_or(ProduceError::StaleKeyScan)?;
        self.continue_scan(hosted, scanner, log_end).await
    }

    /// Continues a search through the few batches that have been appended since it last ran.
    async fn continue_scan(
        &self,
        hosted: &HostedReplica,
        mut scanner: KeyScanner,
        log_end: Offset,
    ) -> Result<KeyScanner, ProduceError> {
        if !scanner.is_behind(log_end) {
            return Ok(scanner);
        }

        // The queue for searches may be busy with long ones.
        let reader = hosted.reader.clone();
        let search = move || scanner.advance(&reader, log_end).map(|()| scanner);
        scan_result(self.inner.recompressions.run(search).await)
    }
}
