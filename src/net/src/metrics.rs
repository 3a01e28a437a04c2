//! Metrics of connections, by port.

use metrics::{Gauge, counter, describe_counter, describe_gauge, gauge};

/// Describes the metrics. Call it once, after the recorder is installed.
pub fn describe() {
    describe_gauge!("quorate_connections", "Open connections");
    describe_counter!(
        "quorate_connections_refused_total",
        "Connections that were closed at the connection limit or that the operating system could not accept"
    );
}

pub(crate) fn count_refused_connection(port: &'static str) {
    counter!("quorate_connections_refused_total", "port" => port).increment(1);
}

/// Increments a gauge for as long as it exists.
pub struct OpenGauge(Gauge);

impl OpenGauge {
    /// Increments the gauge.
    pub fn new(gauge: Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge)
    }

    pub(crate) fn connection(port: &'static str) -> Self {
        Self::new(gauge!("quorate_connections", "port" => port))
    }
}

impl Drop for OpenGauge {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
