//! `quorate healthcheck`: checks one node over HTTP, so that a container image needs no other program for its health
//! check. It says nothing about the rest of the cluster.

pub(crate) mod args;

use std::time::Duration;

use quorate_net::Conn;
use quorate_types::Endpoint;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::healthcheck::args::HealthcheckArgs;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The maximum number of bytes to read from a response.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;
/// The default time limit for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two checks with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How often `--wait` prints what it is waiting for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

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
    let check = HealthCheck { node, path, state };

    if args.wait {
        check.wait(args.timeout).await?;
    } else {
        check.run(args.timeout.unwrap_or(RESPONSE_TIMEOUT)).await?;
    }

    match global.output {
        OutputFormat::Text => output::line(format!("{node} is {state}")),
        OutputFormat::Json => output::json(&json!({ "node": node.to_string(), state: true })),
    }
}

/// A check of one node's liveness or readiness.
struct HealthCheck<'a> {
    node: &'a Endpoint,
    path: &'static str,
    /// The word for a node that passes the check.
    state: &'static str,
}

impl HealthCheck<'_> {
    fn failure(&self, why: impl std::fmt::Display) -> Failure {
        Failure::new(format!("{} is not {}", self.node, self.state), why)
    }

    async fn run(&self, time_limit: Duration) -> Outcome {
        let response = timeout(time_limit, http_get(self.node, self.path))
            .await
            .map_err(|_| self.failure(format!("no response within {time_limit:?}")))?
            .map_err(|error| {
                self.failure(error)
                    .hint("start the node, or check the address in --bootstrap")
            })?;

        match parse(&response) {
            Some(HealthResponse { status: 200, .. }) => Ok(()),
            Some(HealthResponse { status, reason }) => {
                let reason = reason
                    .unwrap_or_else(|| format!("the node responded with HTTP status {status}"));
                Err(self.failure(reason))
            }
            None => Err(self
                .failure("this address is not the gRPC port of a Quorate node")
                .hint(
                    "set --bootstrap to the node's gRPC port, 7070 by default; the Kafka port, \
                 9092 by default, serves only Kafka clients",
                )),
        }
    }

    /// Repeats the check until it succeeds, and prints the reason for a long wait. At the time limit, returns the last
    /// failure.
    async fn wait(&self, time_limit: Option<Duration>) -> Outcome {
        let time_limit = time_limit.unwrap_or(Duration::MAX);
        let mut last_failure = self.failure(format!("no response within {time_limit:?}"));

        let attempts = async {
            let mut next_notice = Instant::now() + NOTICE_INTERVAL;
            while let Err(failure) = self.run(RESPONSE_TIMEOUT).await {
                if let Failure::Message { why, .. } = &failure
                    && Instant::now() >= next_notice
                {
                    output::notice(format!("waiting for {}: {why}", self.node));
                    next_notice = Instant::now() + NOTICE_INTERVAL;
                }
                last_failure = failure;
                sleep(RETRY_INTERVAL).await;
            }
        };
        let result = timeout(time_limit, attempts).await;
        result.map_err(|_| last_failure)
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
            login: None,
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
        let args = HealthcheckArgs {
            live,
            wait: false,
            timeout: None,
        };
        let outcome = run(&global, args).await;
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
            login: None,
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
            wait: false,
            timeout,
        };
        let message = run(&global, args).await.unwrap_err().to_string();
        assert!(message.contains("no response within 50ms"), "{message}");
    }
}
