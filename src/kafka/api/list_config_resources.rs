//! ListConfigResources: what has settings.

use std::collections::BTreeSet;

use kafka_protocol::messages::ListConfigResourcesResponse;
use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use quorate_auth::{Operation, Resource};

use crate::api::describe_configs::{BROKER, TOPIC};
use crate::api::{outcome, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    // Version 0 lists subscriptions to client metrics, of which there are none.
    let kinds = match version {
        0 => None,
        _ => Some(BTreeSet::from_iter(request.list(Reader::i8)?)),
    };
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::DescribeConfigs, Resource::CLUSTER)
        .await;
    if let (code, Some(_)) = outcome(allowed) {
        return Ok(Body::of(
            &ListConfigResourcesResponse::default().with_error_code(code),
            version,
        ));
    }
    let is_asked = |kind: i8| {
        kinds
            .as_ref()
            .is_some_and(|asked| asked.is_empty() || asked.contains(&kind))
    };
    let image = session.caller.metadata();
    let topics = image
        .topics()
        .values()
        .map(|topic| (TOPIC, topic.name.to_string()));
    let brokers = image
        .brokers()
        .keys()
        .map(|node| (BROKER, node.to_string()));
    let resources = topics
        .chain(brokers)
        .filter(|(kind, _)| is_asked(*kind))
        .map(|(kind, name)| {
            ConfigResource::default()
                .with_resource_type(kind)
                .with_resource_name(text(&name))
        });
    let response =
        ListConfigResourcesResponse::default().with_config_resources(resources.collect());
    Ok(Body::of(&response, version))
}
