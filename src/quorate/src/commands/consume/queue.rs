//! `quorate consume --queue`: reads as a worker of a queue.
//!
//! Invariant: only records that were written to stdout and flushed are accepted.
//!
//! A record that is received but not printed counts as a failed delivery, so the command avoids receiving such records. Each
//! accept makes room for another record. With `--max`, the command therefore drains its worker before it could receive too
//! many, and continues with a new worker that takes fewer at a time.

use std::io::{self, Write};
use std::time::Duration;

use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_client::{
    Client, ClientError, OutcomeError, PendingOutcome, QueueRecord, QueueStart, Worker,
    WorkerOptions,
};
use quorate_types::ErrorCode;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::client_failure;
use crate::commands::consume::args::{ConsumeArgs, IsolationArg};
use crate::commands::consume::decoder::Decoder;
use crate::commands::consume::format::{Format, PrintedRecord};
use crate::failure::{Failure, Outcome};
use crate::output::{self, counted};
use crate::parse::Start;
use crate::stop::Stop;

/// The maximum number of records that the worker has at a time.
const MAX_RECORDS: u32 = 100;
/// With `--exit-at-end`, the time without records after which the command checks whether any are still waiting.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Stopping takes less than this if the cluster responds. After this time, a notice says what the command is waiting for.
/// The same duration limits the wait for the last write to stdout.
const SHUTDOWN_NOTICE_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn run(
    client: &Client,
    args: &ConsumeArgs,
    queue: &str,
    format: &Format,
    decoder: &mut Decoder,
) -> Outcome {
    let start = check_args(args, queue)?;

    // Check the topics first, because a worker would wait forever for one that does not exist.
    let mut partitions = 0;
    for topic in &args.topics {
        let response = client.topic(topic).await;
        let info =
            response.map_err(|error| client_failure(format!("cannot read {topic}"), &error))?;
        partitions += info.partitions.len();
    }

    let mut stop = Stop::new()?;
    let stopping = CancellationToken::new();
    let mut printer = QueuePrinter {
        client,
        args,
        queue,
        format,
        decoder,
        start,
        partitions,
        stopping: &stopping,
        remaining: args.max.unwrap_or(u64::MAX),
        is_at_end: false,
    };
    let signals = async {
        tokio::select! {
            () = stop.wait() => {}
            () = output::stdout_closed() => {}
        }
        stopping.cancel();

        let notice = async {
            sleep(SHUTDOWN_NOTICE_DELAY).await;
            output::notice(format!(
                "accepting the last records and leaving queue {queue}; press Ctrl-C again to exit \
                 immediately"
            ));
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = stop.wait_again() => {}
            () = notice => {}
        }
    };

    tokio::select! {
        outcome = printer.run() => outcome,
        () = signals => Err(Failure::new(
            format!("queue {queue} may deliver the last records again"),
            "interrupted before the cluster responded",
        )),
    }
}

/// Rejects the flags that a queue cannot follow, and returns where a new queue starts.
fn check_args(args: &ConsumeArgs, queue: &str) -> Result<Option<QueueStart>, Failure> {
    let what = format!("cannot read as a worker of queue {queue}");
    if args.isolation == IsolationArg::Uncommitted {
        let reason = "all workers of a queue have the same isolation level";
        return Err(Failure::usage(what, reason).hint(format!(
            "remove --isolation, and run `quorate group alter {queue} --config \
             share.isolation.level=read_uncommitted`"
        )));
    }

    match args.from {
        None => Ok(None),
        Some(Start::Beginning) => Ok(Some(QueueStart::Earliest)),
        Some(Start::End) => Ok(Some(QueueStart::Latest)),
        Some(Start::At(_) | Start::Time(_)) => {
            let reason = "with --queue, --from must be beginning or end";
            Err(Failure::usage(what, reason).hint(format!(
                "set the queue's position first, with `quorate group reset-offsets {queue}` and \
                 --to-offset or --to-timestamp"
            )))
        }
    }
}

struct QueuePrinter<'a> {
    client: &'a Client,
    args: &'a ConsumeArgs,
    queue: &'a str,
    format: &'a Format,
    decoder: &'a mut Decoder,
    start: Option<QueueStart>,
    /// The number of partitions of all topics.
    partitions: usize,
    /// Canceled by a signal, or when stdout is closed.
    stopping: &'a CancellationToken,
    /// The number of records that may still be printed.
    remaining: u64,
    /// With `--exit-at-end`: whether no record was waiting at the last check, and none has arrived since.
    is_at_end: bool,
}

impl QueuePrinter<'_> {
    async fn run(&mut self) -> Outcome {
        while self.remaining > 0 && !self.is_at_end && !self.stopping.is_cancelled() {
            let max_records = (self.remaining / 4).clamp(1, MAX_RECORDS.into());
            let worker = self.client.worker(WorkerOptions {
                start: self.start,
                max_records: max_records as u32,
                client_id: "quorate consume".to_owned(),
                ..WorkerOptions::new(self.queue, self.args.topics.clone())
            });
            let what = format!("cannot join queue {}", self.queue);
            let mut worker = worker.map_err(|error| Failure::usage(what, error))?;

            let mut answers = FuturesUnordered::new();
            let outcome = self.work(&mut worker, max_records, &mut answers).await;
            let close_result = worker.close().await;
            answers
                .for_each(async |result| report_failure(result))
                .await;

            outcome?;
            let what = format!("queue {} may deliver the last records again", self.queue);
            close_result.map_err(|error| client_failure(what, &error))?;
        }
        Ok(())
    }

    /// Prints and accepts records until the worker is drained.
    async fn work(
        &mut self,
        worker: &mut Worker,
        max_records: u64,
        answers: &mut FuturesUnordered<PendingOutcome>,
    ) -> Outcome {
        let mut is_draining = false;
        loop {
            let checks_end = self.args.exit_at_end && !is_draining && answers.is_empty();
            let records = tokio::select! {
                biased;
                () = self.stopping.cancelled(), if !is_draining => {
                    is_draining = true;
                    worker.drain();
                    continue;
                }
                Some(result) = answers.next() => {
                    report_failure(result);
                    continue;
                }
                records = worker.poll() => records.map_err(|error| self.worker_failure(&error))?,
                result = self.wait_for_end(), if checks_end => {
                    result?;
                    self.is_at_end = true;
                    is_draining = true;
                    worker.drain();
                    continue;
                }
            };
            let Some(mut records) = records else {
                return Ok(());
            };

            while !records.is_empty() {
                // There can be too many only after a failover, which gives the worker room for `max_records` again.
                records.truncate(usize::try_from(self.remaining).unwrap_or(usize::MAX));
                let next_records = self.print(worker, &records).await?;
                self.remaining -= records.len() as u64;
                self.is_at_end = false;

                if self.remaining < max_records || self.stopping.is_cancelled() {
                    is_draining = true;
                    worker.drain();
                }
                answers.push(worker.accept(records.iter().map(|record| record.id)));
                records = next_records;
            }
        }
    }

    /// Prints records, and returns those that have arrived meanwhile. The write runs on a separate thread, so that the worker
    /// can renew its locks and leave its queue even if stdout is blocked.
    async fn print(
        &mut self,
        worker: &mut Worker,
        records: &[QueueRecord],
    ) -> Result<Vec<QueueRecord>, Failure> {
        let mut text = Vec::new();
        for delivery in records {
            let decoded =
                self.decoder
                    .select(&delivery.topic, delivery.partition, &delivery.record);
            let printed = PrintedRecord {
                topic: &delivery.topic,
                partition: delivery.partition.get(),
                record: &delivery.record,
                decoded: &decoded.await?.expect("a queue has no filter"),
                delivery_count: Some(delivery.delivery_count),
            };
            let result = self.format.write(&mut text, &printed);
            result.map_err(Failure::stdout)?;
        }

        let mut write = tokio::task::spawn_blocking(move || {
            let mut out = io::stdout().lock();
            out.write_all(&text).and_then(|()| out.flush())
        });
        let give_up = async {
            self.stopping.cancelled().await;
            sleep(SHUTDOWN_NOTICE_DELAY).await;
        };
        tokio::pin!(give_up);

        let lock_duration = records
            .first()
            .map_or(Duration::MAX, |record| record.lock_duration);
        let mut next_records = Vec::new();
        loop {
            tokio::select! {
                result = &mut write => {
                    let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
                    return result.map(|()| next_records).map_err(Failure::stdout);
                }
                () = &mut give_up => return Err(Failure::ClosedPipe),
                () = sleep(lock_duration / 3) => {}
            }

            // The next poll repeats an error, and a lost lock is reported when its accept fails.
            if let Some(Ok(Some(records))) = worker.poll().now_or_never() {
                next_records.extend(records);
            }
            worker.renew(records.iter().chain(&next_records).map(|record| record.id));
        }
    }

    /// Waits until no record in any partition waits for a worker.
    async fn wait_for_end(&self) -> Outcome {
        loop {
            sleep(END_CHECK_INTERVAL).await;
            let description = match self.client.describe_group(self.queue).await {
                Ok(description) => description,
                Err(error) if error.code().is_some_and(ErrorCode::is_access_refused) => {
                    return Err(self.worker_failure(&error));
                }
                // The worker may not have joined yet, and it reports outages itself.
                Err(_) => continue,
            };

            let offsets = description.offsets.iter();
            let statuses: Vec<_> = offsets
                .filter(|offset| self.args.topics.contains(&offset.topic))
                .filter_map(|offset| offset.queue.as_ref())
                .collect();
            if statuses.len() >= self.partitions
                && statuses.iter().all(|status| status.waiting == 0)
            {
                return Ok(());
            }
        }
    }

    fn worker_failure(&self, error: &ClientError) -> Failure {
        let what = format!("cannot read as a worker of queue {}", self.queue);
        let failure = client_failure(what, error);
        match error.code() {
            Some(ErrorCode::InconsistentGroupProtocol) => failure.hint(
                "choose another name for the queue, or use --group to read as one of the group's \
                 consumers",
            ),
            _ => failure,
        }
    }
}

fn report_failure(result: Result<(), OutcomeError>) {
    if let Err(error) = result {
        let records = counted(error.ids.len() as u64, "printed record", "printed records");
        output::notice(format!("{records} may be delivered again: {error}"));
    }
}
