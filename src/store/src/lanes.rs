//! Decides when a request starts, and when it has timed out (TS-3).
//!
//! A request times out only if it makes no progress, however long it takes. Each kind of transfer has a *lane*, whose
//! concurrency is halved after a timeout and rises again with each success. Small requests have a lane of their own, so they
//! never wait for a transfer.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_replication::StoreError;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The time without progress after which a request fails, unless its lane has raised it.
const BASE_TIMEOUT: Duration = Duration::from_secs(30);
/// The highest timeout of a write, whose progress a socket buffer, a proxy or a file system can hide.
const MAX_PUT_TIMEOUT: Duration = Duration::from_secs(480);
/// The highest timeout of all other requests.
const MAX_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a raised timeout lasts after a request has last needed it.
const RAISED_FOR: Duration = Duration::from_secs(900);
/// The number of bytes that count as progress, so that a trickle cannot keep a request alive.
const STEP_BYTES: usize = 4 << 10;
/// The size up to which a read or a write is small, in bytes.
const SMALL_BYTES: u64 = 16 << 10;
/// The maximum number of small requests in flight.
const MAX_SMALL_REQUESTS: usize = 256;

tokio::task_local! {
    static PROGRESS: Arc<Progress>;
}

/// The lane of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaneKind {
    Small,
    Put,
    Get,
    List,
    Delete,
}

impl LaneKind {
    const TRANSFERS: [Self; 4] = [Self::Put, Self::Get, Self::List, Self::Delete];

    /// This lane, unless a request of this many bytes is small.
    pub(crate) fn unless_small(self, bytes: u64) -> Self {
        if bytes <= SMALL_BYTES {
            Self::Small
        } else {
            self
        }
    }
}

struct LaneState {
    running: usize,
    limit: usize,
    /// When any request in the lane has last made progress.
    progress_at: Instant,
    /// A timeout above [`BASE_TIMEOUT`], and when it expires.
    raised: Option<(Duration, Instant)>,
}

impl LaneState {
    fn timeout(&self) -> Duration {
        match self.raised {
            Some((timeout, until)) if Instant::now() < until => timeout,
            _ => BASE_TIMEOUT,
        }
    }
}

struct Lane {
    max_running: usize,
    state: Mutex<LaneState>,
    /// Held by the request that starts next, so that requests start in order.
    queue: tokio::sync::Mutex<()>,
    request_ended: Notify,
}

/// A running request's place in its lane.
struct Turn<'a>(&'a Lane);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
        self.0.request_ended.notify_one();
    }
}

impl Lane {
    fn new(max_running: usize) -> Self {
        Self {
            max_running,
            state: Mutex::new(LaneState {
                running: 0,
                limit: max_running,
                progress_at: Instant::now(),
                raised: None,
            }),
            queue: tokio::sync::Mutex::default(),
            request_ended: Notify::new(),
        }
    }

    /// Waits until a request may start. Requests that hang use no bandwidth, so they do not hold up the others for long.
    async fn turn(&self) -> Turn<'_> {
        let queued_at = Instant::now();
        let _first = self.queue.lock().await;
        loop {
            let idle_at = {
                let mut state = self.state.lock();
                let idle_at = queued_at.max(state.progress_at) + state.timeout() / 2;
                let is_idle = Instant::now() >= idle_at;
                let limit = if is_idle {
                    self.max_running
                } else {
                    state.limit
                };
                if state.running < limit {
                    state.running += 1;
                    return Turn(self);
                }
                (!is_idle).then_some(idle_at)
            };

            match idle_at {
                Some(at) => drop(timeout_at(at, self.request_ended.notified()).await),
                None => self.request_ended.notified().await,
            }
        }
    }

    fn halve_limit(&self) {
        let mut state = self.state.lock();
        // A single request has not competed with any other.
        if state.running > 1 {
            state.limit = state.limit.min(state.running / 2);
        }
    }

    /// Accounts for a request that has succeeded, and whose longest time without progress was `pause`.
    fn on_success(&self, pause: Duration) {
        let mut state = self.state.lock();
        let timeout = state.timeout();
        if pause < timeout / 4 {
            state.limit = (state.limit + 1).min(self.max_running);
        }
        if pause > BASE_TIMEOUT / 2 {
            state.raised = Some((timeout, Instant::now() + RAISED_FOR));
        }
    }
}

struct ProgressState {
    at: Instant,
    longest_pause: Duration,
    /// The bytes that have moved since `at`.
    bytes: usize,
}

/// The progress of one request.
pub(crate) struct Progress {
    lanes: Arc<Lanes>,
    kind: LaneKind,
    state: Mutex<ProgressState>,
}

impl Progress {
    /// The progress of the request that the current task runs.
    pub(crate) fn current() -> Option<Arc<Self>> {
        PROGRESS.try_with(Arc::clone).ok()
    }

    /// Notes that the current task's request has received a response, or has listed or deleted an object.
    pub(crate) fn note_step() {
        let _no_request = PROGRESS.try_with(|progress| progress.note_bytes(STEP_BYTES));
    }

    /// Notes that the request has sent or received this many bytes.
    pub(crate) fn note_bytes(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.bytes += bytes;
        if state.bytes >= STEP_BYTES {
            let now = Instant::now();
            *state = ProgressState {
                at: now,
                longest_pause: state.longest_pause.max(now - state.at),
                bytes: 0,
            };
            self.lanes.lane(self.kind).state.lock().progress_at = now;
        }
    }

    /// Reduces the concurrency of the transfers that may have caused a timeout of this request or of its connection.
    pub(crate) fn note_timeout(&self) {
        for kind in LaneKind::TRANSFERS {
            if self.kind == kind || self.kind == LaneKind::Small {
                self.lanes.lane(kind).halve_limit();
            }
        }
    }

    /// When the request last made progress.
    pub(crate) fn at(&self) -> Instant {
        self.state.lock().at
    }

    /// When the request times out, if it makes no further progress.
    fn deadline(&self, timeout: Duration) -> Instant {
        let at = self.at();
        if self.kind != LaneKind::Small {
            return at + timeout;
        }

        // On a saturated link, a small request can be queued behind transfers. That is no outage as long as they progress.
        let transfers =
            LaneKind::TRANSFERS.map(|kind| self.lanes.lane(kind).state.lock().progress_at);
        let last_progress = transfers.into_iter().fold(at, Instant::max);
        (last_progress + timeout).min(at + MAX_TIMEOUT)
    }
}

/// The lanes of one store.
pub(crate) struct Lanes {
    /// Indexed by [`LaneKind`].
    lanes: [Lane; 5],
    /// When any request has last succeeded.
    success_at: Mutex<Instant>,
}

impl Lanes {
    /// Creates lanes that each run at most `max_transfers` transfers at a time.
    pub(crate) fn new(max_transfers: usize) -> Arc<Self> {
        let mut limits = [max_transfers; 5];
        limits[LaneKind::Small as usize] = MAX_SMALL_REQUESTS;
        Arc::new(Self {
            lanes: limits.map(Lane::new),
            success_at: Mutex::new(Instant::now()),
        })
    }

    fn lane(&self, kind: LaneKind) -> &Lane {
        &self.lanes[kind as usize]
    }

    /// Runs a request when it is its turn. The request must report its [`Progress`].
    ///
    /// # Errors
    /// That of the request, or [`StoreError::Failed`] if it has timed out.
    pub(crate) async fn run<T>(
        self: &Arc<Self>,
        kind: LaneKind,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let lane = self.lane(kind);
        let _turn = lane.turn().await;
        let timeout = lane.state.lock().timeout();
        let progress = Arc::new(Progress {
            lanes: Arc::clone(self),
            kind,
            state: Mutex::new(ProgressState {
                at: Instant::now(),
                longest_pause: Duration::ZERO,
                bytes: 0,
            }),
        });

        let mut request = pin!(PROGRESS.scope(Arc::clone(&progress), request));
        while Instant::now() < progress.deadline(timeout) {
            let Ok(result) = timeout_at(progress.deadline(timeout), &mut request).await else {
                continue;
            };
            if result.is_ok() {
                progress.note_bytes(STEP_BYTES);
                lane.on_success(progress.state.lock().longest_pause);
                *self.success_at.lock() = Instant::now();
            }
            return result;
        }

        progress.note_timeout();
        // If the store has served another request meanwhile, this one may have made progress that could not be seen.
        if kind != LaneKind::Small && *self.success_at.lock() > progress.at() {
            let max_timeout = match kind {
                LaneKind::Put => MAX_PUT_TIMEOUT,
                _ => MAX_TIMEOUT,
            };
            let raised = (2 * timeout).min(max_timeout);
            lane.state.lock().raised = Some((raised, Instant::now() + RAISED_FOR));
        }
        let silence = progress.at().elapsed().as_secs();
        Err(StoreError::Failed(format!(
            "no response within {silence} s"
        )))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A request that moves this many bytes in each of these seconds.
    async fn transfer(seconds: u32, bytes: usize) -> Result<(), StoreError> {
        for _ in 0..seconds {
            sleep(SECOND).await;
            Progress::current().unwrap().note_bytes(bytes);
        }
        Ok(())
    }

    /// Runs eight writes of a second, and returns how many have run at a time at first, and at most.
    async fn concurrency(lanes: &Arc<Lanes>) -> (usize, usize) {
        let running = || lanes.lane(LaneKind::Put).state.lock().running;
        let first = Cell::new(None);
        let most = Cell::new(0);
        let write = || async {
            sleep(SECOND).await;
            first.set(first.get().or(Some(running())));
            most.set(most.get().max(running()));
            Ok(())
        };
        join_all((0..8).map(|_| lanes.run(LaneKind::Put, write()))).await;
        (first.get().unwrap(), most.get())
    }

    async fn time_out_writes(lanes: &Arc<Lanes>, count: usize) {
        let writes = (0..count).map(|_| lanes.run::<()>(LaneKind::Put, pending()));
        assert!(join_all(writes).await.iter().all(Result::is_err));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_request_without_progress_times_out() {
        let lanes = Lanes::new(8);
        for kind in LaneKind::TRANSFERS {
            assert_eq!(lanes.run(kind, transfer(1_000, 500)).await, Ok(()));

            let started = Instant::now();
            lanes.run(kind, transfer(1_000, 1)).await.unwrap_err();
            assert_eq!(started.elapsed(), BASE_TIMEOUT);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_concurrency_falls_after_a_timeout_and_rises_again() {
        let lanes = Lanes::new(8);
        time_out_writes(&lanes, 4).await;

        let (first, most) = concurrency(&lanes).await;
        assert_eq!(first, 1);
        assert!(most > 1, "{most}");
        assert_eq!(concurrency(&lanes).await, (8, 8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_hangs_does_not_block_its_lane() {
        let lanes = Lanes::new(8);
        time_out_writes(&lanes, 2).await;

        tokio::select! {
            biased;
            _ = lanes.run::<()>(LaneKind::Put, pending()) => panic!("the other write has waited for this one"),
            result = lanes.run(LaneKind::Put, transfer(1, 0)) => result.unwrap(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_progress_raises_the_timeout_only_if_the_store_responds() {
        let lanes = Lanes::new(8);
        let write = || lanes.run(LaneKind::Put, transfer(50, 0));
        write().await.unwrap_err();

        let (result, _) = tokio::join!(write(), lanes.run(LaneKind::Small, transfer(1, 0)));
        result.unwrap_err();
        write().await.unwrap();

        sleep(RAISED_FOR).await;
        write().await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_request_outlasts_its_timeout_only_while_transfers_progress() {
        let lanes = Lanes::new(1);
        let small = || lanes.run(LaneKind::Small, transfer(50, 0));
        small().await.unwrap_err();

        let upload = lanes.run(LaneKind::Put, transfer(100, STEP_BYTES));
        tokio::select! {
            biased;
            _ = upload => panic!("the small request has waited for the upload"),
            result = small() => result.unwrap(),
        }
    }
}
