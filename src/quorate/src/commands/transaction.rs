//! `quorate transaction`, and `quorate produce --transaction`.

use std::time::Duration;

use clap::Subcommand;
use quorate_client::{Client, Transaction, TransactionOptions};
use quorate_proto::v1::OpenTransaction;
use quorate_types::{PartitionId, words};
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::produce::args::ProduceArgs;
use crate::commands::produce::encoder::Encoder;
use crate::commands::produce::input::{
    common_headers, record_name, set_delivery_time, too_large, write_failure,
};
use crate::commands::produce::json_record::ToRecord;
use crate::commands::produce::record_input::{self, InputError};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column, counted, with_commas};
use crate::stop::Stop;

/// The maximum number of partitions that a table row lists by name.
const MAX_LISTED_PARTITIONS: usize = 3;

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

/// Returns the transactional ID, or the producer ID if the transactional ID has expired.
fn name(transaction: &OpenTransaction) -> String {
    match transaction.transactional_id.as_str() {
        "" => transaction.producer_id.to_string(),
        id => id.to_owned(),
    }
}

fn partitions(transaction: &OpenTransaction) -> String {
    let first = transaction.partitions.iter().take(MAX_LISTED_PARTITIONS);
    let names =
        output::list(first.map(|partition| format!("{}-{}", partition.topic, partition.partition)));
    match transaction
        .partitions
        .len()
        .saturating_sub(MAX_LISTED_PARTITIONS)
    {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

fn as_json(transaction: &OpenTransaction) -> Value {
    let partitions = transaction.partitions.iter().map(|partition| {
        json!({"topic": partition.topic, "partition": partition.partition, "first_offset": partition.first_offset, "held_back": partition.held_back})
    });
    json!({
        "transactional_id": transaction.transactional_id,
        "producer_id": transaction.producer_id,
        "producer_epoch": transaction.producer_epoch,
        "client": transaction.client,
        "age_ms": transaction.age_ms,
        "timeout_ms": transaction.timeout_ms,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

pub(crate) async fn run(global: &Global, command: TransactionCommand) -> Outcome {
    let client = client(global)?;
    let response = client.list_transactions().await;
    let list = response.map_err(|error| client_failure("cannot list transactions", &error))?;
    for node in &list.unresponsive_nodes {
        output::notice(format!(
            "node {node} did not respond, so its partitions may have open transactions that are \
             not listed"
        ));
    }

    let mut transactions = list.transactions;
    if let TransactionCommand::Abort { id } = &command {
        let what = format!("transaction {id} was not aborted");
        transactions.retain(|transaction| name(transaction) == *id);
        let Some(transaction) = transactions.last() else {
            return Err(
                Failure::new(what, "there is no open transaction with this ID")
                    .hint("list the open transactions with `quorate transaction list`"),
            );
        };
        client
            .abort_transaction(transaction)
            .await
            .map_err(|error| client_failure(what, &error))?;
        return match global.output {
            OutputFormat::Json => output::json(&as_json(transaction)),
            OutputFormat::Text => output::line(format!(
                "transaction {id} was aborted; it was open in {}",
                partitions(transaction)
            )),
        };
    }

    if global.output == OutputFormat::Json {
        return output::json(&transactions.iter().map(as_json).collect::<Vec<_>>());
    }
    if transactions.is_empty() {
        return output::line("there are no open transactions");
    }
    let columns: [Column<OpenTransaction>; 6] = [
        Column::name("TRANSACTIONAL ID", name),
        Column::name("CLIENT", |transaction| transaction.client.clone()),
        Column::number("AGE", |transaction| {
            words::duration(Duration::from_millis(transaction.age_ms))
        }),
        Column::number("TIMEOUT", |transaction| {
            words::duration(Duration::from_millis(transaction.timeout_ms.into()))
        }),
        Column::number("HELD BACK", |transaction| {
            with_commas(
                transaction
                    .partitions
                    .iter()
                    .map(|partition| partition.held_back)
                    .sum(),
            )
        }),
        Column::name("PARTITIONS", partitions),
    ];
    output::line(output::table(&columns, &transactions))
}

/// Writes the whole input in one transaction.
pub(crate) async fn produce(
    global: &Global,
    client: &Client,
    args: &ProduceArgs,
    encoder: Encoder<'_>,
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

    let result = tokio::select! {
        result = send_input(&mut transaction, args, encoder, &what) => result,
        () = stop.wait() => Err(Failure::new(&what, "interrupted")),
    };
    let count = match result {
        Ok(count) => count,
        Err(failure) => {
            // If the abort gets no response, the cluster aborts the transaction when it times out.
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

/// Sends the whole input within the transaction, and returns the number of records.
async fn send_input(
    transaction: &mut Transaction<'_>,
    args: &ProduceArgs,
    mut encoder: Encoder<'_>,
    what: &str,
) -> Result<u64, Failure> {
    let mut blocks = record_input::read(args)?;
    let headers = common_headers(args);

    let mut count = 0;
    while let Some(block) = blocks.recv().await {
        for line in block.map_err(|error| Failure::new(what, error))? {
            count += 1;
            let mut input = encoder.record(line).await.map_err(|error| {
                let reason = match error {
                    InputError::TooLarge => too_large().to_string(),
                    InputError::Malformed(reason) => reason.to_string(),
                };
                Failure::new(what, format!("{}: {reason}", record_name(args, count)))
            })?;
            input.headers.extend_from_slice(&headers);
            set_delivery_time(args, &mut input.headers);
            let result = transaction
                .send(
                    &args.topic,
                    input.to_record(args.partition.map(PartitionId::new)),
                )
                .await;
            result.map_err(|error| write_failure(args, what, &error))?;
        }
    }

    transaction
        .flush()
        .await
        .map_err(|error| write_failure(args, what, &error))?;
    Ok(count)
}
