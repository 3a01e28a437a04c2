//! The state of one `Subscribe` call. Its task handles the client's messages, the coordinator's answers,
//! records and commits. There is a file for each of them.

mod activity;
mod messages;
mod outbox;
mod partitions;
mod reads;
pub(super) mod task;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_gateway::Caller;
use quorate_group::Member;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_types::{TopicId, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::time::Instant;

use super::commits::{CommitResult, MemberTransaction, PartitionOffsets};
use super::credit::Credit;
use super::heartbeats::{Heartbeats, new_member_id};
use super::options::SubscribeOptions;
use super::readers::PartitionReaders;
use crate::consume::FetchPermits;
use crate::edge::Edge;
use crate::status::invalid_request;

/// A response for the client, and the permits of its records until the client has it.
pub(super) struct QueuedResponse {
    pub(super) response: v1::SubscribeResponse,
    pub(super) permits: Option<Arc<FetchPermits>>,
}

struct Call {
    edge: Edge,
    /// The client. The node reads for it wherever the partitions are led.
    caller: Caller,
    options: SubscribeOptions,
    /// The member's time counts from here.
    started: Instant,
    member: Member<TopicPartition>,
    heartbeats: Heartbeats,
    credit: Credit,
    /// When to give up the revoked partitions that the client does not use.
    give_up_at: Option<Instant>,
    readers: PartitionReaders,
    /// The names of the topics that the client was told of.
    topic_names: BTreeMap<TopicId, String>,
    /// The newest id of each of these names.
    topic_ids: BTreeMap<String, TopicId>,
    /// The client's commits in flight.
    commits: FuturesUnordered<BoxFuture<'static, Result<CommitResult, ErrorInfo>>>,
    /// The last of them that has writes.
    last_transaction: Option<MemberTransaction>,
    /// The partitions that the client has given up, each with the transaction that must end first.
    give_ups: BTreeMap<TopicPartition, MemberTransaction>,
    /// The member has lost a partition with records that were not committed. If it gets them again, nothing tells the client's
    /// two commits apart, so no commit may have writes any more (I25).
    has_lost_records: bool,
    /// The size of the requests of `commits`.
    commit_bytes: usize,
    /// The `auto_commit` commit in flight, for the member's current id: resolves to the offsets if
    /// the coordinator has decided it.
    progress_commit: Option<BoxFuture<'static, PartitionOffsets>>,
    /// Responses for the client. Records are added only while it is empty.
    outbox: VecDeque<QueuedResponse>,
    /// Permits of the records that may be on the way to the client: one message on the wire, and
    /// one that waits behind it.
    in_flight: VecDeque<Weak<FetchPermits>>,
}

impl Call {
    fn open(edge: Edge, client: &Caller, first: v1::SubscribeRequest) -> Result<Self, ErrorInfo> {
        let Some(ClientMessage::Join(join)) = first.message else {
            return Err(invalid_request("the first message must be `join`"));
        };
        let (options, credit) = SubscribeOptions::parse(join, client)?;
        let caller = client.forwarding();
        Ok(Self {
            started: Instant::now(),
            member: Member::new(new_member_id(), options.auto_commit, Duration::ZERO),
            heartbeats: Heartbeats::new(&options, &caller),
            readers: PartitionReaders::new(&edge, &caller),
            give_up_at: None,
            topic_names: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            commits: FuturesUnordered::new(),
            last_transaction: None,
            give_ups: BTreeMap::new(),
            has_lost_records: false,
            commit_bytes: 0,
            progress_commit: None,
            outbox: VecDeque::new(),
            in_flight: VecDeque::new(),
            edge,
            caller,
            options,
            credit,
        })
    }
}
