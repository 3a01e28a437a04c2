//! The task of a worker. It keeps one `Work` call open, and opens the next one on another node when the call breaks.

use std::sync::Arc;
use std::time::Duration;

use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{Endpoint, ErrorCode};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::backoff::Backoff;
use crate::client::{Client, RetryBudget, node_error};
use crate::error::ClientError;
use crate::worker::state::{SharedWorkerState, WorkerState};
use crate::worker::types::WorkerOptions;

/// How long a node may take to confirm the join. It has to reach the coordinator and the leaders first.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);

/// Runs calls until the worker is drained or refused.
pub(super) async fn run(
    client: Client,
    options: WorkerOptions,
    shared: Arc<SharedWorkerState>,
) -> Result<(), ClientError> {
    let result = run_calls(&client, &options, &shared).await;
    shared.update(|state| state.finish(result.clone()));
    result
}

async fn run_calls(
    client: &Client,
    options: &WorkerOptions,
    shared: &SharedWorkerState,
) -> Result<(), ClientError> {
    // Only the first join has a time limit. After it, the worker outlasts any outage.
    let mut budget = Some(RetryBudget::new(client.options().call_timeout));
    let mut backoff = Backoff::new();
    let mut wait_reason = client.new_wait_reason();
    loop {
        let node = choose_node(client).await?;
        let Some(requests) = shared.update(|state| state.begin_call(options)) else {
            return Ok(());
        };

        let result = match join(client, &node, requests, shared).await {
            Ok(responses) => {
                budget = None;
                wait_reason.clear();
                read_responses(&node, responses, shared).await
            }
            Err(error) => Err(error),
        };
        let has_lost_outcomes = shared.update(WorkerState::end_call);

        let error = result
            .err()
            .unwrap_or_else(|| ClientError::Connection(format!("{node}: the node ended the call")));
        if !can_join_again(&error) {
            return Err(error);
        }
        if shared.lock().is_draining() {
            return if has_lost_outcomes {
                Err(error)
            } else {
                Ok(())
            };
        }
        if let Some(budget) = &mut budget {
            client.detect_foreign_server(budget, &error).await?;
            if budget.give_up_after_error(&error) {
                return Err(client.explain_error(error));
            }
        }

        client.note_no_response(&node);
        wait_reason.set(error);
        sleep(backoff.next()).await;
    }
}

/// Returns the node for the next call. Nodes that have failed recently come last.
async fn choose_node(client: &Client) -> Result<Endpoint, ClientError> {
    // Learn the other nodes now, because the bootstrap node may be the one that fails.
    if client.metadata().brokers.is_empty()
        && let Err(error) = client.refresh().await
        && !error.is_retriable()
    {
        return Err(error);
    }
    client.nodes().into_iter().next().ok_or(ClientError::Closed)
}

/// Each call is a new member, so the end of a member's session is no reason to stop.
fn can_join_again(error: &ClientError) -> bool {
    error.is_retriable()
        || matches!(
            error.code(),
            Some(ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch)
        )
}

/// Opens a call, and handles its first response.
async fn join(
    client: &Client,
    node: &Endpoint,
    requests: mpsc::Receiver<v1::WorkRequest>,
    shared: &SharedWorkerState,
) -> Result<Streaming<v1::WorkResponse>, ClientError> {
    client.choose_cluster().await?;

    let mut groups =
        GroupsClient::new(client.channel(node)?).max_decoding_message_size(MESSAGE_BYTES);
    let open = async {
        let mut responses = groups
            .work(ReceiverStream::new(requests))
            .await?
            .into_inner();
        let first = responses.message().await?;
        Ok((responses, first))
    };

    let (responses, first) = timeout(JOIN_TIMEOUT, open)
        .await
        .map_err(|_| ClientError::Connection(format!("{node}: no response in time")))?
        .map_err(|status| node_error(node, status))?;
    let first =
        first.ok_or_else(|| ClientError::Connection(format!("{node}: the node ended the call")))?;
    shared.update(|state| state.on_response(first))?;
    Ok(responses)
}

async fn read_responses(
    node: &Endpoint,
    mut responses: Streaming<v1::WorkResponse>,
    shared: &SharedWorkerState,
) -> Result<(), ClientError> {
    loop {
        match responses.message().await {
            Ok(Some(response)) => shared.update(|state| state.on_response(response))?,
            Ok(None) => return Ok(()),
            Err(status) => return Err(node_error(node, status)),
        }
    }
}
