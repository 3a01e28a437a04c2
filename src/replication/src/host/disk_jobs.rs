//! The work that changes logs and syncs files, and therefore runs outside the replica loop (S1).

#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use std::collections::BTreeSet;

use quorate_log::{
    Dir, DirectoryState, LogError, LogOptions, PartitionLog, RecoveryReport, clear_damage_mark,
};
use quorate_types::{TopicName, TopicPartition};
use tracing::{error, error_span, warn};

use crate::events::{Action, Clocks, Context, Event, NoStreams};
use crate::replica::Replica;

pub(super) type OpenResult<D> = Result<(PartitionLog<D>, RecoveryReport), LogError>;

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
                DiskJobDone::Opened(ids, open_new(directory, &logs, options))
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

/// Opens logs, and durably adds them to the list of hosted logs before their replicas lead or follow. If a log's
/// directory disappears later, the next start then knows that records were lost, and does not mistake the replica for a
/// new one (R9).
fn open_new<D: Dir>(
    directory: &DirectoryState<D>,
    partitions: &[(TopicPartition, TopicName)],
    options: LogOptions,
) -> Result<Vec<OpenResult<D>>, LogError> {
    let paths = partitions.iter().map(|(id, name)| {
        (
            directory.partition_path(name, id),
            directory.recovery_context(id),
        )
    });
    let logs = PartitionLog::open_all(directory.dir(), paths.collect(), options, || {});
    assert_eq!(
        logs.len(),
        partitions.len(),
        "every new log must have a result"
    );

    let open_logs = partitions.iter().zip(&logs).filter(|(_, log)| log.is_ok());
    directory.note_hosted(open_logs.map(|((id, _), _)| *id))?;
    Ok(logs)
}
