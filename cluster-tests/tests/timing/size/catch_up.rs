//! How fast a node that has missed `MEGABYTES` gets them when it returns, and how much that delays producers (S9).

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::{Cluster, MachineLock, eventually};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::measurement::measure;
use super::{BUSY, STOP, create, fill, not_controller, segment_files, start, variable};

/// The promised rate at which the node gets what it missed, in bytes a second.
const PROMISED_RATE: f64 = 80e6;
/// The promised 99th percentile of produces meanwhile, as a multiple of that beside a plain copy at the same rate. Both
/// are the lower quartile of the windows.
///
/// An idle cluster is no fair baseline. All nodes share one disk here, so whatever the leaders read and the returning node
/// writes delays the syncs of all replicas. The plain copy has that cost too. It does not have the delays that the nodes
/// could add: by queuing old records before new ones, by blocking a replica loop, or by larger bursts than S9 allows.
const PROMISED_SLOWDOWN: f64 = 2.0;
/// The longest delay of any produce beyond what the disk explains, in milliseconds. The quartile would miss rare delays.
const MAX_UNEXPLAINED_DELAY: f64 = 150.0;
/// The plain copy has a writer for each of the two leaders, which syncs as much at once as S9 lets a leader send.
const WRITERS: usize = 2;
const SYNC_BYTES: usize = 2 << 20;

/// Waits until all replicas of the large topic are in sync, and returns how long that took.
async fn catch_up(cluster: &Cluster) -> Duration {
    let start = Instant::now();
    // `all_in_sync` alone would add load with 50 new connections a second, and give up before a slow run has its figures.
    while start.elapsed() < STOP * 5 {
        let topic = cluster.client.describe_topic("large").await.unwrap();
        if topic.partitions.iter().all(|state| state.isr.len() == 3) {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    cluster.all_in_sync("large").await;
    start.elapsed()
}

/// Waits until the returning node leads its partitions again, so that no leader change slows down a baseline.
async fn preferred_leaders(cluster: &Cluster) {
    eventually("the preferred leaders", || async {
        let answer = cluster.client.describe_topic("steady").await;
        let topic = answer.map_err(|error| error.to_string())?;
        let mut partitions = topic.partitions.iter();
        let moved = partitions.find(|state| state.leader != state.replicas.first().copied());
        moved.map_or(Ok(()), |state| Err(format!("{state:?}")))
    })
    .await;
}

/// Removes files from the page cache, so that they are read from the disk whatever the machine's memory is.
fn evict(paths: &[PathBuf]) {
    for path in paths {
        let file = File::open(path).unwrap();
        // Dirty pages would stay.
        file.sync_data().unwrap();
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    }
}

/// Copies the `sources` into `directory` at `rate` bytes a second, with syncs. Returns the copies, because deleting them
/// keeps the disk busy.
async fn plain_copy(sources: &[PathBuf], directory: &Path, rate: f64) -> Vec<File> {
    let interval = Duration::from_secs_f64((WRITERS * SYNC_BYTES) as f64 / rate);
    let mut writers = Vec::new();
    for index in 0..WRITERS {
        let mut file = tempfile::tempfile_in(directory).unwrap();
        let mut source: Box<dyn Read + Send> = Box::new(io::empty());
        for path in sources.iter().skip(index).step_by(WRITERS) {
            source = Box::new(source.chain(File::open(path).unwrap()));
        }
        writers.push(spawn_blocking(move || {
            let mut chunk = vec![0; SYNC_BYTES];
            let start = Instant::now();
            let mut due = interval.mul_f64(index as f64 / WRITERS as f64);
            while source.read_exact(&mut chunk).is_ok() {
                thread::sleep(due.saturating_sub(start.elapsed()));
                file.write_all(&chunk).unwrap();
                file.sync_data().unwrap();
                due += interval;
            }
            file
        }));
    }

    let mut files = Vec::new();
    for writer in writers {
        files.push(writer.await.unwrap());
    }
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_is_fast_and_delays_producers_little() {
    let _machine = MachineLock::exclusive();
    let bytes = variable("MEGABYTES", 300) << 20;
    let mut cluster = start(&[]).await;
    create(&cluster, "large", 6).await;
    create(&cluster, "steady", 6).await;

    let node = not_controller(&cluster).await;
    cluster.processes.terminate(node).unwrap();
    cluster.processes.wait_down(node, STOP).await.unwrap();
    let missed = fill(cluster.client.clone(), bytes, STOP * 10).await;
    let mut sources = Vec::new();
    for other in cluster.processes.node_ids() {
        sources.extend(segment_files(&cluster, other, "large"));
    }
    evict(&sources);
    let ((), before) = measure(&cluster, &format!("without node {node}"), async {}).await;

    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    let (duration, during) = measure(&cluster, "while it catches up", catch_up(&cluster)).await;
    let rate = missed as f64 / duration.as_secs_f64();

    preferred_leaders(&cluster).await;
    let ((), after) = measure(&cluster, "with all nodes in sync", async {}).await;

    let sources = segment_files(&cluster, node, "large");
    evict(&sources);
    let copy = async {
        let start = Instant::now();
        let files = plain_copy(&sources, cluster.processes.directory(), rate).await;
        (files, start.elapsed())
    };
    let ((files, copy_time), control) = measure(&cluster, "beside a plain copy", copy).await;
    let sizes = files.iter().map(|file| file.metadata().unwrap().len());
    let copy_rate = sizes.sum::<u64>() as f64 / copy_time.as_secs_f64();

    let unexplained_delay = during.unexplained_delay;
    let [before, during, after, control] =
        [before, during, after, control].map(|windows| windows.lower_quartile());
    println!(
        "{} MB came at {:.0} MB/s, and the plain copy wrote {:.0} MB/s; p99 of a produce (lower quartile): \
         {before:.1} ms before, {during:.1} ms meanwhile, {after:.1} ms afterward, {control:.1} ms beside the plain copy; \
         longest unexplained delay: {unexplained_delay:.0} ms",
        missed >> 20,
        rate / 1e6,
        copy_rate / 1e6
    );
    assert!(rate >= PROMISED_RATE / f64::from(BUSY), "{rate}");
    if !cfg!(debug_assertions) {
        assert!(
            during <= control * PROMISED_SLOWDOWN,
            "{during} ms while the node caught up, {control} ms beside a plain copy"
        );
        assert!(
            unexplained_delay <= MAX_UNEXPLAINED_DELAY,
            "{unexplained_delay} ms"
        );
    }
}
