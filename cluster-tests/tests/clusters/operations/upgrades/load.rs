//! The clients that run during an upgrade: a producer whose topic is uploaded to the store, a group that commits offsets,
//! and a queue with its workers.

use std::time::Duration;

use cluster_tests::queues::{Queue, Workers};
use cluster_tests::store::to_map;
use cluster_tests::{Cluster, Tier, acknowledged_after, eventually, record_duration};
use quorate_client::{Client, OffsetToCommit};
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId};
use quorate_workload::Writer;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const TOPIC: &str = "upgraded";
const GROUP: &str = "readers";
const QUEUE: &str = "jobs";
/// The manual promises that no gRPC write waits longer during an upgrade.
const MAX_PAUSE: Duration = Duration::from_secs(1);
const JOB_INTERVAL: Duration = Duration::from_millis(100);
const JOBS_AT_A_TIME: u64 = 6;

/// What has happened to the cluster since the last check.
#[derive(Clone, Copy)]
pub enum Step {
    /// A restart, or the end of the upgrade.
    Planned,
    Kill,
}

pub struct Load {
    client: Client,
    writer: Writer,
    workers: Workers,
    stop_jobs: CancellationToken,
    /// Returns the number of acknowledged jobs.
    jobs: AbortOnDropHandle<u64>,
    committed_offset: u64,
    last_check: Instant,
    longest_planned_pause: Duration,
    longest_kill_pause: Duration,
}

async fn produce_jobs(queue: Queue, stop: CancellationToken) -> u64 {
    let mut ticker = interval(JOB_INTERVAL);
    let mut count = 0;
    while !stop.is_cancelled() {
        ticker.tick().await;
        queue.produce(count..count + JOBS_AT_A_TIME).await;
        count += JOBS_AT_A_TIME;
    }
    count
}

async fn upload_every_second(client: &Client) {
    let request = v1::ClusterSettingsRequest {
        set: [("store-interval".to_owned(), "1s".to_owned())].into(),
        unset: Vec::new(),
    };
    client.cluster_settings(&request).await.unwrap();

    // The cluster refuses this until all nodes have found the store.
    let settings = to_map(&[("remote.storage.enable", "true")]);
    let alter = || client.alter_topic(TOPIC, settings.clone(), Vec::new());
    eventually("remote storage", alter).await;
}

impl Load {
    pub async fn start(cluster: &Cluster) -> Self {
        let writer = cluster.write_to(TOPIC).await;
        upload_every_second(&cluster.client).await;
        let queue = Queue::create(cluster, QUEUE, 3).await;
        let workers = Workers::accepting(&queue, 3, 4).await;
        let stop_jobs = CancellationToken::new();
        let jobs = tokio::spawn(produce_jobs(queue, stop_jobs.clone()));
        acknowledged_after(&writer, Instant::now(), "the first writes").await;

        let mut load = Self {
            client: cluster.client.clone(),
            writer,
            workers,
            stop_jobs,
            jobs: AbortOnDropHandle::new(jobs),
            committed_offset: 0,
            last_check: Instant::now(),
            longest_planned_pause: Duration::ZERO,
            longest_kill_pause: Duration::ZERO,
        };
        load.commit_next_offset().await;
        load
    }

    async fn commit_next_offset(&mut self) {
        self.committed_offset += 1;
        let offset = Offset::new(self.committed_offset);
        let offsets = [OffsetToCommit::new(TOPIC, PartitionId::new(0), offset)];
        self.client.alter_offsets(GROUP, &offsets).await.unwrap();
    }

    /// Waits until all partitions are written again, notes the longest pause, and checks the last committed offset.
    pub async fn check_after(&mut self, step: Step) {
        acknowledged_after(&self.writer, Instant::now(), "writes after a step").await;
        let pause = self.writer.gaps(self.last_check).into_values().max();
        self.last_check = Instant::now();
        let longest_pause = match step {
            Step::Planned => &mut self.longest_planned_pause,
            Step::Kill => &mut self.longest_kill_pause,
        };
        *longest_pause = pause.unwrap().max(*longest_pause);

        let offsets = self.client.committed_offsets(GROUP).await.unwrap();
        assert_eq!(offsets[0].offset.unsigned_abs(), self.committed_offset);
        self.commit_next_offset().await;
    }

    /// Asserts that every acknowledged record is stored, and that every acknowledged job was done.
    pub async fn finish(mut self, cluster: &Cluster) {
        self.stop_jobs.cancel();
        let job_count = self.jobs.await.unwrap();
        self.workers.settle(job_count).await;
        self.workers.stop().await.assert_accepted(0..job_count);

        let history = self.writer.finish().await.unwrap();
        let stored = cluster.has_all_of(&history, TOPIC).await;
        assert!(history.iter().all(|record| record.acknowledged.is_some()));
        println!(
            "{} records, {} offset commits and {job_count} jobs, and none is lost. The longest pause of a write was \
             {:.0?} at a restart or the finish, and {:.0?} at a kill",
            stored.len(),
            self.committed_offset,
            self.longest_planned_pause,
            self.longest_kill_pause
        );

        record_duration("pause-at-restart", self.longest_planned_pause);
        record_duration("pause-at-kill", self.longest_kill_pause);
        if Tier::current() != Tier::Quick {
            assert!(self.longest_planned_pause <= MAX_PAUSE);
        }
    }
}
