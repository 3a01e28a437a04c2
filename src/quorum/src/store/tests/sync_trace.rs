//! Traces the system calls, to check that every vote and every append is synced before it is
//! acknowledged.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use crate::ids::{RaftId, Vote};
use crate::store::log_store::LogStore;
use crate::store::tests::{append, close, entry};

const CHILD: &str = "QUORATE_SYNC_TRACE_CHILD";
const ROUNDS: u64 = 5;

fn mark(text: &str) {
    // Unbuffered, so that the trace has it in order.
    std::io::stderr()
        .write_all(format!("mark {text}\n").as_bytes())
        .unwrap();
}

/// Saves votes and appends entries in turn, with marks around each.
async fn votes_and_appends(path: &Path) {
    let (mut log, closer) = LogStore::open(path).unwrap();
    for round in 0..ROUNDS {
        use openraft::storage::RaftLogStorage;
        let vote = Vote::new(round + 1, RaftId::from(1));
        mark("begin vote");
        log.save_vote(&vote).await.unwrap();
        mark("end vote");
        mark("begin append");
        append(&mut log, [entry(round, 100)]).await;
        mark("end append");
    }
    close(log, closer).await;
}

/// The number of operations that ended, and the marks of those that ended without a sync of sled's
/// file.
fn find_unsynced(trace: &str) -> (usize, Vec<String>) {
    let (mut ended, mut unsynced) = (0, Vec::new());
    let (mut synced, mut pending) = (false, false);
    for line in trace.lines() {
        let sync = line.contains("fdatasync(") && line.contains("/db>");
        let finished = line.trim_end().ends_with("= 0");
        if line.contains("mark begin") {
            (synced, pending) = (false, false);
        } else if line.contains("mark end") {
            ended += 1;
            if !synced {
                unsynced.push(line.to_owned());
            }
        } else if sync && line.contains("unfinished") {
            pending = true;
        } else if sync || (pending && line.contains("fdatasync resumed")) {
            synced |= finished;
            pending = false;
        }
    }
    (ended, unsynced)
}

/// `cargo test -p quorate-quorum --lib -- --ignored synced_to_the_disk`
#[test]
#[ignore = "needs strace"]
fn every_vote_and_append_is_synced_to_the_disk() {
    if let Some(path) = std::env::var_os(CHILD) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build();
        runtime
            .unwrap()
            .block_on(votes_and_appends(Path::new(&path)));
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("trace");
    let name = "store::tests::sync_trace::every_vote_and_append_is_synced_to_the_disk";
    let status = Command::new("strace")
        .args([
            "-f",
            "-y",
            "-s",
            "64",
            "-e",
            "trace=fdatasync,fsync,write",
            "-o",
        ])
        .arg(&path)
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", name, "--nocapture"])
        .env(CHILD, dir.path().join("log"))
        .status()
        .expect("strace is installed and may trace");
    assert!(status.success(), "the traced process failed: {status}");
    let trace = std::fs::read_to_string(path).unwrap();
    let (ended, unsynced) = find_unsynced(&trace);
    assert_eq!(
        ended as u64,
        2 * ROUNDS,
        "the trace is incomplete:\n{trace}"
    );
    assert!(
        unsynced.is_empty(),
        "acknowledged before they were synced: {unsynced:?}\n{trace}"
    );
}

#[test]
fn an_operation_without_a_finished_sync_is_found() {
    let begin = "7 write(2<x>, \"mark begin vote\\n\", 16) = 16\n";
    let end = "7 write(2<x>, \"mark end vote\\n\", 14) = 14\n";
    let sync = "9 fdatasync(8</tmp/log/db>) = 0\n";
    let start = "9 fdatasync(8</tmp/log/db> <unfinished ...>\n";
    let resumed = "9 <... fdatasync resumed>) = 0\n";
    assert_eq!(find_unsynced(&[begin, sync, end].concat()), (1, vec![]));
    assert_eq!(
        find_unsynced(&[begin, start, resumed, end].concat()),
        (1, vec![])
    );
    for bad in [
        [begin, end].concat(),
        [sync, begin, end].concat(),
        [begin, start, end, resumed].concat(),
        [begin, "9 fdatasync(8</tmp/log/other>) = 0\n", end].concat(),
        [
            begin,
            "9 fdatasync(8</tmp/log/db>) = -1 EIO (Input/output error)\n",
            end,
        ]
        .concat(),
    ] {
        assert_eq!(find_unsynced(&bad).1.len(), 1, "{bad}");
    }
}
