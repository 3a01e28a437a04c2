//! SIGTERM and Ctrl-C for a node. The first signal stops it cleanly, and the second exits immediately.

use std::io;
use std::process::exit;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use crate::failure::Failure;
use crate::logging::LOG_FLUSH_TIMEOUT;
use crate::logging::writer::LogWriter;
use crate::stop::Stop;

/// The interval at which a stopping node's runtime is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A runtime that takes this long to run a probe is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a token that the first signal cancels. Signals are handled on a separate thread and runtime, so that the
/// process can exit even if every thread of the node's runtime is stuck.
///
/// # Errors
/// If the thread or the signal handlers cannot be created.
pub(crate) fn stop_signal(log: LogWriter) -> Result<CancellationToken, Failure> {
    let node_runtime = Handle::current();
    let to_failure = |error: io::Error| Failure::new("cannot install the SIGTERM handler", error);
    let signal_runtime = Builder::new_current_thread().enable_all().build();
    let signal_runtime = signal_runtime.map_err(to_failure)?;
    let mut signals = {
        let _guard = signal_runtime.enter();
        Stop::without_hangup()?
    };

    let stop = CancellationToken::new();
    let stop_trigger = stop.clone();
    let serve = async move {
        signals.wait().await;
        stop_trigger.cancel();
        tokio::select! {
            () = signals.wait_again() => {
                warn!("received a second signal; exiting immediately, and the logs will be checked \
                     at the next start");
            }
            () = wait_for_hang(&node_runtime) => error!("the node is unresponsive and cannot stop cleanly; exiting immediately"),
        }
        log.flush_within(LOG_FLUSH_TIMEOUT);
        exit(1);
    };

    std::thread::Builder::new()
        .name("quorate-signals".to_owned())
        .spawn(move || signal_runtime.block_on(serve))
        .map_err(to_failure)?;
    Ok(stop)
}

/// Returns when the runtime has run no task for [`HANG_TIMEOUT`].
async fn wait_for_hang(runtime: &Handle) {
    while timeout(HANG_TIMEOUT, runtime.spawn(async {})).await.is_ok() {
        sleep(PROBE_INTERVAL).await;
    }
}
