//! A replica that a node hosts, with its disk work in progress.

use std::time::Duration;

use quorate_log::{FlushDone, FlushTicket};
use quorate_replication::{Event, Replica};

use super::disk::SimDisk;

pub(super) struct HostedReplica {
    pub(super) core: Replica<SimDisk>,
    /// No other replica of this run has it, not even an earlier one of the same process and partition.
    pub(super) number: u64,
    pub(super) path: String,
    pub(super) flush: Option<FlushState>,
    pub(super) flushes: u64,
    /// Repairs that have changed the log.
    pub(super) repairs: u64,
    /// The step that waits for the disk.
    pub(super) disk_step: Option<DiskStep>,
}

impl HostedReplica {
    pub(super) fn new(core: Replica<SimDisk>, path: String) -> Self {
        let number = core.log().instance();
        Self {
            number,
            core,
            path,
            flush: None,
            // Events may still come for the flushes of an earlier replica.
            flushes: number << 32,
            repairs: 0,
            disk_step: None,
        }
    }
}

pub(super) enum FlushState {
    ToRun(FlushTicket<SimDisk>),
    Ended(FlushDone),
}

/// The step of a replica that waits for the disk, and the events that wait for its end. None stands for a call to
/// settle.
pub(super) struct DiskStep {
    /// When it began, by the node's clock.
    pub(super) since: Duration,
    pub(super) event: Event,
    pub(super) waiting: Vec<Option<Event>>,
}

impl DiskStep {
    pub(super) fn new(event: Event, since: Duration) -> Self {
        Self {
            since,
            event,
            waiting: Vec::new(),
        }
    }

    /// As the broker's replica loop does, keeps only the newest view.
    pub(super) fn keep(&mut self, event: Option<Event>) {
        let is_view = |event: &Option<Event>| matches!(event, Some(Event::View(_)));
        match self.waiting.iter_mut().find(|event| is_view(event)) {
            Some(older) if is_view(&event) => *older = event,
            _ => self.waiting.push(event),
        }
    }
}
