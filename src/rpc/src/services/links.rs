//! The `Links` service for operators, and the internal `LinkPeers` service, which other nodes call.

use std::time::Duration;

use quorate_gateway::{PromotionMode, serve_link_peer};
use quorate_macros::boxed_methods;
use quorate_proto::internal::LinkMessage;
use quorate_proto::internal::link_peers_server::LinkPeers;
use quorate_proto::v1;
use quorate_proto::v1::links_server::Links;
use quorate_types::{RequestError, TopicName};
use quorate_wire::group_id_from_proto;
use tonic::{Request, Response, Status};

use crate::convert::links as convert;
use crate::convert::status::{into_status, invalid_request};
use crate::server::access::caller_of;
use crate::services::GrpcServices;

const DEFAULT_ROUND_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ROUND_TIMEOUT: Duration = Duration::from_secs(3600);

type ChangeResult = Result<Response<v1::ChangeLinkResponse>, Status>;

fn round_timeout(requested_ms: u32) -> Duration {
    match requested_ms {
        0 => DEFAULT_ROUND_TIMEOUT,
        millis => Duration::from_millis(millis.into()).min(MAX_ROUND_TIMEOUT),
    }
}

fn promotion_mode(mode: i32) -> Result<PromotionMode, Status> {
    match v1::PromotionMode::try_from(mode) {
        Ok(v1::PromotionMode::Unspecified | v1::PromotionMode::Planned) => {
            Ok(PromotionMode::Planned)
        }
        Ok(v1::PromotionMode::SourceClosed) => Ok(PromotionMode::SourceClosed),
        Ok(v1::PromotionMode::Forced) => Ok(PromotionMode::Forced),
        Err(_) => Err(into_status(invalid_request(format!(
            "unknown promotion mode {mode}"
        )))),
    }
}

fn link_changed(result: Result<(), RequestError>) -> ChangeResult {
    topics_changed(result.map(|()| Vec::new()))
}

fn topics_changed(result: Result<Vec<TopicName>, RequestError>) -> ChangeResult {
    let topics = convert::names(&result.map_err(into_status)?);
    Ok(Response::new(v1::ChangeLinkResponse { topics }))
}

#[boxed_methods]
impl Links for GrpcServices {
    async fn check_source(
        &self,
        request: Request<v1::LinkRequest>,
    ) -> Result<Response<v1::CheckSourceResponse>, Status> {
        let caller = caller_of(&request)?;
        let (link, settings) =
            convert::request_from_proto(request.into_inner()).map_err(into_status)?;

        let report = caller.links().check_source(link, settings).await;
        Ok(Response::new(convert::check_report(
            report.map_err(into_status)?,
        )))
    }

    async fn create(&self, request: Request<v1::LinkRequest>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let (link, settings) =
            convert::request_from_proto(request.into_inner()).map_err(into_status)?;
        link_changed(caller.links().create(link, settings).await)
    }

    async fn alter(&self, request: Request<v1::LinkRequest>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let (link, settings) =
            convert::request_from_proto(request.into_inner()).map_err(into_status)?;
        link_changed(caller.links().alter(link, settings).await)
    }

    async fn delete(&self, request: Request<v1::LinkName>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let link = convert::name_from_proto(&request.get_ref().name).map_err(into_status)?;
        link_changed(caller.links().delete(link).await)
    }

    async fn describe(
        &self,
        request: Request<v1::DescribeLinksRequest>,
    ) -> Result<Response<v1::DescribeLinksResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = match request.name.as_str() {
            "" => None,
            name => Some(convert::name_from_proto(name).map_err(into_status)?),
        };

        let descriptions = caller.links().describe(link.as_ref()).await;
        let descriptions = descriptions.map_err(into_status)?;
        let mut links: Vec<_> = descriptions.iter().map(convert::description).collect();
        if !request.partitions {
            for mirror in links.iter_mut().flat_map(|link| &mut link.mirrors) {
                mirror.partitions = Vec::new();
            }
        }

        // The port for clients also serves Kafka's protocol.
        let image = caller.metadata();
        let brokers = image.brokers().values();
        Ok(Response::new(v1::DescribeLinksResponse {
            links,
            time_ms: self.gateway().time().millis(),
            kafka_cluster_id: image
                .cluster_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
            kafka_addresses: brokers.map(|broker| broker.client.to_string()).collect(),
        }))
    }

    async fn sync(
        &self,
        request: Request<v1::SyncLinkRequest>,
    ) -> Result<Response<v1::SyncLinkResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = convert::name_from_proto(&request.name).map_err(into_status)?;

        let report = caller
            .links()
            .sync(&link, round_timeout(request.timeout_ms))
            .await;
        let report = report.map_err(into_status)?;
        Ok(Response::new(convert::sync_report(
            &caller.metadata(),
            &report,
        )))
    }

    async fn retry(&self, request: Request<v1::RetryLinkRequest>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = convert::name_from_proto(&request.name).map_err(into_status)?;
        let topics = convert::topics_from_proto(&request.topics).map_err(into_status)?;
        topics_changed(caller.links().retry(&link, &topics).await)
    }

    async fn promote(
        &self,
        request: Request<v1::PromoteLinkRequest>,
    ) -> Result<Response<v1::PromoteLinkResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = convert::name_from_proto(&request.name).map_err(into_status)?;
        let topics = convert::topics_from_proto(&request.topics).map_err(into_status)?;
        let mode = promotion_mode(request.mode)?;

        let timeout = round_timeout(request.timeout_ms);
        let promoted = caller.links().promote(&link, &topics, mode, timeout).await;
        let promoted = promoted.map_err(into_status)?;

        let image = caller.metadata();
        Ok(Response::new(v1::PromoteLinkResponse {
            topics: convert::names(&promoted.topics),
            sync: promoted
                .report
                .map(|report| convert::sync_report(&image, &report)),
            pending_handovers: convert::partition_names(&image, &promoted.pending_handovers),
        }))
    }

    async fn list_source_acls(
        &self,
        request: Request<v1::LinkName>,
    ) -> Result<Response<v1::ListSourceAclsResponse>, Status> {
        let caller = caller_of(&request)?;
        let link = convert::name_from_proto(&request.get_ref().name).map_err(into_status)?;

        let plan = caller.links().source_acls(&link).await;
        Ok(Response::new(convert::acl_plan(plan.map_err(into_status)?)))
    }

    async fn close_topics(&self, request: Request<v1::CloseTopicsRequest>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = convert::name_from_proto(&request.name).map_err(into_status)?;
        let topics = convert::reversed_topics_from_proto(&request.topics).map_err(into_status)?;
        topics_changed(caller.links().close_topics(link, &topics).await)
    }

    async fn check_handovers(
        &self,
        request: Request<v1::LinkName>,
    ) -> Result<Response<v1::CheckHandoversResponse>, Status> {
        let caller = caller_of(&request)?;
        let link = convert::name_from_proto(&request.get_ref().name).map_err(into_status)?;

        let divergences = caller.links().check_handovers(&link).await;
        let divergences = divergences.map_err(into_status)?.into_iter();
        let divergences = divergences
            .map(|(topic, partition, reason)| v1::Divergence {
                topic: topic.to_string(),
                partition: partition.to_signed(),
                reason,
            })
            .collect();
        Ok(Response::new(v1::CheckHandoversResponse { divergences }))
    }

    async fn resume_topics(&self, request: Request<v1::ResumeTopicsRequest>) -> ChangeResult {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        let link = convert::name_from_proto(&request.name).map_err(into_status)?;
        let topics = convert::reversed_topics_from_proto(&request.topics).map_err(into_status)?;
        let groups = request.groups.iter().map(|id| group_id_from_proto(id));
        let groups: Vec<_> = groups.collect::<Result<_, _>>().map_err(into_status)?;
        topics_changed(caller.links().resume_topics(link, &topics, &groups).await)
    }
}

#[boxed_methods]
impl LinkPeers for GrpcServices {
    async fn call(&self, request: Request<LinkMessage>) -> Result<Response<LinkMessage>, Status> {
        let response = serve_link_peer(self.gateway(), &request.get_ref().json).await;
        let json = response.map_err(into_status)?;
        Ok(Response::new(LinkMessage { json }))
    }
}
