//! Creates, alters and deletes topics. Each call returns once this node's image shows the change, so that the client
//! can rely on it in its next request to this node.

pub(crate) mod preview;
mod protection;
pub(crate) mod recovery;
pub(crate) mod remote_storage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Login, Operation, QuotaKind, Resource};
use quorate_config::{InvalidSetting, TopicSettings};
use quorate_macros::boxed;
use quorate_metadata::Topic;
use quorate_metadata::{
    AddPartitions, AlterTopic, BrokerMark, Command, CreateTopic, MetadataImage,
};
use quorate_types::{ErrorCode, NodeId, RequestError, TopicId, TopicName};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::caller::{Caller, Topics};
use crate::calls::TopicKey;
use crate::confirm::refuse_accidental_cluster;
use crate::gateway::Gateway;

/// Kafka's topic name for the metadata log. No topic may have it.
pub const METADATA_TOPIC: &str = "__cluster_metadata";

/// How long the metadata quorum may take to decide a change.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a pending change checks for a quorum outage. The first check also waits this long, which gives a
/// quorum that has just recovered enough time to decide the change.
const OUTAGE_CHECK: Duration = Duration::from_secs(1);
/// How long this node's image may take to show the change.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of settings in one change. Far fewer settings exist.
const MAX_SETTINGS: usize = 256;
/// The maximum length of a setting's name, in bytes. Real names are much shorter.
const MAX_SETTING_NAME: usize = 256;

/// A topic to create.
#[derive(Debug, Clone, Default)]
pub struct NewTopic {
    /// Its name.
    pub name: String,
    /// The number of partitions; `None` for the node's default.
    pub partitions: Option<u32>,
    /// The replication factor; `None` for the node's default, or the number of brokers if that is lower.
    pub replication_factor: Option<u32>,
    /// The topic's settings, by their Kafka names.
    pub config: BTreeMap<String, String>,
    /// The replicas of each partition, the preferred leader first; empty if the cluster chooses them.
    pub assignment: Vec<Vec<NodeId>>,
}

/// Rejects overlong lists of settings before they are proposed. Otherwise, every node would store such a list in its
/// metadata log, because a command is validated only when it is applied (SEC-34).
pub(crate) fn check_setting_names<'a>(
    mut names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), RequestError> {
    if names.len() > MAX_SETTINGS || names.any(|name| name.len() > MAX_SETTING_NAME) {
        let message = format!(
            "a request can name at most {MAX_SETTINGS} settings of a topic or group, with up to \
             {MAX_SETTING_NAME} bytes each"
        );
        return Err(RequestError::new(ErrorCode::InvalidConfig, message));
    }
    Ok(())
}

/// Converts the settings of a request to the form in which the metadata stores them.
pub(crate) fn requested_settings(
    config: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, RequestError> {
    check_setting_names(config.keys())?;
    TopicSettings::normalize(config).map_err(invalid_config)
}

pub(crate) fn invalid_config(why: InvalidSetting) -> RequestError {
    RequestError::new(ErrorCode::InvalidConfig, why.to_string())
}

/// Waits until so many nodes are down that the quorum cannot decide anything, and returns the error for that.
async fn wait_for_outage(gateway: &Gateway) -> RequestError {
    loop {
        sleep(OUTAGE_CHECK).await;
        if gateway.quorum().missing_nodes().is_some() {
            let message = "the change may still take effect later";
            let error = RequestError::new(ErrorCode::RequestTimedOut, message);
            return gateway.name_missing_nodes(error);
        }
    }
}

impl Gateway {
    /// Waits until this node's image satisfies `is_done`. Returns `false` if that takes longer than [`IMAGE_TIMEOUT`].
    pub(crate) async fn wait_for(&self, mut is_done: impl FnMut(&MetadataImage) -> bool) -> bool {
        let mut images = self.quorum().images();
        let change = images.wait_for(|image| is_done(image));
        timeout(IMAGE_TIMEOUT, change)
            .await
            .is_ok_and(|image| image.is_ok())
    }

    /// Waits for the brokers of a new cluster to join: up to 5 s for the first, and up to 5 s more for the others. A
    /// topic that is created earlier would be rejected, or would permanently have fewer replicas.
    pub(crate) async fn wait_while_forming(&self) {
        let has_joined = |image: &MetadataImage, node: NodeId| {
            image.broker(node).is_some_and(|broker| !broker.starting)
        };

        // A starting node does not know the voters until it has learned of the first broker.
        let voters = || self.quorum().describe().voters.into_iter();
        let any_joined =
            |image: &MetadataImage| voters().any(|voter| has_joined(image, voter.id.node));
        self.wait_for(any_joined).await;

        let all_joined =
            |image: &MetadataImage| voters().all(|voter| has_joined(image, voter.id.node));
        self.wait_for(all_joined).await;
    }

    /// The replication factor of a new topic whose request does not specify one.
    pub(crate) fn default_replication_factor(&self) -> u32 {
        let image = self.image();
        // Exclude only brokers that are being removed. Draining brokers are included, because a drain can be canceled and
        // must not give new topics fewer replicas.
        let brokers = image
            .brokers()
            .values()
            .filter(|broker| broker.mark != BrokerMark::Leaving);
        let count = u32::try_from(brokers.count()).unwrap_or(u32::MAX);
        self.config().replication_factor.min(count).max(1)
    }
}

/// Whether an administrative change is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeMode {
    /// Validates the change and makes it.
    Apply,
    /// Only checks that the change would succeed.
    ValidateOnly,
}

impl ChangeMode {
    /// The mode that a request's `validate_only` or `dry_run` field selects.
    pub fn from_dry_run(is_dry_run: bool) -> Self {
        if is_dry_run {
            Self::ValidateOnly
        } else {
            Self::Apply
        }
    }
}

/// Proposes a change to a resource, or only checks that it would succeed.
pub(crate) async fn propose_or_validate(
    caller: &Caller,
    operation: Operation,
    resource: Resource<'_>,
    command: Command,
    mode: ChangeMode,
) -> Result<(), RequestError> {
    if mode == ChangeMode::Apply {
        let proposal = caller.propose(operation, resource, command, DECISION_TIMEOUT);
        return tokio::select! {
            result = proposal => result.map(drop),
            outage = wait_for_outage(&caller.gateway) => Err(outage),
        };
    }

    let image = caller.newest_metadata().await;
    preview_image(&caller.gateway, image, command)
        .await
        .map(drop)
}

/// Returns the image that a command would produce from `image`.
///
/// # Errors
/// The refusal of the command.
pub(crate) async fn preview_image(
    gateway: &Gateway,
    image: Arc<MetadataImage>,
    command: Command,
) -> Result<MetadataImage, RequestError> {
    // Placing or changing thousands of partitions takes too long for a thread that serves requests.
    match gateway
        .previews()
        .run(move || image.preview_image(&command))
        .await
    {
        Ok(Ok(image)) => Ok(image),
        Ok(Err(refusal)) => Err(RequestError::new(refusal.code, refusal.message)),
        Err(error) => Err(RequestError::new(
            ErrorCode::UnknownServerError,
            format!("the change could not be validated: {error}"),
        )),
    }
}

impl<'a> Topics<'a> {
    async fn change(
        self,
        resource: Resource<'_>,
        command: Command,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        propose_or_validate(self.caller, self.operation, resource, command, mode).await
    }

    /// Normalizes the settings and fills in this node's defaults as [`Self::create`] would. In the result, the number of
    /// partitions and the replication factor are always `Some`.
    ///
    /// # Errors
    /// `INVALID_CONFIG`.
    pub fn with_defaults(self, topic: NewTopic) -> Result<NewTopic, RequestError> {
        let gateway = self.gateway;
        Ok(NewTopic {
            partitions: topic.partitions.or(Some(gateway.config().partitions)),
            replication_factor: topic
                .replication_factor
                .or_else(|| Some(gateway.default_replication_factor())),
            config: requested_settings(topic.config)?,
            ..topic
        })
    }

    /// Creates a topic and returns it from this node's image. With [`ChangeMode::ValidateOnly`], it only checks whether the topic
    /// could be created, and returns `None`.
    ///
    /// # Errors
    /// `TOPIC_ALREADY_EXISTS`, `INVALID_TOPIC_EXCEPTION`, `INVALID_PARTITIONS`, `INVALID_REPLICATION_FACTOR`,
    /// `INVALID_CONFIG`; `REQUEST_TIMED_OUT`, after which the topic may exist.
    #[boxed('a)]
    pub async fn create(
        self,
        topic: NewTopic,
        mode: ChangeMode,
    ) -> Result<Option<Topic>, RequestError> {
        let gateway = self.gateway;
        let name = TopicName::new(&topic.name)
            .map_err(|error| RequestError::new(ErrorCode::InvalidTopic, error.to_string()))?;
        if name.as_str() == METADATA_TOPIC {
            let why = format!("{name} is Kafka's name for the metadata log; choose another name");
            return Err(RequestError::invalid(why));
        }

        // The Create permission on the cluster covers every topic name.
        let resource = || {
            let security = gateway.security_settings();
            let on_cluster =
                security.authorize(self.caller.login(), Operation::Create, Resource::CLUSTER);
            if on_cluster.is_ok() {
                Resource::CLUSTER
            } else {
                Resource::topic(&topic.name)
            }
        };
        self.caller
            .confirm_refusal(|| self.caller.check(Operation::Create, resource()))
            .await?;

        gateway.wait_while_forming().await;
        refuse_accidental_cluster(gateway)?;

        let id = Uuid::new_v4();
        let topic_id = TopicId::from(id);
        let topic = self.with_defaults(topic.clone())?;
        let settings = gateway.image().topic_defaults().complete(&topic.config);
        remote_storage::wait_for_store(gateway, &settings).await;
        let command = Command::CreateTopic(CreateTopic {
            name,
            topic_id,
            partitions: topic.partitions.unwrap_or_default(),
            replication_factor: topic.replication_factor.unwrap_or_default(),
            seed: id.as_u64_pair().0,
            config: topic.config,
            assignment: topic.assignment,
            tenant: self.caller.tenant(),
        });
        self.for_operation(Operation::Create)
            .change(resource(), command, mode)
            .await?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(None);
        }

        self.charge_partitions(topic.partitions.unwrap_or(gateway.config().partitions));
        self.wait_for_new_topic(topic_id).await.map(Some)
    }

    /// Returns a topic that the quorum has just created, once this node's image has it.
    async fn wait_for_new_topic(self, topic_id: TopicId) -> Result<Topic, RequestError> {
        if !self
            .gateway
            .wait_for(|image| image.topic(topic_id).is_some())
            .await
        {
            return Err(RequestError::new(
                ErrorCode::RequestTimedOut,
                "the topic was created, but this node has not seen it yet; try again",
            ));
        }

        let topic = self.caller.metadata().topic(topic_id).cloned();
        topic.ok_or_else(|| {
            RequestError::new(
                ErrorCode::UnknownServerError,
                "the topic was deleted right after it was created",
            )
        })
    }

    /// Sets some settings of a topic, and resets others to their defaults. The returned topic may not show the change
    /// if this node's image lags or the topic has been altered again.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, `INVALID_REQUEST` if there is nothing to alter, and those of [`Self::find`].
    #[boxed('a)]
    pub async fn alter(
        self,
        name: &str,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        mode: ChangeMode,
    ) -> Result<Topic, RequestError> {
        let gateway = self.gateway;
        let topics = self.for_operation(Operation::AlterConfigs);
        let topic = topics.find(TopicKey::Name(name)).await?;
        if set.is_empty() && unset.is_empty() {
            let message = "nothing to alter; specify settings to set or unset";
            return Err(RequestError::invalid(message));
        }

        check_setting_names(unset.iter())?;
        let alter = AlterTopic {
            topic_id: topic.id,
            set: requested_settings(set)?,
            unset,
            tenant: self.caller.tenant(),
        };
        if alter.set.is_empty() && alter.unset.is_empty() {
            return Ok(topic);
        }

        if !topic.settings.remote_storage {
            remote_storage::wait_for_store(gateway, &alter.set).await;
        }
        topics
            .change(
                Resource::topic(name),
                Command::AlterTopic(alter.clone()),
                mode,
            )
            .await?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(topic);
        }

        let is_applied = |image: &MetadataImage| {
            image.topic(topic.id).is_none_or(|topic| {
                let config = &topic.config;
                alter
                    .set
                    .iter()
                    .all(|(key, value)| config.get(key) == Some(value))
                    && alter.unset.iter().all(|key| !config.contains_key(key))
            })
        };
        // The change has succeeded even if this node's image lags behind.
        let _lag = gateway.wait_for(is_applied).await;
        topics.find_cached(TopicKey::Name(name))
    }

    /// Adds partitions to a topic until it has `count`. Every group that has offsets in the topic reads the new
    /// partitions from their first record.
    ///
    /// # Errors
    /// `INVALID_PARTITIONS` if the topic already has `count` or more; those of [`Self::find`].
    #[boxed('a)]
    pub async fn add_partitions(
        self,
        name: &str,
        count: u32,
        assignment: Vec<Vec<NodeId>>,
        mode: ChangeMode,
    ) -> Result<Topic, RequestError> {
        let gateway = self.gateway;
        let topics = self.for_operation(Operation::Alter);
        let topic = topics.find(TopicKey::Name(name)).await?;

        let command = Command::AddPartitions(AddPartitions {
            topic_id: topic.id,
            partitions: count,
            seed: Uuid::new_v4().as_u64_pair().0,
            assignment,
            tenant: self.caller.tenant(),
        });
        topics.change(Resource::topic(name), command, mode).await?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(topic);
        }

        self.charge_partitions(count.saturating_sub(topic.partitions));
        let is_applied = |image: &MetadataImage| {
            let current = image.topic(topic.id);
            current.is_none_or(|current| current.partitions >= count)
        };
        // The change has succeeded even if this node's image lags behind.
        let _lag = gateway.wait_for(is_applied).await;
        topics.find_cached(TopicKey::Name(name))
    }

    fn charge_partitions(self, count: u32) {
        self.caller
            .quotas()
            .charge(QuotaKind::ControllerMutationRate, count.into());
    }

    /// Deletes a topic and its records. This requires Delete on the topic or on the cluster.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT`, after which the topic may have been deleted; those of [`Self::find`].
    #[boxed('a)]
    pub async fn delete(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        let gateway = self.gateway;
        let topics = self.for_operation(Operation::Delete);
        let lookup = topics.find(key).await;
        let uses_cluster_permission = matches!(&lookup, Err(error) if error.code == ErrorCode::TopicAuthorizationFailed)
            && self.caller.may(Operation::Delete, Resource::CLUSTER);
        let topic = if uses_cluster_permission {
            // The lookup was denied for the topic, so repeat it with this node's own permissions.
            gateway.caller(Login::node()).topics().find(key).await?
        } else {
            lookup?
        };

        let topic_id = topic.id;
        let resource = if uses_cluster_permission {
            Resource::CLUSTER
        } else {
            Resource::topic(topic.name.as_str())
        };
        topics
            .change(
                resource,
                Command::DeleteTopic { topic_id },
                ChangeMode::Apply,
            )
            .await?;
        self.charge_partitions(topic.partitions);

        // The deletion has succeeded even if this node's image lags behind.
        let _lag = gateway
            .wait_for(|image| image.topic(topic_id).is_none())
            .await;
        Ok(topic)
    }
}
