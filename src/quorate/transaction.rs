//! `quorate transaction`, and `quorate produce --transaction`.

use std::time::Duration;

use clap::Subcommand;
use quorate_client::{Client, Transaction, TransactionOptions};
use quorate_proto::v1::OpenTransaction;
use quorate_types::{PartitionId, words};
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column, counted, grouped};
use crate::produce_args::ProduceArgs;
use crate::produce_input::{common_headers, record_name, too_large, write_failure};
use crate::record_input::{self, InputError};
use crate::stop::Stop;

/// The most partitions that a row of the table names.
const NAMED_PARTITIONS: usize = 3;

/// `quorate transaction`.
#[derive(Debug, Subcommand)]
pub enum TransactionCommand {
    /// List open transactions, oldest first, with the number of records that each one holds back
    /// from consumers
    List,
    /// Abort an open transaction so that read-committed consumers can continue
    Abort {
        /// The transactional ID, as shown by `quorate transaction list`
        id: String,
    },
}

/// The transactional id, or the producer id if that has expired.
fn name(open: &OpenTransaction) -> String {
    match open.transactional_id.as_str() {
        "" => open.producer_id.to_string(),
        id => id.to_owned(),
    }
}

fn partitions(open: &OpenTransaction) -> String {
    let first = open.partitions.iter().take(NAMED_PARTITIONS);
    let named = output::list(first.map(|part| format!("{}-{}", part.topic, part.partition)));
    match open.partitions.len().saturating_sub(NAMED_PARTITIONS) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn as_json(open: &OpenTransaction) -> Value {
    let parts = open.partitions.iter().map(|part| {
        json!({"topic": part.topic, "partition": part.partition, "first_offset": part.first_offset, "held_back": part.held_back})
    });
    json!({
        "transactional_id": open.transactional_id,
        "producer_id": open.producer_id,
        "producer_epoch": open.producer_epoch,
        "client": open.client,
        "age_ms": open.age_ms,
        "timeout_ms": open.timeout_ms,
        "partitions": parts.collect::<Vec<_>>(),
    })
}

pub(crate) async fn run(global: &Global, command: TransactionCommand) -> Outcome {
    let client = client(global)?;
    let listed = client.list_transactions().await;
    let list = listed.map_err(|error| client_failure("cannot list transactions", &error))?;
    for node in &list.silent_nodes {
        output::notice(format!(
            "node {node} did not respond, so its partitions may have open transactions that are \
             not listed"
        ));
    }
    let mut all = list.transactions;
    if let TransactionCommand::Abort { id } = &command {
        let what = format!("transaction {id} was not aborted");
        all.retain(|open| name(open) == *id);
        let Some(open) = all.last() else {
            return Err(
                Failure::new(what, "there is no open transaction with this ID")
                    .hint("list the open transactions with `quorate transaction list`"),
            );
        };
        client
            .abort_transaction(open)
            .await
            .map_err(|error| client_failure(what, &error))?;
        return match global.output {
            OutputFormat::Json => output::json(&as_json(open)),
            OutputFormat::Text => output::line(format!(
                "transaction {id} was aborted; it was open in {}",
                partitions(open)
            )),
        };
    }
    if global.output == OutputFormat::Json {
        return output::json(&all.iter().map(as_json).collect::<Vec<_>>());
    }
    if all.is_empty() {
        return output::line("there are no open transactions");
    }
    let columns: [Column<OpenTransaction>; 6] = [
        Column::name("TRANSACTIONAL ID", name),
        Column::name("CLIENT", |open| open.client.clone()),
        Column::number("AGE", |open| {
            words::duration(Duration::from_millis(open.age_ms))
        }),
        Column::number("TIMEOUT", |open| {
            words::duration(Duration::from_millis(open.timeout_ms.into()))
        }),
        Column::number("HELD BACK", |open| {
            grouped(open.partitions.iter().map(|part| part.held_back).sum())
        }),
        Column::name("PARTITIONS", partitions),
    ];
    output::line(output::table(&columns, &all))
}

/// Writes the whole input in one transaction.
pub(crate) async fn produce(
    global: &Global,
    client: &Client,
    args: &ProduceArgs,
    id: &str,
    mut stop: Stop,
) -> Outcome {
    let what = format!("nothing was written to {}", args.topic);
    let options = TransactionOptions {
        timeout: args.timeout,
        compression: args.compression.into(),
    };
    let mut producer = client.transactional_producer(id, options);
    let mut transaction = producer
        .begin()
        .await
        .map_err(|error| client_failure(&what, &error))?;
    let sent = tokio::select! {
        sent = send_input(&mut transaction, args, &what) => sent,
        () = stop.wait() => Err(Failure::new(&what, "interrupted")),
    };
    let count = match sent {
        Ok(count) => count,
        Err(failure) => {
            // Without an answer, the cluster aborts it at its timeout.
            tokio::select! {
                _ = transaction.abort() => {}
                () = stop.wait_again() => {}
            }
            return Err(failure);
        }
    };
    transaction.commit().await.map_err(|error| {
        if !error.is_retriable() {
            return client_failure(&what, &error);
        }
        client_failure("the outcome of the transaction is unknown", &error).hint(
            "check the topic before you retry; it contains either all of the records or none \
             of them",
        )
    })?;
    match global.output {
        OutputFormat::Json => {
            output::json(&json!({"topic": args.topic, "transactional_id": id, "committed": count}))
        }
        OutputFormat::Text => output::line(format!(
            "{} committed to {}",
            counted(count, "record was", "records were"),
            args.topic
        )),
    }
}

/// Returns the number of records.
async fn send_input(
    transaction: &mut Transaction<'_>,
    args: &ProduceArgs,
    what: &str,
) -> Result<u64, Failure> {
    let (mut blocks, mut count, headers) = (record_input::read(args)?, 0, common_headers(args));
    while let Some(block) = blocks.recv().await {
        for line in block.map_err(|error| Failure::new(what, error))? {
            count += 1;
            let mut input = record_input::decode(args, line).map_err(|error| {
                let why = match error {
                    InputError::TooLarge => too_large().to_string(),
                    InputError::Malformed(reason) => reason,
                };
                Failure::new(what, format!("{}: {why}", record_name(args, count)))
            })?;
            input.headers.extend_from_slice(&headers);
            let sent = transaction
                .send(
                    &args.topic,
                    input.to_record(args.partition.map(PartitionId::new)),
                )
                .await;
            sent.map_err(|error| write_failure(args, what, &error))?;
        }
    }
    transaction
        .flush()
        .await
        .map_err(|error| write_failure(args, what, &error))?;
    Ok(count)
}
