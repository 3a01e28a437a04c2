//! The work that changes logs and syncs files, and therefore runs outside the replica loop (S1).

#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use std::collections::BTreeSet;

use quorate_log::{Dir, DirectoryState, LogError, LogOptions, PartitionLog, clear_damage_mark};
use quorate_types::{TopicName, TopicPartition};
use tracing::{error, error_span, warn};

use crate::events::{Action, Clocks, Context, Event, NoStreams};
use crate::host::recovery::{OpenResult, open_hosted};
use crate::replica::Replica;

/// Work that blocks on the disk. Jobs may run concurrently and in any order.
pub enum DiskJob<D: Dir> {
    /// Lets a borrowed replica handle one event.
    Step(TopicPartition, Box<(Replica<D>, Event)>),
    /// Opens logs that are new to this directory, or that could not be opened before.
    Open(Vec<(TopicPartition, TopicName)>, LogOptions),
    /// Marks the logs of removed replicas as deleted. Those that were open are included.
    Delete(BTreeSet<TopicPartition>, Vec<PartitionLog<D>>),
    /// Clears the damage marks in these directories.
    ClearDamageMarks(Vec<String>),
}

/// The result of a [`DiskJob`].
pub enum DiskJobDone<D: Dir> {
    /// The borrowed replica, and the actions that its event has produced.
    Stepped(TopicPartition, Box<Replica<D>>, Vec<Action<D>>),
    /// A result for each partition, or an error if none of the logs may be used.
    Opened(Vec<TopicPartition>, Result<Vec<OpenResult<D>>, LogError>),
    Deleted(Vec<TopicPartition>),
    DamageMarksCleared,
}

impl<D: Dir> DiskJob<D> {
    /// Runs the job. Read the clocks just before the call.
    pub fn run(self, directory: &DirectoryState<D>, clocks: Clocks) -> DiskJobDone<D> {
        match self {
            Self::Step(partition, step) => {
                let (mut replica, event) = *step;
                let _span = error_span!("disk-step", partition = %replica.log().name()).entered();
                let actions = handle_event(&mut replica, event, clocks);
                DiskJobDone::Stepped(partition, Box::new(replica), actions)
            }
            Self::Open(logs, options) => {
                let ids = logs.iter().map(|(id, _)| *id).collect();
                let paths = logs
                    .iter()
                    .map(|(id, name)| (*id, directory.partition_path(name, id)));
                DiskJobDone::Opened(ids, open_hosted(directory, paths, options, || {}))
            }
            Self::Delete(ids, logs) => {
                for log in logs {
                    log.ticket_canceller()();
                    // An idle client may hold a reader for hours, and the space of an open file is not freed (R14).
                    log.reader().close_files();
                }
                if let Err(error) = directory.mark_deleted(&ids) {
                    error!(%error, "could not rename the directory of a removed replica");
                }
                DiskJobDone::Deleted(ids.into_iter().collect())
            }
            Self::ClearDamageMarks(paths) => {
                for path in paths {
                    if let Err(error) = clear_damage_mark(&**directory.dir(), &path) {
                        warn!(path, %error, "could not clear the damage marker, so the replica will be reported \
                             again at the next start");
                    }
                }
                DiskJobDone::DamageMarksCleared
            }
        }
    }
}

fn handle_event<D: Dir>(replica: &mut Replica<D>, event: Event, clocks: Clocks) -> Vec<Action<D>> {
    assert!(
        !matches!(event, Event::Produce(_)),
        "a batch for {} would be appended without checking its transaction",
        replica.id
    );
    let cx = Context {
        now: clocks.now,
        wall: clocks.wall,
        controller_contact: clocks.controller_contact,
        cluster_time: clocks.cluster_time,
        streams: &NoStreams,
        // Only produce requests and `Replica::settle` use the transactions, and neither is handled here.
        transactions: &Default::default(),
        confirmed_image: None,
    };

    let mut actions = Vec::new();
    replica.handle(&cx, event, &mut actions);
    actions
}
