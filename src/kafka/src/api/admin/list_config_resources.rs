//! ListConfigResources: lists the resources that have settings.

use std::collections::BTreeSet;
use std::ops::Bound;

use kafka_protocol::messages::ListConfigResourcesResponse;
use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use quorate_auth::{Operation, Resource};
use quorate_types::ErrorCode;

use crate::api::admin::describe_configs::{BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC};
use crate::api::{outcome, text};
use crate::errors::reported;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    // Version 0 lists only client metrics subscriptions, which Quorate does not have.
    let kinds = match version {
        0 => None,
        _ => Some(BTreeSet::from_iter(request.list(Reader::i8)?)),
    };
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::DescribeConfigs, Resource::CLUSTER)
        .await;
    if let (code, Some(_)) = outcome(authorization) {
        return Ok(Body::of(
            &ListConfigResourcesResponse::default().with_error_code(code),
            version,
        ));
    }

    let all_kinds = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];
    if kinds.iter().flatten().any(|kind| !all_kinds.contains(kind)) {
        let code = reported(ErrorCode::UnsupportedVersion);
        let response = ListConfigResourcesResponse::default().with_error_code(code);
        return Ok(Body::of(&response, version));
    }

    let is_requested = |kind: i8| {
        kinds
            .as_ref()
            .is_some_and(|kinds| kinds.is_empty() || kinds.contains(&kind))
    };
    // `kafka-configs` looks here for a group whose settings it may just have changed through another node.
    let image = session.caller.newest_metadata().await;
    let topics = image
        .topics()
        .values()
        .map(|topic| (TOPIC, topic.name.to_string()));
    let brokers = image
        .brokers()
        .keys()
        .map(|node| (BROKER, node.to_string()));
    // As in Kafka, these are the groups that have settings, whether or not they exist.
    let groups = image
        .configured_groups(Bound::Unbounded)
        .map(|group| (GROUP, group.to_string()));

    let resources = topics
        .chain(brokers)
        .chain(groups)
        .filter(|(kind, _)| is_requested(*kind))
        .map(|(kind, name)| {
            ConfigResource::default()
                .with_resource_type(kind)
                .with_resource_name(text(&name))
        });
    let response =
        ListConfigResourcesResponse::default().with_config_resources(resources.collect());
    Ok(Body::of(&response, version))
}
