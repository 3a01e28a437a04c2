//! The metrics of the gRPC ports: calls and bytes.
//!
//! All labels have low cardinality: the port, a method of the public API (or `other`), and a gRPC status code.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::response::Response;
use metrics::{Counter, Gauge, Histogram, counter, describe_counter, describe_gauge};
use metrics::{Unit, describe_histogram, gauge, histogram};
use prost::Message;
use quorate_net::OpenGauge;
use quorate_proto::v1::FILE_DESCRIPTOR_SET;
use tonic::Code;

/// The label of all paths that are not a method of the protocol.
const OTHER: &str = "other";
/// The methods whose requests carry records.
const PRODUCE_METHODS: [&str; 3] = [
    "quorate.v1.Transactions/ProduceTransaction",
    "quorate.v1.Producer/Produce",
    "quorate.v1.Producer/ProduceStream",
];

/// Registers the descriptions of the metrics. Call this once, after the recorder is installed.
pub fn describe() {
    describe_counter!("quorate_grpc_requests_total", "Completed calls");
    describe_gauge!("quorate_grpc_calls", "Calls in progress, including streams");
    describe_histogram!(
        "quorate_grpc_request_duration_seconds",
        Unit::Seconds,
        "Time from the request headers to the end of the response, excluding streaming calls"
    );
    describe_counter!(
        "quorate_grpc_request_bytes_total",
        Unit::Bytes,
        "Bytes of messages received"
    );
    describe_counter!(
        "quorate_grpc_response_bytes_total",
        Unit::Bytes,
        "Bytes of messages sent"
    );
}

/// A method of the published protocol, with its metrics on one port.
pub(crate) struct Method {
    port: &'static str,
    pub(crate) name: String,
    /// Whether either side sends a stream: such calls are long-lived.
    pub(crate) streams: bool,
    /// Whether the client sends a stream. Otherwise it sends one message and ends its side of the call.
    pub(crate) streams_requests: bool,
    /// Whether its requests carry records.
    pub(crate) produces: bool,
    ok: Counter,
    calls: Gauge,
    duration: Histogram,
    received: Counter,
    sent: Counter,
}

impl Method {
    fn new(
        port: &'static str,
        name: String,
        streams_requests: bool,
        streams_responses: bool,
    ) -> Self {
        Self {
            ok: requests(port, &name, Code::Ok),
            calls: gauge!("quorate_grpc_calls", "port" => port, "method" => name.clone()),
            duration: histogram!(
                "quorate_grpc_request_duration_seconds", "port" => port, "method" => name.clone()
            ),
            received: counter!(
                "quorate_grpc_request_bytes_total", "port" => port, "method" => name.clone()
            ),
            sent: counter!(
                "quorate_grpc_response_bytes_total", "port" => port, "method" => name.clone()
            ),
            produces: PRODUCE_METHODS.contains(&name.as_str()),
            port,
            name,
            streams: streams_requests || streams_responses,
            streams_requests,
        }
    }

    /// Whether this is a real method, as opposed to the placeholder for all unknown paths.
    pub(crate) fn is_known(&self) -> bool {
        self.name != OTHER
    }

    pub(crate) fn add_received_bytes(&self, bytes: usize) {
        self.received.increment(bytes as u64);
    }
}

fn requests(port: &'static str, method: &str, code: Code) -> Counter {
    counter!(
        "quorate_grpc_requests_total",
        "port" => port, "method" => method.to_owned(), "code" => name(code)
    )
}

/// The methods that a port serves.
pub(crate) struct Methods {
    by_path: HashMap<String, Arc<Method>>,
    other: Arc<Method>,
}

impl Methods {
    /// The methods of the published protocol, of health and of reflection.
    pub(crate) fn of(port: &'static str) -> Self {
        let files = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)
            .expect("the descriptors were encoded by the build");

        let mut by_path = HashMap::new();
        let mut add = |path: String, streams_requests, streams_responses| {
            let name = path.trim_start_matches('/').to_owned();
            let method = Method::new(port, name, streams_requests, streams_responses);
            by_path.insert(path, Arc::new(method));
        };

        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    add(path, method.client_streaming(), method.server_streaming());
                }
            }
        }

        // The health and reflection services are not in the descriptors.
        const SINGLE: bool = false;
        const STREAM: bool = true;
        add("/grpc.health.v1.Health/Check".to_owned(), SINGLE, SINGLE);
        add("/grpc.health.v1.Health/Watch".to_owned(), SINGLE, STREAM);
        for version in ["v1", "v1alpha"] {
            let service = format!("/grpc.reflection.{version}.ServerReflection");
            add(format!("{service}/ServerReflectionInfo"), STREAM, STREAM);
        }

        Self {
            by_path,
            other: Arc::new(Method::new(port, OTHER.to_owned(), SINGLE, SINGLE)),
        }
    }

    pub(crate) fn get(&self, path: &str) -> &Arc<Method> {
        self.by_path.get(path).unwrap_or(&self.other)
    }
}

/// Measures a call from its request headers to the end of its response, or until either side cancels it.
pub(crate) struct CallMetrics {
    method: Arc<Method>,
    started: Instant,
    code: Option<Code>,
    _open: OpenGauge,
}

impl CallMetrics {
    pub(crate) fn start(method: &Arc<Method>) -> Self {
        Self {
            method: Arc::clone(method),
            started: Instant::now(),
            code: None,
            _open: OpenGauge::new(method.calls.clone()),
        }
    }

    /// A response without a body carries its status code in the headers.
    pub(crate) fn on_response(&mut self, response: &Response) {
        self.on_trailers(response.headers());
    }

    pub(crate) fn add_sent_bytes(&self, bytes: usize) {
        self.method.sent.increment(bytes as u64);
    }

    /// Records the status code if these headers or trailers contain one.
    pub(crate) fn on_trailers(&mut self, headers: &http::HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        let method = &self.method;
        if !method.streams {
            method.duration.record(self.started.elapsed().as_secs_f64());
        }
        match self.code {
            Some(Code::Ok) => method.ok.increment(1),
            // A call without a status code was abandoned by the client.
            other => {
                let code = other.unwrap_or(Code::Cancelled);
                requests(method.port, &method.name, code).increment(1);
            }
        }
    }
}

/// The name that gRPC gives a code.
fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_those_of_the_protocol() {
        let methods = Methods::of("test");
        let get = |path: &str| (methods.get(path).name.clone(), methods.get(path).streams);
        let produce = "quorate.v1.Producer/Produce".to_owned();
        assert_eq!(get("/quorate.v1.Producer/Produce"), (produce, false));
        let all = methods.by_path.values();
        assert_eq!(
            all.filter(|method| method.produces).count(),
            PRODUCE_METHODS.len()
        );
        let consume = "quorate.v1.Consumer/Consume".to_owned();
        assert_eq!(get("/quorate.v1.Consumer/Consume"), (consume, true));
        assert_eq!(
            get("/whatever/a/stranger/asks"),
            ("other".to_owned(), false)
        );
    }
}
