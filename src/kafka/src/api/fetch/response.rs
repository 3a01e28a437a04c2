//! Encodes Fetch responses.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use quorate_auth::QuotaKind;
use quorate_broker::Fetched;
use quorate_gateway::Caller;
use quorate_record::AbortedTransaction;
use quorate_types::{ErrorCode, LeaderEpoch, NodeId, Offset, RequestError};

use crate::api::fetch::racks::Redirect;
use crate::api::fetch::request::{SESSIONS_FROM, TRANSACTIONS_FROM};
use crate::api::produce::{current_leader, node_endpoints, throttle_time};
use crate::errors::{self, ApiFamily, NONE};
use crate::session::fetches::{
    FetchState, FetchTopic, NO_SESSION, PartitionKey, TopicRef, Watermarks,
};
use crate::session::node_number;
use crate::versions::ApiKey;
use crate::writer::Writer;

/// The outcome for a partition that a fetch has looked up or read.
pub(super) struct Visit {
    pub(super) key: PartitionKey,
    pub(super) result: Result<Fetched, RequestError>,
    /// Replaces the result, which is then an error.
    pub(super) redirect: Option<Box<Redirect>>,
    /// Whether an incremental response must list the partition.
    pub(super) has_news: bool,
}

/// The fields of one partition in a response.
#[derive(Default)]
struct PartitionFields {
    code: i16,
    watermarks: Option<Watermarks>,
    aborted: Vec<AbortedTransaction>,
    preferred_replica: Option<NodeId>,
    records: Bytes,
    diverging: Option<(LeaderEpoch, Offset)>,
    /// The leader that the client is redirected to (KIP-951).
    leader: Option<(NodeId, LeaderEpoch)>,
}

impl Visit {
    /// Moves the records into the fields, so that a partition that a request lists twice gets them only once.
    fn take_fields(&mut self, version: i16) -> PartitionFields {
        match (&mut self.result, &self.redirect) {
            (_, Some(redirect)) => PartitionFields {
                watermarks: redirect.watermarks,
                preferred_replica: Some(redirect.node),
                ..PartitionFields::default()
            },
            (Ok(fetched), None) => PartitionFields {
                watermarks: Some(Watermarks::from(&*fetched)),
                aborted: fetched.aborted.take().unwrap_or_default(),
                records: std::mem::take(&mut fetched.bytes),
                diverging: fetched.diverging,
                ..PartitionFields::default()
            },
            (Err(error), None) => {
                let code = errors::code(ApiFamily::Fetch(version), error.code);
                let leader = match (code, version) {
                    (ErrorCode::NotLeaderOrFollower, 12..)
                    | (ErrorCode::FencedLeaderEpoch, 16..) => error.leader.as_ref(),
                    _ => None,
                };
                PartitionFields {
                    code: code.number(),
                    leader: leader.map(|leader| (leader.node, leader.epoch)),
                    ..PartitionFields::default()
                }
            }
        }
    }
}

/// The response to an incremental fetch that does not continue a session. The client then sends a full fetch.
pub(super) fn session_error(version: i16, error: ResponseError) -> Writer {
    let mut out = Writer::new(ApiKey::Fetch.encoding(version));
    out.i32(0); // The throttle time.
    out.i16(error.code());
    out.i32(NO_SESSION);
    out.count(Some(0));
    out.tags(&[]);
    out
}

pub(super) struct FetchResponse<'a> {
    pub(super) caller: &'a Caller,
    pub(super) listener: &'a str,
    pub(super) version: i16,
    pub(super) reads_committed: bool,
    pub(super) session_id: i32,
}

impl FetchResponse<'_> {
    /// Lists every partition of the request in its order, as Java clients require.
    pub(super) fn encode_full(
        &self,
        topics: &[FetchTopic],
        mut visits: Vec<Visit>,
        state: &FetchState,
    ) -> Writer {
        visits.sort_unstable_by(|a, b| a.key.cmp(&b.key));

        let mut out = self.begin(topics.len());
        let mut leaders = Vec::new();
        for FetchTopic { topic, partitions } in topics {
            self.begin_topic(&mut out, topic, partitions.len());
            for partition in partitions {
                let key = topic.partition(partition.index);
                let fields = match visits.binary_search_by(|visit| visit.key.cmp(&key)) {
                    Ok(at) => visits[at].take_fields(self.version),
                    Err(_) => PartitionFields {
                        watermarks: state.watermarks(&key),
                        ..PartitionFields::default()
                    },
                };
                leaders.extend(self.encode_partition(&mut out, key.index, fields));
            }
            out.tags(&[]);
        }
        self.end(out, leaders)
    }

    /// Lists only the partitions with news.
    pub(super) fn encode_incremental(&self, mut visits: Vec<Visit>) -> Writer {
        visits.retain(|visit| visit.has_news);
        visits.sort_by(|a, b| a.key.topic.cmp(&b.key.topic));
        let topics: Vec<_> = visits
            .chunk_by_mut(|a, b| a.key.topic == b.key.topic)
            .collect();

        let mut out = self.begin(topics.len());
        let mut leaders = Vec::new();
        for visits in topics {
            self.begin_topic(&mut out, &visits[0].key.topic, visits.len());
            for visit in visits {
                let fields = visit.take_fields(self.version);
                leaders.extend(self.encode_partition(&mut out, visit.key.index, fields));
            }
            out.tags(&[]);
        }
        self.end(out, leaders)
    }

    fn begin(&self, topics: usize) -> Writer {
        let mut out = Writer::new(ApiKey::Fetch.encoding(self.version));
        if self.version >= 1 {
            out.i32(throttle_time(self.caller, QuotaKind::ConsumerByteRate));
        }
        if self.version >= SESSIONS_FROM {
            out.i16(NONE);
            out.i32(self.session_id);
        }
        out.count(Some(topics));
        out
    }

    fn begin_topic(&self, out: &mut Writer, topic: &TopicRef, partitions: usize) {
        match topic {
            TopicRef::Id(id) => out.topic_id(*id),
            TopicRef::Name(name) => out.string(name),
        }
        out.count(Some(partitions));
    }

    fn end(&self, mut out: Writer, leaders: Vec<NodeId>) -> Writer {
        let endpoints = match self.version {
            16.. => node_endpoints(self.caller, self.listener, leaders),
            _ => Vec::new(),
        };
        out.tags(&endpoints);
        out
    }

    /// Lists the aborted transactions, whose batches a `read_committed` consumer discards itself (TX-7).
    fn encode_aborted(&self, out: &mut Writer, aborted: &[AbortedTransaction]) {
        out.count(self.reads_committed.then_some(aborted.len()));
        for transaction in aborted {
            out.i64(transaction.producer.to_signed());
            out.i64(transaction.first_offset.to_signed());
            out.tags(&[]);
        }
    }

    /// Encodes one partition. Returns the leader that the client is redirected to, if any.
    fn encode_partition(
        &self,
        out: &mut Writer,
        index: i32,
        fields: PartitionFields,
    ) -> Option<NodeId> {
        let version = self.version;
        let [high, last_stable, log_start] = fields.watermarks.map_or([-1; 3], |marks| {
            [marks.high, marks.last_stable, marks.log_start].map(Offset::to_signed)
        });

        out.i32(index);
        out.i16(fields.code);
        out.i64(high);
        if version >= TRANSACTIONS_FROM {
            out.i64(last_stable);
        }
        if version >= 5 {
            out.i64(log_start);
        }
        if version >= TRANSACTIONS_FROM {
            self.encode_aborted(out, &fields.aborted);
        }
        if version >= 11 {
            out.i32(node_number(fields.preferred_replica));
        }
        out.records(fields.records);

        let mut tags = Vec::new();
        if let Some((epoch, end)) = fields.diverging {
            let mut diverging = Writer::for_tagged_field();
            diverging.i32(epoch.to_signed());
            diverging.i64(end.to_signed());
            diverging.tags(&[]);
            tags.push((0, diverging));
        }
        if let Some((node, epoch)) = fields.leader {
            tags.push((1, current_leader(node, epoch.to_signed())));
        }
        out.tags(&tags);
        fields.leader.map(|(node, _)| node)
    }
}
