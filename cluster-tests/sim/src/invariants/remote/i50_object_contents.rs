//! I50: from the log start to the remote end, the objects that the image names have exactly the committed records, with
//! their outcomes. They never change. Plans are checked too, because any leader may write them at any time.
//!
//! Not verified: that objects have the records which a replica deleted before it knew of the remote log (TS-10).

use quorate_metadata::{RemoteLog, RemoteTotals};
use quorate_record::{AbortedBatches, Batch};
use quorate_replication::ObjectIndex;
use quorate_types::PartitionId;

use crate::invariants::remote::i52_consistent_reads::{compare_batches, compare_outcomes};
use crate::remote::committed_log::{BatchOutcome, CommittedLog};
use crate::remote::store::SimStore;

pub(crate) const NAME: &str = "I50 the objects have the committed records";

/// Checks a change of the remote log in the image, and records which objects the image names now.
pub(crate) fn check_change(
    committed: &mut CommittedLog,
    store: &SimStore,
    partition: PartitionId,
    old: &RemoteLog,
    new: &RemoteLog,
) -> Result<(), String> {
    if new.start < old.start
        || new.end() < old.end()
        || new.first < old.first
        || new.next < old.next
    {
        return Err(format!("{old:?} regresses to {new:?}"));
    }

    let is_renamed = |number: &u64| old.run_of(*number) != new.run_of(*number);
    if let Some(number) = (new.first..old.next).find(is_renamed) {
        return Err(format!("object {number} was renamed"));
    }

    for number in old.first..new.first {
        let range = committed.objects.remove(&old.path(partition, number));
        if range.as_ref().is_none_or(|range| range.end > new.start) {
            return Err(format!(
                "object {number} with {range:?} is dropped, but the start is {}",
                new.start
            ));
        }
    }

    let mut start = old.end();
    for (number, totals) in (old.next..new.next).zip(&old.planned) {
        let path = new.path(partition, number);
        committed.objects.insert(path.clone(), start..totals.end);
        check_object(committed, store, &path)?;
        start = totals.end;
    }

    if old.planned.is_empty() {
        for totals in &new.planned {
            check_plan(committed, new, totals)?;
        }
    }
    Ok(())
}

fn check_plan(
    committed: &CommittedLog,
    log: &RemoteLog,
    totals: &RemoteTotals,
) -> Result<(), String> {
    let end = totals.end;
    if end <= committed.complete_from() {
        return Ok(());
    }

    let last_epoch = committed
        .ending_at(end)
        .map(|last| last.batch.leader_epoch());
    if last_epoch != Some(totals.last_epoch) {
        return Err(format!(
            "{totals:?} is planned, but the committed batch there has epoch {last_epoch:?}"
        ));
    }

    let mut batches = committed.overlapping(log.end().max(committed.complete_from())..end);
    match batches.find(|planned| planned.outcome == BatchOutcome::Open) {
        Some(open) => Err(format!(
            "the batch at {} is planned without its outcome",
            open.batch.base_offset()
        )),
        None => Ok(()),
    }
}

/// Checks an object in the store, if the image names it.
pub(crate) fn check_object(
    committed: &CommittedLog,
    store: &SimStore,
    path: &str,
) -> Result<(), String> {
    let Some(range) = committed.objects.get(path) else {
        return Ok(());
    };

    let in_object = |reason| format!("{path} with {range:?}: {reason}");
    let content = store
        .object(path)
        .ok_or_else(|| in_object("it is missing".to_owned()))?;
    let index = ObjectIndex::decode(content).map_err(|defect| in_object(defect.to_string()))?;
    if index.head.plan.range() != *range {
        return Err(in_object(format!(
            "its head has {:?}",
            index.head.plan.range()
        )));
    }

    let mut batches = Vec::new();
    for block in &index.blocks {
        let bytes = content.slice(block.bytes.start as usize..block.bytes.end as usize);
        block
            .check(&bytes)
            .map_err(|defect| in_object(defect.to_string()))?;
        batches.extend(Batch::split(bytes).map_err(|error| in_object(error.to_string()))?);
    }
    compare_batches(committed, range.clone(), &batches).map_err(in_object)?;
    compare_outcomes(committed, &batches, &AbortedBatches::new(&index.aborted)).map_err(in_object)
}
