//! Fetch: reads from many partitions, and waits for records if there are none.
//!
//! A fetch *visits* only the partitions that may have news (G12). The response to a full fetch repeats the last
//! watermarks of the others, and the response to an incremental fetch (KIP-227) leaves them out.

mod racks;
mod request;
mod response;

use std::time::Duration;

use quorate_auth::Operation;
use quorate_gateway::{FetchResults, PartitionMetadata, RecordFormat, TopicKey};
use quorate_net::SharedPermit;
use quorate_types::{ErrorCode, Isolation, RequestError};

use crate::api::fetch::racks::Routes;
use crate::api::fetch::response::{FetchResponse, Visit};
use crate::api::map_concurrently;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::session::fetches::{FetchConditions, PartitionKey, TopicRef, Watermarks};
use crate::session::layout::Layout;

/// The first version whose clients understand record batches.
const BATCHES_FROM: i16 = 4;

type PartitionLookup = Result<Box<PartitionMetadata>, RequestError>;

pub(crate) async fn handle(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let request = request::decode(version, &mut reader)?;
    let begun = session.fetches.begin(
        &mut session.fetch_set,
        request.session,
        &request.topics,
        &request.forgotten,
    );
    if let Err(error) = begun {
        return Ok(Body::new(response::session_error(version, error), None));
    }

    // The layout is taken before the routes and lookups, so the next request notices every change that they miss.
    let caller = session.caller.clone();
    let layout = session.shared.layout.current(&caller);
    let mut routes = Routes::begin(session, &caller, request.rack);
    let conditions = FetchConditions {
        layout_version: layout.version,
        login: caller.login().clone(),
        isolation: request.isolation,
        rack: request.rack.to_owned(),
        silent_nodes: routes.silent_nodes().to_vec(),
    };
    let due = session.fetches.take_due(&mut session.fetch_set, conditions);
    let lookups = map_concurrently(&due, |key| find(session, key)).await;

    // Do not wait for records if any partition has an error or is read from another node, or if there is no partition.
    let mut limits = request.limits;
    if !place(session, &mut routes, &due, &lookups) || session.fetches.is_empty() {
        limits.max_wait = Duration::ZERO;
    }

    let format = match version {
        BATCHES_FROM.. => RecordFormat::Batches,
        _ => RecordFormat::MessageSets,
    };
    let mut results = caller
        .logs()
        .fetch_all(&mut session.fetch_set, limits, format)
        .await;
    let lookups = due.into_iter().zip(lookups);
    let mut visits = collect_visits(session, &mut routes, &layout, lookups, &mut results).await;

    let mut memory = results.into_memory();
    if format == RecordFormat::MessageSets {
        drop(memory);
        memory = convert(session, version, &mut visits).await;
    }

    let session_ids = &session.shared.fetch_session_ids;
    let response = FetchResponse {
        session_id: session.fetches.finish(request.session, session_ids),
        caller: &caller,
        listener: &session.listener,
        version,
        reads_committed: request.isolation == Isolation::Committed,
    };
    let out = if request.session.is_full() {
        response.encode_full(&request.topics, visits, &session.fetches)
    } else {
        response.encode_incremental(visits)
    };
    Ok(Body::new(out, memory))
}

async fn find(session: &Session, key: &PartitionKey) -> PartitionLookup {
    let topic = match &key.topic {
        TopicRef::Name(name) => TopicKey::Name(name),
        TopicRef::Id(id) => TopicKey::Id(*id),
    };
    let partition = session
        .find_partition(Operation::Read, topic, key.index)
        .await?;

    if session.fetches.position(key).is_none() {
        let why = "the offset must not be negative";
        return Err(RequestError::new(ErrorCode::OffsetOutOfRange, why));
    }
    Ok(Box::new(partition))
}

/// Puts the partitions that this node should read into the fetch set, and takes the others out. Returns whether it
/// reads all of them.
fn place(
    session: &mut Session,
    routes: &mut Routes<'_>,
    keys: &[PartitionKey],
    lookups: &[PartitionLookup],
) -> bool {
    let mut reads_all = true;
    for (key, lookup) in keys.iter().zip(lookups) {
        let mut id = None;
        if let (Ok(partition), Some(position)) = (lookup, session.fetches.position(key)) {
            if routes.reads_here(session, partition, &position) {
                id = Some(partition.id);
            }
        } else {
            session.fetches.on_failed_lookup(key);
        }

        session.fetches.place(&mut session.fetch_set, key, id);
        reads_all &= id.is_some();
    }
    reads_all
}

/// The results of the partitions that were looked up, and of those that changed while the fetch waited.
async fn collect_visits(
    session: &mut Session,
    routes: &mut Routes<'_>,
    layout: &Layout,
    lookups: impl ExactSizeIterator<Item = (PartitionKey, PartitionLookup)>,
    results: &mut FetchResults,
) -> Vec<Visit> {
    let mut visits = Vec::with_capacity(lookups.len());
    for (key, lookup) in lookups {
        visits.push(match lookup {
            Ok(partition) => visit(session, routes, key, &partition, results).await,
            Err(error) => Visit {
                has_news: session.fetches.on_result(&session.fetch_set, &key, None),
                key,
                result: Err(error),
                redirect: None,
            },
        });
    }

    // These partitions were not due, so they were last looked up in this layout. A newer one would not do, because the
    // leader epoch that confirms a final error must be from before the read (R18).
    for id in results.partitions() {
        if let Some(key) = session.fetches.key(&id).cloned()
            && let Some(partition) = layout.partition(id)
        {
            visits.push(visit(session, routes, key, &partition, results).await);
        }
    }
    visits
}

/// Takes the result of a partition, decides whether a redirect replaces it, and records what the client will be told.
async fn visit(
    session: &mut Session,
    routes: &mut Routes<'_>,
    key: PartitionKey,
    partition: &PartitionMetadata,
    results: &mut FetchResults,
) -> Visit {
    let logs = session.caller.logs();
    let result = logs
        .take_result(&session.fetch_set, results, partition)
        .await;
    let redirect = routes.on_result(session, partition, &result);
    if routes.is_temporary(&partition.id) {
        session.fetches.mark_due(key.clone());
    }

    let fetched = result.as_ref().ok();
    let watermarks = fetched.map(Watermarks::from);
    let has_new_state = session
        .fetches
        .on_result(&session.fetch_set, &key, watermarks);
    let has_content =
        fetched.is_some_and(|fetched| !fetched.bytes.is_empty() || fetched.diverging.is_some());
    Visit {
        key,
        result,
        redirect: redirect.map(Box::new),
        has_news: has_new_state || has_content,
    }
}

/// Converts the records to the message format of an old request version. Returns the memory that is reserved for them.
async fn convert(session: &Session, version: i16, visits: &mut [Visit]) -> Option<SharedPermit> {
    let mut with_offsets = Vec::new();
    for visit in visits {
        if let Some(position) = session.fetches.position(&visit.key) {
            with_offsets.push((position.offset, &mut visit.result));
        }
    }

    let magic = if version < 2 { 0 } else { 1 };
    let budget = session.caller.logs().fetch_memory();
    let conversions = &session.shared.conversions;
    conversions.message_sets(&budget, magic, with_offsets).await
}
