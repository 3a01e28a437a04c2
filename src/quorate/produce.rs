//! `quorate produce`: sends the records that it reads, and reports how many were acknowledged. After a
//! signal it reads no more, and waits a few seconds for the acknowledgements of what it has sent.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use quorate_client::{Client, ClientError, Delivery, Producer, ProducerOptions};
use quorate_record::RecordHeader;
use quorate_types::PartitionId;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client::client_with_notices;
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;
use crate::json_record::InputRecord;
use crate::output::{self, grouped};
use crate::produce_args::{InputFormat, ProduceArgs};
use crate::produce_input::{common_headers, record_name, too_large, write_failure};
use crate::record_input::{self, InputError};
use crate::stop::Stop;
use crate::tally::Tally;
use crate::transaction;

/// How long to wait for acknowledgements after a signal, and after which part of that to say so.
const FINISH: Duration = Duration::from_secs(5);
const NOTICE: Duration = Duration::from_secs(1);
/// Bytes that the producer may buffer: enough for the largest record that a topic can accept.
const BUFFER: usize = 65 << 20;
/// Blocks of records whose deliveries may wait to be counted.
const UNCOUNTED: usize = 1_024;

/// A record that was sent, or why it could not be.
type SendResult = Result<Delivery, ClientError>;

/// The two stages of an early end.
#[derive(Clone, Default)]
struct Shutdown {
    /// Cancelled when no more input is read.
    reading: CancellationToken,
    /// Cancelled when no more acknowledgements are waited for.
    waiting: CancellationToken,
}

impl Shutdown {
    async fn on_signals(self, mut stop: Stop, bar: ProgressBar) {
        stop.wait().await;
        self.reading.cancel();
        let late = async {
            sleep(NOTICE).await;
            let rest = (FINISH - NOTICE).as_secs();
            bar.suspend(|| {
                output::notice(format!(
                    "waiting up to {rest} s for acknowledgments; press Ctrl-C again to exit \
                     immediately"
                ));
            });
            sleep(FINISH - NOTICE).await;
        };
        tokio::select! {
            () = late => {}
            () = stop.wait_again() => {}
        }
        self.waiting.cancel();
    }
}

/// Counts deliveries, in the order in which the records were sent. The final report may be hours away, so
/// it reports a failure at once with `on_failure`: the first one, and the first after each success.
async fn count_deliveries(
    mut deliveries: mpsc::Receiver<Vec<SendResult>>,
    end: Shutdown,
    bar: ProgressBar,
    on_failure: impl Fn(u64, &ClientError),
) -> Tally {
    let mut tally = Tally::default();
    let mut reported = false;
    while let Some(block) = deliveries.recv().await {
        for delivery in block {
            let result = match delivery {
                Ok(sent) => tokio::select! {
                    biased;
                    result = sent.wait() => Some(result),
                    () = end.waiting.cancelled() => {
                        tally.may_be_written |= sent.was_sent();
                        None
                    }
                },
                Err(error) => Some(Err(error)),
            };
            match &result {
                Some(Err(error)) if !reported && !deliveries.is_closed() => {
                    reported = true;
                    on_failure(tally.sent() + 1, error);
                }
                Some(Ok(_)) => reported = false,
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
    end: &'a Shutdown,
}

impl RecordSender<'_> {
    /// Sends records until the input ends, a signal comes or a record cannot be sent. Skips what is too large for
    /// every topic. Returns whether the input has ended.
    async fn run(&self, sent: mpsc::Sender<Vec<SendResult>>) -> Result<bool, Failure> {
        let what = format!("cannot produce to {}", self.args.topic);
        let mut blocks = record_input::read(self.args)?;
        let mut number = 0_u64;
        loop {
            let block = match self.end.reading.run_until_cancelled(blocks.recv()).await {
                Some(Some(block)) => block.map_err(|error| Failure::new(&what, error))?,
                Some(None) => return Ok(true),
                None => return Ok(false),
            };
            let mut deliveries = Vec::with_capacity(block.len());
            let mut outcome = Ok(());
            for line in block {
                number += 1;
                match record_input::decode(self.args, line) {
                    Ok(record) => match self.send(record).await {
                        Some(Ok(delivery)) => deliveries.push(Ok(delivery)),
                        Some(Err(error)) => outcome = Err(write_failure(self.args, &what, &error)),
                        None => break,
                    },
                    Err(InputError::TooLarge) => deliveries.push(Err(too_large())),
                    Err(InputError::Malformed(reason)) => {
                        let why = format!("{}: {reason}", record_name(self.args, number));
                        outcome = Err(Failure::new(&what, why));
                    }
                }
                if outcome.is_err() {
                    break;
                }
            }
            // The receiver lives until this sender is dropped.
            let _counted = sent.send(deliveries).await;
            outcome?;
        }
    }

    /// Sends one record. None if a signal came before the producer had room for it.
    async fn send(&self, mut record: InputRecord) -> Option<Result<Delivery, ClientError>> {
        record.headers.extend_from_slice(&self.headers);
        let own = self.args.partition.map(PartitionId::new);
        let sending = self.producer.send(&self.args.topic, record.to_record(own));
        tokio::select! {
            biased;
            sent = sending => Some(sent),
            () = self.end.reading.cancelled() => None,
        }
    }
}

pub(crate) async fn run(global: &Global, args: ProduceArgs) -> Outcome {
    let what = format!("cannot produce to {}", args.topic);
    if args.input_format == InputFormat::Json
        && (args.key_separator.is_some() || args.null_marker.is_some())
    {
        let why = "--key-separator and --null-marker apply only to text input, because a JSON record \
             has separate key and value fields";
        return Err(
            Failure::usage(what, why).hint("remove either these flags or --input-format json")
        );
    }
    // On a terminal where somebody types records, the progress line would erase them.
    let bar = output::records_so_far(!record_input::is_typed(&args));
    bar.enable_steady_tick(Duration::from_millis(100));
    let shown = bar.clone();
    let say = move |line: &str| shown.suspend(|| output::notice(line));
    let client = client_with_notices(global, say)?;
    let mut stop = Stop::new()?;
    let known = tokio::select! {
        known = client.topic(&args.topic) => known,
        () = stop.wait() => {
            let why = "interrupted before the cluster responded; nothing was written";
            return Err(Failure::new(what, why));
        }
    };
    known.map_err(|error| write_failure(&args, &what, &error))?;
    if record_input::is_typed(&args) {
        output::notice("type one record per line, and press Ctrl-D to finish");
    }
    if let Some(named) = args.transaction.clone() {
        bar.finish_and_clear();
        let id = named.unwrap_or_else(|| format!("quorate-produce-{:016x}", rand::random::<u64>()));
        return transaction::produce(global, &client, &args, &id, stop).await;
    }
    let producer = client.producer(ProducerOptions {
        acks: args.acks.into(),
        compression: args.compression.into(),
        delivery_timeout: args.timeout,
        buffer_bytes: BUFFER,
        ..ProducerOptions::default()
    });
    let end = Shutdown::default();
    tokio::spawn(end.clone().on_signals(stop, bar.clone()));
    let sender = RecordSender {
        args: &args,
        producer: &producer,
        headers: common_headers(&args),
        end: &end,
    };
    let began = Instant::now();
    let (sent, deliveries) = mpsc::channel(UNCOUNTED);
    let (shown, from) = (bar.clone(), args.clone());
    let on_failure = move |number, error: &ClientError| {
        let name = record_name(&from, number);
        shown.suspend(|| output::notice(format!("{name} was not acknowledged: {error}")));
    };
    let counting = tokio::spawn(count_deliveries(
        deliveries,
        end.clone(),
        bar.clone(),
        on_failure,
    ));
    let read = sender.run(sent).await;
    end.waiting.run_until_cancelled(producer.flush()).await;
    let tally = counting.await.map_err(|error| Failure::new(&what, error))?;
    bar.finish_and_clear();
    let reported = tally.report(global, &args, began.elapsed());
    check_complete(&client, &args, &tally, read?)?;
    reported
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
                let failed = grouped(count);
                format!("{failed} records were not acknowledged, starting with {name}")
            }
        };
        return Err(write_failure(args, what, error));
    }
    if tally.undecided > 0 {
        let records = output::counted(tally.undecided, "record was", "records were");
        let reason = client.wait_reason();
        let why = reason.unwrap_or_else(|| "interrupted before the cluster responded".to_owned());
        if !tally.may_be_written {
            return Err(Failure::new(format!("{records} not written"), why));
        }
        let failure = Failure::new(format!("{records} not acknowledged"), why);
        return Err(failure.hint(
            "check the topic before you retry, because these records may have been written",
        ));
    }
    // Somebody who types sees which lines were read.
    if !input_ended && !record_input::is_typed(args) {
        let what = "only part of the input was written";
        let why = format!("interrupted after line {}", tally.sent());
        return Err(Failure::new(what, why));
    }
    Ok(())
}
