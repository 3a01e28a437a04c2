//! Links between two Quorate clusters, driven by `quorate link`. Links from Apache Kafka are tested in `clients/kafka`.

mod bad_sources;
mod copying;
mod faults;
mod reversal;
mod schemas;
mod security;
mod setup;
