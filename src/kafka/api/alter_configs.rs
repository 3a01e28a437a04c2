//! IncrementalAlterConfigs changes single settings of topics, and the throttle of moves. AlterConfigs, its predecessor, replaces all of them.

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_configs_response::AlterConfigsResourceResponse as AllAltered;
use kafka_protocol::messages::incremental_alter_configs_response::AlterConfigsResourceResponse;
use kafka_protocol::messages::{AlterConfigsResponse, IncrementalAlterConfigsResponse};
use quorate_auth::{Operation, Resource};
use quorate_config::{ClusterSettings, TopicSetting, list_items};
use quorate_gateway::TopicKey;
use quorate_types::{ErrorCode, RequestError};

use crate::api::describe_configs::{BROKER, TOPIC};
use crate::api::text;
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// What to do with a setting. The last two are for lists.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Two lists of replicas, which are always empty here.
const THROTTLED: &str = ".replication.throttled.replicas";

/// The settings of brokers with which Kafka's tool throttles moves. They set `move-bytes` for the whole cluster.
const THROTTLES: [&str; 2] = [
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
];
/// The tool also sets and deletes this one. It has no effect, because a node has one log directory.
const DIRECTORY_THROTTLE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";

struct Alteration<'a> {
    kind: i8,
    name: &'a str,
    set: BTreeMap<String, String>,
    unset: Vec<String>,
    /// A setting with an operation that it does not have.
    refused: Option<&'a str>,
}

/// The value of a setting that is a list, after items were added or removed; `None` if it is no list.
fn alter_list(
    session: &Session,
    name: &str,
    key: &str,
    operation: i8,
    list: &str,
) -> Option<String> {
    let default = match TopicSetting::find(key) {
        Some(setting) => setting.kind.is_list().then_some(setting.default),
        None => key.ends_with(THROTTLED).then_some(""),
    }?;
    let topic = session
        .caller
        .topics()
        .to(Operation::AlterConfigs)
        .known(TopicKey::Name(name));
    let config = topic.map(|known| known.config).unwrap_or_default();
    let before = list_items(config.get(key).map_or(default, String::as_str));
    let items = list_items(list);
    let after = before.iter().filter(|item| !items.contains(item)).copied();
    Some(
        match operation {
            APPEND => after.chain(items.iter().copied()).collect::<Vec<_>>(),
            _ => after.collect(),
        }
        .join(","),
    )
}

pub(crate) async fn handle_incremental(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    // The changes of lists begin with the present settings, and a right may be new.
    session.caller.fresh_metadata().await;
    let resources = request.structs(|resource| {
        let (kind, name) = (resource.i8()?, resource.string()?);
        let changes = resource
            .structs(|change| Ok((change.string()?, change.i8()?, change.nullable_string()?)))?;
        let (mut set, mut unset) = (BTreeMap::new(), Vec::new());
        let mut refused = None;
        for (key, operation, requested) in changes {
            let to_set = match (operation, requested) {
                (SET | DELETE, None) | (DELETE, _) => {
                    // As in Kafka, one that nobody knows can be deleted: MirrorMaker 2 does so.
                    if kind == BROKER || TopicSetting::find(key).is_some() {
                        unset.push(key.to_owned());
                    }
                    continue;
                }
                (APPEND | SUBTRACT, Some(items)) => {
                    alter_list(session, name, key, operation, items)
                }
                (_, value) => value.filter(|_| operation == SET).map(str::to_owned),
            };
            match to_set {
                Some(value) => {
                    set.insert(key.to_owned(), value);
                }
                None => refused = Some(key),
            }
        }
        Ok(Alteration {
            kind,
            name,
            set,
            unset,
            refused,
        })
    })?;
    let validate_only = request.bool()?;
    request.tags()?;
    let mut results = Vec::with_capacity(resources.len());
    for resource in resources {
        let (kind, name) = (resource.kind, text(resource.name));
        let (code, message) = alter(session, resource, validate_only).await;
        results.push(
            AlterConfigsResourceResponse::default()
                .with_resource_type(kind)
                .with_resource_name(name)
                .with_error_code(code)
                .with_error_message(message.as_deref().map(text)),
        );
    }
    let response = IncrementalAlterConfigsResponse::default().with_responses(results);
    Ok(Body::of(&response, version))
}

pub(crate) async fn handle_all(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let resources = request.structs(|resource| {
        let (kind, name) = (resource.i8()?, resource.string()?);
        let set = resource.structs(|setting| {
            let key = setting.string()?.to_owned();
            Ok((key, setting.nullable_string()?.map(str::to_owned)))
        })?;
        Ok((kind, name, set))
    })?;
    let validate_only = request.bool()?;
    request.tags()?;
    let mut results = Vec::with_capacity(resources.len());
    for (kind, name, settings) in resources {
        let set: BTreeMap<String, String> = settings
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect();
        // What is not named goes back to its default.
        let topics = session.caller.topics().to(Operation::AlterConfigs);
        let known = topics
            .find(TopicKey::Name(name))
            .await
            .map(|topic| topic.config)
            .unwrap_or_default();
        let unset = known.into_keys().filter(|key| !set.contains_key(key));
        let resource = Alteration {
            kind,
            name,
            unset: unset.collect(),
            set,
            refused: None,
        };
        let (code, message) = alter(session, resource, validate_only).await;
        results.push(
            AllAltered::default()
                .with_resource_type(kind)
                .with_resource_name(text(name))
                .with_error_code(code)
                .with_error_message(message.as_deref().map(text)),
        );
    }
    let response = AlterConfigsResponse::default().with_responses(results);
    Ok(Body::of(&response, version))
}

async fn alter_throttle(
    session: &Session,
    resource: Alteration<'_>,
    validate_only: bool,
) -> Result<(), RequestError> {
    let is_throttle = |key: &String| THROTTLES.contains(&key.as_str());
    let keys: Vec<_> = resource.set.keys().chain(&resource.unset).collect();
    let is_known = |key: &&String| is_throttle(key) || *key == DIRECTORY_THROTTLE;
    if keys.is_empty() || !keys.iter().all(is_known) || resource.refused.is_some() {
        let why =
            "the settings of a broker are in its file, environment or flags: change them there";
        return Err(RequestError::new(ErrorCode::InvalidRequest, why));
    }
    let name = ClusterSettings::MOVE_BYTES.to_owned();
    let is_set = session.caller.metadata().config().contains_key(&name);
    let (set, unset) = match resource.set.iter().find(|(key, _)| is_throttle(key)) {
        Some((_, rate)) => ([(name, rate.clone())].into(), Vec::new()),
        None if is_set && resource.unset.iter().any(is_throttle) => (BTreeMap::new(), vec![name]),
        None => return Ok(()),
    };
    session
        .caller
        .replicas()
        .alter_settings(set, unset, validate_only)
        .await
}

/// Returns the error's code and message, if there is one.
async fn alter(
    session: &Session,
    resource: Alteration<'_>,
    validate_only: bool,
) -> (i16, Option<String>) {
    let refused = |code, why: String| Err(RequestError::new(code, why));
    let named = if resource.kind == TOPIC {
        Resource::topic(resource.name)
    } else {
        Resource::CLUSTER
    };
    let allowed = session
        .caller
        .authorize(Operation::AlterConfigs, named)
        .await;
    let altered = match (resource.kind, resource.refused) {
        _ if allowed.is_err() => allowed,
        (TOPIC, None) if resource.set.is_empty() && resource.unset.is_empty() => Ok(()),
        (TOPIC, None) => {
            let Alteration {
                name, set, unset, ..
            } = resource;
            let topics = session.caller.topics();
            let altered = topics.alter(name, set, unset, validate_only).await;
            altered.map(|_topic| ())
        }
        (TOPIC, Some(key)) => {
            let why = format!("{key} is not a list: set it, or delete it");
            refused(ErrorCode::InvalidConfig, why)
        }
        (BROKER, _) => alter_throttle(session, resource, validate_only).await,
        (other, _) => {
            let why = format!("resources of type {other} have no settings here");
            refused(ErrorCode::InvalidRequest, why)
        }
    };
    match altered {
        Ok(()) => (NONE, None),
        Err(error) => {
            let (code, message) = errors::told(ErrorsOf::Admin, error);
            (code, Some(message))
        }
    }
}
