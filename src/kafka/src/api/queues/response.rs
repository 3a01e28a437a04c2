//! Encodes the responses of ShareFetch and ShareAcknowledge.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use quorate_gateway::Delivery;
use quorate_metadata::MetadataImage;
use quorate_types::{ErrorCode, NodeId, RequestError, TopicPartition};

use crate::api::queues::acknowledgments::{RequestedPartition, partition_id};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::Encoding;
use crate::session::{Session, node_number};
use crate::versions::ApiKey;
use crate::writer::Writer;

/// The part of a response for one partition.
#[derive(Default)]
pub(super) struct SharePartitionResult {
    pub(super) fetch_error: Option<ErrorCode>,
    pub(super) acknowledge_error: Option<RequestError>,
    pub(super) delivery: Option<Delivery>,
}

#[derive(Default)]
pub(super) struct ShareResponse {
    pub(super) error: Option<RequestError>,
    pub(super) lock_duration: Duration,
    /// The most records in one acquired range, if the client has limited that.
    pub(super) batch_size: Option<NonZeroUsize>,
    pub(super) partitions: BTreeMap<RequestedPartition, SharePartitionResult>,
}

fn write_error(out: &mut Writer, error: Option<RequestError>) -> i16 {
    let (code, message) = error
        .map(|error| errors::code_and_message(ApiFamily::ShareAcknowledge, error))
        .unzip();
    out.i16(code.unwrap_or(NONE));
    out.nullable_string(message.as_deref().filter(|message| !message.is_empty()));
    code.unwrap_or(NONE)
}

impl ShareResponse {
    pub(super) fn failed(error: RequestError) -> Self {
        Self {
            error: Some(error),
            ..Self::default()
        }
    }

    pub(super) fn result_of(&mut self, id: TopicPartition) -> &mut SharePartitionResult {
        let requested = (id.topic_id, id.partition.to_signed());
        self.partitions.entry(requested).or_default()
    }

    /// Encodes the response of ShareFetch or ShareAcknowledge.
    pub(super) fn encode(self, session: &Session, version: i16, api: ApiKey) -> Writer {
        let is_fetch = api == ApiKey::ShareFetch;
        let mut out = Writer::new(Encoding::Flexible);
        let throttle_time_ms = 0;
        out.i32(throttle_time_ms);
        write_error(&mut out, self.error);
        if is_fetch || version >= 2 {
            out.i32(i32::try_from(self.lock_duration.as_millis()).unwrap_or(i32::MAX));
        }

        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for (requested, result) in self.partitions {
            topics
                .entry(requested.0)
                .or_default()
                .push((requested, result));
        }
        let image = session.caller.metadata();
        let mut leaders = LeaderHints {
            session,
            image: &image,
            nodes: BTreeSet::new(),
        };

        out.count(Some(topics.len()));
        for (topic, partitions) in topics {
            out.topic_id(topic);
            out.count(Some(partitions.len()));
            for (requested, result) in partitions {
                out.i32(requested.1);
                let mut fetch_code = NONE;
                if is_fetch {
                    let translate = |code| errors::code(ApiFamily::ShareFetch, code).number();
                    fetch_code = result.fetch_error.map_or(NONE, translate);
                    out.i16(fetch_code);
                    out.nullable_string(None);
                }
                let acknowledge_code = write_error(&mut out, result.acknowledge_error);

                let not_leader = ErrorCode::NotLeaderOrFollower.number();
                leaders.write(
                    &mut out,
                    requested,
                    [fetch_code, acknowledge_code].contains(&not_leader),
                );
                if is_fetch {
                    write_delivery(&mut out, result.delivery, self.batch_size);
                }
                out.tags(&[]);
            }
            out.tags(&[]);
        }
        leaders.write_endpoints(&mut out);
        out.tags(&[]);
        out
    }
}

fn write_delivery(out: &mut Writer, delivery: Option<Delivery>, batch_size: Option<NonZeroUsize>) {
    let (batches, records) = delivery
        .map(|delivery| (delivery.batches, delivery.records))
        .unwrap_or_default();
    out.records(batches);

    let runs = || {
        let runs = records.chunk_by(|(offset, count), (next, next_count)| {
            offset.next() == *next && count == next_count
        });
        runs.flat_map(|run| run.chunks(batch_size.map_or(usize::MAX, NonZeroUsize::get)))
    };
    out.count(Some(runs().count()));
    for run in runs() {
        let (first, count) = run[0];
        out.i64(first.to_signed());
        out.i64(first.plus(run.len() as u64 - 1).to_signed());
        out.i16(i16::try_from(count).unwrap_or(i16::MAX));
        out.tags(&[]);
    }
}

/// Tells the client where partitions have gone, so that it need not ask for metadata first (KIP-951).
struct LeaderHints<'a> {
    session: &'a Session,
    image: &'a MetadataImage,
    nodes: BTreeSet<NodeId>,
}

impl LeaderHints<'_> {
    fn write(&mut self, out: &mut Writer, requested: RequestedPartition, is_redirected: bool) {
        let leader = if is_redirected {
            self.leader(requested)
        } else {
            None
        };
        let (node, epoch) = leader.unzip();
        self.nodes.extend(node);
        out.i32(node_number(node));
        out.i32(epoch.unwrap_or(-1));
        out.tags(&[]);
    }

    fn leader(&self, requested: RequestedPartition) -> Option<(NodeId, i32)> {
        let id = partition_id(requested)?;
        let registration = self.image.partition(&id)?;
        let node = registration.leader?;
        let is_visible = self
            .session
            .caller
            .topics()
            .is_visible(self.image.topic(id.topic_id)?);
        let is_useful =
            node != self.session.gateway().me() && self.session.address(self.image, node).is_some();
        (is_visible && is_useful).then(|| (node, registration.leader_epoch.to_signed()))
    }

    fn write_endpoints(&self, out: &mut Writer) {
        let endpoints = self.nodes.iter().filter_map(|node| {
            Some((
                self.image.broker(*node)?,
                self.session.address(self.image, *node)?,
            ))
        });
        let endpoints: Vec<_> = endpoints.collect();
        out.count(Some(endpoints.len()));
        for (broker, address) in endpoints {
            out.i32(node_number(Some(broker.node)));
            out.string(&address.host);
            out.i32(address.port.into());
            out.nullable_string(broker.rack.as_deref());
            out.tags(&[]);
        }
    }
}
