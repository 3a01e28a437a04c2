//! The internal `Queues` service, which other nodes call.

use futures::StreamExt;
use quorate_auth::Login;
use quorate_broker::SizeLimit;
use quorate_gateway::{Clients, QueueInspector, QueuePeerHandler};
use quorate_macros::boxed_methods;
use quorate_proto::internal::describe_queue_response::Partition;
use quorate_proto::internal::queues_server::Queues;
use quorate_proto::internal::{
    AcknowledgeReceiptsRequest, AcknowledgeReceiptsResponse, DescribeQueueRequest,
    DescribeQueueResponse, ReserveWorkersRequest, ReserveWorkersResponse, WaitForRecordsRequest,
    WaitForRecordsResponse, WorkerSessionRequest, WorkerSessionResponse,
};
use quorate_proto::v1;
use quorate_types::{MemberId, NodeId};
use quorate_wire::FORWARDED_LOGIN;
use tonic::{Request, Response, Status, Streaming};

use super::{receipts, session};
use crate::convert::queues::status_to_proto;
use crate::convert::status::into_status;
use crate::messages::{Messages, SMALL_REQUEST_BYTES, requests_of, respond_with};
use crate::producer::requests::produce;
use crate::services::GrpcServices;

fn forwarded_login<T>(request: &Request<T>) -> Result<Login, Status> {
    let header = request.metadata().get_bin(FORWARDED_LOGIN);
    let header = header
        .map(|value| value.as_encoded_bytes())
        .unwrap_or_default();
    quorate_wire::parse_forwarded_login(header).map_err(into_status)
}

#[boxed_methods]
impl Queues for GrpcServices {
    type SessionStream = Messages<WorkerSessionResponse>;

    async fn session(
        &self,
        request: Request<Streaming<WorkerSessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let mut caller = self.gateway().caller(forwarded_login(&request)?);
        caller.usage = Clients::new(self.gateway()).track_forwarded(caller.login());

        // A stream that fails ends the session in the same way as one that is closed.
        let requests = requests_of(request, SMALL_REQUEST_BYTES)
            .scan((), |(), message| std::future::ready(message.ok()));
        Ok(respond_with(session::serve(caller, requests)))
    }

    async fn acknowledge_receipts(
        &self,
        request: Request<AcknowledgeReceiptsRequest>,
    ) -> Result<Response<AcknowledgeReceiptsResponse>, Status> {
        let caller = self.gateway().caller(forwarded_login(&request)?);
        let result = receipts::acknowledge_here(self, &caller, request.into_inner()).await;
        let failures = result.map_err(into_status)?;
        Ok(Response::new(AcknowledgeReceiptsResponse { failures }))
    }

    async fn reserve_workers(
        &self,
        request: Request<ReserveWorkersRequest>,
    ) -> Result<Response<ReserveWorkersResponse>, Status> {
        let request = request.into_inner();
        let group = quorate_wire::group_id_from_proto(&request.group).map_err(into_status)?;
        let workers = request.member_ids.iter();
        let workers = workers.map(|id| quorate_wire::member_id_from_proto(id));
        let workers = workers.collect::<Result<_, _>>().map_err(into_status)?;

        let node = NodeId::new(request.node_id);
        let handler = QueuePeerHandler::new(self.gateway());
        let busy = handler.reserve_workers(&group, node, workers);
        let busy_member_ids = busy.iter().map(MemberId::to_string).collect();
        Ok(Response::new(ReserveWorkersResponse { busy_member_ids }))
    }

    async fn append_dead_letters(
        &self,
        request: Request<v1::ProduceRequest>,
    ) -> Result<Response<v1::ProduceResponse>, Status> {
        let node = self.gateway().caller(Login::node());
        let result = produce(request.into_inner(), SizeLimit::Replication, &node).await;
        result.map(Response::new).map_err(into_status)
    }

    async fn wait_for_records(
        &self,
        request: Request<WaitForRecordsRequest>,
    ) -> Result<Response<WaitForRecordsResponse>, Status> {
        let request = request.into_inner();
        let group = quorate_wire::group_id_from_proto(&request.group).map_err(into_status)?;
        let member = quorate_wire::member_id_from_proto(&request.member_id).map_err(into_status)?;

        let handler = QueuePeerHandler::new(self.gateway());
        let has_records = handler.wait_for_records(&group, &member).await;
        Ok(Response::new(WaitForRecordsResponse { has_records }))
    }

    async fn describe(
        &self,
        request: Request<DescribeQueueRequest>,
    ) -> Result<Response<DescribeQueueResponse>, Status> {
        let group =
            quorate_wire::group_id_from_proto(&request.get_ref().group).map_err(into_status)?;
        let statuses = QueueInspector::new(self.gateway())
            .statuses(Some(&group))
            .into_iter();
        let partitions = statuses.map(|(_, id, status)| Partition {
            topic_id: id.topic_id.as_bytes().to_vec().into(),
            partition: id.partition.to_signed(),
            status: Some(status_to_proto(status)),
        });
        let partitions = partitions.collect();
        Ok(Response::new(DescribeQueueResponse { partitions }))
    }
}
