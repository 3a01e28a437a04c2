//! The state of one `Subscribe` call. Its task handles the client's messages, heartbeat responses, fetched records and
//! commits, each in its own submodule.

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
use quorate_gateway::{Caller, FetchPermits};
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
use crate::convert::status::invalid_request;
use crate::services::GrpcServices;

/// A response for the client, with the permits that its records hold until the client has received them.
pub(super) struct QueuedResponse {
    pub(super) response: v1::SubscribeResponse,
    pub(super) permits: Option<Arc<FetchPermits>>,
}

struct Call {
    services: GrpcServices,
    /// The client's identity, with forwarding enabled so that partitions can be read from any leader.
    caller: Caller,
    options: SubscribeOptions,
    /// The origin of the clock that `member` uses.
    started: Instant,
    member: Member<TopicPartition>,
    heartbeats: Heartbeats,
    credit: Credit,
    /// The time at which to release the revoked partitions that the client is not using.
    release_unused_at: Option<Instant>,
    readers: PartitionReaders,
    /// The names of the topics that have been announced to the client.
    topic_names: BTreeMap<TopicId, String>,
    /// The most recent topic ID for each of those names.
    topic_ids: BTreeMap<String, TopicId>,
    /// The client's commits in flight.
    commits: FuturesUnordered<BoxFuture<'static, Result<CommitResult, ErrorInfo>>>,
    /// The transaction of the most recent commit with writes.
    last_transaction: Option<MemberTransaction>,
    /// The partitions that the client wants to release, each with the transaction that must end before the node does so.
    pending_releases: BTreeMap<TopicPartition, MemberTransaction>,
    /// Whether the member has lost a partition with uncommitted records. If it receives those records again, the
    /// client's two commits for them cannot be told apart, so no further commit may have writes (I25).
    has_lost_records: bool,
    /// The total size of the requests in `commits`.
    commit_bytes: usize,
    /// The `auto_commit` commit in flight for the member's current ID. It resolves to its offsets once the coordinator
    /// has accepted or rejected them, and to an empty list if the outcome is unknown.
    progress_commit: Option<BoxFuture<'static, PartitionOffsets>>,
    /// Responses for the client. Records are added only while it is empty.
    outbox: VecDeque<QueuedResponse>,
    /// The permits of the records that may be on their way to the client: one message on the wire, and one behind it.
    in_flight: VecDeque<Weak<FetchPermits>>,
}

impl Call {
    fn open(
        services: GrpcServices,
        client: &Caller,
        first: v1::SubscribeRequest,
    ) -> Result<Self, ErrorInfo> {
        let Some(ClientMessage::Join(join)) = first.message else {
            return Err(invalid_request("the first message must be `join`"));
        };
        let (options, credit) = SubscribeOptions::parse(join, client)?;
        tracing::Span::current().record("group", options.group.as_str());
        let caller = client.forwarding();

        Ok(Self {
            started: Instant::now(),
            member: Member::new(new_member_id(), options.auto_commit, Duration::ZERO),
            heartbeats: Heartbeats::new(&options, &caller),
            readers: PartitionReaders::new(&caller, &options),
            release_unused_at: None,
            topic_names: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            commits: FuturesUnordered::new(),
            last_transaction: None,
            pending_releases: BTreeMap::new(),
            has_lost_records: false,
            commit_bytes: 0,
            progress_commit: None,
            outbox: VecDeque::new(),
            in_flight: VecDeque::new(),
            services,
            caller,
            options,
            credit,
        })
    }
}
