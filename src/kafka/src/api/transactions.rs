//! AddPartitionsToTxn, AddOffsetsToTxn and EndTxn.
//!
//! Only older clients, which keep their producer epoch across transactions (see [`KeptClient`]), send
//! AddPartitionsToTxn and AddOffsetsToTxn. The first of these requests begins the transaction (TX-12). Unlike in Kafka,
//! no node keeps a list of a transaction's partitions.

use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnResponse, AddPartitionsToTxnResponse, EndTxnResponse,
};
use quorate_auth::Operation;
use quorate_gateway::{KeptClient, TopicKey};
use quorate_metadata::EndTransaction;
use quorate_types::{ErrorCode, ProducerEpoch, ProducerId, RequestError, TransactionKey};

use crate::api::{map_concurrently, topic_name, with_topics};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The first version of EndTxn and TxnOffsetCommit whose clients use a new producer epoch for each transaction
/// (KIP-890).
pub(super) const NEW_EPOCHS_FROM: i16 = 5;
/// The first version of the requests in this file whose clients know `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 2;

/// Reads a producer ID and an epoch. Returns `None` if either is negative.
pub(super) fn read_key(request: &mut Reader<'_>) -> Decoded<Option<TransactionKey>> {
    let id = ProducerId::from_signed(request.i64()?).ok();
    let epoch = ProducerEpoch::from_signed(request.i16()?).ok();
    let (Some(id), Some(epoch)) = (id, epoch) else {
        return Ok(None);
    };
    Ok(Some(TransactionKey::new(id, epoch)))
}

pub(super) fn required(key: Option<TransactionKey>) -> Result<TransactionKey, RequestError> {
    key.ok_or_else(|| {
        RequestError::new(
            ErrorCode::InvalidProducerIdMapping,
            "the request has no producer id",
        )
    })
}

pub(super) fn code_of(error: &RequestError, version: i16) -> i16 {
    let knows_fenced = version >= FENCED_FROM;
    errors::code(ApiFamily::Transaction { knows_fenced }, error.code).number()
}

pub(crate) async fn add_partitions(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let name = request.string()?;
    let key = read_key(&mut request)?;
    let topics = request.structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))?;
    request.tags()?;

    let transactions = session.caller.transactions();
    let authorization = transactions.authorize(Operation::Write, name).await;

    // As in Kafka, the partitions are checked before the producer.
    let partitions = with_topics(&topics);
    let mut checks = map_concurrently(&partitions, async |(topic, number)| {
        authorization.clone()?;
        session
            .find_partition(Operation::Write, TopicKey::Name(topic), **number)
            .await
            .map(drop)
    })
    .await;

    if checks.iter().all(Result::is_ok) {
        let result = async {
            let key = required(key)?;
            let transactions = session.caller.transactions();
            transactions.producer(Some(name), key).await?;
            begin(session, name, key).await
        };
        checks.fill(result.await);
    }

    let all_succeeded = checks.iter().all(Result::is_ok);
    let mut codes = checks.iter().map(|check| match check {
        Ok(()) if all_succeeded => NONE,
        Ok(()) => ErrorCode::OperationNotAttempted.number(),
        Err(error) => code_of(error, version),
    });
    let results = topics.iter().map(|(topic, numbers)| {
        let partition_results = numbers.iter().zip(codes.by_ref()).map(|(number, code)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*number)
                .with_partition_error_code(code)
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic_name(topic))
            .with_results_by_partition(partition_results.collect())
    });

    let response =
        AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(results.collect());
    Ok(Body::of(&response, version))
}

pub(crate) async fn add_offsets(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let name = request.string()?;
    let key = read_key(&mut request)?;
    let group = request.string()?;
    request.tags()?;

    let outcome = async {
        let caller = &session.caller;
        caller
            .transactions()
            .authorize(Operation::Write, name)
            .await?;
        caller.groups().authorize(Operation::Read, group).await?;
        begin(session, name, required(key)?).await
    };

    let code = outcome
        .await
        .err()
        .map_or(NONE, |error| code_of(&error, version));
    Ok(Body::of(
        &AddOffsetsToTxnResponse::default().with_error_code(code),
        version,
    ))
}

async fn begin(session: &mut Session, name: &str, key: TransactionKey) -> Result<(), RequestError> {
    let client = KeptClient {
        name,
        named: key,
        connection: &mut session.connection,
    };
    session.caller.transactions().begin(client).await
}

pub(crate) async fn end(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let name = request.string()?;
    let key = read_key(&mut request)?;
    let commits = request.bool()?;
    request.tags()?;

    let keeps_epoch = version < NEW_EPOCHS_FROM;
    let outcome = async {
        let key = required(key)?;
        let transactions = session.caller.transactions();
        let end = if keeps_epoch {
            let client = KeptClient {
                name,
                named: key,
                connection: &mut session.connection,
            };
            transactions.resolve_end(client, commits).await?
        } else {
            EndTransaction::new(key, commits)
        };
        transactions.end(Some(name), end).await
    };

    let response = EndTxnResponse::default();
    let response = match outcome.await {
        Ok(_) if keeps_epoch => response,
        Ok(next) => response
            .with_producer_id(next.id.to_signed().into())
            .with_producer_epoch(next.epoch.to_signed()),
        Err(error) => response.with_error_code(code_of(&error, version)),
    };
    Ok(Body::of(&response, version))
}
