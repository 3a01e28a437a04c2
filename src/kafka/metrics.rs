//! Metrics of the Kafka port, by API and version.

use std::sync::OnceLock;
use std::time::Duration;

use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};

use crate::versions::APIS;

/// More than any API has.
const MAX_VERSIONS: usize = 20;

/// Describes the metrics. To be called once, when the recorder is installed.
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
}

struct ApiMetrics {
    requests: Counter,
    duration: Histogram,
}

/// One entry for each API and version that a client has used.
static METRICS: [[OnceLock<ApiMetrics>; MAX_VERSIONS]; APIS.len()] =
    [const { [const { OnceLock::new() }; MAX_VERSIONS] }; APIS.len()];

/// Counts an answered request of the API at this place of the table.
pub(crate) fn count_request(place: usize, version: i16, took: Duration) {
    let known = METRICS
        .get(place)
        .and_then(|versions| versions.get(usize::try_from(version).ok()?));
    let Some(entry) = known else { return };
    let metrics = entry.get_or_init(|| {
        let api = format!("{:?}", APIS[place].key);
        ApiMetrics {
            requests: counter!(
                "quorate_kafka_requests_total", "api" => api.clone(), "version" => version.to_string()
            ),
            duration: histogram!("quorate_kafka_request_duration_seconds", "api" => api),
        }
    });
    metrics.requests.increment(1);
    metrics.duration.record(took.as_secs_f64());
}

pub(crate) fn count_closed() {
    counter!("quorate_kafka_connections_closed_total").increment(1);
}
