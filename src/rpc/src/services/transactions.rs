//! The `Transactions` service: runs, ends, lists and aborts transactions.

use quorate_gateway::{Caller, ListScope};
use quorate_macros::boxed_methods;
use quorate_metadata::EndTransaction;
use quorate_proto::v1;
use quorate_proto::v1::transactions_server::Transactions;
use quorate_types::ErrorCode;
use quorate_wire::{ErrorInfo, transaction_key_from_proto};
use tonic::{Request, Response, Status};

use crate::convert::open_transactions::to_proto;
use crate::convert::status::{into_status, invalid_request};
use crate::server::access::caller_of;
use crate::services::GrpcServices;

impl GrpcServices {
    async fn end_for_client(
        &self,
        request: &v1::EndTransactionRequest,
        caller: &Caller,
    ) -> Result<v1::EndTransactionResponse, ErrorInfo> {
        let key = transaction_key_from_proto(request.producer_id, request.producer_epoch)
            .map_err(invalid_request)?;

        let offsets = if request.commit {
            request.offsets.as_ref()
        } else {
            None
        };
        // If this is a retry of a successful commit, the check may fail because the member has since lost the
        // partitions.
        let offsets = match self.transaction_offsets(offsets, caller).await {
            Err(_) if caller.transactions().was_committed(key).await => None,
            result => result?,
        };

        let end = EndTransaction {
            offsets,
            ..EndTransaction::new(key, request.commit)
        };
        let next = match caller.transactions().end(None, end).await {
            // This is a retry of a commit whose response was lost. Another instance of the producer has since fenced
            // this one, but the commit itself succeeded, so report success.
            Err(error)
                if error.code == ErrorCode::ProducerFenced
                    && request.commit
                    && caller.transactions().was_committed(key).await =>
            {
                key.next()
            }
            result => result?,
        };

        Ok(v1::EndTransactionResponse {
            producer_id: next.id.to_signed(),
            producer_epoch: next.epoch.to_signed().into(),
        })
    }
}

#[boxed_methods]
impl Transactions for GrpcServices {
    async fn produce_transaction(
        &self,
        request: Request<v1::ProduceTransactionRequest>,
    ) -> Result<Response<v1::ProduceTransactionResponse>, Status> {
        let caller = caller_of(&request)?;
        let result = self
            .produce_in_transaction(request.into_inner(), &caller)
            .await;
        result.map(Response::new).map_err(into_status)
    }

    async fn end_transaction(
        &self,
        request: Request<v1::EndTransactionRequest>,
    ) -> Result<Response<v1::EndTransactionResponse>, Status> {
        let result = self
            .end_for_client(request.get_ref(), &caller_of(&request)?)
            .await;
        result.map(Response::new).map_err(into_status)
    }

    async fn list(
        &self,
        request: Request<v1::ListTransactionsRequest>,
    ) -> Result<Response<v1::ListTransactionsResponse>, Status> {
        let caller = caller_of(&request)?;
        let list = caller
            .transactions()
            .list(if request.get_ref().local {
                ListScope::Node
            } else {
                ListScope::Cluster
            })
            .await
            .map_err(into_status)?;

        let image = caller.metadata();
        Ok(Response::new(v1::ListTransactionsResponse {
            transactions: list
                .transactions
                .iter()
                .map(|transaction| to_proto(transaction, &image))
                .collect(),
            unresponsive_nodes: list.unresponsive.iter().map(|node| node.get()).collect(),
        }))
    }

    async fn abort(
        &self,
        request: Request<v1::AbortTransactionRequest>,
    ) -> Result<Response<v1::AbortTransactionResponse>, Status> {
        let caller = caller_of(&request)?;
        let request = request.get_ref();
        let key = transaction_key_from_proto(request.producer_id, request.producer_epoch)
            .map_err(invalid_request);
        caller
            .transactions()
            .abort(key.map_err(into_status)?)
            .await
            .map_err(into_status)?;
        Ok(Response::new(v1::AbortTransactionResponse {}))
    }
}
