//! DescribeConfigs: the settings in force of topics and of this node.

use std::collections::BTreeSet;

use kafka_protocol::messages::DescribeConfigsResponse;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use quorate_auth::{Operation, Resource};
use quorate_config::{TopicSettings, TopicValue};
use quorate_gateway::TopicKey;
use quorate_types::{ErrorCode, PartitionId, RequestError, TopicPartition};

use crate::api::text;
use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The kinds of resources with settings.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;

/// What `acks=all` needs.
const MINIMUM: &str = "min.insync.replicas";

/// Where a value comes from: the topic, the node's own settings, or the defaults.
const FROM_TOPIC: i8 = 1;
const FROM_NODE: i8 = 4;
const FROM_DEFAULTS: i8 = 5;

/// The source of a topic's setting.
pub(crate) fn source(is_set: bool) -> i8 {
    if is_set { FROM_TOPIC } else { FROM_DEFAULTS }
}

/// Kafka's number for the type of a value.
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
        TopicValue::Word(_) => STRING,
        TopicValue::Ratio => DOUBLE,
        TopicValue::Count(_) | TopicValue::Level(_) => INT,
        TopicValue::Bytes(_)
        | TopicValue::Millis(_)
        | TopicValue::MaxBytes
        | TopicValue::MaxMillis => LONG,
    }
}

struct RequestedSettings<'a> {
    kind: i8,
    name: &'a str,
    /// `None` for all.
    keys: Option<Vec<&'a str>>,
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
            keys: resource.nullable_list(Reader::string)?,
        })
    })?;
    let with_synonyms = request.bool()?;
    let with_documentation = match version {
        3.. => request.bool()?,
        _ => false,
    };
    request.tags()?;
    // A resource is described once, however often it is named.
    let mut named = BTreeSet::new();
    resources.retain(|resource| named.insert((resource.kind, resource.name)));
    let mut results = Vec::with_capacity(resources.len());
    for requested in resources {
        let result = DescribeConfigsResult::default()
            .with_resource_type(requested.kind)
            .with_resource_name(text(requested.name));
        results.push(match settings(session, &requested).await {
            Ok(mut settings) => {
                if let Some(keys) = &requested.keys {
                    settings.retain(|setting| keys.contains(&&*setting.name));
                }
                for setting in &mut settings {
                    setting.documentation.take_if(|_| !with_documentation);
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
                let (code, message) = errors::told(ErrorsOf::Admin, error);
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

async fn settings(
    session: &Session,
    requested: &RequestedSettings<'_>,
) -> Result<Vec<DescribeConfigsResourceResult>, RequestError> {
    let setting = |name: &str, value: &str, source: i8, help: &str| {
        let synonym = DescribeConfigsSynonym::default()
            .with_name(text(name))
            .with_value(Some(text(value)))
            .with_source(source);
        DescribeConfigsResourceResult::default()
            .with_name(text(name))
            .with_value(Some(text(value)))
            .with_config_source(source)
            .with_synonyms(vec![synonym])
            .with_documentation(Some(text(help)))
    };
    let me = session.gateway().me().to_string();
    if requested.kind == BROKER {
        let (operation, cluster) = (Operation::DescribeConfigs, Resource::CLUSTER);
        session.caller.authorize(operation, cluster).await?;
    }
    match requested.kind {
        TOPIC => {
            let topics = session.caller.topics().to(Operation::DescribeConfigs);
            let topic = topics.find(TopicKey::Name(requested.name)).await?;
            // A topic with fewer replicas needs all of them. Tools compare this number with the ISR.
            let image = session.caller.metadata();
            let first = TopicPartition::new(topic.id, PartitionId::ZERO);
            let replicas = image.partition(&first);
            let effective_minimum = replicas
                .map(|registration| registration.effective_min_isr(&topic.settings).to_string());
            let effective = TopicSettings::in_force(&topic.config, image.feature_level());
            let in_force = effective.map(|(key, value, is_set)| {
                let minimum = effective_minimum.as_deref().filter(|_| key.name == MINIMUM);
                setting(key.name, minimum.unwrap_or(value), source(is_set), key.help)
                    .with_config_type(value_type(&key.kind))
            });
            Ok(in_force.collect())
        }
        // Settings that all brokers share, of which there are none.
        BROKER if requested.name.is_empty() => Ok(Vec::new()),
        BROKER if requested.name == me => {
            let own = session.shared.broker_settings.iter().map(|entry| {
                let source = if entry.is_set {
                    FROM_NODE
                } else {
                    FROM_DEFAULTS
                };
                setting(entry.name, &entry.value, source, entry.help)
                    .with_config_type(value_type(&TopicValue::Word(&[])))
                    .with_read_only(true)
            });
            Ok(own.collect())
        }
        BROKER => {
            let why = format!("this is broker {me}: ask broker {} itself", requested.name);
            Err(RequestError::new(ErrorCode::InvalidRequest, why))
        }
        other => {
            let why = format!("resources of type {other} have no settings here");
            Err(RequestError::new(ErrorCode::InvalidRequest, why))
        }
    }
}
