//! `quorate healthcheck`: checks one node over HTTP, so that a container image needs no other program for its health
//! check. It says nothing about the rest of the cluster.

pub(crate) mod args;

use std::time::Duration;

use quorate_net::Conn;
use quorate_types::Endpoint;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::commands::healthcheck::args::HealthcheckArgs;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The maximum number of bytes to read from a response.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// The HTTP status of a node's response, and the reason given in its body.
#[derive(Debug, PartialEq, Eq)]
struct HealthResponse {
    status: u16,
    reason: Option<String>,
}

/// Parses an HTTP response. Returns `None` if it is not from a Quorate node.
fn parse(response: &str) -> Option<HealthResponse> {
    let (head, text) = response.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    let body: Value = serde_json::from_str(text).ok()?;
    let reason = body.get("reason").and_then(Value::as_str);
    let reason = reason.map(str::to_owned);
    Some(HealthResponse { status, reason })
}

async fn http_get(node: &Endpoint, path: &str) -> std::io::Result<String> {
    let mut stream = Conn::open(node).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {node}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut response = Vec::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_end(&mut response)
        .await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

pub(crate) async fn run(global: &Global, args: HealthcheckArgs) -> Outcome {
    let node = &global.nodes()[0];
    let (path, state) = if args.live {
        ("/healthz", "live")
    } else {
        ("/readyz", "ready")
    };
    let error_summary = format!("{node} is not {state}");

    let time_limit = args.timeout.unwrap_or(Duration::from_secs(3));
    let response = match timeout(time_limit, http_get(node, path)).await {
        Err(_) => {
            return Err(Failure::new(
                error_summary,
                format!("no response within {time_limit:?}"),
            ));
        }
        Ok(Err(error)) => {
            return Err(Failure::new(error_summary, error)
                .hint("start the node, or check the address in --bootstrap"));
        }
        Ok(Ok(response)) => response,
    };

    match parse(&response) {
        Some(HealthResponse { status: 200, .. }) => match global.output {
            OutputFormat::Text => output::line(format!("{node} is {state}")),
            OutputFormat::Json => output::json(&json!({ "node": node.to_string(), state: true })),
        },
        Some(HealthResponse { status, reason }) => {
            let reason =
                reason.unwrap_or_else(|| format!("the node responded with HTTP status {status}"));
            Err(Failure::new(error_summary, reason))
        }
        None => Err(Failure::new(
            error_summary,
            "this address is not the gRPC port of a Quorate node",
        )
        .hint(
            "set --bootstrap to the node's gRPC port, 7070 by default; the Kafka port, \
                 9092 by default, serves only Kafka clients",
        )),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Runs the command against a server that gives `answer`. Returns the outcome and the request.
    async fn run_against(answer: &'static str, live: bool) -> (Outcome, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let global = Global {
            cluster: None,
            tls_dir: None,
            watch: None,
            bootstrap: vec![Endpoint {
                host: "127.0.0.1".to_owned(),
                port: listener.local_addr().unwrap().port(),
            }],
            output: OutputFormat::Text,
        };
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 1_024];
            let read = stream.read(&mut request).await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
            String::from_utf8(request[..read].to_vec()).unwrap()
        });
        let timeout = None;
        let outcome = run(&global, HealthcheckArgs { live, timeout }).await;
        (outcome, server.await.unwrap())
    }

    #[tokio::test]
    async fn only_a_ready_node_is_reported_as_ready() {
        let ok = "HTTP/1.1 200 OK\r\ncontent-length: 15\r\n\r\n{\"status\":\"ok\"}";
        let (outcome, request) = run_against(ok, false).await;
        assert!(outcome.is_ok() && request.starts_with("GET /readyz HTTP/1.1\r\n"));
        let (_, request) = run_against(ok, true).await;
        assert!(request.starts_with("GET /healthz "));

        let fenced = "HTTP/1.1 503 Service Unavailable\r\n\r\n{\"reason\":\"it is fenced\"}";
        let message = run_against(fenced, false).await.0.unwrap_err().to_string();
        assert!(message.contains("why: it is fenced"), "{message}");
        let message = run_against("PRI * HTTP/2.0", false).await.0.unwrap_err();
        assert!(
            message
                .to_string()
                .contains("not the gRPC port of a Quorate node"),
            "{message}"
        );
        let other = "HTTP/1.1 200 OK\r\n\r\n<html>";
        let message = run_against(other, false).await.0.unwrap_err();
        assert!(
            message
                .to_string()
                .contains("not the gRPC port of a Quorate node"),
            "{message}"
        );
    }

    #[tokio::test]
    async fn a_node_that_does_not_answer_in_time_is_not_ready() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let global = Global {
            cluster: None,
            tls_dir: None,
            watch: None,
            bootstrap: vec![Endpoint {
                host: "127.0.0.1".to_owned(),
                port: listener.local_addr().unwrap().port(),
            }],
            output: OutputFormat::Text,
        };
        let timeout = Some(Duration::from_millis(50));
        let args = HealthcheckArgs {
            live: false,
            timeout,
        };
        let message = run(&global, args).await.unwrap_err().to_string();
        assert!(message.contains("no response within 50ms"), "{message}");
    }
}
