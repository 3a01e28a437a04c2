//! The command line at a terminal: formats of records, interrupted commands, and errors that say what to
//! do.

use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use cluster_tests::{Cluster, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_types::NodeId;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::BINARY;

/// The longest time for a command.
const BOUND: Duration = Duration::from_secs(60);

struct Shell {
    cluster: Cluster,
    bootstrap: String,
}

impl Shell {
    async fn start() -> Self {
        let cluster = Cluster::start(Path::new(BINARY)).await;
        let endpoints = cluster.processes.addresses();
        let nodes: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
        Self {
            cluster,
            bootstrap: nodes.join(","),
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command
            .args(arguments)
            .env("QUORATE_BOOTSTRAP", &self.bootstrap)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    async fn run(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut child = self.command(arguments).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input).await.unwrap();
        drop(stdin);
        let output = timeout(BOUND, child.wait_with_output()).await;
        output.unwrap().unwrap()
    }

    async fn succeeds(&self, arguments: &[&str], input: &[u8]) -> String {
        let output = self.run(arguments, input).await;
        let told = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {told}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn read(&self, topic: &str) -> Vec<Value> {
        let consume = ["consume", topic, "--from", "beginning", "--exit-at-end"];
        let all = [&consume[..], &["--format", "json"]].concat();
        let printed = self.succeeds(&all, b"").await;
        let lines = printed
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        lines.collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminal_is_told_what_it_needs() {
    let mut shell = Shell::start().await;
    for topic in ["first", "second"] {
        let create = ["topic", "create", topic, "--partitions", "2"];
        shell.succeeds(&create, b"").await;
        shell.cluster.all_in_sync(topic).await;
    }
    every_record_is_copied_as_json(&shell).await;
    a_record_that_is_too_large_names_the_setting(&shell).await;
    a_failure_is_told_where_nobody_reads_the_report(&shell).await;
    flags_that_do_not_fit_the_input_are_refused(&shell).await;
    a_reader_that_has_had_enough_is_noticed(&shell).await;
    names_are_completed(&shell).await;
    an_interrupted_writer_counts(&mut shell).await;
}

async fn every_record_is_copied_as_json(shell: &Shell) {
    let lines = concat!(
        r#"{"key":"a","value":null,"headers":[{"key":"h","value_base64":"/w=="}],"partition":1}"#,
        "\n",
        r#"{"value_base64":"AP8=","timestamp_ms":1700000000000,"partition":0}"#,
        "\n",
    );
    let json = ["--input-format", "json"];
    let produce = |topic| [&["produce", topic][..], &json].concat();
    shell.succeeds(&produce("first"), lines.as_bytes()).await;
    let marked = ["produce", "first", "--null-marker", "-", "--acks", "0"];
    let told = shell.succeeds(&marked, b"-\n").await;
    assert!(told.contains("none acknowledged"), "{told}");
    let count = || async { Ok::<_, String>(shell.read("first").await) };
    let first = eventually("the record that nobody acknowledged", || async {
        let records = count().await?;
        match records.len() {
            3 => Ok(records),
            other => Err(format!("{other} records")),
        }
    })
    .await;
    let rows: Vec<String> = first.iter().map(ToString::to_string).collect();
    let copy = rows.join("\n");
    shell.succeeds(&produce("second"), copy.as_bytes()).await;
    let mut second = shell.read("second").await;
    for record in &mut second {
        record["topic"] = "first".into();
    }
    let sorted = |mut records: Vec<Value>| {
        records.sort_by_key(|record| (record["partition"].as_u64(), record["offset"].as_u64()));
        records
    };
    assert_eq!(sorted(first), sorted(second));
}

async fn a_record_that_is_too_large_names_the_setting(shell: &Shell) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("large");
    std::fs::write(&file, "a\nb".repeat(500_000)).unwrap();
    let produce = ["produce", "second", "--whole-file", file.to_str().unwrap()];
    let refused = shell.run(&produce, b"").await;
    assert_eq!(refused.status.code(), Some(1));
    let told = String::from_utf8(refused.stderr).unwrap();
    let advice = told
        .split('`')
        .find_map(|part| part.strip_prefix("quorate topic alter second "));
    let remedy = advice.unwrap_or_else(|| panic!("{told}"));
    let words = ["topic", "alter", "second"].into_iter();
    let alter: Vec<&str> = words.chain(remedy.split_whitespace()).collect();
    shell.succeeds(&alter, b"").await;
    eventually("the topic to take the file", || async {
        match shell.run(&produce, b"").await {
            written if written.status.success() => Ok(()),
            refused => Err(String::from_utf8_lossy(&refused.stderr).into_owned()),
        }
    })
    .await;
}

async fn a_failure_is_told_where_nobody_reads_the_report(shell: &Shell) {
    let mut produce = shell.command(&["produce", "first"]).spawn().unwrap();
    drop(produce.stdout.take());
    let mut stdin = produce.stdin.take().unwrap();
    stdin.write_all(&vec![b'a'; 2 << 20]).await.unwrap();
    drop(stdin);
    let ended = timeout(BOUND, produce.wait_with_output()).await;
    let output = ended.unwrap().unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    assert!(told.contains("MESSAGE_TOO_LARGE"), "{told}");
    assert_eq!(output.status.code(), Some(1));
}

async fn flags_that_do_not_fit_the_input_are_refused(shell: &Shell) {
    for flag in ["--key-separator", "--null-marker"] {
        let produce = ["produce", "first", "--input-format", "json", flag, "-"];
        let refused = shell.run(&produce, b"").await;
        let told = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(2), "{told}");
        assert!(told.contains("apply only to text input"), "{told}");
    }
}

async fn a_reader_that_has_had_enough_is_noticed(shell: &Shell) {
    let follow = ["consume", "first", "--from", "beginning"];
    for group in [&[][..], &["--group", "g"]] {
        let mut command = shell.command(&[&follow[..], group].concat());
        let mut consume = command.spawn().unwrap();
        let mut stdout = BufReader::new(consume.stdout.take().unwrap());
        // It need not be text.
        let mut line = Vec::new();
        let read = timeout(BOUND, stdout.read_until(b'\n', &mut line)).await;
        assert!(read.unwrap().unwrap() > 0);
        drop(stdout);
        let ended = timeout(BOUND, consume.wait()).await.unwrap().unwrap();
        assert_eq!(ended.code(), Some(0), "{group:?}");
    }
}

async fn names_are_completed(shell: &Shell) {
    for (line, name) in [("topic describe fi", "first"), ("group describe ", "g")] {
        let words: Vec<&str> = line.split(' ').collect();
        // Completion offers nothing if the cluster is slow to respond.
        eventually(&format!("{line:?} to be completed"), || async {
            let mut complete = shell.command(&[&["--", "quorate"][..], &words].concat());
            complete.env("QUORATE_COMPLETE", "bash");
            complete.env("_CLAP_COMPLETE_INDEX", words.len().to_string());
            let output = timeout(BOUND, complete.output()).await.unwrap().unwrap();
            let offered = String::from_utf8(output.stdout).unwrap();
            let is_offered = offered.lines().any(|line| line == name);
            is_offered.then_some(()).ok_or(offered)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a consumer waits 15 s for a leader"]
async fn a_partition_without_a_leader_holds_up_no_other() {
    let mut shell = Shell::start().await;
    let create = ["topic", "create", "single", "--partitions", "3"];
    let single = ["--replication-factor", "1"];
    shell.succeeds(&[&create[..], &single].concat(), b"").await;
    for partition in ["0", "1", "2"] {
        let produce = ["produce", "single", "--partition", partition];
        shell.succeeds(&produce, b"a\n").await;
    }
    let down = shell.cluster.leader("single", 0).await;
    shell.cluster.processes.kill(down).unwrap();

    // A failed record is reported at once, not at the end of the input.
    let arguments = ["produce", "single", "--partition", "0", "--timeout", "1s"];
    let mut produce = shell.command(&arguments).spawn().unwrap();
    let mut stdin = produce.stdin.take().unwrap();
    stdin.write_all(b"lost\n").await.unwrap();
    let mut told = BufReader::new(produce.stderr.take().unwrap()).lines();
    let given_up = async {
        while let Some(line) = told.next_line().await.unwrap() {
            if line.starts_with("line 1 was not acknowledged") {
                return;
            }
        }
        panic!("nothing is told");
    };
    timeout(BOUND, given_up).await.unwrap();
    drop(stdin);

    let all = ["consume", "single", "--from", "beginning", "--exit-at-end"];
    let read = shell.run(&all, b"").await;
    let told = String::from_utf8(read.stderr).unwrap();
    assert_eq!(read.stdout, b"a\na\n", "{told}");
    assert_eq!(read.status.code(), Some(1));
    assert!(told.contains("cannot read single-0"), "{told}");
}

async fn an_interrupted_writer_counts(shell: &mut Shell) {
    let others = [NodeId::new(2), NodeId::new(3)];
    for node in others {
        shell.cluster.processes.pause(node).unwrap();
    }
    let mut produce = shell.command(&["produce", "first"]).spawn().unwrap();
    let mut stdin = produce.stdin.take().unwrap();
    stdin.write_all(&b"line\n".repeat(10)).await.unwrap();
    let mut told = BufReader::new(produce.stderr.take().unwrap()).lines();
    // The reason why they wait comes first.
    let waiting = timeout(BOUND, told.next_line()).await.unwrap().unwrap();
    assert!(
        waiting.as_ref().unwrap().starts_with("waiting: "),
        "{waiting:?}"
    );
    let interrupt = || {
        kill(
            Pid::from_raw(produce.id().unwrap().cast_signed()),
            Signal::SIGINT,
        )
    };
    interrupt().unwrap();
    loop {
        let line = timeout(BOUND, told.next_line()).await.unwrap().unwrap();
        if line.unwrap().contains("Ctrl-C again") {
            break;
        }
    }
    interrupt().unwrap();
    let ended = timeout(BOUND, produce.wait_with_output()).await;
    let output = ended.unwrap().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let counted = String::from_utf8(output.stdout).unwrap();
    assert!(
        counted.starts_with("0 of 10 records acknowledged"),
        "{counted}"
    );
    for node in others {
        shell.cluster.processes.resume(node).unwrap();
    }
}
