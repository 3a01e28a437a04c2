//! Metrics of the Kafka frontend, by API and version.

use std::sync::OnceLock;
use std::time::Duration;

use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};
use quorate_link::SourceErrorKind;

use crate::versions::APIS;

/// An upper bound on the number of versions of any API.
const MAX_VERSIONS: usize = 20;

/// Registers the descriptions of the metrics. Call this once, after the recorder is installed.
pub fn describe() {
    describe_counter!(
        "quorate_kafka_requests_total",
        "Completed Kafka requests, by API and version"
    );
    describe_histogram!(
        "quorate_kafka_request_duration_seconds",
        Unit::Seconds,
        "Time from the last byte of a request to its response, including any wait that the client requested"
    );
    describe_counter!(
        "quorate_kafka_connections_closed_total",
        "Kafka connections that were closed because of a client error"
    );
    describe_counter!(
        "quorate_link_connection_errors_total",
        "Failed attempts to connect to the source of a link, by cause"
    );
}

struct ApiMetrics {
    requests: Counter,
    duration: Histogram,
}

/// One slot for each API and version, initialized when a client first uses that version.
static METRICS: [[OnceLock<ApiMetrics>; MAX_VERSIONS]; APIS.len()] =
    [const { [const { OnceLock::new() }; MAX_VERSIONS] }; APIS.len()];

/// Records a completed request. `api_index` is the position of its API in [`APIS`].
pub(crate) fn count_request(api_index: usize, version: i16, duration: Duration) {
    let slot = METRICS
        .get(api_index)
        .and_then(|versions| versions.get(usize::try_from(version).ok()?));
    let Some(slot) = slot else { return };

    let metrics = slot.get_or_init(|| {
        let api = format!("{:?}", APIS[api_index].key);
        ApiMetrics {
            requests: counter!(
                "quorate_kafka_requests_total", "api" => api.clone(), "version" => version.to_string()
            ),
            duration: histogram!("quorate_kafka_request_duration_seconds", "api" => api),
        }
    });

    metrics.requests.increment(1);
    metrics.duration.record(duration.as_secs_f64());
}

pub(crate) fn count_closed() {
    counter!("quorate_kafka_connections_closed_total").increment(1);
}

pub(crate) fn count_link_connection_error(kind: SourceErrorKind) {
    let cause = match kind {
        SourceErrorKind::Unreachable => "unreachable",
        SourceErrorKind::Login => "login",
        _ => "other",
    };
    counter!("quorate_link_connection_errors_total", "cause" => cause).increment(1);
}
