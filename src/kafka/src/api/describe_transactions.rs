//! The APIs behind `kafka-transactions.sh` (KIP-664): ListTransactions, DescribeTransactions, DescribeProducers, and
//! WriteTxnMarkers for aborts. The partition leaders are the source of truth for which transactions are open.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kafka_protocol::messages::describe_producers_response::{
    self as producers, DescribeProducersResponse,
};
use kafka_protocol::messages::describe_transactions_response::{
    self as described, DescribeTransactionsResponse,
};
use kafka_protocol::messages::list_transactions_response::{
    self as listed, ListTransactionsResponse,
};
use kafka_protocol::messages::write_txn_markers_response::{
    self as markers, WriteTxnMarkersResponse,
};
use quorate_auth::Operation;
use quorate_gateway::{Alphabet, DescribedTransaction, ListScope, NamePattern, TopicKey};
use quorate_metadata::{MetadataImage, TransactionalProducer, shard_of};
use quorate_types::{ErrorCode, Offset, RequestError, TransactionKey};
use tokio::task::yield_now;

use crate::api::transactions::{self, read_key, required};
use crate::api::{MessageBudget, distinct, distinct_partitions, outcome, text, topic_name};
use crate::errors::reported;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// Kafka's transaction states. Quorate decides a transaction in one step, so only the first four occur.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareCommit",
    "PrepareAbort",
    "Dead",
    "PrepareEpochFence",
];
/// Maximum number of producers per response.
const MAX_PRODUCERS: usize = 200_000;

type OpenTransactions = BTreeMap<TransactionKey, DescribedTransaction>;

async fn open_transactions(
    session: &Session,
    scope: ListScope,
) -> Result<OpenTransactions, RequestError> {
    let transactions = session
        .caller
        .transactions()
        .list(scope)
        .await?
        .transactions;
    Ok(transactions
        .into_iter()
        .map(|open| (open.key, open))
        .collect())
}

fn state_of(producer: &TransactionalProducer, open: &OpenTransactions) -> &'static str {
    match producer.last_outcome() {
        _ if open.contains_key(&producer.open) || producer.is_ongoing() => "Ongoing",
        Some(true) => "CompleteCommit",
        Some(false) => "CompleteAbort",
        None => "Empty",
    }
}

/// Returns the start time of a transaction in milliseconds since the Unix epoch, or -1 if there is none.
fn start_time(session: &Session, open: Option<&DescribedTransaction>) -> i64 {
    open.map_or(-1, |transaction| {
        session.gateway().time().millis() - transaction.age.as_millis() as i64
    })
}

/// Translates an error. No version of these APIs supports `PRODUCER_FENCED`.
fn code_of(error: &RequestError) -> i16 {
    transactions::code_of(error, 0)
}

/// Lists the transactional IDs that this node coordinates. Clients query every broker and merge the results.
pub(crate) async fn list(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let states = BTreeSet::from_iter(request.list(Reader::string)?);
    let ids = BTreeSet::from_iter(request.list(Reader::i64)?);
    let min_age = if version >= 1 {
        u64::try_from(request.i64()?)
            .ok()
            .map(Duration::from_millis)
    } else {
        None
    };
    let pattern = if version >= 2 {
        request
            .nullable_string()?
            .filter(|pattern| !pattern.is_empty())
    } else {
        None
    };
    request.tags()?;

    let base = ListTransactionsResponse::default();
    let open = match open_transactions(session, ListScope::Cluster).await {
        Ok(open) => open,
        Err(error) => return Ok(Body::of(&base.with_error_code(code_of(&error)), version)),
    };
    if !session.caller.has_permissions() {
        return Ok(Body::of(&base, version));
    }

    let pattern = pattern.map(|pattern| NamePattern::new(pattern, Alphabet::Unicode));
    let pattern = match pattern.transpose() {
        Ok(pattern) => pattern,
        Err(error) => {
            return Ok(Body::of(
                &base.with_error_code(reported(error.code)),
                version,
            ));
        }
    };

    let image = session.caller.metadata();
    let me = session.gateway().me();
    let mut transaction_states = Vec::new();
    for (name, producer) in image.transactions().iter() {
        let matches_filters = image.shard(shard_of(name.as_str())).coordinator == Some(me)
            && session.caller.transactions().is_visible(Some(name))
            && (states.is_empty() || states.contains(state_of(producer, &open)))
            && (ids.is_empty() || ids.contains(&producer.open.id.to_signed()))
            && min_age.is_none_or(|min_age| {
                open.get(&producer.open)
                    .is_some_and(|transaction| transaction.age > min_age)
            });
        if !matches_filters {
            continue;
        }

        if let Some(pattern) = &pattern {
            // A single match can take milliseconds, and this thread also serves other clients.
            yield_now().await;
            if !pattern.is_match(name.as_str()) {
                continue;
            }
        }

        transaction_states.push(
            listed::TransactionState::default()
                .with_transactional_id(text(name.as_str()).into())
                .with_producer_id(producer.open.id.to_signed().into())
                .with_transaction_state(text(state_of(producer, &open))),
        );
    }

    let unknown = states
        .iter()
        .filter(|state| !STATES.contains(state))
        .map(|state| text(state));
    let response = base
        .with_transaction_states(transaction_states)
        .with_unknown_state_filters(unknown.collect());
    Ok(Body::of(&response, version))
}

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let names = distinct(request.list(Reader::string)?);
    request.tags()?;

    let image = session.caller.newest_metadata().await;
    let open = open_transactions(session, ListScope::Cluster)
        .await
        .unwrap_or_default();

    let mut states = Vec::with_capacity(names.len());
    for name in names {
        let base = described::TransactionState::default().with_transactional_id(text(name).into());
        let authorization = session
            .caller
            .transactions()
            .authorize(Operation::Describe, name)
            .await;
        states.push(
            match authorization.map(|id| image.transactions().by_name(&id)) {
                Ok(Some(producer)) => base
                    .with_transaction_state(text(state_of(producer, &open)))
                    .with_transaction_timeout_ms(producer.timeout_ms.cast_signed())
                    .with_transaction_start_time_ms(start_time(session, open.get(&producer.open)))
                    .with_producer_id(producer.client_key.id.to_signed().into())
                    .with_producer_epoch(producer.client_key.epoch.to_signed())
                    .with_topics(
                        open.get(&producer.open)
                            .map_or_else(Vec::new, |transaction| topics_of(transaction, &image)),
                    ),
                Ok(None) => base.with_error_code(reported(ErrorCode::TransactionalIdNotFound)),
                Err(error) => base.with_error_code(code_of(&error)),
            },
        );
    }

    Ok(Body::of(
        &DescribeTransactionsResponse::default().with_transaction_states(states),
        version,
    ))
}

fn topics_of(open: &DescribedTransaction, image: &MetadataImage) -> Vec<described::TopicData> {
    let mut by_topic = BTreeMap::<_, Vec<i32>>::new();
    for id in open.partitions.iter().map(|part| part.partition) {
        if let Some(topic) = image.topic(id.topic_id) {
            by_topic
                .entry(topic.name.as_str())
                .or_default()
                .push(id.partition.to_signed());
        }
    }

    let topic = |(name, indexes)| {
        described::TopicData::default()
            .with_topic(topic_name(name))
            .with_partitions(indexes)
    };
    by_topic.into_iter().map(topic).collect()
}

/// Describes the producers of partitions. A log does not record when a producer last wrote (R11), so the last timestamp
/// is the start of the producer's open transaction, or -1 if it has none.
pub(crate) async fn describe_producers(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))?;
    request.tags()?;

    let open = open_transactions(session, ListScope::Node)
        .await
        .unwrap_or_default();
    let mut response = DescribeProducersResponse::default();
    let mut remaining = MAX_PRODUCERS;
    let mut messages = MessageBudget::default();
    for (name, indexes) in distinct_partitions(topics) {
        let mut topic = producers::TopicResponse::default().with_name(topic_name(name));
        for index in indexes {
            let lookup = async {
                let partition = session
                    .find_partition(Operation::Read, TopicKey::Name(name), index)
                    .await?;
                let producers = session.caller.logs().producers(&partition).await?;
                remaining = remaining
                    .checked_sub(producers.len())
                    .ok_or_else(too_many_producers)?;
                Ok::<_, RequestError>(producers)
            }
            .await;

            let active = lookup.iter().flatten().map(|producer| {
                let last_sequence = producer
                    .last
                    .last()
                    .map(|(first, count, _)| first.plus(count - 1).to_signed());
                // Kafka reports the coordinator epoch of the producer's last marker, which is always 0 in Quorate.
                let is_transactional = producer.id.transactional_number().is_some();
                producers::ProducerState::default()
                    .with_coordinator_epoch(if is_transactional { 0 } else { -1 })
                    .with_producer_id(producer.id.to_signed().into())
                    .with_producer_epoch(producer.epoch.to_signed().into())
                    .with_last_sequence(last_sequence.unwrap_or(-1))
                    .with_last_timestamp(start_time(
                        session,
                        open.get(&TransactionKey::new(producer.id, producer.epoch)),
                    ))
                    .with_current_txn_start_offset(producer.open_from.map_or(-1, Offset::to_signed))
            });

            let base = producers::PartitionResponse::default()
                .with_partition_index(index)
                .with_active_producers(active.collect());
            let (code, message) = outcome(messages.limit(lookup.map(drop)));
            topic
                .partitions
                .push(base.with_error_code(code).with_error_message(message));
        }
        response.topics.push(topic);
    }
    Ok(Body::of(&response, version))
}

fn too_many_producers() -> RequestError {
    let why = format!(
        "the partitions have more than {MAX_PRODUCERS} producers; request fewer partitions at a time"
    );
    RequestError::invalid(why)
}

/// Aborts the whole transaction, regardless of which partitions are listed. Only its producer can commit a transaction.
pub(crate) async fn write_markers(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let requested_markers = request.structs(|marker| {
        let key = read_key(marker)?;
        let commits = marker.bool()?;
        let topics = marker.structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))?;
        let _coordinator_epoch = marker.i32()?;
        if version >= 2 {
            let _transaction_version = marker.i8()?;
        }
        Ok((key, commits, topics))
    })?;
    request.tags()?;

    let mut response = WriteTxnMarkersResponse::default();
    // Each abort writes to the metadata log, so a marker that is repeated in the request reuses the result of its
    // first occurrence (SEC-34).
    let mut codes = BTreeMap::new();
    for (key, commits, topics) in requested_markers {
        let abort = async {
            if commits {
                return Err(RequestError::invalid(
                    "only its producer can commit a transaction",
                ));
            }
            session.caller.transactions().abort(required(key)?).await
        };
        let code = match codes.get(&(key, commits)) {
            Some(code) => *code,
            None => outcome(abort.await).0,
        };
        codes.insert((key, commits), code);

        let results = topics.into_iter().map(|(name, indexes)| {
            let partition = |index| {
                markers::WritableTxnMarkerPartitionResult::default()
                    .with_partition_index(index)
                    .with_error_code(code)
            };
            markers::WritableTxnMarkerTopicResult::default()
                .with_name(topic_name(name))
                .with_partitions(indexes.into_iter().map(partition).collect())
        });
        let id = key.map_or(-1, |key| key.id.to_signed());
        response.markers.push(
            markers::WritableTxnMarkerResult::default()
                .with_producer_id(id.into())
                .with_topics(results.collect()),
        );
    }
    // Version 2 has the same fields.
    Ok(Body::of(&response, 1))
}
