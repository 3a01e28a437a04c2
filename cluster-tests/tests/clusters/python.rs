//! Python clients generated from the published protocol. One client knows only one node: its records are
//! at the acknowledged offsets, whichever node leads, and its errors are typed. Others are members of a
//! group and survive the kill of their node and of leaders. `.ci/python` sets up the environment
//! (`CLUSTER_TEST_PYTHON` names its interpreter) and runs this.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, acknowledged_after, by_tier, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use quorate_client::v1;
use quorate_types::NodeId;
use quorate_workload::{History, SentRecord, StoredRecord, Writer, WriterOptions, check, read_all};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use crate::BINARY;

const TOPIC: &str = "from-python";
const RECORDS: u64 = 300;
const PARTITIONS: u32 = 6;
const CLIENTS: &str = "proto/examples/python";
const GROUP: &str = "readers";
const MEMBER: &str = "group_member.py";
/// The session that the member in Python asks for.
const SESSION: Duration = Duration::from_secs(10);

struct Python {
    interpreter: PathBuf,
    stubs: TempDir,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn text(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (text(&output.stdout), text(&output.stderr))
}

impl Python {
    /// Generates the stubs as the example's README says.
    async fn new() -> Self {
        let interpreter = std::env::var_os("CLUSTER_TEST_PYTHON").expect(
            "CLUSTER_TEST_PYTHON names an interpreter with the requirements: run `.ci/python`",
        );
        let python = Self {
            interpreter: interpreter.into(),
            stubs: TempDir::new().unwrap(),
        };
        let stubs = python.stubs.path().display();
        let entries = std::fs::read_dir(root().join("proto/quorate/v1")).unwrap();
        let protos = entries.map(|entry| entry.unwrap().path());
        let generated = Command::new(&python.interpreter)
            .current_dir(root())
            .args(["-m", "grpc_tools.protoc", "-Iproto"])
            .arg(format!("--python_out={stubs}"))
            .arg(format!("--grpc_python_out={stubs}"))
            .args(protos.map(|path| path.strip_prefix(root()).unwrap().to_owned()))
            .output()
            .await
            .unwrap();
        assert!(generated.status.success(), "{}", text(&generated).1);
        python
    }

    fn command(&self, script: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.interpreter);
        command
            .current_dir(root())
            .env("PYTHONPATH", self.stubs.path())
            .env("PYTHONUNBUFFERED", "1")
            .arg(format!("{CLIENTS}/{script}"))
            .args(arguments)
            .kill_on_drop(true);
        command
    }

    /// Runs an example.
    async fn run(&self, script: &str, arguments: &[&str]) -> Output {
        self.command(script, arguments).output().await.unwrap()
    }
}

fn stored(line: &str) -> StoredRecord {
    let words: Vec<&str> = line.split(' ').collect();
    let [partition, offset, key, value] = words[..] else {
        panic!("four words are printed a record: {line}");
    };
    StoredRecord {
        partition: partition.parse().unwrap(),
        offset: offset.parse().unwrap(),
        key: key.to_owned(),
        number: value.parse().unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and grpcio"]
async fn a_python_client_of_one_node_reaches_every_partition() {
    let _machine = MachineLock::exclusive();
    let python = Python::new().await;
    let cluster = Cluster::start(Path::new(BINARY)).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let node = cluster.processes.addresses()[0].clone();

    let (at, count) = (node.to_string(), RECORDS.to_string());
    let arguments = [at.as_str(), TOPIC, &count];
    let output = python.run("produce_consume.py", &arguments).await;
    let (printed, errors) = text(&output);
    assert!(output.status.success(), "{errors}");
    let mut read: Vec<StoredRecord> = printed.lines().map(stored).collect();
    read.sort_by_key(|record| (record.partition, record.offset));
    let sent = (0..RECORDS).map(|number| SentRecord {
        key: format!("key-{}", number % 20),
        number,
        acknowledged: None,
    });
    assert_eq!(check(&sent.collect::<Vec<_>>(), &read), []);
    assert_eq!(read.len() as u64, RECORDS);
    // Our own client reads the same records from the leaders.
    assert_eq!(read_all(&cluster.client, TOPIC).await.unwrap(), read);

    let described = cluster.client.describe_topic(TOPIC).await.unwrap();
    let leaders: BTreeSet<u32> = read
        .iter()
        .filter_map(|record| described.partitions[record.partition as usize].leader)
        .collect();
    println!(
        "{} records of partitions led by {leaders:?} through node 1",
        read.len()
    );
    assert_eq!(
        leaders,
        BTreeSet::from([1, 2, 3]),
        "others' partitions, too"
    );

    let looked = python.run("look.py", &[&at]).await;
    let (printed, errors) = text(&looked);
    assert!(looked.status.success(), "{errors}");
    for expected in [
        "service grpc.health.v1.Health",
        "service quorate.v1.Admin",
        "service quorate.v1.Cluster",
        "service quorate.v1.Consumer",
        "service quorate.v1.Groups",
        "service quorate.v1.Producer",
        "health SERVING",
        "refused quorate UNKNOWN_TOPIC_OR_PARTITION",
    ] {
        assert!(printed.lines().any(|line| line == expected), "{printed}");
    }
    assert!(
        !printed.contains("internal"),
        "nodes' own services are not told: {printed}"
    );
}

/// A running `group_member.py`.
struct Member {
    child: Child,
    /// Printed records in their order.
    printed: Arc<Mutex<Vec<StoredRecord>>>,
}

/// A record as a member prints it: topic, partition, offset, and key and value as Python shows bytes.
fn printed(line: &str) -> StoredRecord {
    let words: Vec<&str> = line.split(' ').collect();
    let [TOPIC, partition, offset, key, value] = words[..] else {
        panic!("topic and four words are printed a record: {line}");
    };
    let bytes = |word: &str| {
        let inner = word
            .strip_prefix("b'")
            .and_then(|text| text.strip_suffix('\''));
        inner.map(str::to_owned).unwrap()
    };
    StoredRecord {
        partition: partition.parse().unwrap(),
        offset: offset.parse().unwrap(),
        key: bytes(key),
        number: bytes(value).parse().unwrap(),
    }
}

impl Member {
    /// Starts a member that tries these nodes in turn.
    fn start(python: &Python, nodes: &[String]) -> Self {
        let mut command = python.command(MEMBER, &[&nodes.join(","), GROUP, TOPIC]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let all = Arc::<Mutex<Vec<StoredRecord>>>::default();
        let seen = Arc::clone(&all);
        // Ends with the program's output.
        tokio::spawn(async move {
            while let Some(line) = lines.next_line().await.unwrap() {
                seen.lock().push(printed(&line));
            }
        });
        Self {
            child,
            printed: all,
        }
    }

    /// Stops the member, and waits until it has ended without an error.
    async fn ends_on(&mut self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id().unwrap().cast_signed());
        kill(pid, signal).unwrap();
        let ended = timeout(Duration::from_secs(60), self.child.wait()).await;
        let status = ended.expect("it ends in time").unwrap();
        assert!(status.success(), "it ended with {status} on {signal}");
    }
}

type Place = (u32, i64);

fn place(record: &StoredRecord) -> Place {
    (record.partition, record.offset)
}

/// The records printed by all members: by position, with the number of times.
fn by_place(members: &[&Member]) -> BTreeMap<Place, Vec<StoredRecord>> {
    let mut all: BTreeMap<Place, Vec<StoredRecord>> = BTreeMap::new();
    for member in members {
        for record in &*member.printed.lock() {
            all.entry(place(record)).or_default().push(record.clone());
        }
    }
    all
}

fn write(cluster: &Cluster, last: u64) -> Writer {
    write_every(cluster, last, Duration::from_millis(10))
}

fn write_every(cluster: &Cluster, last: u64, interval: Duration) -> Writer {
    let options = WriterOptions {
        topic: TOPIC.to_owned(),
        partitions: PARTITIONS,
        keys: 60,
        records: 4,
        interval,
    };
    Writer::start_after(&cluster.client, options, last)
}

/// The high watermark of each partition.
async fn ends(cluster: &Cluster) -> BTreeMap<u32, i64> {
    let ends = eventually("the partitions' ends", || async {
        let answer = cluster.client.describe_topic(TOPIC).await;
        let described = answer.map_err(|error| error.to_string())?;
        let each = described.partitions.iter().map(|partition| {
            let number = partition.partition.unsigned_abs();
            partition.high_watermark.map(|end| (number, end))
        });
        let ends: Option<BTreeMap<u32, i64>> = each.collect();
        ends.ok_or("a leader does not tell".to_owned())
    });
    ends.await
}

/// Waits until the members have printed every partition up to its current end.
async fn caught_up(cluster: &Cluster, members: &[&Member], after: &str) {
    let ends = ends(cluster).await;
    eventually(&format!("all to be printed after {after}"), || async {
        let all = by_place(members);
        let missing = ends
            .iter()
            .find(|(partition, end)| *end > &0 && !all.contains_key(&(**partition, **end - 1)));
        missing.map_or(Ok(()), |place| Err(format!("{place:?} is not")))
    })
    .await;
}

async fn described(cluster: &Cluster) -> Result<v1::DescribeGroupResponse, String> {
    let described = cluster.client.describe_group(GROUP).await;
    described.map_err(|error| error.to_string())
}

/// Waits until this many members share the partitions evenly; returns their assignments.
async fn shared(cluster: &Cluster, members: u32) -> BTreeMap<String, BTreeSet<u32>> {
    eventually(
        &format!("{members} members to share the partitions"),
        || async {
            let described = described(cluster).await?;
            let partitions = |member: &v1::MemberDescription| {
                let numbers = member.partitions.iter().flat_map(|topic| &topic.partitions);
                numbers.map(|partition| partition.unsigned_abs()).collect()
            };
            let having: BTreeMap<String, BTreeSet<u32>> = described
                .members
                .iter()
                .map(|member| (member.member_id.clone(), partitions(member)))
                .collect();
            let all: BTreeSet<&u32> = having.values().flatten().collect();
            let share = PARTITIONS / members;
            let even = having.values().all(|has| has.len() == share as usize);
            let stable = described
                .members
                .iter()
                .all(|member| member.revoking.is_empty());
            let right = having.len() == members as usize && all.len() == PARTITIONS as usize;
            (right && even && stable)
                .then_some(having.clone())
                .ok_or(format!("{having:?}"))
        },
    )
    .await
}

/// Waits until the group has committed all records.
async fn committed(cluster: &Cluster) {
    eventually("all to be committed", || async {
        let offsets = described(cluster).await?.offsets;
        let lags: Vec<Option<i64>> = offsets.iter().map(|offset| offset.lag).collect();
        (lags == [Some(0); PARTITIONS as usize])
            .then_some(())
            .ok_or(format!("{lags:?}"))
    })
    .await;
}

async fn restart(cluster: &mut Cluster, node: NodeId) {
    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
}

async fn goes_on(writer: &Writer, after: &str) {
    let what = format!("acknowledged records after {after}");
    acknowledged_after(writer, Instant::now(), &what).await;
}

/// Asserts that every record in the log was printed unchanged, and that every acknowledged one is there.
async fn all_printed(cluster: &Cluster, members: &[&Member], history: &History) {
    let stored = read_all(&cluster.client, TOPIC).await.unwrap();
    assert_eq!(check(history, &stored), []);
    let all = by_place(members);
    let once: Vec<StoredRecord> = all.values().map(|copies| copies[0].clone()).collect();
    assert!(
        all.values()
            .flatten()
            .all(|copy| all[&place(copy)][0] == *copy)
    );
    assert_eq!(once, stored, "each at least once, and nothing else");
}

/// Records printed more than once.
fn again(members: &[&Member]) -> BTreeMap<Place, usize> {
    let all = by_place(members).into_iter();
    let times = all.map(|(place, copies)| (place, copies.len()));
    times.filter(|(_, count)| *count > 1).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and grpcio"]
async fn members_in_python_survive_the_kill_of_their_node_and_of_leaders() {
    let _machine = MachineLock::exclusive();
    let source = std::fs::read_to_string(root().join(CLIENTS).join(MEMBER)).unwrap();
    assert!(source.lines().count() < 40, "a short program");
    let python = Python::new().await;
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let nodes = cluster.processes.node_ids();
    let mut addresses: Vec<String> = cluster
        .processes
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();

    // A final error ends the program with the node's message.
    let refused = python.run(MEMBER, &[&addresses[0], "", TOPIC]).await;
    let (_, errors) = text(&refused);
    assert_eq!(refused.status.code(), Some(1), "{errors}");
    assert!(
        errors.contains("group") && !errors.contains("Traceback"),
        "{errors}"
    );

    let writer = write(&cluster, 0);
    let mut first = Member::start(&python, &addresses);
    let before: BTreeSet<String> = shared(&cluster, 1).await.into_keys().collect();
    addresses.rotate_left(1);
    let mut second = Member::start(&python, &addresses);
    let having = shared(&cluster, 2).await;
    let found = having.iter().find(|(id, _)| before.contains(*id));
    let of_first = found.expect("the first stays a member").1.clone();
    goes_on(&writer, "the start").await;
    caught_up(&cluster, &[&first, &second], "the start").await;
    assert_eq!(again(&[&first, &second]), [].into(), "moved without a copy");

    // The node of the first, which continues through that of the second.
    let asked = cluster.client.committed_offsets(GROUP).await.unwrap();
    let floor: BTreeMap<u32, i64> = asked
        .iter()
        .map(|offset| (offset.partition.unsigned_abs(), offset.offset))
        .collect();
    cluster.processes.kill(nodes[0]).unwrap();
    goes_on(&writer, "the kill of a member's node").await;
    let ceiling = ends(&cluster).await;
    shared(&cluster, 2).await;
    caught_up(&cluster, &[&first, &second], "the kill of a member's node").await;
    let copies = again(&[&first, &second]);
    for ((partition, offset), times) in &copies {
        let why = format!("{partition}-{offset} was printed {times} times");
        assert!(
            of_first.contains(partition),
            "{why}, and is of the other member"
        );
        let uncommitted = floor[partition]..ceiling[partition];
        assert!(uncommitted.contains(offset), "{why}, and was committed");
        assert_eq!(*times, 2, "{why}");
    }
    restart(&mut cluster, nodes[0]).await;

    // A leader that is nobody's node: the calls continue without interruption.
    let members: BTreeSet<String> = shared(&cluster, 2).await.into_keys().collect();
    eventually("the third node to lead again", || async {
        let described = cluster.client.describe_topic(TOPIC).await;
        let partitions = described.map_err(|error| error.to_string())?.partitions;
        let leaders: Vec<Option<u32>> = partitions
            .iter()
            .map(|partition| partition.leader)
            .collect();
        let leads = leaders.contains(&Some(nodes[2].get()));
        leads.then_some(()).ok_or(format!("{leaders:?}"))
    })
    .await;
    cluster.processes.kill(nodes[2]).unwrap();
    goes_on(&writer, "the kill of a leader").await;
    caught_up(&cluster, &[&first, &second], "the kill of a leader").await;
    let now: BTreeSet<String> = shared(&cluster, 2).await.into_keys().collect();
    assert_eq!(now, members, "nobody had to rejoin");
    restart(&mut cluster, nodes[2]).await;
    goes_on(&writer, "the start of a leader").await;

    let mut history = writer.finish().await.unwrap();
    caught_up(&cluster, &[&first, &second], "all that was written").await;
    all_printed(&cluster, &[&first, &second], &history).await;
    println!(
        "{} records, {} of them printed twice, of partitions {of_first:?}",
        history.len(),
        copies.len()
    );

    // A stopped member leaves at once, and the other one gets all partitions.
    committed(&cluster).await;
    second.ends_on(Signal::SIGTERM).await;
    // A member that had not left would stay in the group for at least two thirds of its session.
    let departure = eventually("the member to leave", || async {
        let members = described(&cluster).await?.members;
        let has_left = members.len() == 1;
        has_left.then_some(()).ok_or(format!("{members:?}"))
    });
    let departure = timeout(SESSION * 2 / 3, departure).await;
    departure.expect("the member leaves before its session ends");
    shared(&cluster, 1).await;
    let last = history.last().unwrap().number;
    let writer = write(&cluster, last);
    goes_on(&writer, "the stop of a member").await;
    history.extend(writer.finish().await.unwrap());
    caught_up(&cluster, &[&first, &second], "the stop of a member").await;
    all_printed(&cluster, &[&first, &second], &history).await;
    assert_eq!(
        again(&[&first, &second]),
        copies,
        "only what the kill of a node left"
    );

    first.ends_on(Signal::SIGINT).await;
    eventually("a group without members", || async {
        let members = described(&cluster).await?.members;
        members
            .is_empty()
            .then_some(())
            .ok_or(format!("{members:?}"))
    })
    .await;
}

/// The program is killed repeatedly. Every third time, a node is killed too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python3 and grpcio"]
async fn exactly_once_in_python_gives_each_input_one_output() {
    let _machine = MachineLock::exclusive();
    const OUTPUT: &str = "copies";
    let read = |path: &str| std::fs::read_to_string(root().join(path)).unwrap();
    let source = read(&format!("{CLIENTS}/exactly_once.py"));
    assert!(source.lines().count() <= 80, "a short program");
    assert!(read("proto/README.md").contains(&source));
    let (python, mut cluster) = (Python::new().await, Cluster::start(Path::new(BINARY)).await);
    for topic in [TOPIC, OUTPUT] {
        cluster
            .client
            .create_topic(topic, PARTITIONS, 3, BTreeMap::new())
            .await
            .unwrap();
    }
    let (nodes, writer) = (
        cluster.processes.node_ids(),
        write_every(&cluster, 0, Duration::from_millis(100)),
    );
    let mut addresses: Vec<_> = cluster
        .processes
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    let mut start = || {
        addresses.rotate_left(1);
        python
            .command(
                "exactly_once.py",
                &[&addresses.join(","), GROUP, TOPIC, OUTPUT],
            )
            .spawn()
            .unwrap()
    };
    let at_random = || tokio::time::sleep(Duration::from_millis(rand::random_range(300..900)));
    for round in 1..=by_tier(9, 30, 100) {
        let mut program = start();
        at_random().await;
        if round % 3 == 0 {
            let node = nodes[rand::random_range(0..nodes.len())];
            cluster.processes.kill(node).unwrap();
            at_random().await;
            restart(&mut cluster, node).await;
        }
        program.kill().await.unwrap();
    }
    writer.finish().await.unwrap();
    let contents = async |topic| {
        let all = read_all(&cluster.client, topic).await.unwrap().into_iter();
        all.map(|record| (record.partition, record.key, record.number))
            .collect::<Vec<_>>()
    };
    let (inputs, early, _last) = (contents(TOPIC).await, contents(OUTPUT).await.len(), start());
    eventually("every input has an output", async || {
        let count = contents(OUTPUT).await.len();
        (count >= inputs.len())
            .then_some(())
            .ok_or_else(|| format!("{count} of {}", inputs.len()))
    })
    .await;
    assert!(
        contents(OUTPUT).await == inputs,
        "the outputs differ from the inputs"
    );
    println!(
        "{} inputs with one output each, {early} of them from programs that were killed",
        inputs.len()
    );
}
