//! The flags of `quorate healthcheck`.

use std::time::Duration;

use clap::Args;

/// `quorate healthcheck`.
#[derive(Debug, Args)]
#[command(after_help = "Example (in a Compose file):\n  \
    healthcheck: { test: [\"CMD\", \"quorate\", \"healthcheck\"] }\n\n\
    A node is ready when it is participating in the cluster. Only the first address in \
    --bootstrap is checked.")]
pub struct HealthcheckArgs {
    /// Check liveness instead of readiness: fail only if the process does not respond, which a
    /// restart may fix
    #[arg(long)]
    pub live: bool,

    /// How long to wait for a response, such as 500ms [default: 3s]
    #[arg(long, value_name = "TIME", value_parser = quorate_config::parse_duration)]
    pub timeout: Option<Duration>,
}
