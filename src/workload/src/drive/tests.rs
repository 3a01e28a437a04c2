//! Tests of the driver with fake sinks.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use super::*;
use crate::drive::schedule::Plan;

/// Accepts everything at once, but stalls for one record: in the send, or in the acknowledgment.
struct StallingSink {
    sent: u64,
    at: u64,
    stall: Duration,
    in_send: bool,
}

enum FakeDelivery {
    Done,
    After(Duration),
    Failed,
    Never,
}

impl PendingDelivery for FakeDelivery {
    async fn wait(self) -> Result<(), ClientError> {
        match self {
            Self::Done => Ok(()),
            Self::After(time) => {
                tokio::time::sleep(time).await;
                Ok(())
            }
            Self::Failed => Err(ClientError::TimedOut("as the test wants".into())),
            Self::Never => std::future::pending().await,
        }
    }
}

impl Sink for StallingSink {
    type Delivery = FakeDelivery;

    fn next_queue(&mut self) -> usize {
        0
    }

    fn queue_count(&self) -> usize {
        1
    }

    async fn send(&mut self, _: usize, _: &[u8]) -> Result<FakeDelivery, ClientError> {
        self.sent += 1;
        let stalls = self.sent == self.at;
        if stalls && self.in_send {
            tokio::time::sleep(self.stall).await;
        }
        Ok(if stalls && !self.in_send {
            FakeDelivery::After(self.stall)
        } else {
            FakeDelivery::Done
        })
    }
}

const OPEN: Plan = Plan {
    warm_up: Duration::ZERO,
    duration: Duration::from_secs(60),
    records: Some(500),
    rate: Some(1_000.0),
};

async fn run<S: Sink>(sinks: Vec<S>, plan: Plan, in_flight: usize) -> (Tally, SendStats) {
    let schedule = Arc::new(Schedule::new(Instant::now(), plan));
    let monitor = Arc::<Monitor>::default();
    let payload = Payload::new(10, None);
    drive(sinks, &schedule, &payload, in_flight, &monitor)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_loop_counts_a_stall_for_every_record_scheduled_during_it() {
    for in_send in [false, true] {
        let sink = StallingSink {
            sent: 0,
            at: 100,
            stall: Duration::from_millis(200),
            in_send,
        };
        let (tally, stats) = run(vec![sink], OPEN, 10_000).await;
        assert_eq!((tally.succeeded, tally.failed), (500, 0));
        // 200 records are scheduled during the stall, half of them in its first half.
        let longest = tally.latencies.percentiles().max_ms.unwrap();
        assert!(longest >= 199.0, "{longest}");
        assert!(tally.latencies.over(Duration::from_millis(100)) >= 90);
        // A stall in the send delays the generator, which the statistics show.
        if in_send {
            assert!(stats.behind >= Duration::from_millis(190), "{stats:?}");
            assert!(stats.waited >= Duration::from_millis(199), "{stats:?}");
        } else {
            assert_eq!(stats.waited, Duration::ZERO);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_loop_counts_a_stall_once_and_keeps_its_in_flight_limit() {
    let sink = StallingSink {
        sent: 0,
        at: 100,
        stall: Duration::from_millis(100),
        in_send: false,
    };
    let plan = Plan { rate: None, ..OPEN };
    let (tally, stats) = run(vec![sink], plan, 8).await;
    assert_eq!(tally.succeeded, 500);
    let slow = tally.latencies.over(Duration::from_millis(90));
    // At most the eight in flight, and a few more if the machine itself stalls.
    assert!((1..=50).contains(&slow), "{slow}");
    assert_ne!(stats.waited, Duration::ZERO);
}

/// Refuses one record, fails one, and never completes one.
struct FailingSink(u64);

impl Sink for FailingSink {
    type Delivery = FakeDelivery;

    fn next_queue(&mut self) -> usize {
        usize::try_from(self.0 % 2).unwrap()
    }

    fn queue_count(&self) -> usize {
        2
    }

    async fn send(&mut self, _: usize, _: &[u8]) -> Result<FakeDelivery, ClientError> {
        self.0 += 1;
        match self.0 {
            7 => Err(ClientError::Connection("gone".into())),
            9 => Ok(FakeDelivery::Failed),
            10 => Ok(FakeDelivery::Never),
            _ => Ok(FakeDelivery::Done),
        }
    }
}

/// The paused clock stands still while the sender's thread runs.
#[tokio::test(start_paused = true)]
async fn a_stopped_load_counts_incomplete_records_as_failed() {
    let plan = Plan {
        records: Some(20),
        ..OPEN
    };
    let schedule = Arc::new(Schedule::new(Instant::now(), plan));
    let monitor = Arc::<Monitor>::default();
    let payload = Payload::new(10, None);
    let load = drive(vec![FailingSink(0)], &schedule, &payload, 100, &monitor);
    let stop = async {
        while monitor.failed() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // By now everything is sent. One record will never complete.
        tokio::time::sleep(Duration::from_millis(100)).await;
        monitor.stop.cancel();
    };
    let (loaded, ()) = tokio::join!(load, stop);
    let (tally, _) = loaded.unwrap();
    assert_eq!(tally.succeeded + tally.failed, 20);
    // The refused record, the failed one, the one that never completes, and those after it in its
    // partition.
    assert!(tally.failed >= 3, "{tally:?}");
    assert!(tally.first_error.is_some());
}

/// Refuses all records from the tenth on.
struct RefusingSink(u64);

impl Sink for RefusingSink {
    type Delivery = FakeDelivery;

    fn next_queue(&mut self) -> usize {
        0
    }

    fn queue_count(&self) -> usize {
        1
    }

    async fn send(&mut self, _: usize, _: &[u8]) -> Result<FakeDelivery, ClientError> {
        self.0 += 1;
        match self.0 {
            ..10 => Ok(FakeDelivery::Done),
            _ => Err(ClientError::Closed),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rest_of_a_refused_senders_schedule_counts_as_failed() {
    let plan = Plan {
        records: Some(100),
        rate: Some(10_000.0),
        ..OPEN
    };
    let (tally, _) = run(vec![RefusingSink(0)], plan, 100).await;
    assert_eq!((tally.succeeded, tally.failed), (9, 91));
    assert_eq!(tally.first_error, Some(ClientError::Closed.to_string()));
}
