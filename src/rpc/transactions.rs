//! The `Transactions` service.

use quorate_gateway::Caller;
use quorate_metadata::EndTransaction;
use quorate_proto::v1;
use quorate_proto::v1::transactions_server::Transactions;
use quorate_types::ErrorCode;
use quorate_wire::{ErrorInfo, transaction_key};
use tonic::{Request, Response, Status};

use crate::access::caller_of;
use crate::edge::Edge;
use crate::open_transactions::to_proto;
use crate::status::{invalid_request, refused};

impl Edge {
    async fn end_for_client(
        &self,
        request: &v1::EndTransactionRequest,
        caller: &Caller,
    ) -> Result<v1::EndTransactionResponse, ErrorInfo> {
        let key = transaction_key(request.producer_id, request.producer_epoch)
            .map_err(invalid_request)?;
        let wanted = request.offsets.as_ref().filter(|_| request.commit);
        // The quorum judges the offsets: for a repeat, the member may have lost the partitions since.
        let offsets = match self.transaction_offsets(wanted, caller).await {
            Err(_) if caller.transactions().was_committed(key).await => None,
            checked => checked?,
        };
        let end = EndTransaction {
            offsets,
            ..EndTransaction::new(key, request.commit)
        };
        let next = match caller.transactions().end(None, end).await {
            // The answer to the commit was lost, and another instance has taken over since. It has aborted the next one.
            Err(error)
                if error.code == ErrorCode::ProducerFenced
                    && request.commit
                    && caller.transactions().was_committed(key).await =>
            {
                key.next()
            }
            ended => ended?,
        };
        Ok(v1::EndTransactionResponse {
            producer_id: next.id.to_signed(),
            producer_epoch: next.epoch.to_signed().into(),
        })
    }
}

#[tonic::async_trait]
impl Transactions for Edge {
    async fn produce_transaction(
        &self,
        request: Request<v1::ProduceTransactionRequest>,
    ) -> Result<Response<v1::ProduceTransactionResponse>, Status> {
        let caller = caller_of(&request)?;
        let answer = self
            .produce_in_transaction(request.into_inner(), &caller)
            .await;
        answer.map(Response::new).map_err(refused)
    }

    async fn end_transaction(
        &self,
        request: Request<v1::EndTransactionRequest>,
    ) -> Result<Response<v1::EndTransactionResponse>, Status> {
        let answer = self
            .end_for_client(request.get_ref(), &caller_of(&request)?)
            .await;
        answer.map(Response::new).map_err(refused)
    }

    async fn list(
        &self,
        request: Request<v1::ListTransactionsRequest>,
    ) -> Result<Response<v1::ListTransactionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let list = caller
            .transactions()
            .list(request.get_ref().local)
            .await
            .map_err(refused)?;
        let image = caller.metadata();
        Ok(Response::new(v1::ListTransactionsResponse {
            transactions: list
                .transactions
                .iter()
                .map(|open| to_proto(open, &image))
                .collect(),
            silent_nodes: list.silent.iter().map(|node| node.get()).collect(),
        }))
    }

    async fn abort(
        &self,
        request: Request<v1::AbortTransactionRequest>,
    ) -> Result<Response<v1::AbortTransactionResponse>, Status> {
        let (caller, asked) = (caller_of(&request)?, request.get_ref());
        let key = transaction_key(asked.producer_id, asked.producer_epoch).map_err(invalid_request);
        caller
            .transactions()
            .abort(key.map_err(refused)?)
            .await
            .map_err(refused)?;
        Ok(Response::new(v1::AbortTransactionResponse {}))
    }
}
