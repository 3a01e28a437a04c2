//! Charges the time that a request takes to its sender, including the time on threads for blocking work (SEC-30).
//!
//! A frontend (the Kafka or gRPC server) runs each request through [`Meter::run`]. The code that handles the request
//! passes blocking work to a [`WorkQueue`] or to [`spawn_metered`], which find the request's meter in a task-local
//! variable. Work outside a request is not charged.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::{SharedLimit, Tenant};
use tokio::task::{JoinError, JoinHandle};

tokio::task_local! {
    static METER: Meter;
}

/// Identifies the sender of a request, and charges it for the time that the request takes.
#[derive(Clone, Default)]
pub struct Meter {
    /// The account, usually the sender's principal, whose share of a [`WorkQueue`] the request uses.
    pub tenant: Tenant,
    /// Receives each span of time for which the request has kept a thread busy. `None` if no quota applies.
    pub charge: Option<Arc<dyn Fn(Duration) + Send + Sync>>,
}

impl Meter {
    /// Runs a request with this meter. If it is nested in another metered request, the outer meter applies.
    pub async fn run<F: Future>(self, request: F) -> F::Output {
        let mut request = pin!(request);
        let is_default = self.tenant == Tenant::Privileged && self.charge.is_none();

        std::future::poll_fn(|cx| {
            let is_nested = || METER.try_with(|_| ()).is_ok();
            if is_default || is_nested() {
                return request.as_mut().poll(cx);
            }
            METER.sync_scope(self.clone(), || self.measure(|| request.as_mut().poll(cx)))
        })
        .await
    }

    /// The meter of the request that is being polled. Outside a request, it is a privileged one that charges nothing.
    pub fn current() -> Self {
        METER.try_with(Self::clone).unwrap_or_default()
    }

    fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(charge) = &self.charge else {
            return work();
        };

        let start = Instant::now();
        let result = work();
        charge(start.elapsed());
        result
    }
}

/// Runs blocking work for the current request. Its sender is charged even if it cancels the request.
pub fn spawn_metered<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let meter = Meter::current();
    tokio::task::spawn_blocking(move || meter.measure(work))
}

/// Limits how many expensive jobs, such as decompressions, run at a time. Free slots are divided fairly among the
/// waiting tenants (SEC-31).
#[derive(Debug)]
pub struct WorkQueue(SharedLimit);

impl WorkQueue {
    /// Creates a queue that runs up to `concurrency` jobs at a time.
    pub fn new(concurrency: usize) -> Self {
        Self(SharedLimit::new(concurrency))
    }

    /// Waits for a free slot, and runs `work` as [`spawn_metered`] does. A job that has started keeps its slot until it
    /// ends, so a client cannot bypass the limit by canceling requests.
    ///
    /// # Errors
    /// If `work` panics, or the runtime shuts down.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = self.0.acquire(&Meter::current().tenant, 1).await;

        spawn_metered(move || {
            let _permit = permit;
            work()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};
    use quorate_auth::Principal;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn meter_of(name: &str) -> Meter {
        Meter {
            tenant: Tenant::Principal(Principal::new(name).unwrap()),
            charge: None,
        }
    }

    #[tokio::test]
    async fn a_cancelled_job_keeps_its_turn_and_is_charged() {
        const WORK: Duration = Duration::from_millis(50);
        let (charges, mut charged) = mpsc::unbounded_channel();
        let meter = Meter {
            charge: Some(Arc::new(move |time| charges.send(time).unwrap())),
            ..meter_of("eve")
        };
        let queue = WorkQueue::new(1);
        let (finish, may_finish) = oneshot::channel::<()>();
        let job = queue.run(move || {
            may_finish.blocking_recv().unwrap();
            std::thread::sleep(WORK);
        });

        assert!(meter.run(job).now_or_never().is_none());
        assert_eq!(queue.0.used(), 1);

        finish.send(()).unwrap();
        let mut total = Duration::ZERO;
        while let Some(time) = charged.recv().await {
            total += time;
        }
        assert!(total >= WORK, "{total:?}");
    }

    #[tokio::test]
    async fn the_backlog_of_one_tenant_does_not_delay_another() {
        let queue = WorkQueue::new(4);
        let mut backlog = Vec::new();
        for _ in 0..20 {
            let (finish, may_finish) = oneshot::channel::<()>();
            let job = queue.run(move || may_finish.blocking_recv());
            let mut request = meter_of("eve").run(job).boxed();
            assert!(poll!(&mut request).is_pending());
            backlog.push((finish, request));
        }

        assert_eq!(queue.0.used(), 3);
        assert_eq!(meter_of("bob").run(queue.run(|| 7)).await.unwrap(), 7);
    }
}
