//! Queues on the command line: `consume --queue`, `produce --deliver-after`, `group describe` and `bench queue`.

use std::collections::BTreeSet;
use std::process::Stdio;

use cluster_tests::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::{BOUND, Shell, TOPIC};

const QUEUE: &str = "mailers";
const CONSUME: [&str; 6] = ["consume", TOPIC, "--queue", QUEUE, "--from", "beginning"];

async fn consume(shell: &Shell, flags: &[&str]) -> Vec<Value> {
    let arguments = [&CONSUME[..], flags, &["--format", "json"]].concat();
    let text = shell.succeeds(&arguments).await;
    let records = text.lines().map(|line| serde_json::from_str(line).unwrap());
    records.collect()
}

async fn produce_delayed(shell: &Shell, delay: &str) {
    let mut command = shell.command(&["produce", TOPIC, "-p", "0", "--deliver-after", delay]);
    let mut producer = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut input = producer.stdin.take().unwrap();
    input.write_all(delay.as_bytes()).await.unwrap();
    drop(input);

    let status = timeout(BOUND, producer.wait()).await.unwrap();
    assert!(status.unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_takes_only_the_records_that_it_prints() {
    let shell = Shell::start(3).await;
    shell.write(100).await;

    let mut records = consume(&shell, &["--max", "1"]).await;
    records.extend(consume(&shell, &["--max", "130"]).await);
    assert_eq!(records.len(), 131);
    records.extend(consume(&shell, &["--exit-at-end"]).await);
    assert_eq!(records.len(), 300);

    let places = records
        .iter()
        .map(|record| (record["partition"].as_u64(), record["offset"].as_u64()));
    assert_eq!(places.collect::<BTreeSet<_>>().len(), 300);
    for record in &records {
        assert_eq!(record["delivery_count"], 1, "{record}");
    }
    assert!(consume(&shell, &["--exit-at-end"]).await.is_empty());

    for (flags, reason) in [
        (["--from", "7"], "beginning or end"),
        (["--partition", "0"], "cannot be used with"),
        (["--isolation", "uncommitted"], "share.isolation.level"),
    ] {
        let arguments = [&CONSUME[..4], &flags].concat();
        shell.fails(&arguments, 2, reason).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_shows_its_workers_and_delayed_records() {
    let shell = Shell::start(3).await;
    produce_delayed(&shell, "1h").await;
    produce_delayed(&shell, "1s").await;

    let arguments = [&CONSUME[..], &["--format", "{value} {delivery_count}"]].concat();
    let mut worker = shell.command(&arguments).spawn().unwrap();
    let mut lines = BufReader::new(worker.stdout.take().unwrap()).lines();
    let line = timeout(BOUND, lines.next_line()).await.unwrap();
    assert_eq!(line.unwrap().unwrap(), "1s 1");

    let describe = ["group", "describe", QUEUE];
    let description = eventually("only the delayed record to remain", async || {
        let description = shell.json(&describe).await;
        let offset = &description["offsets"][0];
        if offset["lag"] == 1 && offset["queue"]["delayed"] == 1 {
            Ok(description)
        } else {
            Err(description)
        }
    })
    .await;
    assert_eq!(description["is_queue"], true);
    assert_eq!(description["members"][0]["client_id"], "quorate consume");

    let text = shell.succeeds(&describe).await;
    assert!(text.contains("WORKER"), "{text}");
    assert!(text.contains("offset 0 is delayed"), "{text}");
    let text = shell.succeeds(&["group", "list"]).await;
    assert!(text.contains(" queue "), "{text}");

    let reset = [
        "group",
        "reset-offsets",
        QUEUE,
        "--all-topics",
        "--to-latest",
    ];
    shell.fails(&reset, 1, "the queue still has 1 worker").await;

    let pid = Pid::from_raw(worker.id().unwrap() as i32);
    kill(pid, Signal::SIGINT).unwrap();
    let status = timeout(BOUND, worker.wait()).await.unwrap();
    assert!(status.unwrap().success());
    shell.succeeds(&reset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_accepts_all_records_and_leaves_nothing_behind() {
    let shell = Shell::start(1).await;

    for flags in [["--keys", "50"], ["--rate", "1000"]] {
        let bench = ["bench", "queue", "--records", "1000", "--workers", "4"];
        let report = shell.json(&[&bench[..], &flags].concat()).await;
        assert_eq!(report["records"], 1000, "{report}");
        assert_eq!(report["queue"]["missing"], 0, "{report}");
        assert!(report["p99_ms"].as_f64() > Some(0.0), "{report}");
    }

    for list in [["group", "list"], ["group", "settings"]] {
        eventually("the queues to be deleted", async || {
            let groups = shell.json(&list).await;
            if groups == json!([]) {
                Ok(())
            } else {
                Err(groups)
            }
        })
        .await;
    }
}
