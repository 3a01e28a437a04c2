//! DescribeConfigs: reports the effective settings of topics, of groups and of this node.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::DescribeConfigsResponse;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use quorate_auth::{Operation, Resource};
use quorate_config::{
    GroupSetting, SettingSource, Throttle, TopicDefaults, TopicSetting, TopicValue,
};
use quorate_gateway::TopicKey;
use quorate_types::{GroupId, NodeId, PartitionId, RequestError, TopicPartition};

use crate::api::{MessageBudget, text};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// Kafka's config resource types.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(crate) const BROKER_LOGGER: i8 = 8;
pub(crate) const CLIENT_METRICS: i8 = 16;
pub(crate) const GROUP: i8 = 32;

/// Kafka's config sources: set on the topic, set dynamically for one broker or for all, set statically on the node, the
/// default, or set on the group.
const FROM_TOPIC: i8 = 1;
const FROM_BROKER: i8 = 2;
const FROM_ALL_BROKERS: i8 = 3;
const FROM_NODE: i8 = 4;
const FROM_DEFAULTS: i8 = 5;
const FROM_GROUP: i8 = 8;

/// Returns the resource on which a caller needs permission to describe or alter these settings.
pub(crate) fn resource_of(kind: i8, name: &str) -> Resource<'_> {
    match kind {
        TOPIC => Resource::topic(name),
        GROUP => Resource::group(name),
        _ => Resource::CLUSTER,
    }
}

/// Parses the name of a group resource.
///
/// # Errors
/// `INVALID_REQUEST`, as in Kafka. In particular, the empty name does not stand for a default of all groups.
pub(crate) fn group_of(name: &str) -> Result<GroupId, RequestError> {
    GroupId::new(name).map_err(|why| RequestError::invalid(why.to_string()))
}

fn config_source(source: SettingSource) -> i8 {
    match source {
        SettingSource::Topic => FROM_TOPIC,
        SettingSource::Dynamic => FROM_ALL_BROKERS,
        SettingSource::Configured => FROM_NODE,
        SettingSource::BuiltIn => FROM_DEFAULTS,
    }
}

/// Returns the settings of a topic with `replicas` replicas, each with its value and its source.
pub(crate) fn topic_settings(
    defaults: &TopicDefaults,
    overrides: &BTreeMap<String, String>,
    replicas: usize,
) -> impl Iterator<Item = (&'static TopicSetting, String, i8)> + use<> {
    let settings = defaults.listed_by_kafka(overrides).into_iter();
    settings.map(move |(setting, value, source)| {
        let value = match (setting.name, source, value.parse::<usize>()) {
            // If a topic has fewer replicas than the built-in minimum, the effective minimum is its replica count.
            // Report that, because tools compare this setting with the size of the ISR.
            ("min.insync.replicas", SettingSource::BuiltIn, Ok(minimum)) => {
                minimum.min(replicas).to_string()
            }
            _ => value,
        };
        (setting, value, config_source(source))
    })
}

/// Returns the defaults of a setting in order of precedence, under the names of Kafka's broker settings (KIP-226).
fn default_synonyms(
    defaults: &TopicDefaults,
    setting: &TopicSetting,
) -> Vec<DescribeConfigsSynonym> {
    let synonyms = defaults.layers(setting).filter_map(|(value, source)| {
        let (name, value) = match (setting.name, source) {
            // Kafka's built-in defaults for these settings are in other units, and it lists only the first.
            ("retention.ms", SettingSource::BuiltIn) => ("log.retention.hours", "168"),
            ("segment.ms" | "segment.jitter.ms" | "flush.ms", SettingSource::BuiltIn) => {
                return None;
            }
            (_, SettingSource::BuiltIn) => (setting.broker_name()?, value),
            (name, _) => (setting.broker_name().unwrap_or(name), value),
        };
        Some(synonym(name, value, config_source(source)))
    });
    synonyms.collect()
}

/// Returns the defaults for topics as Kafka's broker settings.
fn broker_defaults(
    defaults: &TopicDefaults,
) -> impl Iterator<Item = DescribeConfigsResourceResult> {
    TopicDefaults::settings().filter_map(|setting| {
        let (value, source) = defaults.get(setting);
        let entry = entry(
            setting.broker_name()?,
            value,
            config_source(source),
            setting.help,
        )
        .with_synonyms(default_synonyms(defaults, setting))
        .with_config_type(value_type(&setting.kind));
        Some(entry)
    })
}

/// Returns Kafka's config type for a kind of value.
fn value_type(kind: &TopicValue) -> i8 {
    const BOOLEAN: i8 = 1;
    const STRING: i8 = 2;
    const INT: i8 = 3;
    const LONG: i8 = 5;
    const DOUBLE: i8 = 6;
    const LIST: i8 = 7;
    match kind {
        TopicValue::Bool => BOOLEAN,
        kind if kind.is_list() => LIST,
        TopicValue::Word(_) | TopicValue::Text | TopicValue::Replicas => STRING,
        TopicValue::Ratio => DOUBLE,
        TopicValue::Count(range) | TopicValue::Millis(range) if *range.end() <= i32::MAX as u64 => {
            INT
        }
        TopicValue::Level(_) => INT,
        TopicValue::Count(_)
        | TopicValue::Signed(_)
        | TopicValue::Bytes(_)
        | TopicValue::Millis(_)
        | TopicValue::MaxBytes
        | TopicValue::MaxMillis => LONG,
    }
}

struct RequestedSettings<'a> {
    kind: i8,
    name: &'a str,
    /// The settings to describe. An empty set means all.
    keys: BTreeSet<&'a str>,
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let mut resources = request.structs(|resource| {
        Ok(RequestedSettings {
            kind: resource.i8()?,
            name: resource.string()?,
            keys: BTreeSet::from_iter(resource.nullable_list(Reader::string)?.unwrap_or_default()),
        })
    })?;
    let with_synonyms = request.bool()?;
    let with_documentation = match version {
        3.. => request.bool()?,
        _ => false,
    };
    request.tags()?;

    // A client may have changed the settings through another node a moment ago.
    session.caller.fresh_metadata().await;

    // A resource that is listed several times is described only once.
    let mut unique = BTreeSet::new();
    resources.retain(|resource| unique.insert((resource.kind, resource.name)));

    let mut messages = MessageBudget::default();
    let mut results = Vec::with_capacity(resources.len());
    for requested in resources {
        let result = DescribeConfigsResult::default()
            .with_resource_type(requested.kind)
            .with_resource_name(text(requested.name));
        results.push(match messages.limit(settings(session, &requested).await) {
            Ok(mut settings) => {
                if !requested.keys.is_empty() {
                    settings.retain(|setting| requested.keys.contains(&*setting.name));
                }
                for setting in &mut settings {
                    if !with_documentation {
                        setting.documentation = None;
                    }
                    if !with_synonyms {
                        setting.synonyms.clear();
                    }
                    if version < 3 {
                        setting.config_type = 0;
                    }
                }
                result.with_configs(settings)
            }
            Err(error) => {
                let (code, message) = errors::code_and_message(ApiFamily::Admin, error);
                result
                    .with_error_code(code)
                    .with_error_message(Some(text(&message)))
            }
        });
    }

    Ok(Body::of(
        &DescribeConfigsResponse::default().with_results(results),
        version,
    ))
}

fn synonym(name: &str, value: &str, source: i8) -> DescribeConfigsSynonym {
    DescribeConfigsSynonym::default()
        .with_name(text(name))
        .with_value(Some(text(value)))
        .with_source(source)
}

fn entry(name: &str, value: &str, source: i8, help: &str) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult::default()
        .with_name(text(name))
        .with_value(Some(text(value)))
        .with_config_source(source)
        .with_synonyms(vec![synonym(name, value, source)])
        .with_documentation(Some(text(help)))
}

async fn settings(
    session: &Session,
    requested: &RequestedSettings<'_>,
) -> Result<Vec<DescribeConfigsResourceResult>, RequestError> {
    if requested.kind == TOPIC {
        return settings_of_topic(session, requested.name).await;
    }
    let resource = resource_of(requested.kind, requested.name);
    let caller = &session.caller;
    caller
        .authorize(Operation::DescribeConfigs, resource)
        .await?;

    let me = session.gateway().me();
    let image = caller.metadata();
    match requested.kind {
        BROKER if requested.name.is_empty() => {
            // As in Kafka, this resource has only the dynamic defaults, even among the synonyms.
            let mut entries: Vec<_> = broker_defaults(image.topic_defaults())
                .filter(|entry| entry.config_source == FROM_ALL_BROKERS)
                .collect();
            for entry in &mut entries {
                entry.synonyms.truncate(1);
            }
            entries.extend(throttles(image.config(), None));
            Ok(entries)
        }
        BROKER if requested.name == me.to_string() => {
            let static_settings = session.shared.broker_settings.iter().map(|setting| {
                let source = if setting.is_set {
                    FROM_NODE
                } else {
                    FROM_DEFAULTS
                };
                entry(setting.name, &setting.value, source, setting.help)
                    .with_config_type(value_type(&TopicValue::Text))
                    .with_read_only(true)
            });
            Ok(static_settings
                .chain(broker_defaults(image.topic_defaults()))
                .chain(throttles(image.config(), Some(me)))
                .collect())
        }
        BROKER => {
            let why = format!(
                "this is broker {me}; send the request to broker {} instead",
                requested.name
            );
            Err(RequestError::invalid(why))
        }
        GROUP => settings_of_group(session, requested.name).await,
        // These resources have no settings in Quorate, but tools that show a whole cluster request them.
        BROKER_LOGGER | CLIENT_METRICS => Ok(Vec::new()),
        other => {
            let why = format!("there are no resources of type {other}");
            Err(RequestError::invalid(why))
        }
    }
}

async fn settings_of_topic(
    session: &Session,
    name: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, RequestError> {
    let topics = session
        .caller
        .topics()
        .for_operation(Operation::DescribeConfigs);
    let topic = topics.find(TopicKey::Name(name)).await?;

    let image = session.caller.metadata();
    let first_partition = image.partition(&TopicPartition::new(topic.id, PartitionId::ZERO));
    let replicas = first_partition.map_or(usize::MAX, |partition| partition.nodes_before().count());

    let defaults = image.topic_defaults();
    let settings = topic_settings(defaults, &topic.config, replicas);
    let entries = settings.map(|(setting, value, source)| {
        let mut synonyms = default_synonyms(defaults, setting);
        if source == FROM_TOPIC {
            synonyms.insert(0, synonym(setting.name, &value, source));
        } else if source == FROM_DEFAULTS && value != defaults.get(setting).0 {
            // The first synonym must be the value in effect, but this topic does not take the default as it is.
            synonyms = vec![synonym(setting.name, &value, source)];
        }
        entry(setting.name, &value, source, setting.help)
            .with_synonyms(synonyms)
            .with_config_type(value_type(&setting.kind))
    });
    Ok(entries.collect())
}

/// The name under which Kafka lists the default of a group setting: that of its broker setting, if it has one.
fn broker_name(setting: &GroupSetting) -> String {
    match setting.name {
        "consumer.session.timeout.ms"
        | "consumer.heartbeat.interval.ms"
        | "share.session.timeout.ms"
        | "share.heartbeat.interval.ms"
        | "share.record.lock.duration.ms"
        | "share.delivery.count.limit"
        | "share.partition.max.record.locks" => format!("group.{}", setting.name),
        name => name.to_owned(),
    }
}

/// As in Kafka, a group that does not exist is not an error.
async fn settings_of_group(
    session: &Session,
    name: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, RequestError> {
    let group = group_of(name)?;
    let groups = session.caller.groups();
    let settings = groups.settings(&group).await?;
    let node_settings = groups.node_settings();

    let entries = settings.into_iter().map(|(setting, value, is_set)| {
        let default = setting.default_on(&node_settings);
        let mut synonyms = vec![synonym(&broker_name(setting), &default, FROM_DEFAULTS)];
        if is_set {
            synonyms.insert(0, synonym(setting.name, &value, FROM_GROUP));
        }
        entry(setting.name, &value, synonyms[0].source, setting.help)
            .with_synonyms(synonyms)
            .with_config_type(value_type(&setting.kind))
    });
    Ok(entries.collect())
}

/// Returns the throttles that are set for a broker or as cluster-wide defaults, or only the defaults if `broker` is
/// `None`. As in Kafka, a throttle that is not set is not listed. Cruise Control waits for a removed throttle to
/// disappear.
fn throttles(
    config: &BTreeMap<String, String>,
    broker: Option<NodeId>,
) -> impl Iterator<Item = DescribeConfigsResourceResult> {
    Throttle::ALL.into_iter().filter_map(move |throttle| {
        let own_rate = broker.and_then(|_| config.get(&throttle.key(broker)));
        let default_rate = config.get(&throttle.key(None));
        let rates: Vec<(&String, i8)> = [(own_rate, FROM_BROKER), (default_rate, FROM_ALL_BROKERS)]
            .into_iter()
            .filter_map(|(rate, source)| Some((rate?, source)))
            .collect();

        let (rate, source) = *rates.first()?;
        let synonyms = rates
            .iter()
            .map(|(rate, source)| synonym(throttle.name(), rate, *source));
        let entry = entry(throttle.name(), rate, source, throttle.help())
            .with_synonyms(synonyms.collect())
            .with_config_type(value_type(&TopicValue::MaxBytes));
        Some(entry)
    })
}
