//! Reads at a partition's leader: records, and offsets by position or time.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::BytesMut;
use futures::future::{join, join_all};
use quorate_auth::{Operation, QuotaKind, Resource};
use quorate_broker::{
    FetchBudget, FetchError, FetchLimits, FetchPosition, FetchSet, Fetched, Holder, ListedOffset,
    LogDescription, OffsetPosition, Space,
};
use quorate_macros::boxed;
use quorate_metadata::Topic;
use quorate_net::SharedPermit;
use quorate_record::{AbortedBatches, Batch, BatchHeader};
use quorate_types::{
    Endpoint, ErrorCode, Isolation, LeaderEpoch, LostRange, Offset, PartitionId, RequestError,
    Timestamp, TopicPartition,
};
use tokio::time::{sleep, timeout};

use crate::caller::Logs;
use crate::calls::{OffsetLookup, PartitionMetadata, Route};
use crate::forward::{ForwardError, Retry};

/// Most bytes of records from another node.
const MAX_FORWARDED_BYTES: usize = 512 << 10;
/// Pause of a stream before it polls another node, when too many long polls wait there.
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a leader may take to tell something about a partition.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Partitions whose leaders are asked at a time.
const LEADER_REQUESTS: usize = 64;

/// What to tell the client of a fetch that failed.
pub fn fetch_error(error: &FetchError) -> RequestError {
    let mut told = RequestError::new(error.code(), error.to_string());
    match *error {
        FetchError::DataLoss { epoch, from, to } => {
            told.lost = Some(LostRange { epoch, from, to });
        }
        FetchError::OutOfRange {
            log_start, log_end, ..
        } => told.log = Some(Box::new(log_start..log_end)),
        _ => {}
    }
    told
}

/// Leaves out markers and the batches of aborted transactions. The high watermark becomes the end of what the reader may read.
fn only_records(mut fetched: Fetched, isolation: Isolation) -> Fetched {
    fetched.high_watermark = match isolation {
        Isolation::Committed => fetched.last_stable,
        Isolation::Uncommitted => fetched.high_watermark,
    };
    let Some(aborted) = fetched.aborted.take().as_deref().map(AbortedBatches::new) else {
        return fetched;
    };
    let (all, mut kept, mut at) = (&fetched.bytes, Vec::<Range<usize>>::new(), 0);
    let mut last_epoch = None;
    while let Some(header) = all.get(at..).and_then(|rest| BatchHeader::read(rest).ok()) {
        let is_hidden = header.is_control || aborted.contains(&header);
        last_epoch = is_hidden.then_some(header.leader_epoch);
        let end = at + header.size;
        match kept.last_mut() {
            _ if is_hidden => {}
            Some(last) if last.end == at => last.end = end,
            _ => kept.push(at..end),
        }
        at = end;
    }
    fetched.last_epoch = fetched.last_epoch.or(last_epoch);
    fetched.bytes = match &kept[..] {
        [only] => all.slice(only.clone()),
        several => {
            let mut joined = BytesMut::with_capacity(several.iter().map(Range::len).sum());
            several
                .iter()
                .for_each(|part| joined.extend_from_slice(&all[part.clone()]));
            joined.freeze()
        }
    };
    fetched
}

impl<'a> Logs<'a> {
    /// Each call asks anew, so that a stream loses a right with its next request or response (SEC-24).
    pub(crate) async fn authorize(
        self,
        operation: Operation,
        partition: &PartitionMetadata,
    ) -> Result<(), RequestError> {
        self.caller
            .authorize(operation, Resource::topic(partition.topic.name.as_str()))
            .await
    }

    /// Where a partition's leader is.
    ///
    /// # Errors
    /// `LEADER_NOT_AVAILABLE`; `NOT_LEADER_OR_FOLLOWER` if another node leads and the request may not be passed on.
    pub fn leader(self, partition: &PartitionMetadata) -> Result<Route, RequestError> {
        let gateway = self.gateway;
        let Some(node) = partition.registration.leader else {
            let topic = &partition.topic.name;
            let message = format!(
                "{topic}-{} has no leader because none of its in-sync replicas is available",
                partition.id.partition
            );
            return Err(RequestError::new(ErrorCode::LeaderNotAvailable, message));
        };
        if node == gateway.me() {
            return Ok(Route::Local);
        }
        let image = gateway.image();
        let broker = image.broker(node).filter(|_| self.caller.may_forward());
        match broker {
            Some(leader) => Ok(Route::Remote(leader.internal.clone())),
            None => Err(gateway.not_leader(partition)),
        }
    }

    /// # Errors
    /// Those of [`Self::leader`]; `NOT_LEADER_OR_FOLLOWER` if another node leads.
    fn check_is_leader(self, partition: &PartitionMetadata) -> Result<(), RequestError> {
        match self.leader(partition)? {
            Route::Local => Ok(()),
            Route::Remote(_) => Err(self.gateway.not_leader(partition)),
        }
    }

    /// The partitions that this node hosts, with the bytes of their logs.
    pub fn hosted(self) -> Vec<(TopicPartition, u64)> {
        let broker = self.gateway.broker();
        let hosted = broker.hosted().into_iter().map(|hosted| hosted.id);
        hosted
            .map(|id| (id, broker.log_size(&id).unwrap_or_default()))
            .collect()
    }

    /// The path of the data directory, and the space of its disk if the file system tells it.
    pub fn directory(self) -> (&'a Path, Option<Space>) {
        self.gateway.broker().log_directory()
    }

    /// The partitions that a client reads in one request after the other.
    pub fn fetch_set(self) -> FetchSet {
        self.gateway.broker().fetch_set(Holder::Response)
    }

    /// The caller's share of the memory for records on their way to clients.
    pub fn fetch_memory(self) -> FetchBudget {
        self.gateway.broker().fetch_memory(self.caller.tenant())
    }

    /// Fetches from a partition's leader, without markers, and without aborted batches for a committed reader (TX-7). Also returns the memory reserved for the records. A fetch from another
    /// node returns at most 512 KiB, or one larger batch. If many long polls of streams already wait at other
    /// nodes, another one returns early and may have no records.
    ///
    /// # Errors
    /// The leader's, with the present leader if another node leads; `LEADER_NOT_AVAILABLE` if it does not answer.
    #[boxed('a)]
    pub async fn fetch(
        self,
        partition: &PartitionMetadata,
        mut position: FetchPosition,
        limits: FetchLimits,
        holder: Holder,
    ) -> Result<(Fetched, Option<SharedPermit>), RequestError> {
        let Route::Remote(leader) = self.leader(partition)? else {
            self.authorize(Operation::Read, partition).await?;
            self.caller
                .quotas()
                .throttle(QuotaKind::ConsumerByteRate)
                .await?;
            let call = self.gateway.broker().fetch(
                partition.id,
                position,
                limits,
                holder,
                self.caller.tenant(),
            );
            let (result, memory) = match call.await {
                Ok((fetched, memory)) => (Ok(only_records(fetched, position.isolation)), memory),
                Err(error) => (Err(error), None),
            };
            if let Ok(fetched) = &result {
                self.pay_for_read(fetched.bytes.len()).await?;
            }
            return Ok((self.check_fetched(partition, result).await?, memory));
        };
        // The answer's size is unknown until it is here, and no memory is reserved for it before. So it has to be
        // small.
        position.max_bytes = position.max_bytes.min(MAX_FORWARDED_BYTES);
        let answer = if holder == Holder::Stream && !limits.max_wait.is_zero() {
            let polled = self.poll_remote(&leader, partition, position, limits);
            polled.await
        } else {
            let fetched = self.gateway.forward().fetch(
                &leader,
                partition,
                position,
                limits,
                self.caller.login(),
            );
            fetched.await
        };
        let fetched = answer.map_err(|error| error.of_leader(Retry::Safe))?;
        let budget = self.fetch_memory();
        let reserved = budget.reserve_exact(fetched.bytes.len(), holder);
        let memory = reserved.await.map_err(|error| fetch_error(&error))?;
        Ok((fetched, memory))
    }

    /// A stream's long poll at another node. If too many wait already, it becomes a short poll after a pause, so
    /// that waiting streams do not crowd out other forwarded requests.
    async fn poll_remote(
        self,
        leader: &Endpoint,
        partition: &PartitionMetadata,
        position: FetchPosition,
        mut limits: FetchLimits,
    ) -> Result<Fetched, ForwardError> {
        let (long_polls, short_polls) = self.gateway.polls();
        let tenant = self.caller.tenant();
        let _permit = match long_polls.try_acquire(&tenant, 1) {
            Some(permit) => permit,
            None => {
                sleep(SHORT_POLL_INTERVAL).await;
                (limits.max_wait, limits.min_bytes) = (Duration::ZERO, 0);
                short_polls.acquire(&tenant, 1).await
            }
        };
        let fetched =
            self.gateway
                .forward()
                .fetch(leader, partition, position, limits, self.caller.login());
        fetched.await
    }

    /// Waits until the caller's quota allows it to receive `bytes` of records (SEC-30). [`Self::fetch`] does this itself.
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if that would take more than 10 s. The records must then be dropped.
    pub async fn pay_for_read(self, bytes: usize) -> Result<(), RequestError> {
        if bytes == 0 {
            return Ok(());
        }
        self.caller
            .quotas()
            .spend(QuotaKind::ConsumerByteRate, bytes as f64)
            .await
    }

    /// What to tell the client of a fetch. Confirms the leadership before a final answer (R18): a replaced
    /// leader lacks newer records.
    ///
    /// # Errors
    /// As for [`Self::fetch`].
    pub async fn check_fetched(
        self,
        partition: &PartitionMetadata,
        fetched: Result<Fetched, FetchError>,
    ) -> Result<Fetched, RequestError> {
        self.authorize(Operation::Read, partition).await?;
        if fetched.as_ref().is_ok_and(|read| read.diverging.is_some()) {
            self.gateway.confirm_leading(partition).await?;
        }
        self.check_at_leader(partition, fetched).await
    }

    /// What to tell the client of a request to a partition that this node leads. Confirms the leadership before a final
    /// error (R18).
    async fn check_at_leader<T>(
        self,
        partition: &PartitionMetadata,
        result: Result<T, FetchError>,
    ) -> Result<T, RequestError> {
        let error = match result {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        if !error.code().is_retriable() {
            self.gateway.confirm_leading(partition).await?;
        }
        Err(self.gateway.name_leader(fetch_error(&error), &partition.id))
    }

    /// Where the records of a leader epoch end, in a partition that this node leads. See
    /// [`Broker::end_of_epoch`](quorate_broker::Broker::end_of_epoch).
    ///
    /// # Errors
    /// As for [`Self::fetch`].
    #[boxed('a)]
    pub async fn end_of_epoch(
        self,
        partition: &PartitionMetadata,
        epoch: LeaderEpoch,
        current_epoch: Option<LeaderEpoch>,
    ) -> Result<Option<(LeaderEpoch, Offset)>, RequestError> {
        self.authorize(Operation::Describe, partition).await?;
        let found = self
            .gateway
            .broker()
            .end_of_epoch(&partition.id, epoch, current_epoch);
        let end =
            found.map_err(|error| self.gateway.name_leader(fetch_error(&error), &partition.id))?;
        // The client may conclude that its records are gone.
        self.gateway.confirm_leading(partition).await?;
        Ok(end)
    }

    /// The leader epoch of the record at an offset, in a partition that this node leads.
    pub fn epoch_at(self, partition: &PartitionMetadata, offset: Offset) -> Option<LeaderEpoch> {
        self.gateway.broker().epoch_at(&partition.id, offset)
    }

    /// The batch with an offset, from the partition's leader, or the next one if compaction has removed it. `None` if there
    /// is neither, if the caller may not read it, or if the leader does not answer within a second.
    #[boxed('a)]
    pub async fn batch_at(self, partition: &PartitionMetadata, offset: Offset) -> Option<Batch> {
        self.caller
            .topics()
            .to(Operation::Read)
            .shows(&partition.topic)
            .then_some(())?;
        let position = FetchPosition {
            offset,
            max_bytes: 1,
            isolation: Isolation::Uncommitted,
            ..FetchPosition::default()
        };
        let limits = FetchLimits {
            min_bytes: 0,
            max_bytes: 1,
            max_wait: Duration::ZERO,
        };
        let call = self.fetch(partition, position, limits, Holder::Response);
        let (fetched, _memory) = timeout(LEADER_TIMEOUT, call).await.ok()?.ok()?;
        let batches = Batch::split(fetched.bytes).ok()?;
        batches.into_iter().next()
    }

    /// The offset of the first record of this time or a later one, as the partition's leader knows it; `None` if there is
    /// none.
    ///
    /// # Errors
    /// As for [`Self::fetch`]; `REQUEST_TIMED_OUT` if the leader does not answer within a second.
    #[boxed('a)]
    pub async fn offset_at(
        self,
        partition: &PartitionMetadata,
        time: Timestamp,
    ) -> Result<Option<Offset>, RequestError> {
        let lookup = OffsetLookup {
            is_confirmed: false,
            ..OffsetLookup::of(OffsetPosition::Timestamp(time))
        };
        let call = self.list_offset(partition, lookup);
        let answer = timeout(LEADER_TIMEOUT, call).await;
        let late =
            |_| RequestError::new(ErrorCode::RequestTimedOut, "the leader is not responding");
        Ok(answer.map_err(late)??.offset)
    }

    /// Looks up an offset at the partition's leader.
    ///
    /// # Errors
    /// As for [`Self::fetch`].
    #[boxed('a)]
    pub async fn list_offset(
        self,
        partition: &PartitionMetadata,
        lookup: OffsetLookup,
    ) -> Result<ListedOffset, RequestError> {
        self.authorize(Operation::Describe, partition).await?;
        if let Route::Remote(leader) = self.leader(partition)? {
            let listed =
                self.gateway
                    .forward()
                    .list_offset(&leader, partition, lookup, self.caller.login());
            return listed.await.map_err(|error| error.of_leader(Retry::Safe));
        }
        let call = self.gateway.broker().list_offset(
            partition.id,
            lookup.position,
            lookup.isolation,
            lookup.current_epoch,
        );
        let listed = call
            .await
            .map_err(|error| self.gateway.name_leader(fetch_error(&error), &partition.id))?;
        // Nobody can confirm it during an outage of the quorum. The log has the records up to here all the same (R18).
        if lookup.is_confirmed && self.gateway.quorum().outage().is_none() {
            self.gateway.confirm_leading(partition).await?;
        }
        Ok(listed)
    }

    /// Deletes the records of a partition before an offset, or all committed ones (KIP-107). Returns the new log start.
    /// This node must lead the partition.
    ///
    /// # Errors
    /// `OFFSET_OUT_OF_RANGE` for an offset above the high watermark; `REQUEST_TIMED_OUT` if an in-sync replica has not
    /// deleted them in time; those of [`Self::list_offset`].
    #[boxed('a)]
    pub async fn delete_records(
        self,
        partition: &PartitionMetadata,
        before: Option<Offset>,
        timeout: Duration,
    ) -> Result<Offset, RequestError> {
        self.authorize(Operation::Delete, partition).await?;
        if !partition.topic.settings.cleanup.deletes {
            let name = &partition.topic.name;
            let why = format!(
                "records of {name} cannot be deleted by offset because its cleanup.policy is compact; produce \
                 a tombstone for each key, or add delete to the policy"
            );
            return Err(RequestError::new(ErrorCode::InvalidRequest, why));
        }
        self.check_is_leader(partition)?;
        let deleted = self
            .gateway
            .broker()
            .delete_records(partition.id, before, timeout);
        self.check_at_leader(partition, deleted.await).await
    }

    /// Describes the log of a partition, as its leader has it.
    ///
    /// # Errors
    /// As for [`Self::fetch`].
    #[boxed('a)]
    pub async fn describe_log(
        self,
        partition: &PartitionMetadata,
    ) -> Result<LogDescription, RequestError> {
        self.authorize(Operation::Describe, partition).await?;
        if let Route::Remote(leader) = self.leader(partition)? {
            let described =
                self.gateway
                    .forward()
                    .describe_log(&leader, partition, self.caller.login());
            return described
                .await
                .map_err(|error| error.of_leader(Retry::Safe));
        }
        let described = self.gateway.broker().describe_log(&partition.id).await;
        described.map_err(|error| self.gateway.name_leader(fetch_error(&error), &partition.id))
    }

    /// Asks the leaders of a topic's partitions, some at a time. `None` for those that do not answer within a second.
    async fn ask_leaders<T, F: Future<Output = Option<T>>>(
        self,
        topic: &Topic,
        partitions: &[PartitionId],
        ask: impl Fn(PartitionMetadata) -> F,
    ) -> Vec<Option<T>> {
        let is_shown = self.caller.topics().shows(topic);
        let ask_one = |number: &PartitionId| {
            let known = self.caller.topics().known_partition(topic.clone(), *number);
            let answer = known
                .ok()
                .filter(|_| is_shown)
                .map(|partition| timeout(LEADER_TIMEOUT, ask(partition)));
            async { answer?.await.ok().flatten() }
        };
        let mut answers = Vec::with_capacity(partitions.len());
        for some in partitions.chunks(LEADER_REQUESTS) {
            answers.extend(join_all(some.iter().map(ask_one)).await);
        }
        answers
    }

    /// The logs of a topic's partitions, in the order of `partitions`; `None` if the leader does not answer within a
    /// second.
    #[boxed('a)]
    pub async fn describe_logs(
        self,
        topic: &Topic,
        partitions: &[PartitionId],
    ) -> Vec<Option<LogDescription>> {
        // Also for a client that finds leaders itself: here it has asked this node.
        let caller = self.caller.forwarding();
        let logs = caller.logs();
        let ask = |partition| async move { logs.describe_log(&partition).await.ok() };
        logs.ask_leaders(topic, partitions, ask).await
    }

    /// The high watermarks of a topic's partitions, in the order of `partitions`; `None` if the leader does not
    /// answer within a second.
    #[boxed('a)]
    pub async fn high_watermarks(
        self,
        topic: &Topic,
        partitions: &[PartitionId],
    ) -> Vec<Option<Offset>> {
        let caller = self.caller.forwarding();
        let logs = caller.logs();
        let ask =
            |partition| async move { logs.end_of_log(&partition, OffsetPosition::Latest).await };
        logs.ask_leaders(topic, partitions, ask).await
    }

    /// The same with the log starts.
    #[boxed('a)]
    pub async fn log_ranges(
        self,
        topic: &Topic,
        partitions: &[PartitionId],
    ) -> Vec<Option<Range<Offset>>> {
        let caller = self.caller.forwarding();
        let logs = caller.logs();
        let ask = |partition| async move {
            let (start, end) = join(
                logs.end_of_log(&partition, OffsetPosition::Earliest),
                logs.end_of_log(&partition, OffsetPosition::Latest),
            )
            .await;
            Some(start?..end?)
        };
        logs.ask_leaders(topic, partitions, ask).await
    }

    /// The offsets up to which lag is counted ([`OffsetPosition::RecordsEnd`]), in the order of `partitions`; `None` if the
    /// leader does not answer within a second.
    #[boxed('a)]
    pub async fn lag_ends(self, topic: &Topic, partitions: &[PartitionId]) -> Vec<Option<Offset>> {
        let caller = self.caller.forwarding();
        let logs = caller.logs();
        let position = OffsetPosition::RecordsEnd;
        let ask = |partition| async move { logs.end_of_log(&partition, position).await };
        logs.ask_leaders(topic, partitions, ask).await
    }

    /// Either end of a log, as its leader knows it.
    async fn end_of_log(
        self,
        partition: &PartitionMetadata,
        position: OffsetPosition,
    ) -> Option<Offset> {
        let lookup = OffsetLookup {
            is_confirmed: false,
            ..OffsetLookup::of(position)
        };
        let listed = self.list_offset(partition, lookup).await;
        listed.ok()?.offset
    }
}
