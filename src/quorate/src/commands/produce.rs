//! `quorate produce`: sends the records that it reads, and reports how many were acknowledged. After a signal, it stops
//! reading and waits a few seconds for the outstanding acknowledgments.

pub(crate) mod args;
mod conditional;
pub(crate) mod encoder;
pub(crate) mod input;
pub(crate) mod json_record;
pub(crate) mod record_input;
mod tally;

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use quorate_client::{Client, ClientError, Delivery, Producer, ProducerOptions};
use quorate_record::RecordHeader;
use quorate_types::PartitionId;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::client_with_notices;
use crate::commands::produce::args::{InputFormat, ProduceArgs};
use crate::commands::produce::encoder::Encoder;
use crate::commands::produce::input::{
    common_headers, record_name, set_delivery_time, too_large, write_failure,
};
use crate::commands::produce::json_record::{InputRecord, ToRecord};
use crate::commands::produce::record_input::InputError;
use crate::commands::produce::tally::Tally;
use crate::commands::transaction;
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;
use crate::output::{self, with_commas};
use crate::stop::Stop;

/// The maximum time to wait for acknowledgments after a signal.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after a signal at which a notice says what the command is waiting for.
const SHUTDOWN_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The size of the producer's buffer, which fits the largest record that a topic can accept.
const BUFFER_BYTES: usize = 65 << 20;
/// The input is read in blocks of lines. This is the maximum number of blocks whose deliveries are still awaited.
const MAX_PENDING_BLOCKS: usize = 1_024;

/// A record that was sent, or why it could not be.
type SendResult = Result<Delivery, ClientError>;

/// The two stages of a shutdown after a signal.
#[derive(Clone, Default)]
struct Shutdown {
    /// Canceled when the command stops reading input.
    reading: CancellationToken,
    /// Canceled when the command stops waiting for acknowledgments.
    waiting: CancellationToken,
}

impl Shutdown {
    async fn on_signals(self, mut stop: Stop, bar: ProgressBar) {
        stop.wait().await;
        self.reading.cancel();

        let grace_period = async {
            sleep(SHUTDOWN_NOTICE_DELAY).await;
            let remaining = (SHUTDOWN_TIMEOUT - SHUTDOWN_NOTICE_DELAY).as_secs();
            bar.suspend(|| {
                output::notice(format!(
                    "waiting up to {remaining} s for acknowledgments; press Ctrl-C again to exit \
                     immediately"
                ));
            });
            sleep(SHUTDOWN_TIMEOUT - SHUTDOWN_NOTICE_DELAY).await;
        };
        tokio::select! {
            () = grace_period => {}
            () = stop.wait_again() => {}
        }

        self.waiting.cancel();
    }
}

/// Counts deliveries in the order in which the records were sent. Because the final report may be hours away, it also
/// reports failures immediately through `on_failure`, but only the first of several consecutive failures.
async fn count_deliveries(
    mut deliveries: mpsc::Receiver<Vec<SendResult>>,
    shutdown: Shutdown,
    bar: ProgressBar,
    on_failure: impl Fn(u64, &ClientError),
) -> Tally {
    let mut tally = Tally::default();
    let mut has_reported = false;
    while let Some(block) = deliveries.recv().await {
        for delivery in block {
            let result = match delivery {
                Ok(delivery) => tokio::select! {
                    biased;
                    result = delivery.wait() => Some(result),
                    () = shutdown.waiting.cancelled() => {
                        tally.may_be_written |= delivery.was_sent();
                        None
                    }
                },
                Err(error) => Some(Err(error)),
            };

            match &result {
                Some(Err(error)) if !has_reported && !deliveries.is_closed() => {
                    has_reported = true;
                    on_failure(tally.sent() + 1, error);
                }
                Some(Ok(_)) => has_reported = false,
                _ => {}
            }
            tally.count(result);
        }
        bar.set_position(tally.acknowledged);
    }
    tally
}

/// Sends the records of the input.
struct RecordSender<'a> {
    args: &'a ProduceArgs,
    producer: &'a Producer,
    /// Headers that every record gets.
    headers: Vec<RecordHeader>,
    shutdown: &'a Shutdown,
}

impl RecordSender<'_> {
    /// Sends records until the input ends, a signal arrives or a record cannot be sent. Records that are too large for
    /// any topic are counted as failed and skipped. Returns whether the end of the input was reached.
    async fn run(
        &self,
        mut encoder: Encoder<'_>,
        delivery_sender: mpsc::Sender<Vec<SendResult>>,
    ) -> Result<bool, Failure> {
        let what = format!("cannot produce to {}", self.args.topic);
        let mut blocks = record_input::read(self.args)?;
        let mut number = 0_u64;
        loop {
            let block = match self
                .shutdown
                .reading
                .run_until_cancelled(blocks.recv())
                .await
            {
                Some(Some(block)) => block.map_err(|error| Failure::new(&what, error))?,
                Some(None) => return Ok(true),
                None => return Ok(false),
            };

            let mut deliveries = Vec::with_capacity(block.len());
            let mut outcome = Ok(());
            for line in block {
                number += 1;
                match encoder.record(line).await {
                    Ok(record) => match self.send(record).await {
                        Some(Ok(delivery)) => deliveries.push(Ok(delivery)),
                        Some(Err(error)) => outcome = Err(write_failure(self.args, &what, &error)),
                        None => break,
                    },
                    Err(InputError::TooLarge) => deliveries.push(Err(too_large())),
                    Err(InputError::Malformed(reason)) => {
                        let reason = format!("{}: {reason}", record_name(self.args, number));
                        outcome = Err(Failure::new(&what, reason));
                    }
                }
                if outcome.is_err() {
                    break;
                }
            }

            // This cannot fail, because the receiver lives until this sender is dropped.
            let _ = delivery_sender.send(deliveries).await;
            outcome?;
        }
    }

    /// Sends one record. Returns `None` if a signal arrived while the producer's buffer was full.
    async fn send(&self, mut record: InputRecord) -> Option<Result<Delivery, ClientError>> {
        record.headers.extend_from_slice(&self.headers);
        set_delivery_time(self.args, &mut record.headers);
        let partition = self.args.partition.map(PartitionId::new);
        let send = self
            .producer
            .send(&self.args.topic, record.to_record(partition));
        tokio::select! {
            biased;
            result = send => Some(result),
            () = self.shutdown.reading.cancelled() => None,
        }
    }
}

pub(crate) async fn run(global: &Global, args: ProduceArgs) -> Outcome {
    let what = format!("cannot produce to {}", args.topic);
    if args.input_format == InputFormat::Json
        && (args.key_separator.is_some() || args.null_marker.is_some())
    {
        let reason = "--key-separator and --null-marker apply only to text input, because a JSON record \
             has separate key and value fields";
        return Err(
            Failure::usage(what, reason).hint("remove either these flags or --input-format json")
        );
    }

    if args.key_schema.is_some()
        && args.input_format == InputFormat::Text
        && args.key_separator.is_none()
    {
        let reason = "--key-schema has no effect, because the records have no keys";
        return Err(Failure::usage(what, reason).hint("add --key-separator or --input-format json"));
    }

    // Hide the progress line if the user types records in the terminal, because it would erase them.
    let bar = if record_input::is_interactive(&args) {
        ProgressBar::hidden()
    } else {
        output::records_so_far()
    };
    bar.enable_steady_tick(Duration::from_millis(100));
    let notice_bar = bar.clone();
    let print_notice = move |line: &str| notice_bar.suspend(|| output::notice(line));
    let client = client_with_notices(global, print_notice)?;

    let mut stop = Stop::new()?;
    let prepare = async {
        let topic = client.topic(&args.topic).await;
        let topic = topic.map_err(|error| write_failure(&args, &what, &error))?;
        Ok((topic, Encoder::new(&client, &args).await?))
    };
    let (topic, encoder) = tokio::select! {
        result = prepare => result?,
        () = stop.wait() => {
            let reason = "interrupted before the cluster responded; nothing was written";
            return Err(Failure::new(&what, reason));
        }
    };

    if record_input::is_interactive(&args) {
        output::notice("type one record per line, and press Ctrl-D to finish");
    }
    if let Some(expected) = args.expect_offset {
        bar.finish_and_clear();
        return conditional::run(global, &client, &args, encoder, &topic, expected, stop).await;
    }
    if let Some(id) = args.transaction.clone() {
        bar.finish_and_clear();
        let id = id.unwrap_or_else(|| format!("quorate-produce-{:016x}", rand::random::<u64>()));
        return transaction::produce(global, &client, &args, encoder, &id, stop).await;
    }

    let producer = client.producer(ProducerOptions {
        acks: args.acks.into(),
        compression: args.compression.into(),
        delivery_timeout: args.timeout,
        buffer_bytes: BUFFER_BYTES,
        ..ProducerOptions::default()
    });
    let shutdown = Shutdown::default();
    tokio::spawn(shutdown.clone().on_signals(stop, bar.clone()));
    let sender = RecordSender {
        args: &args,
        producer: &producer,
        headers: common_headers(&args),
        shutdown: &shutdown,
    };

    let start = Instant::now();
    let (delivery_sender, deliveries) = mpsc::channel(MAX_PENDING_BLOCKS);
    let notice_bar = bar.clone();
    let notice_args = args.clone();
    let on_failure = move |number, error: &ClientError| {
        let name = record_name(&notice_args, number);
        notice_bar.suspend(|| output::notice(format!("{name} was not acknowledged: {error}")));
    };
    let counter = tokio::spawn(count_deliveries(
        deliveries,
        shutdown.clone(),
        bar.clone(),
        on_failure,
    ));

    let input_result = sender.run(encoder, delivery_sender).await;
    shutdown.waiting.run_until_cancelled(producer.flush()).await;
    let tally = counter.await.map_err(|error| Failure::new(&what, error))?;
    bar.finish_and_clear();
    let report_result = tally.report(global, &args, start.elapsed());
    check_complete(&client, &args, &tally, input_result?)?;
    report_result
}

/// Fails unless the whole input was read and acknowledged.
fn check_complete(
    client: &Client,
    args: &ProduceArgs,
    tally: &Tally,
    input_ended: bool,
) -> Outcome {
    if let Some((number, error)) = &tally.first_error {
        let name = record_name(args, *number);
        let what = match tally.failed {
            1 => format!("{name} was not acknowledged"),
            count => {
                let count = with_commas(count);
                format!("{count} records were not acknowledged, starting with {name}")
            }
        };
        return Err(write_failure(args, what, error));
    }

    if tally.undecided > 0 {
        let records = output::counted(tally.undecided, "record was", "records were");
        let reason = client.wait_reason();
        let reason =
            reason.unwrap_or_else(|| "interrupted before the cluster responded".to_owned());
        if !tally.may_be_written {
            return Err(Failure::new(format!("{records} not written"), reason));
        }
        let failure = Failure::new(format!("{records} not acknowledged"), reason);
        return Err(failure.hint(
            "check the topic before you retry, because these records may have been written",
        ));
    }

    // A user who types the input can see which lines were read.
    if !input_ended && !record_input::is_interactive(args) {
        let what = "only part of the input was written";
        let reason = format!("interrupted after line {}", tally.sent());
        return Err(Failure::new(what, reason));
    }
    Ok(())
}
