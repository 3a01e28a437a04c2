//! The flags of `quorate healthcheck`.

use std::time::Duration;

use clap::Args;

/// `quorate healthcheck`.
#[derive(Debug, Args)]
#[command(after_help = "Example (in a rolling restart):\n  \
    quorate healthcheck --bootstrap node1:7070 --wait --timeout 10m\n\n\
    Example (in a Compose file):\n  \
    healthcheck: { test: [\"CMD\", \"quorate\", \"healthcheck\"] }\n\n\
    A node is ready when it is participating in the cluster and its replicas have caught up \
    since it started. Only the first address in --bootstrap is checked.")]
pub struct HealthcheckArgs {
    /// Check liveness instead of readiness: fail only if the process does not respond, which a
    /// restart may fix
    #[arg(long)]
    pub live: bool,

    /// Repeat the check until it succeeds
    #[arg(long)]
    pub wait: bool,

    /// How long to wait in total, such as 500ms [default: 3s, or no limit with --wait]
    #[arg(long, value_name = "TIME", value_parser = quorate_types::parse_duration)]
    pub timeout: Option<Duration>,
}
