//! The [`Gateway`]: the configuration and state that all protocol frontends of a node share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quorate_auth::{Bucket, Guesses, Principal, QuotaEntity, QuotaKind, Secret};
use quorate_broker::Broker;
use quorate_link::Connector;
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_net::tls::NodeTls;
use quorate_net::{OpenLogins, SharedLimit, WorkQueue};
use quorate_quorum::QuorumHandle;
use quorate_record::BatchHeader;
use quorate_replication::KeptEpochs;
use quorate_types::{
    ErrorCode, LeaderEpoch, NodeId, Offset, PartitionId, RequestError, Timestamp, TopicPartition,
};

use crate::forward::Forward;
use crate::groups::queues::state::Queues;
use crate::links::state::LinkState;
use crate::logs::reader::shared_waits::SharedWaits;
use crate::schemas::checker::Checker;
use crate::schemas::turns::SubjectTurns;
use crate::security::audit::Audit;
use crate::security::clients::table::ClientTable;
use crate::security::issuer_keys::IssuerKeys;
use crate::security::login_queue::LoginQueue;
use crate::transactions::producer_pool::ProducerPool;

/// Request timeouts, defaults for new topics, and security settings.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// The timeout of a request that does not specify one.
    pub default_timeout: Duration,
    /// The maximum timeout of a request. Longer timeouts are reduced to this.
    pub max_timeout: Duration,
    /// `transaction-timeout-max`: the longest timeout that a producer may choose for its transactions.
    pub max_transaction_timeout: Duration,
    /// `num-partitions`: the number of partitions of a new topic, unless the request specifies it.
    pub partitions: u32,
    /// `default-replication-factor`: the replication factor of a new topic, if there are enough brokers.
    pub replication_factor: u32,
    /// `max-groups`: the number of groups at which a link creates no more.
    pub max_groups: u64,
    /// Whether this node has an object store.
    pub has_store: bool,
    /// The maximum number of long polls that this node has waiting at other nodes. A stream needs one long poll for each
    /// partition that it waits for. If none is available, the stream polls that partition every 250 ms instead.
    pub forwarded_polls: usize,
    /// The minimum interval between two quorum confirmations for logins and denied requests. It limits the load that
    /// password guessing can put on the quorum (SEC-18).
    pub confirm_interval: Duration,
    /// The node's certificates.
    pub tls: NodeTls,
    /// The file in which the node caches the public keys of the token issuer.
    pub issuer_keys_file: Option<PathBuf>,
    /// The program that runs [`serve_schema_check`](crate::serve_schema_check). Without it, the schemas of clients are parsed in
    /// this process, which is only safe in tests (SR-10).
    pub schema_checker: Option<PathBuf>,
    /// The node setting `link-credentials`, for the registries of links (LK-18).
    pub link_credentials: Option<PathBuf>,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            default_timeout: Duration::from_secs(30),
            max_timeout: Duration::from_secs(300),
            max_transaction_timeout: Duration::from_secs(900),
            partitions: 1,
            replication_factor: 3,
            max_groups: 10_000,
            has_store: false,
            forwarded_polls: 1_024,
            confirm_interval: Duration::from_millis(50),
            tls: NodeTls::default(),
            issuer_keys_file: None,
            schema_checker: None,
            link_credentials: None,
        }
    }
}

/// Serves the requests of all protocol frontends. Cheap to clone.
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
    polls: Polls,
    previews: WorkQueue,
    record_work: WorkQueue,
    /// Counts the produce requests that specify neither a partition nor a key.
    round_robin: AtomicU32,
    access: AccessState,
    queues: Queues,
    links: LinkState,
    registry: RegistryState,
}

/// The registrations that are in progress on this node.
pub(crate) struct RegistryState {
    pub(crate) checker: Checker,
    pub(crate) turns: SubjectTurns,
}

/// The fetches that streams have waiting, and the limits on those at other nodes.
pub(crate) struct Polls {
    pub(crate) long: SharedLimit,
    /// Used when no permit for a long poll is available.
    pub(crate) short: SharedLimit,
    pub(crate) shared: SharedWaits,
    /// The results of [`Logs::header_at`](crate::Logs::header_at), for which pages poll. A committed offset can get another
    /// batch only in another leader epoch.
    pub(crate) headers: Cache<(TopicPartition, LeaderEpoch, Offset), BatchHeader>,
}

/// One attempt to confirm with the quorum that this node's image is current.
#[derive(Clone, Copy)]
pub(crate) struct Confirmation {
    pub(crate) started_at: tokio::time::Instant,
    pub(crate) succeeded: bool,
}

/// The token buckets that enforce quotas.
#[derive(Default)]
pub(crate) struct QuotaBuckets {
    pub(crate) buckets: BTreeMap<(QuotaEntity, QuotaKind), Bucket>,
    /// When the full buckets were last removed.
    pub(crate) swept_at: Option<std::time::Instant>,
}

/// The state that a node keeps about its callers.
pub(crate) struct AccessState {
    /// The latest confirmation of users and permissions. The lock is held while one is in progress.
    pub(crate) last_confirmation: tokio::sync::Mutex<Option<Confirmation>>,
    /// Tracks the transactions of older Kafka clients, which keep one producer epoch for all their transactions (TX-12).
    pub(crate) kept_epochs: Mutex<KeptEpochs>,
    pub(crate) producers: ProducerPool,
    /// The remainder of the last block of producer IDs that the quorum allocated to this node.
    pub(crate) unused_producer_ids: Mutex<Range<u64>>,
    pub(crate) passwords: Mutex<PasswordChecks>,
    /// Held while a password is hashed, so that hashing uses at most one core.
    pub(crate) hashing_lock: Arc<tokio::sync::Mutex<()>>,
    /// Login attempts that wait for their password to be hashed.
    pub(crate) password_queue: LoginQueue,
    /// Login attempts that wait because their user has used up its budget of password checks (a rate limit). They have
    /// their own queue so that they cannot crowd out other users.
    pub(crate) budget_queue: LoginQueue,
    /// Failed login attempts whose response is being delayed.
    pub(crate) delay_queue: LoginQueue,
    /// Held while a logout is proposed, which limits the load that logouts put on the quorum.
    pub(crate) logout: tokio::sync::Mutex<()>,
    /// The random key with which cached passwords are hashed. It never leaves this process.
    pub(crate) process_key: Secret,
    pub(crate) issuer_keys: IssuerKeys,
    pub(crate) open_logins: OpenLogins,
    pub(crate) audit: Audit,
    pub(crate) clients: ClientTable,
    pub(crate) buckets: Mutex<QuotaBuckets>,
}

/// The maximum number of passwords per user name and network that wait to be hashed. Each delays other users by a few
/// milliseconds.
const MAX_HASHES_PER_USER: usize = 2;
/// The maximum number of attempts per user name and network in `budget_queue`, and also in `delay_queue`.
const MAX_WAITING_PER_USER: usize = 64;
/// The capacity of the cache of batch headers. A page looks up a few hundred at most.
const MAX_CACHED_HEADERS: usize = 4_096;
/// The maximum number of topic changes that are validated concurrently.
const MAX_PREVIEWS: usize = 4;
/// The maximum number of jobs that run concurrently on [`Gateway::record_work`].
const MAX_DECOMPRESSIONS: usize = 4;
/// The maximum size of a batch's decompressed records. To read larger batches, a client must fetch them whole and
/// decompress them itself.
pub(crate) const MAX_DECOMPRESSED: usize = 64 << 20;

/// The outcomes of recent password logins.
#[derive(Default)]
pub(crate) struct PasswordChecks {
    pub(crate) guesses: Guesses,
    /// For each user, a keyed hash of the correct password and of the SCRAM keys that accepted it.
    pub(crate) accepted: BTreeMap<Principal, Secret>,
}

impl Gateway {
    /// Creates the gateway of node `me`. `connector` reaches the sources of links.
    pub fn new(
        me: NodeId,
        broker: Broker,
        quorum: QuorumHandle,
        forward: Arc<dyn Forward>,
        connector: Arc<dyn Connector>,
        config: GatewayConfig,
    ) -> Self {
        Self {
            state: Arc::new(GatewayState {
                me,
                queues: Queues::new(me, broker.clone(), quorum.clone()),
                links: LinkState::new(connector),
                registry: RegistryState {
                    checker: Checker::new(config.schema_checker.clone()),
                    turns: SubjectTurns::default(),
                },
                broker,
                quorum,
                forward,
                polls: Polls {
                    long: SharedLimit::new(config.forwarded_polls),
                    short: SharedLimit::new(config.forwarded_polls),
                    shared: SharedWaits::default(),
                    headers: Cache::new(MAX_CACHED_HEADERS),
                },
                access: AccessState {
                    last_confirmation: tokio::sync::Mutex::default(),
                    kept_epochs: Mutex::default(),
                    producers: ProducerPool::default(),
                    unused_producer_ids: Mutex::new(0..0),
                    passwords: Mutex::default(),
                    hashing_lock: Arc::default(),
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
                    clients: ClientTable::default(),
                    buckets: Mutex::default(),
                },
                config,
                previews: WorkQueue::new(MAX_PREVIEWS),
                record_work: WorkQueue::new(MAX_DECOMPRESSIONS),
                round_robin: AtomicU32::new(me.get()),
            }),
        }
    }

    /// The queue that validates changes without making them.
    pub(crate) fn previews(&self) -> &WorkQueue {
        &self.state.previews
    }

    /// The queue on which records are decompressed or parsed for clients. A job may use 64 MiB.
    pub fn record_work(&self) -> &WorkQueue {
        &self.state.record_work
    }

    /// The ID of this node.
    pub fn me(&self) -> NodeId {
        self.state.me
    }

    /// This node's broker.
    pub(crate) fn broker(&self) -> &Broker {
        &self.state.broker
    }

    /// This node's handle to the metadata quorum.
    pub(crate) fn quorum(&self) -> &QuorumHandle {
        &self.state.quorum
    }

    /// The gateway's configuration.
    pub fn config(&self) -> &GatewayConfig {
        &self.state.config
    }

    pub(crate) fn forward(&self) -> &dyn Forward {
        &*self.state.forward
    }

    pub(crate) fn access(&self) -> &AccessState {
        &self.state.access
    }

    pub(crate) fn queues(&self) -> &Queues {
        &self.state.queues
    }

    pub(crate) fn links(&self) -> &LinkState {
        &self.state.links
    }

    pub(crate) fn registry(&self) -> &RegistryState {
        &self.state.registry
    }

    pub(crate) fn polls(&self) -> &Polls {
        &self.state.polls
    }

    /// This node's metadata image, which may be stale.
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.state.quorum.image()
    }

    /// The time for logins and for display. It is the cluster's time if that is known, because this node's clock may be wrong.
    pub fn time(&self) -> Timestamp {
        self.broker().time()
    }

    /// The effective timeout of a request that asks for `requested_ms`. Zero selects the default.
    pub fn request_timeout(&self, requested_ms: u32) -> Duration {
        let config = self.config();
        match requested_ms {
            0 => config.default_timeout,
            millis => Duration::from_millis(millis.into()).min(config.max_timeout),
        }
    }

    /// Chooses the partition for a request that specifies neither a partition nor a key.
    pub(crate) fn round_robin_partition(&self, partitions: u32) -> PartitionId {
        let count = self.state.round_robin.fetch_add(1, Ordering::Relaxed);
        PartitionId::new(count % partitions.max(1))
    }

    /// If the quorum is down because nodes are missing, adds their names to the message of a retriable error.
    #[must_use]
    pub fn name_missing_nodes(&self, error: RequestError) -> RequestError {
        if !error.code.is_retriable() {
            return error;
        }

        match self.quorum().missing_nodes() {
            Some(missing) => RequestError {
                message: format!("{} ({})", missing.describe(), error.message),
                ..error
            },
            None => error,
        }
    }

    /// Proposes commands to the metadata quorum, and returns the outcome of the last one.
    ///
    /// # Errors
    /// The error with which the quorum rejected the command. `REQUEST_TIMED_OUT` if the quorum does not decide in
    /// time, in which case the command may still be applied later.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Outcome, RequestError> {
        assert!(
            matches!(commands[..], [_] | [Command::RequestedBy { .. }, _]),
            "only the last outcome is checked, so the rejection of an earlier command would be lost"
        );

        let result = self.quorum().propose(commands, timeout).await;
        let outcomes = result.map_err(|error| {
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
