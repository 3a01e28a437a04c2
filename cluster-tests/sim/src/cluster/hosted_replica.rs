//! A replica that a node hosts, with its disk work in progress.

use std::time::Duration;

use quorate_log::{FlushDone, FlushTicket};
use quorate_replication::{Event, Replica};

use crate::environment::disk::NodeDisk;

pub(crate) struct HostedReplica {
    pub(crate) core: Replica<NodeDisk>,
    /// No other replica of this run has it, not even an earlier one of the same process and partition.
    pub(crate) number: u64,
    pub(crate) path: String,
    pub(crate) flush: Option<FlushState>,
    pub(crate) flushes: u64,
    /// Repairs that have changed the log.
    pub(crate) repairs: u64,
    /// The step that waits for the disk.
    pub(crate) disk_step: Option<DiskStep>,
}

impl HostedReplica {
    pub(crate) fn new(core: Replica<NodeDisk>, path: String) -> Self {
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

pub(crate) enum FlushState {
    ToRun(FlushTicket<NodeDisk>),
    Ended(FlushDone),
}

/// The step of a replica that waits for the disk, and the events that wait for its end. None stands for a call to
/// settle.
pub(crate) struct DiskStep {
    /// When it began, by the node's clock.
    pub(crate) since: Duration,
    pub(crate) event: Event,
    pub(crate) waiting: Vec<Option<Event>>,
}

impl DiskStep {
    pub(crate) fn new(event: Event, since: Duration) -> Self {
        Self {
            since,
            event,
            waiting: Vec::new(),
        }
    }

    /// As the broker's replica loop does, keeps only the newest view.
    pub(crate) fn keep(&mut self, event: Option<Event>) {
        let is_view = |event: &Option<Event>| matches!(event, Some(Event::View(_)));
        match self.waiting.iter_mut().find(|event| is_view(event)) {
            Some(older) if is_view(&event) => *older = event,
            _ => self.waiting.push(event),
        }
    }
}
