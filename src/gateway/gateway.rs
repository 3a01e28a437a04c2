//! The state that all edges of a node share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{Bucket, Guesses, Principal, QuotaEntity, QuotaKind, Secret};
use quorate_broker::Broker;
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_net::tls::NodeTls;
use quorate_net::{OpenLogins, SharedLimit, WorkQueue};
use quorate_quorum::QuorumHandle;
use quorate_replication::KeptEpochs;
use quorate_types::{ErrorCode, NodeId, PartitionId, RequestError, Timestamp};

use crate::audit::Audit;
use crate::forward::Forward;
use crate::issuer_keys::IssuerKeys;
use crate::login_queue::LoginQueue;
use crate::producer_pool::ProducerPool;

/// Timeouts of requests, and defaults of new topics.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// Timeout of a request that names none.
    pub default_timeout: Duration,
    /// The longest timeout of a request. Longer ones are reduced to it.
    pub max_timeout: Duration,
    /// `transaction-timeout-max`: the longest timeout that a producer may choose for its transactions.
    pub max_transaction_timeout: Duration,
    /// `num-partitions`: partitions of a new topic for which no number is requested.
    pub partitions: u32,
    /// `default-replication-factor`: replicas of its partitions, if there are enough brokers.
    pub replication_factor: u32,
    /// Settings of new topics, unless the request has its own.
    pub topic_defaults: BTreeMap<String, String>,
    /// The most long polls that may wait at other nodes at the same time. A stream needs one for each partition
    /// that it waits for; without one, it polls the partition every 250 ms.
    pub forwarded_polls: usize,
    /// The least time between two confirmations for refusals and logins, so that guessing costs the quorum little (SEC-18).
    pub confirm_interval: Duration,
    /// The node's certificates.
    pub tls: NodeTls,
    /// Where the node keeps the keys of the issuer of tokens.
    pub issuer_keys_file: Option<PathBuf>,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            default_timeout: Duration::from_secs(30),
            max_timeout: Duration::from_secs(300),
            max_transaction_timeout: Duration::from_secs(900),
            partitions: 1,
            replication_factor: 3,
            topic_defaults: BTreeMap::new(),
            forwarded_polls: 1_024,
            confirm_interval: Duration::from_millis(50),
            tls: NodeTls::default(),
            issuer_keys_file: None,
        }
    }
}

/// Serves the requests of all edges. Cheap to clone.
#[derive(Clone)]
pub struct Gateway {
    state: Arc<GatewayState>,
}

struct GatewayState {
    me: NodeId,
    broker: Broker,
    quorum: QuorumHandle,
    forward: Arc<dyn Forward>,
    config: GatewayConfig,
    /// Permits for polls at other nodes: for long ones, and for short ones when no long one is free.
    polls: (SharedLimit, SharedLimit),
    previews: WorkQueue,
    /// Counts the requests that name neither a partition nor a key.
    round_robin: AtomicU32,
    /// The rest of the last block that the quorum has allocated to this node.
    unused_producer_ids: Mutex<Range<u64>>,
    access: AccessState,
}

/// What a node remembers about its callers.
pub(crate) struct AccessState {
    /// When the last confirmation of rights began, and whether it succeeded.
    pub(crate) last_confirmation: tokio::sync::Mutex<Option<(tokio::time::Instant, bool)>>,
    pub(crate) kept_epochs: Mutex<KeptEpochs>,
    pub(crate) producers: ProducerPool,
    pub(crate) passwords: Mutex<PasswordChecks>,
    /// Held while a password is hashed, so that passwords take one core at most.
    pub(crate) hashing: Arc<tokio::sync::Mutex<()>>,
    /// The places of attempts that wait to be hashed.
    pub(crate) password_queue: LoginQueue,
    /// The same for attempts that wait for their user's budget of checks. They must not take the places of other users.
    pub(crate) budget_queue: LoginQueue,
    /// The same for failed attempts whose answer is delayed.
    pub(crate) delay_queue: LoginQueue,
    /// Held while a logout is proposed, so that logouts cost the quorum little.
    pub(crate) logout: tokio::sync::Mutex<()>,
    /// Hashes the passwords that are remembered.
    pub(crate) process_key: Secret,
    pub(crate) issuer_keys: IssuerKeys,
    pub(crate) open_logins: OpenLogins,
    pub(crate) audit: Audit,
    /// With the time at which the full ones were last removed.
    pub(crate) buckets: Mutex<(Buckets, Option<std::time::Instant>)>,
}

type Buckets = BTreeMap<(QuotaEntity, QuotaKind), Bucket>;

/// Passwords of one user name and network that wait to be hashed. Each delays other users by a few milliseconds.
const MAX_HASHES_PER_USER: usize = 2;
/// Attempts of one user name and network that wait for their budget of checks, or for their refusal.
const MAX_WAITING_PER_USER: usize = 64;
/// Changes of topics that are validated at a time.
const MAX_PREVIEWS: usize = 4;

/// The outcomes of recent logins with passwords.
#[derive(Default)]
pub(crate) struct PasswordChecks {
    pub(crate) guesses: Guesses,
    /// A keyed hash of each user's right password and of the keys that accepted it.
    pub(crate) right: BTreeMap<Principal, Secret>,
}

impl Gateway {
    /// The gateway of node `me`.
    pub fn new(
        me: NodeId,
        broker: Broker,
        quorum: QuorumHandle,
        forward: Arc<dyn Forward>,
        config: GatewayConfig,
    ) -> Self {
        let polls = || SharedLimit::new(config.forwarded_polls);
        Self {
            state: Arc::new(GatewayState {
                me,
                broker,
                quorum,
                forward,
                polls: (polls(), polls()),
                access: AccessState {
                    last_confirmation: tokio::sync::Mutex::default(),
                    kept_epochs: Mutex::default(),
                    producers: ProducerPool::default(),
                    passwords: Mutex::default(),
                    hashing: Arc::default(),
                    password_queue: LoginQueue::new(MAX_HASHES_PER_USER),
                    budget_queue: LoginQueue::new(MAX_WAITING_PER_USER),
                    delay_queue: LoginQueue::new(MAX_WAITING_PER_USER),
                    logout: tokio::sync::Mutex::default(),
                    process_key: Secret::new(rand::random::<[u8; 32]>()),
                    issuer_keys: IssuerKeys::new(
                        config.tls.clone(),
                        config.issuer_keys_file.clone(),
                    ),
                    open_logins: OpenLogins::default(),
                    audit: Audit::default(),
                    buckets: Mutex::default(),
                },
                config,
                previews: WorkQueue::new(MAX_PREVIEWS),
                round_robin: AtomicU32::new(me.get()),
                unused_producer_ids: Mutex::new(0..0),
            }),
        }
    }

    /// Runs the validation of changes that are not to be made.
    pub(crate) fn previews(&self) -> &WorkQueue {
        &self.state.previews
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.state.me
    }

    /// This node's broker.
    pub(crate) fn broker(&self) -> &Broker {
        &self.state.broker
    }

    /// This node's member of the metadata quorum.
    pub(crate) fn quorum(&self) -> &QuorumHandle {
        &self.state.quorum
    }

    /// Timeouts and defaults.
    pub fn config(&self) -> &GatewayConfig {
        &self.state.config
    }

    pub(crate) fn forward(&self) -> &dyn Forward {
        &*self.state.forward
    }

    pub(crate) fn access(&self) -> &AccessState {
        &self.state.access
    }

    pub(crate) fn polls(&self) -> &(SharedLimit, SharedLimit) {
        &self.state.polls
    }

    pub(crate) fn unused_producer_ids(&self) -> &Mutex<Range<u64>> {
        &self.state.unused_producer_ids
    }

    /// This node's metadata image, which may be old.
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.state.quorum.image()
    }

    /// The time for records that come without one: the cluster's, so that a wrong clock of this node does no harm.
    pub fn time(&self) -> Timestamp {
        self.broker().time()
    }

    /// The timeout of a request that asks for `requested_ms` (0: none in particular).
    pub fn request_timeout(&self, requested_ms: u32) -> Duration {
        let config = self.config();
        match requested_ms {
            0 => config.default_timeout,
            requested => Duration::from_millis(requested.into()).min(config.max_timeout),
        }
    }

    /// The partition for a request that names neither a partition nor a key.
    pub(crate) fn round_robin_partition(&self, partitions: u32) -> PartitionId {
        let count = self.state.round_robin.fetch_add(1, Ordering::Relaxed);
        PartitionId::new(count % partitions.max(1))
    }

    /// Names the missing nodes in the error of a write that can succeed only once they are back.
    #[must_use]
    pub fn name_missing_nodes(&self, error: RequestError) -> RequestError {
        let missing = self
            .quorum()
            .missing_nodes()
            .filter(|_| error.code.is_retriable());
        match missing {
            Some(known) => RequestError {
                message: format!("{} ({})", known.headline(), error.message),
                ..error
            },
            None => error,
        }
    }

    /// Proposes commands to the metadata quorum, and returns the outcome of the last one.
    ///
    /// # Errors
    /// The refusal; `REQUEST_TIMED_OUT` if the quorum does not decide in time: the command may be
    /// applied later.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        let answer = self.quorum().propose(commands, timeout).await;
        let outcomes = answer.map_err(|error| {
            let message = format!("the metadata quorum did not confirm the change: {error}");
            self.name_missing_nodes(RequestError::new(ErrorCode::RequestTimedOut, message))
        })?;
        match outcomes.into_iter().next_back() {
            Some(Outcome::Refused(refusal)) => {
                Err(RequestError::new(refusal.code, refusal.message))
            }
            Some(outcome) => Ok(outcome),
            None => Err(RequestError::new(
                ErrorCode::UnknownServerError,
                "the metadata quorum responded without a result",
            )),
        }
    }
}
