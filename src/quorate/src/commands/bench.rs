//! `quorate bench`: runs the load generators of the `workload` crate. This module creates their topic and clients,
//! handles Ctrl-C, and collects the settings that are printed with the result.

pub(crate) mod args;
mod failover;
mod queue;
mod report;
mod topic;

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use indicatif::ProgressBar;
use quorate_client::{Client, ClientOptions, ConsumerOptions, ProducerOptions};
use quorate_workload::{ConsumeOptions, Monitor, Plan, ProduceOptions, Report};
use serde_json::{Value, json};

use crate::commands::bench::args::{
    BenchCommand, ConsumeBench, EndToEndBench, LengthArgs, ProduceBench, QueueBench, ReadArgs,
    TransactionsBench, WriteArgs,
};
use crate::commands::bench::failover::KilledNode;
use crate::commands::bench::report::{BenchResult, in_ms, load_failure};
use crate::commands::bench::topic::{BenchTopic, describe_topic};
use crate::commands::produce::args::AcksArg;
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;
use crate::output::{self, counted};
use crate::stop::Stop;

/// The default duration of a run.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// The default time limit of a run with --records.
const DEFAULT_DURATION_WITH_RECORDS: Duration = Duration::from_secs(600);
/// The default number of records that `bench consume` writes to a temporary topic.
const RECORDS_TO_READ: u64 = 1_000_000;
/// Delivery timeout of a record.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// By default, --max-in-flight is the number of records that fit in this many bytes.
const IN_FLIGHT_BYTES: usize = 16 << 20;
/// The upper bound on the default of --max-in-flight.
const MAX_RECORDS_IN_FLIGHT: usize = 100_000;
/// The default of --max-in-flight with --one-per-request.
const REQUESTS_IN_FLIGHT: usize = 1_000;
/// Bytes of a record in the producer's buffer, in addition to its value.
const RECORD_OVERHEAD: usize = 32;
/// The minimum size of the producer's buffer.
const MIN_BUFFER_BYTES: usize = 32 << 20;
/// The maximum size of the producer's buffer. Large records can fill it before --max-in-flight is reached.
const MAX_BUFFER_BYTES: usize = 512 << 20;

/// Printed to stderr, so that JSON on stdout stays valid.
const DEBUG_BUILD_WARNING: &str = "warning: this is a debug build, so the results do not reflect Quorate's performance\n  \
     try: start the cluster with `cargo run --release -- dev`, then run \
     `cargo run --release -- bench …`";

pub(crate) async fn run(global: &Global, command: BenchCommand) -> Outcome {
    if cfg!(debug_assertions) {
        output::notice(DEBUG_BUILD_WARNING);
    }

    let monitor = Arc::<Monitor>::default();
    let (name, topic) = match &command {
        BenchCommand::Produce(args) => ("produce", &args.topic),
        BenchCommand::Consume(args) => ("consume", &args.topic),
        BenchCommand::EndToEnd(args) => ("end-to-end", &args.topic),
        BenchCommand::Transactions(args) => ("transactions", &args.topic),
        BenchCommand::Queue(args) => {
            queue::check(args)?;
            ("queue", &args.topic)
        }
        BenchCommand::Failover(args) => ("failover", &args.topic),
    };
    let client = clients(global, 1)?.remove(0);
    let killed_node = KilledNode::default();
    let bench_topic = BenchTopic::new(&client, topic).await?;
    let topic = bench_topic.name.clone();

    let load = async {
        match &command {
            BenchCommand::Produce(args) => produce(global, &topic, args, &monitor).await,
            BenchCommand::Consume(args) => consume(global, &topic, args, &monitor).await,
            BenchCommand::EndToEnd(args) => end_to_end(global, &topic, args, &monitor).await,
            BenchCommand::Transactions(args) => transactions(global, &topic, args, &monitor).await,
            BenchCommand::Queue(args) => work_through_queue(global, &topic, args, &monitor).await,
            BenchCommand::Failover(args) => {
                failover::run(global, &client, &topic, args, &killed_node, &monitor).await
            }
        }
    };

    let stop = Stop::new()?;
    let bar = output::records_so_far();
    let result = tokio::select! {
        result = load => result,
        failure = on_signals(stop, &monitor, &bar) => Err(failure),
        () = report::show_progress(Arc::clone(&monitor), bar.clone()) => Err(Failure::Reported),
    };

    // The load may have ended after it killed a node and before it restarted it.
    killed_node.restart().await;
    let queue_cleanup = match &command {
        BenchCommand::Queue(args) => queue::clean_up(&client, &topic, args).await,
        _ => Ok(()),
    };
    let cleanup = bench_topic.clean_up(&client).await.and(queue_cleanup);
    let (report, settings) = result?;
    report::print(global.output, name, settings, &report)?;
    cleanup
}

/// Handles signals. The first one ends the load early, with a report. The second makes this function return, which
/// aborts the benchmark.
async fn on_signals(mut stop: Stop, monitor: &Monitor, bar: &ProgressBar) -> Failure {
    stop.wait().await;
    monitor.stop.cancel();
    bar.suspend(|| output::notice("stopping early; press Ctrl-C again to exit without a result"));

    stop.wait_again().await;
    let records = counted(monitor.done(), "record", "records");
    let reason = format!("interrupted twice after {records}");
    Failure::new("the benchmark was aborted", reason)
}

/// Creates clients that share no connections.
fn clients(global: &Global, count: u16) -> Result<Vec<Client>, Failure> {
    let new_client = || global.client_of(global.nodes(), ClientOptions::default());
    let clients: Result<Vec<Client>, _> = (0..count).map(|_| new_client()).collect();
    clients.map_err(|error| Failure::new("cannot connect to the cluster", error))
}

/// Returns the value of a flag as a user would type it.
fn flag_value(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map_or_else(String::new, |value| value.get_name().to_owned())
}

fn plan(length: &LengthArgs, rate: Option<f64>) -> Plan {
    let default = match length.records {
        Some(_) => DEFAULT_DURATION_WITH_RECORDS,
        None => DEFAULT_DURATION,
    };
    Plan {
        warm_up: length.warm_up,
        duration: length.duration.unwrap_or(default),
        records: length.records,
        rate,
    }
}

/// How a load sends its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Batching {
    /// A producer combines them into batches.
    Producer,
    /// Each has a request of its own.
    OnePerRequest,
}

/// Builds the options of a produce load, and adds them to the `settings` that are printed with the result.
fn produce_options(
    topic: &str,
    plan: Plan,
    write: &WriteArgs,
    batching: Batching,
    settings: &mut Value,
) -> ProduceOptions {
    let one_per_request = batching == Batching::OnePerRequest;
    let record_bytes = write.record_size as usize;
    let bytes_per_record = record_bytes + RECORD_OVERHEAD;
    let default = if one_per_request {
        REQUESTS_IN_FLIGHT
    } else {
        (IN_FLIGHT_BYTES / bytes_per_record).clamp(1, MAX_RECORDS_IN_FLIGHT)
    };
    let max_in_flight = write.max_in_flight.map_or(default, |max| max as usize);

    settings["record_size"] = json!(write.record_size);
    settings["producers"] = json!(write.producers);
    settings["acks"] = json!(flag_value(&write.acks));
    settings["compression"] = json!(flag_value(&write.compression));
    settings["max_in_flight"] = json!(max_in_flight);
    settings["one_per_request"] = json!(one_per_request);
    settings["rate"] = json!(plan.rate);
    settings["loop"] = json!(plan.rate.map_or("closed", |_| "open"));
    settings["records"] = json!(plan.records);
    settings["duration_ms"] = json!(in_ms(plan.duration));
    settings["warm_up_ms"] = json!(in_ms(plan.warm_up));
    if !one_per_request {
        settings["batch_size"] = json!(write.batch_size);
        settings["linger_ms"] = json!(in_ms(write.linger));
    }

    ProduceOptions {
        topic: topic.to_owned(),
        plan,
        record_bytes,
        max_in_flight,
        producer: ProducerOptions {
            acks: write.acks.into(),
            linger: write.linger,
            batch_bytes: write.batch_size as usize,
            compression: write.compression.into(),
            buffer_bytes: (max_in_flight * bytes_per_record)
                .clamp(MIN_BUFFER_BYTES, MAX_BUFFER_BYTES),
            delivery_timeout: DELIVERY_TIMEOUT,
            ..ProducerOptions::default()
        },
        one_per_request,
    }
}

async fn produce(
    global: &Global,
    topic: &str,
    args: &ProduceBench,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let clients = clients(global, args.write.producers)?;
    let mut settings = describe_topic(&clients[0], topic).await?;
    let plan = plan(&args.length, args.rate);
    let options = produce_options(
        topic,
        plan,
        &args.write,
        if args.one_per_request {
            Batching::OnePerRequest
        } else {
            Batching::Producer
        },
        &mut settings,
    );
    let report = quorate_workload::produce(&clients, &options, monitor).await;
    Ok((report.map_err(load_failure)?, settings))
}

async fn transactions(
    global: &Global,
    topic: &str,
    args: &TransactionsBench,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let clients = clients(global, 2)?;
    let mut settings = describe_topic(&clients[0], topic).await?;
    settings["producers"] = json!(args.producers);
    settings["writes"] = json!(args.writes);
    settings["record_size"] = json!(args.record_size);
    settings["rate"] = json!(args.rate);

    let options = ProduceOptions {
        topic: topic.to_owned(),
        plan: plan(&args.length, args.rate),
        record_bytes: args.record_size as usize,
        max_in_flight: args.producers.into(),
        producer: ProducerOptions::default(),
        one_per_request: true,
    };

    let reader = args.read.then_some(&clients[1]);
    let report =
        quorate_workload::transactions(&clients[0], reader, &options, args.writes, monitor).await;
    Ok((report.map_err(load_failure)?, settings))
}

async fn work_through_queue(
    global: &Global,
    topic: &str,
    args: &QueueBench,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let clients = clients(global, args.workers.div_ceil(queue::WORKERS_PER_CLIENT))?;
    let length = LengthArgs {
        duration: args.duration,
        records: args.records,
        warm_up: args.warm_up,
    };
    queue::run(&clients, topic, args, plan(&length, args.rate), monitor).await
}

fn consumer_options(read: &ReadArgs) -> ConsumerOptions {
    ConsumerOptions {
        fetch_bytes: read.fetch_size,
        ..ConsumerOptions::default()
    }
}

async fn consume(
    global: &Global,
    topic: &str,
    args: &ConsumeBench,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let clients = clients(global, args.read.consumers)?;
    let mut settings = describe_topic(&clients[0], topic).await?;
    if args.topic.topic.is_none() {
        settings["record_size"] = json!(args.record_size);
        settings["compression"] = json!(flag_value(&args.compression));
        fill(&clients[0], topic, args, monitor).await?;
    }

    settings["consumers"] = json!(args.read.consumers);
    settings["fetch_size"] = json!(args.read.fetch_size);
    settings["records"] = json!(args.records);
    settings["duration_ms"] = json!(in_ms(args.duration));
    settings["warm_up_ms"] = json!(in_ms(args.warm_up));

    let options = ConsumeOptions {
        topic: topic.to_owned(),
        plan: Plan {
            warm_up: args.warm_up,
            duration: args.duration,
            records: args.records,
            rate: None,
        },
        consumer: consumer_options(&args.read),
    };
    let report = quorate_workload::consume(&clients, &options, monitor).await;
    Ok((report.map_err(load_failure)?, settings))
}

/// Fills a temporary topic with the records to read, batched as a normal producer would. --duration does not limit this
/// phase.
async fn fill(
    client: &Client,
    topic: &str,
    args: &ConsumeBench,
    monitor: &Arc<Monitor>,
) -> Outcome {
    let write = WriteArgs {
        record_size: args.record_size,
        producers: 1,
        acks: AcksArg::All,
        compression: args.compression,
        batch_size: 256 << 10,
        linger: Duration::from_millis(5),
        max_in_flight: None,
    };

    let expected_records = args.records.unwrap_or(RECORDS_TO_READ);
    let plan = Plan {
        warm_up: Duration::ZERO,
        duration: DEFAULT_DURATION_WITH_RECORDS,
        records: Some(expected_records),
        rate: None,
    };
    let options = produce_options(topic, plan, &write, Batching::Producer, &mut json!({}));

    let clients = [client.clone()];
    let report = quorate_workload::produce(&clients, &options, monitor).await;
    check_filled(expected_records, &report.map_err(load_failure)?)
}

/// Fails unless all records were written: reading fewer would measure something else.
fn check_filled(expected_records: u64, report: &Report) -> Outcome {
    let what = "the topic could not be filled";
    match &report.first_error {
        Some(error) => Err(Failure::new(what, error)),
        None if report.records < expected_records => {
            let reason = format!(
                "only {} of {expected_records} records were written",
                report.records
            );
            Err(Failure::new(what, reason))
        }
        None => Ok(()),
    }
}

async fn end_to_end(
    global: &Global,
    topic: &str,
    args: &EndToEndBench,
    monitor: &Arc<Monitor>,
) -> BenchResult {
    let producers = clients(global, args.write.producers)?;
    let consumers = clients(global, args.read.consumers)?;
    let mut settings = describe_topic(&producers[0], topic).await?;
    let plan = plan(&args.length, Some(args.rate));
    let options = produce_options(topic, plan, &args.write, Batching::Producer, &mut settings);
    settings["consumers"] = json!(args.read.consumers);
    settings["fetch_size"] = json!(args.read.fetch_size);

    let consumer_options = consumer_options(&args.read);
    let report =
        quorate_workload::end_to_end(&producers, &consumers, &options, consumer_options, monitor)
            .await;
    Ok((report.map_err(load_failure)?, settings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_with_fewer_records_than_wanted_is_not_filled() {
        let report = |records, error: Option<&str>| Report {
            records,
            first_error: error.map(str::to_owned),
            ..Report::default()
        };
        assert!(check_filled(10, &report(10, None)).is_ok());
        let short = check_filled(10, &report(9, None)).unwrap_err();
        assert!(short.to_string().contains("9 of 10"), "{short}");
        assert!(check_filled(10, &report(10, Some("refused"))).is_err());
    }
}
