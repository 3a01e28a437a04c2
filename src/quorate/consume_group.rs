//! `quorate consume --group`: reads as a member of a consumer group.
//!
//! Invariant: only records that were written to stdout and flushed are committed. The member commits what
//! earlier polls returned, so a failed write moves its position back.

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
use crate::consume_args::ConsumeArgs;
use crate::failure::{Failure, Outcome};
use crate::format::Format;
use crate::output;
use crate::parse::Start;
use crate::reading::{find_offset, report_move, skip_corrupt_records};
use crate::stop::Stop;

/// How often a member without partitions checks whether it will get any.
const CHECK: Duration = Duration::from_secs(1);
/// Leaving a group takes less than this if the cluster answers. After it, a notice says what the command
/// waits for.
const NOTICE: Duration = Duration::from_secs(1);

/// What remains to be read.
struct Progress {
    records: u64,
    /// With `--exit-at-end`: the partitions that are not read to their end, and that end.
    ends: Option<BTreeMap<TopicPartition, Offset>>,
    /// Whether the member has got its partitions.
    assigned: bool,
    /// The write to stdout that is under way.
    writing: Option<OutputWrite>,
}

/// Records of one partition that are being written to stdout.
struct OutputWrite {
    partition: TopicPartition,
    first: Offset,
    /// The first record that was read but is not written, since `--max` or the end was reached.
    rest: Option<Offset>,
    done: JoinHandle<io::Result<()>>,
}

impl OutputWrite {
    /// Writes in a thread of its own, so that the member can leave its group although nobody reads stdout.
    fn begin(
        partition: TopicPartition,
        read: &ConsumerRecords,
        printed: usize,
        text: Vec<u8>,
    ) -> Option<Self> {
        let offset = |place: usize| read.records.get(place).map(|record| record.offset);
        let (first, rest) = (offset(0)?, offset(printed));
        let done = tokio::task::spawn_blocking(move || {
            let mut out = io::stdout().lock();
            out.write_all(&text).and_then(|()| out.flush())
        });
        Some(Self {
            partition,
            first,
            rest,
            done,
        })
    }

    /// Moves the member back to the first record that was not written, so that it is not committed.
    fn rewind(&self, member: &mut GroupConsumer, written: bool) -> Result<(), ClientError> {
        let from = if written { self.rest } else { Some(self.first) };
        from.map_or(Ok(()), |offset| member.seek(&self.partition, offset))
    }
}

impl Progress {
    fn is_over(&self) -> bool {
        let at_end = self.ends.as_ref().is_some_and(BTreeMap::is_empty);
        self.records == 0 || (at_end && self.assigned)
    }

    fn forget(&mut self, partitions: &[TopicPartition]) {
        if let Some(ends) = &mut self.ends {
            partitions.iter().for_each(|partition| {
                ends.remove(partition);
            });
        }
    }

    /// The partition is read up to `next`. Returns whether `--exit-at-end` is done with it.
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
) -> Outcome {
    if !args.partition.is_empty() {
        let what = format!("cannot read as a member of group {group}");
        let why = "--partition cannot be combined with --group, because the group assigns partitions \
             to its members";
        return Err(Failure::usage(what, why).hint("remove either --partition or --group"));
    }
    // A member would wait for a topic that does not exist.
    for topic in &args.topics {
        let known = client.topic(topic).await;
        known.map_err(|error| client_failure(format!("cannot read {topic}"), &error))?;
    }
    let mut progress = Progress {
        records: args.max.unwrap_or(u64::MAX),
        ends: args.exit_at_end.then(BTreeMap::new),
        assigned: false,
        writing: None,
    };
    if progress.is_over() {
        return Ok(());
    }
    let mut member = join(client, args, group)?;
    let mut stop = Stop::new()?;
    let read = tokio::select! {
        read = read(client, args, format, &mut member, &mut progress) => read,
        () = stop.wait() => Ok(()),
        () = output::stdout_closed() => Ok(()),
    };
    // Nobody may be reading stdout any more. A partition that the member has lost cannot be moved back, and
    // is not committed either.
    if let Some(mut writing) = progress.writing.take() {
        let written = timeout(NOTICE, &mut writing.done).await;
        let _lost = writing.rewind(&mut member, matches!(written, Ok(Ok(Ok(())))));
    }
    let notice = async {
        sleep(NOTICE).await;
        output::notice(format!(
            "committing offsets and leaving group {group}; press Ctrl-C again to exit immediately"
        ));
        std::future::pending().await
    };
    // A second signal ends the wait.
    let what = format!("the last offsets of group {group} may not have been committed");
    let closed = tokio::select! {
        closed = member.close() => closed,
        () = stop.wait_again() => {
            return Err(Failure::new(what, "interrupted before the group's coordinator responded"));
        }
        () = notice => Ok(()),
    };
    read.and(closed.map_err(|error| client_failure(what, &error)))
}

fn join(client: &Client, args: &ConsumeArgs, group: &str) -> Result<GroupConsumer, Failure> {
    let joined = client.group(GroupOptions {
        start: match args.from {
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
    joined.map_err(|error| Failure::usage(what, error))
}

/// Reads until nothing remains. May be dropped while it waits: `progress` keeps the write under way.
async fn read(
    client: &Client,
    args: &ConsumeArgs,
    format: &Format,
    member: &mut GroupConsumer,
    progress: &mut Progress,
) -> Outcome {
    let mut check = interval(CHECK);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !progress.is_over() {
        let waits = progress.ends.is_some() && !progress.assigned && member.is_member();
        let event = tokio::select! {
            event = member.poll() => event,
            _ = check.tick(), if waits => {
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
            Ok(GroupEvent::Records(read)) => write(format, member, &read, progress).await?,
            Ok(GroupEvent::Assigned(assigned)) => {
                note_ends(client, member, progress, assigned).await?
            }
            Ok(GroupEvent::Revoked(revoked)) => progress.forget(&revoked),
            Ok(GroupEvent::Lost(lost)) => {
                progress.forget(&lost);
                progress.assigned = !member.assignment().is_empty();
                let partitions = output::counted(lost.len() as u64, "partition", "partitions");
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
    let Ok(described) = client
        .describe_group(group.as_deref().unwrap_or_default())
        .await
    else {
        return false;
    };
    let state = described.group.map(|group| group.state());
    let mine = described.members.iter().find(|me| me.member_id == member);
    let none = mine.is_some_and(|me| {
        me.partitions
            .iter()
            .all(|topic| topic.partitions.is_empty())
    });
    state == Some(v1::GroupState::Stable) && none
}

/// Keeps the partition, but reads no records after its end.
fn pause(member: &mut GroupConsumer, partition: &TopicPartition) -> Outcome {
    let paused = member.pause(partition);
    paused.map_err(|error| Failure::new("cannot continue reading", error))
}

async fn note_ends(
    client: &Client,
    member: &mut GroupConsumer,
    progress: &mut Progress,
    assigned: Vec<TopicPartitionOffset>,
) -> Outcome {
    let Some(ends) = &mut progress.ends else {
        return Ok(());
    };
    for start in assigned {
        let latest = Position::Latest(Latest {});
        let answer = find_offset(client, &start.topic, start.partition, latest).await;
        let what = || format!("cannot read {}-{}", start.topic, start.partition);
        let found = answer.map_err(|error| client_failure(what(), &error))?;
        let end = found.unwrap_or_default();
        // A member that begins beyond the end is moved into the log.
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
    member: &mut GroupConsumer,
    read: &ConsumerRecords,
    progress: &mut Progress,
) -> Outcome {
    let partition = TopicPartition::new(read.topic.clone(), read.partition);
    let ends = progress.ends.as_ref();
    let until = ends.and_then(|known| known.get(&partition).copied());
    let mut text = Vec::new();
    let result = format.write_all(&mut text, read, until, &mut progress.records);
    let printed = result.map_err(Failure::stdout)?;
    progress.writing = OutputWrite::begin(partition.clone(), read, printed, text);
    let mut outcome = Ok(());
    if let Some(writing) = &mut progress.writing {
        let done = (&mut writing.done).await.map_err(io::Error::other);
        let written = done.and_then(|written| written);
        let back = writing.rewind(member, written.is_ok());
        back.map_err(|error| Failure::new("cannot continue reading", error))?;
        outcome = written.map_err(Failure::stdout);
    }
    progress.writing = None;
    if progress.advance(&partition, read.next) {
        pause(member, &partition)?;
    }
    outcome
}
