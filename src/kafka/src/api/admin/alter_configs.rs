//! IncrementalAlterConfigs, which changes individual settings of topics and groups (G10), broker throttles (OPS-30) and
//! the defaults for topics (M34), and its predecessor AlterConfigs, which replaces all settings of a resource.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::alter_configs_response::AlterConfigsResourceResponse as LegacyResourceResponse;
use kafka_protocol::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{AlterConfigsResponse, IncrementalAlterConfigsResponse};
use kafka_protocol::protocol::StrBytes;
use quorate_auth::Operation;
use quorate_config::{GroupSetting, Throttle, TopicDefaults, TopicSetting, list_items};
use quorate_gateway::{ChangeMode, TopicKey};
use quorate_types::{ErrorCode, NodeId, RequestError};

use crate::api::admin::describe_configs::{BROKER, GROUP, TOPIC, group_of, resource_of};
use crate::api::{MessageBudget, duplicate_error, duplicates, outcome, text, unknown_topic_error};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The operations on a setting. `APPEND` and `SUBTRACT` apply only to lists.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The changes to one topic, group or broker.
struct Alteration<'a> {
    kind: i8,
    name: &'a str,
    changes: Vec<Change<'a>>,
    /// Whether the settings that are not listed are reset to their defaults.
    replaces_all: bool,
}

struct Change<'a> {
    key: &'a str,
    operation: i8,
    value: Option<&'a str>,
}

fn not_a_list() -> RequestError {
    let why = "APPEND and SUBTRACT apply only to lists; set or delete the value instead";
    RequestError::new(ErrorCode::InvalidConfig, why)
}

pub(crate) async fn handle_incremental(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let alterations = request.structs(|resource| {
        Ok(Alteration {
            kind: resource.i8()?,
            name: resource.string()?,
            changes: resource.structs(|change| {
                Ok(Change {
                    key: change.string()?,
                    operation: change.i8()?,
                    value: change.nullable_string()?,
                })
            })?,
            replaces_all: false,
        })
    })?;
    let mode = ChangeMode::from_dry_run(request.bool()?);
    request.tags()?;

    let outcomes = alter_all(session, &alterations, mode).await;
    let results = alterations.iter().zip(outcomes);
    let results = results.map(|(alteration, (code, message))| {
        AlterConfigsResourceResponse::default()
            .with_resource_type(alteration.kind)
            .with_resource_name(text(alteration.name))
            .with_error_code(code)
            .with_error_message(message)
    });
    let response = IncrementalAlterConfigsResponse::default().with_responses(results.collect());
    Ok(Body::of(&response, version))
}

pub(crate) async fn handle_legacy(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let alterations = request.structs(|resource| {
        Ok(Alteration {
            kind: resource.i8()?,
            name: resource.string()?,
            changes: resource.structs(|setting| {
                let key = setting.string()?;
                let value = setting.nullable_string()?;
                let operation = if value.is_some() { SET } else { DELETE };
                Ok(Change {
                    key,
                    operation,
                    value,
                })
            })?,
            replaces_all: true,
        })
    })?;
    let mode = ChangeMode::from_dry_run(request.bool()?);
    request.tags()?;

    let outcomes = alter_all(session, &alterations, mode).await;
    let results = alterations.iter().zip(outcomes);
    let results = results.map(|(alteration, (code, message))| {
        LegacyResourceResponse::default()
            .with_resource_type(alteration.kind)
            .with_resource_name(text(alteration.name))
            .with_error_code(code)
            .with_error_message(message)
    });
    let response = AlterConfigsResponse::default().with_responses(results.collect());
    Ok(Body::of(&response, version))
}

/// Returns the error code and message of each alteration.
async fn alter_all(
    session: &Session,
    alterations: &[Alteration<'_>],
    mode: ChangeMode,
) -> Vec<(i16, Option<StrBytes>)> {
    // List operations and full replacements are based on the current settings, so wait until this node's metadata is
    // up to date.
    session.caller.fresh_metadata().await;

    let repeated = duplicates(
        alterations
            .iter()
            .map(|alteration| (alteration.kind, alteration.name)),
    );
    let mut messages = MessageBudget::default();
    let mut outcomes = Vec::with_capacity(alterations.len());
    for alteration in alterations {
        let result = if repeated.contains(&(alteration.kind, alteration.name)) {
            Err(duplicate_error())
        } else {
            alter(session, alteration, mode).await
        };
        outcomes.push(outcome(messages.limit(result)));
    }
    outcomes
}

async fn alter(
    session: &Session,
    alteration: &Alteration<'_>,
    mode: ChangeMode,
) -> Result<(), RequestError> {
    let resource = resource_of(alteration.kind, alteration.name);
    let caller = &session.caller;
    caller.authorize(Operation::AlterConfigs, resource).await?;

    if !duplicates(alteration.changes.iter().map(|change| change.key)).is_empty() {
        return Err(RequestError::invalid(
            "the request lists a setting more than once",
        ));
    }
    for change in &alteration.changes {
        match (change.operation, change.value) {
            (DELETE, _) | (SET | APPEND | SUBTRACT, Some(_)) => {}
            (SET | APPEND | SUBTRACT, None) => {
                return Err(RequestError::invalid(
                    "a value is null; use DELETE to remove a setting",
                ));
            }
            (other, _) => {
                return Err(RequestError::invalid(format!(
                    "there is no operation {other}"
                )));
            }
        }
    }

    match alteration.kind {
        TOPIC => alter_topic(session, alteration, mode).await,
        GROUP => alter_group(session, alteration, mode).await,
        BROKER => alter_broker(session, alteration, mode).await,
        other => Err(RequestError::invalid(format!(
            "resources of type {other} have no settings in Quorate"
        ))),
    }
}

async fn alter_topic(
    session: &Session,
    alteration: &Alteration<'_>,
    mode: ChangeMode,
) -> Result<(), RequestError> {
    let topics = session
        .caller
        .topics()
        .for_operation(Operation::AlterConfigs);
    let topic = topics.find(TopicKey::Name(alteration.name)).await?;

    let mut set = BTreeMap::new();
    let mut unset = BTreeSet::new();
    if alteration.replaces_all {
        unset.extend(topic.config.keys().cloned());
    }
    for change in &alteration.changes {
        if change.operation == DELETE {
            // As in Kafka, deleting an unknown setting is not an error. MirrorMaker 2 relies on that.
            unset.extend(TopicSetting::find(change.key).map(|setting| setting.name.to_owned()));
            continue;
        }
        let value = match change.operation {
            SET => change.value.unwrap_or_default().to_owned(),
            _ => {
                let setting = TopicSetting::find(change.key).ok_or_else(not_a_list)?;
                let values = session
                    .caller
                    .metadata()
                    .topic_defaults()
                    .complete(&topic.config);
                altered_list(setting, setting.value_in(&values), change)?
            }
        };
        unset.remove(change.key);
        set.insert(change.key.to_owned(), value);
    }

    if set.is_empty() && unset.is_empty() {
        return Ok(());
    }
    let unset = unset.into_iter().collect();
    let change = topics.alter(alteration.name, set, unset, mode);
    change.await.map(|_topic| ()).map_err(unknown_topic_error)
}

/// Returns the value of a list setting after appending or subtracting items. The other items keep their order.
///
/// # Errors
/// `INVALID_CONFIG` if the setting is not a list.
fn altered_list(
    setting: &TopicSetting,
    current: &str,
    change: &Change<'_>,
) -> Result<String, RequestError> {
    if !setting.kind.is_list() {
        return Err(not_a_list());
    }
    let items = change.value.unwrap_or_default();

    if change.operation == APPEND {
        // The gateway removes repeated items.
        return Ok(format!("{current},{items}"));
    }
    let subtracted: BTreeSet<&str> = items.split(',').map(str::trim).collect();
    let mut remaining = list_items(current);
    remaining.retain(|item| !subtracted.contains(item));
    Ok(remaining.join(","))
}

async fn alter_group(
    session: &Session,
    alteration: &Alteration<'_>,
    mode: ChangeMode,
) -> Result<(), RequestError> {
    let group = group_of(alteration.name)?;

    let mut set = BTreeMap::new();
    let mut unset = BTreeSet::new();
    if alteration.replaces_all {
        // A setting that was just made through another node must be removed too.
        let image = session.caller.newest_metadata().await;
        unset.extend(image.group_config(&group).keys().cloned());
    }
    for change in &alteration.changes {
        match change.operation {
            SET => {
                let value = change.value.unwrap_or_default();
                unset.remove(change.key);
                set.insert(change.key.to_owned(), value.to_owned());
            }
            // As in Kafka, deleting an unknown setting is not an error.
            DELETE => {
                unset.extend(GroupSetting::find(change.key).map(|setting| setting.name.to_owned()));
            }
            _ => return Err(not_a_list()),
        }
    }

    if set.is_empty() && unset.is_empty() {
        return Ok(());
    }
    let unset = unset.into_iter().collect();
    let groups = session.caller.groups();
    groups.alter_settings(&group, set, unset, mode).await
}

/// Changes the throttles of a broker or, if the name is empty, the cluster-wide throttles and the defaults for topics.
/// Brokers have no other dynamic settings.
async fn alter_broker(
    session: &Session,
    alteration: &Alteration<'_>,
    mode: ChangeMode,
) -> Result<(), RequestError> {
    let broker = match alteration.name {
        "" => None,
        name => Some(name.parse::<NodeId>().map_err(|_| {
            RequestError::invalid(
                "the resource name must be a broker id, or empty for the cluster-wide default",
            )
        })?),
    };

    let mut set = BTreeMap::new();
    let mut unset = BTreeSet::new();
    if alteration.replaces_all {
        unset.extend(Throttle::ALL.map(|throttle| throttle.key(broker)));
    }
    if alteration.replaces_all && broker.is_none() {
        // The defaults that have no name in Kafka stay, because the client can neither see nor repeat them.
        let settings = TopicDefaults::settings().filter(|setting| setting.broker_name().is_some());
        unset.extend(settings.map(|setting| setting.name.to_owned()));
    }
    for change in &alteration.changes {
        if broker.is_none()
            && let Some(setting) = TopicSetting::find_by_broker_name(change.key)
        {
            let value = match change.operation {
                DELETE => {
                    unset.insert(setting.name.to_owned());
                    continue;
                }
                SET => change.value.unwrap_or_default().to_owned(),
                _ => {
                    let image = session.caller.metadata();
                    altered_list(setting, image.topic_defaults().get(setting).0, change)?
                }
            };
            // Kafka refuses this value for brokers. It would empty every topic, and may have been meant as "no limit".
            if setting.name == "retention.ms" && value.trim().parse() == Ok(0) {
                return Err(RequestError::invalid(
                    "log.retention.ms must be at least 1, or -1 for no limit",
                ));
            }
            unset.remove(setting.name);
            set.insert(setting.name.to_owned(), value);
            continue;
        }

        match (Throttle::find(change.key), change.operation) {
            (Some(throttle), SET) => {
                let rate = change.value.unwrap_or_default().trim();
                unset.remove(&throttle.key(broker));
                set.insert(throttle.key(broker), rate.to_owned());
            }
            (Some(throttle), DELETE) => {
                unset.insert(throttle.key(broker));
            }
            (Some(throttle), _) => {
                let why = format!("{} is not a list", throttle.name());
                return Err(RequestError::new(ErrorCode::InvalidConfig, why));
            }
            // No other setting can have been set, so there is nothing to remove.
            (None, DELETE) => {}
            (None, _) => {
                return Err(RequestError::invalid(
                    "only replication throttles and, for all brokers together (--entity-default), defaults for topics \
                     such as log.retention.ms can be changed through this API; set other broker settings in the \
                     node's configuration file, environment or flags",
                ));
            }
        }
    }

    if set.is_empty() && unset.is_empty() {
        return Ok(());
    }
    let replicas = session.caller.replicas();
    let change = replicas.alter_settings(set, unset.into_iter().collect(), mode);
    change.await.map_err(|error| match error.code {
        // Kafka returns INVALID_REQUEST both for an invalid value and for an unknown broker.
        ErrorCode::InvalidConfig => RequestError::invalid(error.message),
        _ => error,
    })
}
