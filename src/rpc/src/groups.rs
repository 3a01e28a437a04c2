//! The `Groups` service. Any node accepts any request about a consumer group.

mod describe;
pub(crate) mod heartbeat;
pub(crate) mod offsets;
mod pages;
mod queue_admin;
mod settings;

use quorate_macros::boxed_methods;
use quorate_net::Peer;
use quorate_proto::v1;
use quorate_proto::v1::groups_server::Groups;
use tonic::{Request, Response, Status, Streaming};

use crate::convert::status::into_status;
use crate::messages::{Messages, SMALL_REQUEST_BYTES, requests_of, respond_with};
use crate::queues;
use crate::server::access::caller_of;
use crate::services::GrpcServices;
use crate::subscribe;

#[boxed_methods]
impl Groups for GrpcServices {
    type SubscribeStream = Messages<v1::SubscribeResponse>;

    async fn subscribe(
        &self,
        request: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let caller = caller_of(&request)?;
        let requests = requests_of(request, SMALL_REQUEST_BYTES);
        let responses = subscribe::serve(self.clone(), requests, caller);
        Ok(respond_with(responses))
    }

    type WorkStream = Messages<v1::WorkResponse>;

    async fn work(
        &self,
        request: Request<Streaming<v1::WorkRequest>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        let caller = caller_of(&request)?;
        let peer = request.extensions().get::<Peer>().cloned();
        let peer = peer.expect("a caller is identified by its peer");
        let requests = requests_of(request, SMALL_REQUEST_BYTES);
        let responses = queues::serve(self.clone(), requests, caller, peer);
        Ok(respond_with(responses))
    }

    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.group_heartbeat(request.into_inner(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn commit_offsets(
        &self,
        request: Request<v1::CommitOffsetsRequest>,
    ) -> Result<Response<v1::CommitOffsetsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.commit_group_offsets(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn fetch_offsets(
        &self,
        request: Request<v1::FetchOffsetsRequest>,
    ) -> Result<Response<v1::FetchOffsetsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.fetch_group_offsets(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn list(
        &self,
        request: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.list_groups(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn describe(
        &self,
        request: Request<v1::DescribeGroupRequest>,
    ) -> Result<Response<v1::DescribeGroupResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self.describe_group(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        let caller = caller_of(&request)?;
        let id =
            quorate_wire::group_id_from_proto(&request.get_ref().group).map_err(into_status)?;
        caller.groups().delete(&id).await.map_err(into_status)?;
        Ok(Response::new(v1::DeleteGroupResponse {}))
    }

    async fn describe_settings(
        &self,
        request: Request<v1::DescribeGroupSettingsRequest>,
    ) -> Result<Response<v1::GroupSettings>, Status> {
        let caller = caller_of(&request)?;
        let result = settings::describe(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn alter_settings(
        &self,
        request: Request<v1::AlterGroupSettingsRequest>,
    ) -> Result<Response<v1::GroupSettings>, Status> {
        let caller = caller_of(&request)?;
        let result = settings::alter(request.into_inner(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn create_queue(
        &self,
        request: Request<v1::CreateQueueRequest>,
    ) -> Result<Response<v1::CreateQueueResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = queue_admin::create(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn retry_dead_letters(
        &self,
        request: Request<v1::RetryDeadLettersRequest>,
    ) -> Result<Response<v1::RetryDeadLettersResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = queue_admin::retry_dead_letters(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn list_settings(
        &self,
        request: Request<v1::ListGroupSettingsRequest>,
    ) -> Result<Response<v1::ListGroupSettingsResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = settings::list(request.get_ref(), &caller).await;
        result.map(Response::new).map_err(into_status)
    }
}
