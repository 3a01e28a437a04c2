//! EndTxn, and the two requests with which clients that keep their epoch announce what they are about to write. The first
//! announcement begins the transaction (TX-12). No node keeps a list of a transaction's partitions.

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

use crate::api::{for_each, topic_name, with_topics};
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The first version of EndTxn and TxnOffsetCommit whose clients take a new epoch for each transaction (KIP-890).
pub(super) const NEW_EPOCHS_FROM: i16 = 5;
/// The first version of the requests in this file whose clients know `PRODUCER_FENCED`.
const FENCED_FROM: i16 = 2;

/// Reads a producer id and an epoch; `None` if one is negative.
pub(super) fn read_key(request: &mut Reader<'_>) -> Decoded<Option<TransactionKey>> {
    let id = ProducerId::from_signed(request.i64()?).ok();
    let epoch = ProducerEpoch::from_signed(request.i16()?).ok();
    Ok(id
        .zip(epoch)
        .map(|(known, at)| TransactionKey::new(known, at)))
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
    errors::code(ErrorsOf::Transaction { knows_fenced }, error.code).number()
}

pub(crate) async fn add_partitions(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let (name, key) = (request.string()?, read_key(&mut request)?);
    let topics = request.structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))?;
    request.tags()?;
    let instance = async {
        let named = required(key)?;
        let transactions = session.caller.transactions();
        transactions.producer(Some(name), named).await?;
        Ok::<_, RequestError>(named)
    }
    .await;
    let partitions = with_topics(&topics);
    let mut checks = for_each(&partitions, async |(topic, number)| {
        instance.clone()?;
        session
            .find_partition(Operation::Write, TopicKey::Name(topic), **number)
            .await
            .map(drop)
    })
    .await;

    if let Ok(named) = instance
        && checks.iter().all(Result::is_ok)
    {
        checks.fill(begin(session, name, named).await);
    }

    let all_exist = checks.iter().all(Result::is_ok);
    let mut codes = checks.iter().map(|check| match check {
        Ok(()) if all_exist => NONE,
        Ok(()) => ErrorCode::OperationNotAttempted.number(),
        Err(error) => code_of(error, version),
    });
    let results = topics.iter().map(|(topic, numbers)| {
        let each = numbers.iter().zip(codes.by_ref()).map(|(number, code)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*number)
                .with_partition_error_code(code)
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic_name(topic))
            .with_results_by_partition(each.collect())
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
    let (name, key, group) = (
        request.string()?,
        read_key(&mut request)?,
        request.string()?,
    );
    request.tags()?;
    let checked = async {
        let caller = &session.caller;
        caller
            .transactions()
            .authorize(Operation::Write, name)
            .await?;
        caller.groups().authorize(Operation::Read, group).await?;
        begin(session, name, required(key)?).await
    };
    let code = checked
        .await
        .err()
        .map_or(NONE, |error| code_of(&error, version));
    Ok(Body::of(
        &AddOffsetsToTxnResponse::default().with_error_code(code),
        version,
    ))
}

async fn begin(
    session: &mut Session,
    name: &str,
    named: TransactionKey,
) -> Result<(), RequestError> {
    let client = KeptClient {
        name,
        named,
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
    let named = read_key(&mut request)?;
    let commits = request.bool()?;
    request.tags()?;

    let keeps_epoch = version < NEW_EPOCHS_FROM;
    let ended = async {
        let named = required(named)?;
        let transactions = session.caller.transactions();
        let end = if keeps_epoch {
            let client = KeptClient {
                name,
                named,
                connection: &mut session.connection,
            };
            transactions.resolve_end(client, commits).await?
        } else {
            EndTransaction::new(named, commits)
        };
        transactions.end(Some(name), end).await
    };

    let response = EndTxnResponse::default();
    let response = match ended.await {
        Ok(_) if keeps_epoch => response,
        Ok(next) => response
            .with_producer_id(next.id.to_signed().into())
            .with_producer_epoch(next.epoch.to_signed()),
        Err(error) => response.with_error_code(code_of(&error, version)),
    };
    Ok(Body::of(&response, version))
}
