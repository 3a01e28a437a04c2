//! `quorate consume --group`: reads as a member of a consumer group.
//!
//! Invariant: only records that were written to stdout and flushed are committed. The group consumer commits whatever
//! earlier polls returned, so its position must be moved back after a failed write.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use quorate_client::{
    Client, ClientError, ConsumerOptions, ConsumerRecords, GroupConsumer, GroupEvent, GroupOptions,
    StartPosition, TopicPartition, TopicPartitionOffset,
};
use quorate_proto::v1;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::Offset;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::client::client_failure;
use crate::commands::consume::args::ConsumeArgs;
use crate::commands::consume::decoder::Decoder;
use crate::commands::consume::format::Format;
use crate::commands::reading::{find_offset, report_move, skip_corrupt_records};
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::parse::Start;
use crate::stop::Stop;

/// The interval at which a member without partitions checks whether it will get any.
const ASSIGNMENT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Leaving a group takes less than this if the cluster responds. After this time, a notice says what the command is
/// waiting for. The same duration limits the wait for the last write to stdout.
const SHUTDOWN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The member's progress toward `--max` and `--exit-at-end`.
struct Progress {
    /// The number of records that may still be printed.
    remaining_records: u64,
    /// With `--exit-at-end`: the end offset of each partition that has not been read to its end.
    ends: Option<BTreeMap<TopicPartition, Offset>>,
    /// Whether the member has received its assignment.
    assigned: bool,
    /// The start of the records that are being decoded, which may wait for the registry.
    decoding: Option<(TopicPartition, Offset)>,
    /// The write to stdout that is in progress.
    writing: Option<OutputWrite>,
}

/// Records of one partition that are being written to stdout.
struct OutputWrite {
    partition: TopicPartition,
    first: Offset,
    /// The first record that was fetched but is not written, because `--max` or the end offset was reached.
    first_unwritten: Option<Offset>,
    task: JoinHandle<io::Result<()>>,
}

impl OutputWrite {
    /// Starts the write on a separate thread, so that the member can leave its group even if stdout is blocked.
    fn begin(
        partition: TopicPartition,
        batch: &ConsumerRecords,
        record_count: usize,
        text: Vec<u8>,
    ) -> Option<Self> {
        let offset = |index: usize| batch.records.get(index).map(|record| record.offset);
        let first = offset(0)?;
        let first_unwritten = offset(record_count);

        let task = tokio::task::spawn_blocking(move || {
            let mut out = io::stdout().lock();
            out.write_all(&text).and_then(|()| out.flush())
        });
        Some(Self {
            partition,
            first,
            first_unwritten,
            task,
        })
    }

    /// Moves the member back to the first record that was not written, so that it is not committed.
    fn rewind(&self, member: &mut GroupConsumer, is_written: bool) -> Result<(), ClientError> {
        let from = if is_written {
            self.first_unwritten
        } else {
            Some(self.first)
        };
        from.map_or(Ok(()), |offset| member.seek(&self.partition, offset))
    }
}

impl Progress {
    fn is_over(&self) -> bool {
        let at_end = self.ends.as_ref().is_some_and(BTreeMap::is_empty);
        self.remaining_records == 0 || (at_end && self.assigned)
    }

    fn forget(&mut self, partitions: &[TopicPartition]) {
        if let Some(ends) = &mut self.ends {
            partitions.iter().for_each(|partition| {
                ends.remove(partition);
            });
        }
    }

    /// Records that the partition has been read up to `next`. Returns whether `--exit-at-end` has finished with it.
    fn advance(&mut self, partition: &TopicPartition, next: Offset) -> bool {
        let Some(ends) = &mut self.ends else {
            return false;
        };
        if ends.get(partition).is_some_and(|end| next >= *end) {
            ends.remove(partition);
        }
        !ends.contains_key(partition)
    }
}

pub(crate) async fn run(
    client: &Client,
    args: &ConsumeArgs,
    group: &str,
    format: &Format,
    decoder: &mut Decoder,
) -> Outcome {
    if !args.partition.is_empty() {
        let what = format!("cannot read as a member of group {group}");
        let reason = "--partition cannot be combined with --group, because the group assigns partitions \
             to its members";
        return Err(Failure::usage(what, reason).hint("remove either --partition or --group"));
    }

    // Check the topics first, because a member would wait forever for one that does not exist.
    for topic in &args.topics {
        let response = client.topic(topic).await;
        response.map_err(|error| client_failure(format!("cannot read {topic}"), &error))?;
    }

    let mut progress = Progress {
        remaining_records: args.max.unwrap_or(u64::MAX),
        ends: args.exit_at_end.then(BTreeMap::new),
        assigned: false,
        decoding: None,
        writing: None,
    };
    if progress.is_over() {
        return Ok(());
    }

    let mut member = join(client, args, group)?;
    let mut stop = Stop::new()?;
    let outcome = tokio::select! {
        outcome = read(client, args, format, decoder, &mut member, &mut progress) => outcome,
        () = stop.wait() => Ok(()),
        () = output::stdout_closed() => Ok(()),
    };

    // Stdout may be blocked, so wait only briefly for the last write. Rewinding fails if the member has lost the
    // partition, but then its offset is not committed either.
    if let Some((partition, first)) = &progress.decoding {
        let _ = member.seek(partition, *first);
    }
    if let Some(mut writing) = progress.writing.take() {
        let result = timeout(SHUTDOWN_NOTICE_DELAY, &mut writing.task).await;
        let is_written = matches!(result, Ok(Ok(Ok(()))));
        let _ = writing.rewind(&mut member, is_written);
    }

    let notice = async {
        sleep(SHUTDOWN_NOTICE_DELAY).await;
        output::notice(format!(
            "committing offsets and leaving group {group}; press Ctrl-C again to exit immediately"
        ));
        std::future::pending().await
    };
    // A second signal ends the wait.
    let what = format!("the last offsets of group {group} may not have been committed");
    let close_result = tokio::select! {
        close_result = member.close() => close_result,
        () = stop.wait_again() => {
            return Err(Failure::new(what, "interrupted before the group's coordinator responded"));
        }
        () = notice => Ok(()),
    };
    outcome.and(close_result.map_err(|error| client_failure(what, &error)))
}

fn join(client: &Client, args: &ConsumeArgs, group: &str) -> Result<GroupConsumer, Failure> {
    let member = client.group(GroupOptions {
        start: match args.start() {
            Start::Beginning => StartPosition::Earliest,
            Start::End => StartPosition::Latest,
            Start::At(offset) => StartPosition::Offset(offset),
            Start::Time(time) => StartPosition::Timestamp(time),
        },
        client_id: "quorate consume".to_owned(),
        fetch: ConsumerOptions {
            skip_corrupt: args.skip_corrupt,
            ..ConsumerOptions::default()
        },
        ..GroupOptions::new(group, args.topics.clone())
    });
    let what = format!("cannot join group {group}");
    member.map_err(|error| Failure::usage(what, error))
}

/// Reads until `--max` or `--exit-at-end` is satisfied. The future may be dropped at any await point, because
/// `progress` keeps the write that is in progress.
async fn read(
    client: &Client,
    args: &ConsumeArgs,
    format: &Format,
    decoder: &mut Decoder,
    member: &mut GroupConsumer,
    progress: &mut Progress,
) -> Outcome {
    let mut check = interval(ASSIGNMENT_CHECK_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !progress.is_over() {
        let awaits_assignment = progress.ends.is_some() && !progress.assigned && member.is_member();
        let event = tokio::select! {
            event = member.poll() => event,
            _ = check.tick(), if awaits_assignment => {
                if has_no_partitions(client, &args.group, &member.member_id()).await {
                    output::notice(
                        "this member has no partitions, because all of them are assigned to \
                         other members",
                    );
                    return Ok(());
                }
                continue;
            }
        };

        match event {
            Ok(GroupEvent::Records(batch)) => {
                write(format, decoder, member, &batch, progress).await?
            }
            Ok(GroupEvent::Assigned(positions)) => {
                record_end_offsets(client, member, progress, positions).await?
            }
            Ok(GroupEvent::Revoked(partitions)) => progress.forget(&partitions),
            Ok(GroupEvent::Lost(lost_partitions)) => {
                progress.forget(&lost_partitions);
                progress.assigned = !member.assignment().is_empty();
                let partitions =
                    output::counted(lost_partitions.len() as u64, "partition", "partitions");
                let next = if progress.assigned {
                    "continuing with the remaining partitions"
                } else {
                    "waiting for a new assignment"
                };
                output::notice(format!(
                    "lost {partitions}, because the group's coordinator was unreachable or this \
                     member stopped reading for too long; {next}"
                ));
            }
            Ok(GroupEvent::Moved {
                partition,
                from,
                next,
            }) => {
                report_move(&partition, from, next);
                if progress.advance(&partition, next) {
                    pause(member, &partition)?;
                }
            }
            Ok(_) => {}
            Err(error) => {
                let (partition, next) = skip_corrupt_records(error, args.skip_corrupt)?;
                if progress.advance(&partition, next) {
                    pause(member, &partition)?;
                }
            }
        }
    }
    Ok(())
}

/// Whether the group is stable and this member has no partitions.
async fn has_no_partitions(client: &Client, group: &Option<String>, member: &str) -> bool {
    let Ok(description) = client
        .describe_group(group.as_deref().unwrap_or_default())
        .await
    else {
        return false;
    };

    let state = description.group.map(|group| group.state());
    let own_description = description
        .members
        .iter()
        .find(|other| other.member_id == member);
    let has_none = own_description.is_some_and(|member| {
        member
            .partitions
            .iter()
            .all(|topic| topic.partitions.is_empty())
    });
    state == Some(v1::GroupState::Stable) && has_none
}

/// Stops fetching from a partition that has been read to its end, without giving up its assignment.
fn pause(member: &mut GroupConsumer, partition: &TopicPartition) -> Outcome {
    let result = member.pause(partition);
    result.map_err(|error| Failure::new("cannot continue reading", error))
}

/// With `--exit-at-end`, looks up the end offsets of newly assigned partitions.
async fn record_end_offsets(
    client: &Client,
    member: &mut GroupConsumer,
    progress: &mut Progress,
    positions: Vec<TopicPartitionOffset>,
) -> Outcome {
    let Some(ends) = &mut progress.ends else {
        return Ok(());
    };
    for start in positions {
        let latest = Position::Latest(Latest {});
        let response = find_offset(client, &start.topic, start.partition, latest).await;
        let what = || format!("cannot read {}-{}", start.topic, start.partition);
        let end = response.map_err(|error| client_failure(what(), &error))?;
        let end = end.unwrap_or_default();
        // Pause only if the start equals the end. The consumer resets a start beyond the end to an offset in the log.
        if start.offset == end {
            pause(member, &start.topic_partition())?;
        } else {
            ends.insert(start.topic_partition(), end);
        }
    }
    progress.assigned = true;
    Ok(())
}

async fn write(
    format: &Format,
    decoder: &mut Decoder,
    member: &mut GroupConsumer,
    batch: &ConsumerRecords,
    progress: &mut Progress,
) -> Outcome {
    let partition = TopicPartition::new(batch.topic.clone(), batch.partition);
    let ends = progress.ends.as_ref();
    let until = ends.and_then(|ends| ends.get(&partition).copied());

    let first = batch.records.first();
    progress.decoding = first.map(|record| (partition.clone(), record.offset));
    let mut text = Vec::new();
    let remaining = &mut progress.remaining_records;
    let record_count = format
        .write_all(&mut text, decoder, batch, until, remaining)
        .await?;
    progress.decoding = None;

    progress.writing = OutputWrite::begin(partition.clone(), batch, record_count, text);
    let mut outcome = Ok(());
    if let Some(writing) = &mut progress.writing {
        let task_result = (&mut writing.task).await.map_err(io::Error::other);
        let write_result = task_result.and_then(|write_result| write_result);
        let rewind_result = writing.rewind(member, write_result.is_ok());
        rewind_result.map_err(|error| Failure::new("cannot continue reading", error))?;
        outcome = write_result.map_err(Failure::stdout);
    }
    progress.writing = None;

    if progress.advance(&partition, batch.next) {
        pause(member, &partition)?;
    }
    outcome
}
