//! SIGTERM and Ctrl-C for a node: the first signal stops it cleanly, the second ends it at once.

use std::io;
use std::process::exit;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use crate::failure::Failure;
use crate::log_writer::LogWriter;
use crate::logging::LAST_LINES;
use crate::stop::Stop;

/// How often a stopping node's runtime is probed, and how long it may take to run the probe.
const PROBE: Duration = Duration::from_secs(1);
const HANGS: Duration = Duration::from_secs(10);

/// Returns a token that the first signal cancels. Signals have a thread and a runtime of their own, so that
/// the process ends even if every thread of the node's runtime hangs.
///
/// # Errors
/// If the thread or the signal handlers cannot be created.
pub(crate) fn stop_signal(log: LogWriter) -> Result<CancellationToken, Failure> {
    let node = Handle::current();
    let failed = |error: io::Error| Failure::new("cannot install the SIGTERM handler", error);
    let built = Builder::new_current_thread().enable_all().build();
    let own = built.map_err(failed)?;
    let mut signals = {
        let _entered = own.enter();
        Stop::new()?
    };
    let stop = CancellationToken::new();
    let asked = stop.clone();
    let serve = async move {
        signals.wait().await;
        asked.cancel();
        tokio::select! {
            () = signals.wait_again() => {
                warn!("received a second signal; exiting immediately, and the logs will be checked \
                     at the next start");
            }
            () = hangs(&node) => error!("the node is unresponsive and cannot stop cleanly; exiting immediately"),
        }
        log.flush_within(LAST_LINES);
        exit(1);
    };
    std::thread::Builder::new()
        .name("quorate-signals".to_owned())
        .spawn(move || own.block_on(serve))
        .map_err(failed)?;
    Ok(stop)
}

/// Returns when the runtime has run no task for [`HANGS`].
async fn hangs(node: &Handle) {
    while timeout(HANGS, node.spawn(async {})).await.is_ok() {
        sleep(PROBE).await;
    }
}
