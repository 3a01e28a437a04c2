//! The load that each principal causes on this node (OPS-61).

use quorate_gateway::{Measure, PrincipalTotals};

use super::exposition::{Exposition, escape_label};

const COUNTERS: [(Measure, &str, &str); 5] = [
    (
        Measure::Requests,
        "quorate_client_requests_total",
        "Requests that a principal's clients have sent to this node",
    ),
    (
        Measure::Errors,
        "quorate_client_errors_total",
        "Requests of a principal that have failed entirely or in part",
    ),
    (
        Measure::Throttled,
        "quorate_client_throttled_total",
        "Times that a quota has delayed or rejected a request of a principal",
    ),
    (
        Measure::WrittenBytes,
        "quorate_client_written_bytes_total",
        "Bytes of the batches that a principal has written to this node's replicas",
    ),
    (
        Measure::ReadBytes,
        "quorate_client_read_bytes_total",
        "Bytes of the batches that a principal has read from this node's replicas",
    ),
];

pub(super) fn write(out: &mut Exposition, principals: &[PrincipalTotals]) {
    let labels: Vec<_> = principals
        .iter()
        .map(|entry| format!("principal=\"{}\"", escape_label(entry.principal.as_str())))
        .collect();

    let name = "quorate_client_connections";
    out.gauge(name, "Open connections of a principal's clients");
    for (entry, label) in principals.iter().zip(&labels) {
        out.value(name, label, entry.connections);
    }

    for (measure, name, help) in COUNTERS {
        out.header(name, "counter", help);
        for (entry, label) in principals.iter().zip(&labels) {
            out.value(name, label, entry.totals[measure as usize]);
        }
    }
}
