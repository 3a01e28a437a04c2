//! Changes of topics. They return when this node's image shows them, so that the client can use them here at
//! once.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_auth::{Login, Operation, QuotaKind, Resource};
use quorate_config::{InvalidSetting, TopicSettings};
use quorate_macros::boxed;
use quorate_metadata::{
    AddPartitions, AlterTopic, BrokerMark, Command, CreateTopic, MetadataImage,
};
use quorate_metadata::{Outcome, Topic};
use quorate_types::{ErrorCode, NodeId, RequestError, TopicId, TopicName};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::caller::Topics;
use crate::calls::TopicKey;
use crate::confirm::refuse_accidental_cluster;
use crate::gateway::Gateway;

/// How long the metadata quorum may take to decide a change.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a pending change checks whether the quorum has an outage. A quorum that has just come back decides sooner.
const OUTAGE_CHECK: Duration = Duration::from_secs(1);
/// How long this node's image may take to show the change.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Settings in one change of a topic, and bytes of a setting's name. There are far fewer, with shorter names.
const MAX_SETTINGS: usize = 256;
const MAX_SETTING_NAME: usize = 256;

/// A topic to create.
#[derive(Debug, Clone, Default)]
pub struct NewTopic {
    /// Its name.
    pub name: String,
    /// The number of partitions; `None` for the node's default.
    pub partitions: Option<u32>,
    /// The replicas of each partition; `None` for the node's default, or fewer if there are fewer brokers.
    pub replication_factor: Option<u32>,
    /// Settings by Kafka's names.
    pub config: BTreeMap<String, String>,
    /// The replicas of each partition, the preferred leader first; empty if the cluster chooses them.
    pub assignment: Vec<Vec<NodeId>>,
}

/// Keeps long lists of unknown settings out of the metadata log, where every node would store them before they are refused
/// (SEC-34).
fn check_setting_names<'a>(
    mut names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), RequestError> {
    if names.len() > MAX_SETTINGS || names.any(|name| name.len() > MAX_SETTING_NAME) {
        let message = format!(
            "a request can name at most {MAX_SETTINGS} settings of a topic, with up to {MAX_SETTING_NAME} bytes each"
        );
        return Err(RequestError::new(ErrorCode::InvalidConfig, message));
    }
    Ok(())
}

/// Converts the settings of a request to the form in which the metadata stores them.
fn requested_settings(
    config: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, RequestError> {
    check_setting_names(config.keys())?;

    let invalid =
        |why: InvalidSetting| RequestError::new(ErrorCode::InvalidConfig, why.to_string());
    TopicSettings::normalize(config).map_err(invalid)
}

impl Gateway {
    /// Waits until too many nodes are down to decide anything. Returns the error that says so.
    async fn wait_for_outage(&self) -> RequestError {
        loop {
            sleep(OUTAGE_CHECK).await;
            if self.quorum().missing_nodes().is_some() {
                let message = "the change may still take effect later";
                let undecided = RequestError::new(ErrorCode::RequestTimedOut, message);
                return self.name_missing_nodes(undecided);
            }
        }
    }

    /// Waits until this node's image shows a change that the quorum has decided.
    async fn wait_for(&self, is_done: impl FnMut(&MetadataImage) -> bool) -> bool {
        let mut is_done = is_done;
        let mut images = self.quorum().images();
        let seen = images.wait_for(|image| is_done(image));
        timeout(IMAGE_TIMEOUT, seen)
            .await
            .is_ok_and(|image| image.is_ok())
    }

    /// Waits for the brokers of a new cluster that have not joined yet: for 5 s until the first one has, and for
    /// 5 s more until all have. A topic that is created before them would have fewer replicas for ever, or would
    /// be refused.
    async fn wait_while_forming(&self) {
        let has_joined = |image: &MetadataImage, node: NodeId| {
            image.broker(node).is_some_and(|broker| !broker.starting)
        };
        // A node that starts does not know the voters before it hears of the first broker.
        let voters = || self.quorum().describe().voters.into_iter();
        let joined = |image: &MetadataImage| voters().any(|voter| has_joined(image, voter.id.node));
        self.wait_for(joined).await;
        let all = |image: &MetadataImage| voters().all(|voter| has_joined(image, voter.id.node));
        self.wait_for(all).await;
    }

    /// The replicas of a new partition for which no number is requested.
    fn default_replication_factor(&self) -> u32 {
        let image = self.image();
        // A drain may be taken back, so it must not give new topics fewer replicas.
        let brokers = image
            .brokers()
            .values()
            .filter(|it| it.mark != BrokerMark::Leaves);
        let count = u32::try_from(brokers.count()).unwrap_or(u32::MAX);
        self.config().replication_factor.min(count).max(1)
    }
}

impl<'a> Topics<'a> {
    /// Carries out a change of a resource, or only checks it.
    async fn change(
        self,
        resource: Resource<'_>,
        command: Command,
        validate_only: bool,
    ) -> Result<(), RequestError> {
        if !validate_only {
            let proposal =
                self.caller
                    .propose((self.operation, resource), command, DECISION_TIMEOUT);
            return tokio::select! {
                decided = proposal => decided.map(|_done| ()),
                outage = self.gateway.wait_for_outage() => Err(outage),
            };
        }

        // Placing thousands of partitions takes too long for a thread that serves requests.
        let image = self.caller.newest_metadata().await;
        let previews = self.gateway.previews();
        match previews.run(move || image.preview(&command)).await {
            Ok(Outcome::Refused(refusal)) => Err(RequestError::new(refusal.code, refusal.message)),
            Ok(_) => Ok(()),
            Err(error) => Err(RequestError::new(
                ErrorCode::UnknownServerError,
                format!("the change could not be validated: {error}"),
            )),
        }
    }

    /// The topic that [`Self::create`] would create now: with this node's defaults for the numbers of partitions and
    /// replicas, which are then `Some`, and for its settings.
    ///
    /// # Errors
    /// `INVALID_CONFIG`.
    pub fn with_defaults(self, new: NewTopic) -> Result<NewTopic, RequestError> {
        let gateway = self.gateway;
        let mut config = gateway.config().topic_defaults.clone();
        config.extend(new.config);

        Ok(NewTopic {
            partitions: new.partitions.or(Some(gateway.config().partitions)),
            replication_factor: new
                .replication_factor
                .or_else(|| Some(gateway.default_replication_factor())),
            config: requested_settings(config)?,
            ..new
        })
    }

    /// Creates a topic, and returns it as this node's image has it. With `validate_only`, it only checks whether
    /// the topic could be created, and returns `None`.
    ///
    /// # Errors
    /// `TOPIC_ALREADY_EXISTS`, `INVALID_TOPIC_EXCEPTION`, `INVALID_PARTITIONS`, `INVALID_REPLICATION_FACTOR`,
    /// `INVALID_CONFIG`; `REQUEST_TIMED_OUT`, after which the topic may exist.
    #[boxed('a)]
    pub async fn create(
        self,
        new: NewTopic,
        validate_only: bool,
    ) -> Result<Option<Topic>, RequestError> {
        let gateway = self.gateway;
        let name = TopicName::new(&new.name)
            .map_err(|error| RequestError::new(ErrorCode::InvalidTopic, error.to_string()))?;
        // Create on the cluster allows every name.
        let resource = || {
            let (security, _) = gateway.security();
            let any = security.authorize(self.caller.login(), Operation::Create, Resource::CLUSTER);
            if any.is_ok() {
                Resource::CLUSTER
            } else {
                Resource::topic(&new.name)
            }
        };
        self.caller
            .confirm_refusal(|| self.caller.check(Operation::Create, resource()))
            .await?;
        gateway.wait_while_forming().await;
        refuse_accidental_cluster(gateway)?;
        let id = Uuid::new_v4();
        let topic_id = TopicId::from(id);
        let new = self.with_defaults(new.clone())?;
        let command = Command::CreateTopic(CreateTopic {
            name,
            topic_id,
            partitions: new.partitions.unwrap_or_default(),
            replication_factor: new.replication_factor.unwrap_or_default(),
            seed: id.as_u64_pair().0,
            config: new.config,
            assignment: new.assignment,
            tenant: self.caller.tenant(),
        });
        self.to(Operation::Create)
            .change(resource(), command, validate_only)
            .await?;
        if validate_only {
            return Ok(None);
        }
        self.charge_partitions(new.partitions.unwrap_or(gateway.config().partitions));
        if !gateway
            .wait_for(|image| image.topic(topic_id).is_some())
            .await
        {
            return Err(RequestError::new(
                ErrorCode::RequestTimedOut,
                "the topic was created, but this node has not seen it yet; try again",
            ));
        }
        let created = self.caller.metadata().topic(topic_id).cloned();
        created.map(Some).ok_or_else(|| {
            RequestError::new(
                ErrorCode::UnknownServerError,
                "the topic was deleted right after it was created",
            )
        })
    }

    /// Changes settings of a topic: sets some, and resets others to their defaults. If this node's image lags,
    /// or the topic is altered again, the returned topic may not show the change.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, `INVALID_REQUEST` if there is nothing to alter, and those of [`Self::find`].
    #[boxed('a)]
    pub async fn alter(
        self,
        name: &str,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        validate_only: bool,
    ) -> Result<Topic, RequestError> {
        let (gateway, topics) = (self.gateway, self.to(Operation::AlterConfigs));
        let topic = topics.find(TopicKey::Name(name)).await?;
        if set.is_empty() && unset.is_empty() {
            let message = "nothing to alter; specify settings to set or unset";
            return Err(RequestError::new(ErrorCode::InvalidRequest, message));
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
        let is_altered = |config: &BTreeMap<String, String>| {
            let mut set = alter.set.iter();
            set.all(|(key, value)| config.get(key) == Some(value))
                && alter.unset.iter().all(|key| !config.contains_key(key))
        };
        topics
            .change(
                Resource::topic(name),
                Command::AlterTopic(alter.clone()),
                validate_only,
            )
            .await?;
        if validate_only {
            return Ok(topic);
        }
        let altered = |image: &MetadataImage| {
            let current = image.topic(topic.id);
            current.is_none_or(|found| is_altered(&found.config))
        };
        // The change is decided, even if this node's image lags.
        let _lag = gateway.wait_for(altered).await;
        topics.known(TopicKey::Name(name))
    }

    /// Adds partitions to a topic until it has `count`. Every group with offsets in the topic reads them from
    /// their first record.
    ///
    /// # Errors
    /// `INVALID_PARTITIONS` unless the topic has fewer; those of [`Self::find`].
    #[boxed('a)]
    pub async fn add_partitions(
        self,
        name: &str,
        count: u32,
        assignment: Vec<Vec<NodeId>>,
        validate_only: bool,
    ) -> Result<Topic, RequestError> {
        let (gateway, topics) = (self.gateway, self.to(Operation::Alter));
        let topic = topics.find(TopicKey::Name(name)).await?;
        let add = Command::AddPartitions(AddPartitions {
            topic_id: topic.id,
            partitions: count,
            seed: Uuid::new_v4().as_u64_pair().0,
            assignment,
            tenant: self.caller.tenant(),
        });
        topics
            .change(Resource::topic(name), add, validate_only)
            .await?;
        if validate_only {
            return Ok(topic);
        }
        self.charge_partitions(count.saturating_sub(topic.partitions));
        let added = |image: &MetadataImage| {
            let current = image.topic(topic.id);
            current.is_none_or(|found| found.partitions >= count)
        };
        // The partitions are there, even if this node's image lags.
        let _lag = gateway.wait_for(added).await;
        topics.known(TopicKey::Name(name))
    }

    fn charge_partitions(self, count: u32) {
        self.caller
            .quotas()
            .charge(QuotaKind::ControllerMutationRate, count.into());
    }

    /// Deletes a topic with its records. That takes Delete on the topic or on the cluster.
    ///
    /// # Errors
    /// `REQUEST_TIMED_OUT`, after which the topic may be gone; those of [`Self::find`].
    #[boxed('a)]
    pub async fn delete(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        let (gateway, topics) = (self.gateway, self.to(Operation::Delete));
        let lookup = topics.find(key).await;
        let is_by_cluster = matches!(&lookup, Err(error) if error.code == ErrorCode::TopicAuthorizationFailed)
            && self.caller.may(Operation::Delete, Resource::CLUSTER);
        let topic = if is_by_cluster {
            gateway
                .caller(Login::node(), false)
                .topics()
                .find(key)
                .await?
        } else {
            lookup?
        };

        let topic_id = topic.id;
        let resource = if is_by_cluster {
            Resource::CLUSTER
        } else {
            Resource::topic(topic.name.as_str())
        };
        topics
            .change(resource, Command::DeleteTopic { topic_id }, false)
            .await?;
        self.charge_partitions(topic.partitions);

        // The topic is deleted, even if this node's image lags.
        let _lag = gateway
            .wait_for(|image| image.topic(topic_id).is_none())
            .await;
        Ok(topic)
    }
}
