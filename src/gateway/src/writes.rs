//! The only way to write to a partition on a caller's behalf. It checks the permission, finds the leader, appends the batch
//! on this node or forwards it, and repeats it after a leader change. The leader's node charges the quota.
//!
//! A batch that may have been appended is never sent again (R11).

pub(crate) mod local;
pub(crate) mod partitioning;
mod producers;
pub(crate) mod request_keys;

use std::time::Duration;

use futures::future::BoxFuture;
use quorate_auth::{Operation, QuotaKind};
use quorate_broker::{AccountedBy, ProduceCall};
use quorate_metadata::Topic;
use quorate_replication::Produced;
use quorate_types::{Endpoint, ErrorCode, RequestError, TopicPartition};
use tokio::time::Instant;

use self::local::StartedProduce;
use crate::caller::Writes;
use crate::calls::{PartitionMetadata, Route, TopicKey};
use crate::forward::retry::{Backoff, MIN_BACKOFF};
use crate::forward::{ProducePipeline, Retry};

/// The maximum number of partitions that one request should write to at a time.
pub const CONCURRENT_WRITES: usize = 64;
/// How long a write waits for this node to learn of a partition's new leader.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// When this node repeats a write that has certainly not been appended.
#[derive(Clone, Copy)]
pub enum Retries<'a> {
    /// The caller repeats it.
    Never,
    /// Until this time, if the leader has just changed. The client can repeat any other failure. A client that names a
    /// leader epoch, or whose request may not be forwarded, finds the new leader itself.
    AfterLeaderChange(Instant),
    /// Until the write's timeout, if it may succeed once a failover is over. This is for a client without retries of its
    /// own. The function is asked before each pause, and must bound the memory of the writes that wait.
    DuringFailover(&'a (dyn Fn() -> bool + Sync)),
}

impl Retries<'_> {
    /// [`Self::AfterLeaderChange`] for a request that starts now. Half of its timeout is left for the last attempt.
    pub fn after_leader_change(timeout: Duration) -> Self {
        Self::AfterLeaderChange(Instant::now() + LEADER_CHANGE_TIMEOUT.min(timeout / 2))
    }
}

/// Whether an error is one that a failover causes.
fn is_temporary(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NotLeaderOrFollower
            | ErrorCode::LeaderNotAvailable
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::BrokerNotAvailable
            | ErrorCode::FencedLeaderEpoch
            | ErrorCode::UnknownLeaderEpoch
    )
}

/// A batch that is on its way to the leader.
#[allow(clippy::large_enum_variant, reason = "most writes are local")]
pub enum PendingWrite {
    /// This node is the leader.
    Local(StartedProduce),
    /// Another node is the leader.
    Forwarded(BoxFuture<'static, Result<Produced, RequestError>>),
}

impl PendingWrite {
    /// Waits for the leader's result.
    pub async fn wait(self) -> Result<Produced, RequestError> {
        match self {
            Self::Local(started) => started.wait().await.0,
            Self::Forwarded(result) => result.await,
        }
    }
}

impl<'a> Writes<'a> {
    /// Returns a view for a stream of writes, which keep their order if each [`Self::start`] returns before the next is called.
    #[must_use]
    pub fn pipelined(self, pipeline: &'a dyn ProducePipeline) -> Self {
        Self {
            pipeline: Some(pipeline),
            ..self
        }
    }

    /// Writes a batch to a partition of `topic`, and waits for its acknowledgment.
    ///
    /// # Errors
    /// Those of [`Self::start`], and the leader's error. See [`RequestError::may_have_been_written`].
    pub async fn write(
        self,
        topic: &Topic,
        call: ProduceCall,
        retries: Retries<'_>,
    ) -> Result<Produced, RequestError> {
        self.write_with(topic, call, retries, |_, _| {}).await
    }

    /// Like [`Self::write`], for conditions that depend on the partition's metadata. `set_conditions` runs before each attempt.
    pub async fn write_with(
        self,
        topic: &Topic,
        mut call: ProduceCall,
        retries: Retries<'_>,
        mut set_conditions: impl FnMut(&PartitionMetadata, &mut ProduceCall),
    ) -> Result<Produced, RequestError> {
        let finds_leader_itself = !self.caller.may_forward() || call.current_epoch.is_some();
        let is_repeatable = match retries {
            Retries::Never => false,
            Retries::AfterLeaderChange(_) => !finds_leader_itself,
            Retries::DuringFailover(_) => true,
        };
        // The leader can modify a batch in place only if no copy is kept.
        if !is_repeatable {
            return self.attempt(topic, call, &mut set_conditions).await;
        }

        let deadline = Instant::now() + call.timeout;
        let mut backoff = Backoff(MIN_BACKOFF);
        loop {
            let error = match self.attempt(topic, call.clone(), &mut set_conditions).await {
                Err(error) if !error.may_have_been_written() => error,
                result => return result,
            };

            let now = Instant::now();
            let _memory = match retries {
                Retries::AfterLeaderChange(until)
                    if error.code == ErrorCode::NotLeaderOrFollower && now < until =>
                {
                    // The batch counts toward the node's limit while it waits.
                    backoff.0 = backoff.0.min(until - now);
                    let size = call.batch.size();
                    let reservation = self.reserve_memory(size, backoff.0, AccountedBy::Broker);
                    Some(reservation.await.map_err(|_| error)?)
                }
                Retries::DuringFailover(may_wait)
                    if is_temporary(error.code) && now + 2 * backoff.0 < deadline && may_wait() =>
                {
                    None
                }
                _ => return Err(error),
            };
            backoff.wait().await;
            call.timeout = deadline.saturating_duration_since(Instant::now());
        }
    }

    async fn attempt(
        self,
        topic: &Topic,
        mut call: ProduceCall,
        set_conditions: &mut impl FnMut(&PartitionMetadata, &mut ProduceCall),
    ) -> Result<Produced, RequestError> {
        let partition = self.find_partition(topic, call.partition).await?;
        set_conditions(&partition, &mut call);
        self.send(partition, call).await?.wait().await
    }

    /// Passes a batch to the leader once. It waits for the caller's quota and for memory, but not for the acknowledgment.
    ///
    /// # Errors
    /// Those of [`Topics::find_partition`](crate::Topics::find_partition) and [`Logs::leader`](crate::Logs::leader);
    /// `THROTTLING_QUOTA_EXCEEDED` if the quota or the memory does not allow the write in time. Nothing has been appended.
    pub async fn start(
        self,
        topic: &Topic,
        call: ProduceCall,
    ) -> Result<PendingWrite, RequestError> {
        let quotas = self.caller.quotas();
        quotas.throttle(QuotaKind::ProducerByteRate).await?;

        let partition = self.find_partition(topic, call.partition).await?;
        self.send(partition, call).await
    }

    /// Looks up the current leader of a partition, and checks that the caller may write to it.
    pub async fn find_partition(
        self,
        topic: &Topic,
        id: TopicPartition,
    ) -> Result<PartitionMetadata, RequestError> {
        let topics = self.caller.topics().for_operation(Operation::Write);
        let partition = match topics.find_cached_partition(topic.clone(), id.partition) {
            Ok(partition) => partition,
            Err(_missing) => {
                let key = TopicKey::Both(topic.name.as_str(), topic.id);
                topics.find_partition(key, id.partition).await?
            }
        };

        assert_eq!(
            id, partition.id,
            "a batch must be appended to the partition for which it is authorized"
        );
        let logs = self.caller.logs();
        logs.authorize(Operation::Write, &partition).await?;
        Ok(partition)
    }

    async fn send(
        self,
        partition: PartitionMetadata,
        call: ProduceCall,
    ) -> Result<PendingWrite, RequestError> {
        // The result of such a write reveals which keys the log has.
        if call.key_unchanged_since.is_some() {
            let logs = self.caller.logs();
            Box::pin(logs.authorize(Operation::Read, &partition)).await?;
        }

        let accounted_by = match self.pipeline {
            Some(_) => AccountedBy::Connection,
            None => AccountedBy::Broker,
        };

        match self.caller.logs().leader(&partition)? {
            Route::Local => {
                let started = self.start_locally(partition, call, accounted_by).await;
                started.map(PendingWrite::Local)
            }
            Route::Remote(leader) => {
                let result = self.forward(leader, partition, call, accounted_by).await;
                result.map(PendingWrite::Forwarded)
            }
        }
    }

    /// Sends a batch to another node. It needs memory, because it also waits on this node.
    async fn forward(
        self,
        leader: Endpoint,
        partition: PartitionMetadata,
        mut call: ProduceCall,
        accounted_by: AccountedBy,
    ) -> Result<BoxFuture<'static, Result<Produced, RequestError>>, RequestError> {
        let started_at = Instant::now();
        let reservation = self.reserve_memory(call.batch.size(), call.timeout, accounted_by);
        let memory = reservation.await?;
        call.timeout = call.timeout.saturating_sub(started_at.elapsed());

        if let Some(pipeline) = self.pipeline {
            let login = self.caller.login();
            let tenant = self.caller.tenant();
            let sending = pipeline.send(leader, &partition, call, memory, login, tenant);
            return Ok(sending.await);
        }

        let caller = self.caller.clone();
        Ok(Box::pin(async move {
            let _memory = memory;
            let gateway = caller.gateway();
            let response = gateway
                .forward()
                .produce(&leader, &partition, call, caller.login());
            let result = response.await;
            result
                .map_err(|error| gateway.name_missing_nodes(error.into_leader_error(Retry::Unsafe)))
        }))
    }
}
