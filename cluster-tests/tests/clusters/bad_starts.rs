//! Starts of `quorate server` that must fail. Each ends at once with an exit code and a message that
//! names the setting, file or port and what to do, and leaves the data directory unchanged, so that the
//! node can start afterwards. Also starts whose stderr is blocked.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write, pipe};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use cluster_tests::MachineLock;
use nix::sys::signal::Signal;
use nix::sys::socket::{Shutdown, shutdown};
use quorate_net::{free_ports, loopback_host};
use tempfile::TempDir;

use crate::BINARY;

const SOON: Duration = Duration::from_secs(60);
/// The user id of `nobody`, for children of tests that run as root.
const UID: u32 = 65_534;

/// A node with valid flags and its own ports.
struct Node {
    flags: BTreeMap<&'static str, String>,
}

impl Node {
    /// `host` is the last number of its loopback address.
    fn new(data: &Path, host: u32) -> Self {
        let address = loopback_host(host);
        let port = free_ports(&address, 2).unwrap();
        let internal = format!("{address}:{}", port + 1);
        let flags = BTreeMap::from([
            ("node-id", "1".to_owned()),
            ("data-dir", data.to_str().unwrap().to_owned()),
            ("controllers", format!("1@{internal}")),
            ("listen", format!("{address}:{port}")),
            ("internal-listen", internal),
        ]);
        Self { flags }
    }

    fn command(&self, change: &[(&'static str, Option<&str>)]) -> Command {
        let mut flags = self.flags.clone();
        for (name, value) in change {
            match value {
                Some(text) => flags.insert(name, (*text).to_owned()),
                None => flags.remove(name),
            };
        }
        let mut command = Command::new(BINARY);
        command.arg("server").arg("--exit-with-parent");
        for (name, value) in flags {
            command.args([format!("--{name}"), value]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        command
    }
}

/// A process that is ended with the test.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ended = self.0.kill();
        let _waited = self.0.wait();
    }
}

/// Waits for the end of a process. Not by `wait`, which closes its stdin: that ends a node at once.
fn ended(what: &str, process: &mut Process) -> ExitStatus {
    let deadline = Instant::now() + SOON;
    loop {
        match process.0.try_wait().unwrap() {
            Some(status) => return status,
            None => assert!(Instant::now() < deadline, "{what}: it still runs"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Runs a start that must fail; returns the exit code and the output.
fn refused(what: &str, mut command: Command) -> (Option<i32>, String) {
    let spawned = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut child = Process(spawned);
    let status = ended(what, &mut child);
    let stderr = child.0.stderr.take().unwrap();
    let said: Vec<String> = BufReader::new(stderr).lines().map(Result::unwrap).collect();
    (status.code(), said.join("\n"))
}

fn expect(what: &str, command: Command, code: i32, words: &[&str]) {
    let (got, said) = refused(what, command);
    assert_eq!(got, Some(code), "{what}: {said}");
    assert!(!said.contains("panicked"), "{what}: {said}");
    for word in words {
        assert!(said.contains(word), "{what}: no {word:?} in: {said}");
    }
}

/// Starts a node and waits until it has stored the cluster's id and is an active broker. A node that is stopped before it
/// has registered writes no clean-shutdown marker.
fn runs(mut command: Command) -> Process {
    let awaited = ["member of the cluster", "has caught up"];
    let mut child = Process(command.stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(child.0.stderr.take().unwrap()).lines();
    let mut said = String::new();
    for read in lines.by_ref() {
        said.push_str(&read.unwrap());
        said.push('\n');
        if awaited.iter().all(|message| said.contains(message)) {
            // Keep reading, or the node's log fills the pipe.
            std::thread::spawn(move || lines.for_each(drop));
            return child;
        }
    }
    panic!("the node did not start: {said}");
}

fn send(node: &Process, signal: Signal) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(node.0.id()).unwrap());
    nix::sys::signal::kill(pid, signal).unwrap();
}

fn terminate(node: &Process) {
    send(node, Signal::SIGTERM);
}

/// SIGTERM, and its clean end.
fn stop(mut node: Process) {
    terminate(&node);
    let status = ended("a node that was asked to stop", &mut node);
    assert!(status.success(), "{status}");
}

/// Every file below a directory with its content, and every directory.
fn tree(root: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    let mut open = vec![root.to_owned()];
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let content = path.is_file().then(|| fs::read(&path).unwrap());
            if path.is_dir() {
                open.push(path.clone());
            }
            found.insert(path, content);
        }
    }
    found
}

#[test]
fn settings_that_are_missing_unknown_wrong_or_contradict_each_other_are_named() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let data = root.path().join("data");
    let node = Node::new(&data, 5);
    for (name, variable) in [
        ("node-id", "QUORATE_NODE_ID"),
        ("data-dir", "QUORATE_DATA_DIR"),
        ("controllers", "QUORATE_CONTROLLERS"),
    ] {
        let words = [
            &format!("{name}: must be set"),
            &format!("--{name}"),
            variable,
        ];
        expect(name, node.command(&[(name, None)]), 2, &words);
    }
    let values = [
        ("node-id", "zero", "node-id = \"zero\""),
        ("controllers", "1@nowhere", "controllers = \"1@nowhere\""),
        ("produce-timeout", "5", "a unit: 500ms"),
        ("max-connections", "many", "max-connections = \"many\""),
        ("max-connections", "0", "max-connections = \"0\""),
        ("replica-loops", "3", "must be 1, 2, 4 or 8"),
        ("request-bytes", "5 potatoes", "request-bytes"),
        ("listen", "7070", "listen = \"7070\""),
        ("advertise", "host:99999", "advertise = \"host:99999\""),
        ("log-level", "loud", "log-level"),
        (
            "group-heartbeat-interval",
            "50s",
            "must be less than group-session-timeout",
        ),
        ("broker-session-timeout", "1h", "broker-session-timeout"),
    ];
    for (name, value, says) in values {
        expect(name, node.command(&[(name, Some(value))]), 2, &[says]);
    }
    let mut unknown = node.command(&[]);
    unknown.arg("--max-conections").arg("5");
    expect(
        "flag",
        unknown,
        2,
        &["--max-conections", "--max-connections"],
    );
    let mut unknown = node.command(&[]);
    unknown.env("QUORATE_MAX_CONECTIONS", "5");
    let words = ["QUORATE_MAX_CONECTIONS", "did you mean max-connections?"];
    expect("variable", unknown, 2, &words);

    let file = root.path().join("quorate.toml");
    let with_file = |content: &[u8]| {
        fs::write(&file, content).unwrap();
        let mut command = node.command(&[]);
        command.arg("--config").arg(&file);
        command
    };
    for (content, words) in [
        (
            &b"rack = \"a\"\nmax-conections = 5\n"[..],
            ["quorate.toml:2", "max-connections?"],
        ),
        (b"rack = \n", ["quorate.toml:1", "must be quoted"]),
        (b"\x00\xff\xfe not text", ["quorate.toml", "UTF-8"]),
        (
            b"\"segment.bytes\" = 1\n",
            ["quorate.toml:1", "segment.bytes=1: must be"],
        ),
        (
            b"rack = { a = 1 }\n",
            ["quorate.toml:1", "must be a string"],
        ),
    ] {
        let what = String::from_utf8_lossy(content).into_owned();
        expect(&what, with_file(content), 2, &words);
    }
    let mut missing = node.command(&[]);
    missing
        .arg("--config")
        .arg(root.path().join("nowhere.toml"));
    expect("no file", missing, 2, &["nowhere.toml", "cannot be read"]);
    assert!(!data.exists(), "nothing was made by any of them");

    // The node reports an unknown host name but starts, as the name may become known later.
    let mut unknown = node.command(&[("advertise", Some("no-such-host.invalid:7070"))]);
    unknown.stderr(Stdio::piped());
    let mut child = Process(unknown.spawn().unwrap());
    let mut told = String::new();
    for line in BufReader::new(child.0.stderr.take().unwrap()).lines() {
        told = line.unwrap();
        if told.contains("cannot be resolved") {
            break;
        }
    }
    assert!(
        told.contains("advertise") && told.contains("no-such-host.invalid"),
        "{told}"
    );
}

#[test]
fn a_directory_or_port_that_cannot_be_used_is_named_and_left_as_it_is() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let data = root.path().join("data");
    let node = Node::new(&data, 6);
    stop(runs(node.command(&[])));
    let whole = tree(&data);
    assert!(
        whole.contains_key(&data.join("clean-shutdown")),
        "it ended cleanly"
    );
    let unchanged = |what: &str| {
        let now = tree(&data);
        let differ: Vec<_> = whole
            .keys()
            .chain(now.keys())
            .filter(|path| whole.get(*path) != now.get(*path))
            .collect();
        assert!(differ.is_empty(), "{what} changed {differ:?}");
    };
    let shown = data.to_str().unwrap();

    let other = node.command(&[("node-id", Some("2"))]);
    expect(
        "another node's",
        other,
        1,
        &[shown, "belongs to node 1", "its own directory"],
    );
    unchanged("another node's");

    for name in ["listen", "internal-listen"] {
        let taken = TcpListener::bind(&node.flags[name]).unwrap();
        let words = [&node.flags[name], name, "in use"];
        expect(name, node.command(&[]), 1, &words);
        // Closing is not enough: a child that another test is starting may hold a copy of the socket.
        let _refused_on_macos = shutdown(taken.as_raw_fd(), Shutdown::Both);
        unchanged(name);
    }
    let elsewhere = node.command(&[("listen", Some("192.0.2.1:7070"))]);
    expect(
        "an address of others",
        elsewhere,
        1,
        &["192.0.2.1:7070", "--listen"],
    );
    unchanged("an address of others");

    let file = root.path().join("file");
    fs::write(&file, "not a directory").unwrap();
    let at_file = node.command(&[("data-dir", Some(file.to_str().unwrap()))]);
    expect("a file", at_file, 1, &[file.to_str().unwrap(), "directory"]);
    assert_eq!(fs::read(&file).unwrap(), b"not a directory");

    let running = runs(node.command(&[]));
    let second = Node::new(&data, 6);
    expect(
        "in use",
        second.command(&[]),
        1,
        &[shown, "is used by another process"],
    );
    stop(running);

    // As a user who may not write there.
    let binary = root.path().join("quorate");
    fs::copy(BINARY, &binary).unwrap();
    fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let ordinary = |command: Command| {
        if !nix::unistd::geteuid().is_root() {
            return command;
        }
        let mut other = Command::new(&binary);
        other.args(command.get_args()).uid(UID).gid(UID);
        other.stdin(Stdio::piped()).stdout(Stdio::null());
        other
    };
    for mode in [0o555, 0o000] {
        let before = fs::metadata(&data).unwrap().permissions();
        let locked = fs::metadata(data.join(".lock")).unwrap().permissions();
        fs::set_permissions(data.join(".lock"), fs::Permissions::from_mode(0o444)).unwrap();
        fs::set_permissions(&data, fs::Permissions::from_mode(mode)).unwrap();
        let (code, said) = refused("permission", ordinary(node.command(&[])));
        fs::set_permissions(&data, before).unwrap();
        fs::set_permissions(data.join(".lock"), locked).unwrap();
        assert_eq!(code, Some(1), "{mode:o}: {said}");
        assert!(
            said.contains(shown) && said.contains("ermission denied"),
            "{mode:o}: {said}"
        );
    }
    let inside = root.path().join("closed");
    fs::create_dir(&inside).unwrap();
    fs::set_permissions(&inside, fs::Permissions::from_mode(0o555)).unwrap();
    let new = inside.join("data");
    let command = ordinary(node.command(&[("data-dir", Some(new.to_str().unwrap()))]));
    expect(
        "not to be made",
        command,
        1,
        &[new.to_str().unwrap(), "cannot be created"],
    );
    assert!(!new.exists());

    // After all these failures, the node starts normally.
    stop(runs(node.command(&[])));
}

#[test]
fn a_directory_of_another_cluster_is_refused() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let (one, two) = (root.path().join("one"), root.path().join("two"));
    let first = Node::new(&one, 7);
    let second = Node::new(&two, 8);
    // Node 2 of the first cluster: no controller, so that it asks the controllers that it is given.
    let broker = Node::new(&root.path().join("broker"), 9);
    let join = |cluster: &Node| {
        let controllers = cluster.flags["controllers"].clone();
        broker.command(&[("node-id", Some("2")), ("controllers", Some(&controllers))])
    };
    let home = runs(first.command(&[]));
    stop(runs(join(&first)));
    let data = PathBuf::from(&broker.flags["data-dir"]);
    let whole = tree(&data);
    let other = runs(second.command(&[]));
    let words = ["belongs to cluster", "controller 1 at"];
    expect("another cluster's", join(&second), 1, &words);
    // All but the files that every start renews, and the metadata store's own files, which it had to open.
    let own = |tree: BTreeMap<PathBuf, Option<Vec<u8>>>| {
        let changed = ["metadata", "start-count", "journal-key"].map(|name| data.join(name));
        let kept = tree
            .into_iter()
            .filter(|(path, _)| !changed.iter().any(|changed| path.starts_with(changed)));
        kept.collect::<BTreeMap<_, _>>()
    };
    assert!(whole.contains_key(&data.join("clean-shutdown")));
    assert_eq!(own(tree(&data)), own(whole), "it is as clean as it was");
    stop(other);
    stop(runs(join(&first)));
    stop(home);
}

#[test]
fn a_node_without_a_cluster_stops_without_waiting_in_every_stage_of_its_start() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let node = Node::new(&root.path().join("data"), 12);
    // Two controllers that never come.
    let controllers = format!(
        "{},2@127.0.0.12:1,3@127.0.0.12:2",
        node.flags["controllers"]
    );
    let alone = [
        ("controllers", Some(&*controllers)),
        ("log-level", Some("debug")),
        // A node that waited for the other controllers would outlast the test.
        ("shutdown-timeout", Some("1h")),
    ];
    // SIGTERM after each number of lines of output.
    for lines in [0, 1, 2, 5, 10, 20, 40] {
        let mut command = node.command(&alone);
        let mut process = Process(command.stderr(Stdio::piped()).spawn().unwrap());
        let mut log = BufReader::new(process.0.stderr.take().unwrap()).lines();
        let said: Vec<String> = log.by_ref().take(lines).map(Result::unwrap).collect();
        let reader = std::thread::spawn(move || log.for_each(drop));
        terminate(&process);
        let status = ended(&format!("a node that logged {said:#?}"), &mut process);
        // A signal before the node listens for signals kills it.
        assert!(status.success() || status.code().is_none(), "{status}");
        reader.join().unwrap();
    }
    stop(runs(node.command(&[])));
}

#[test]
fn signals_that_reload_other_servers_do_not_end_a_node_even_while_it_reads_its_settings() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let config = root.path().join("quorate.toml");
    nix::unistd::mkfifo(&config, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let node = Node::new(&root.path().join("data"), 5);
    let mut command = node.command(&[("config", config.to_str())]);
    let mut process = Process(command.stderr(Stdio::null()).spawn().unwrap());
    let send_all = |process: &Process| {
        for signal in [
            Signal::SIGHUP,
            Signal::SIGUSR1,
            Signal::SIGUSR2,
            Signal::SIGQUIT,
        ] {
            send(process, signal);
        }
    };

    // This returns when the node has opened the file, which it then reads until the file is closed.
    let settings = File::create(&config).unwrap();
    send_all(&process);
    drop(settings);

    let deadline = Instant::now() + SOON;
    while !is_ready(&node.flags["listen"]) {
        assert_eq!(process.0.try_wait().unwrap(), None);
        assert!(Instant::now() < deadline, "the node is not ready");
        std::thread::sleep(Duration::from_millis(20));
    }
    send_all(&process);
    stop(process);
}

#[test]
fn a_duplicate_exits_with_the_status_that_systemd_does_not_retry() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let original = Node::new(&root.path().join("original"), 5);
    let process = runs(original.command(&[]));

    let duplicate = Node::new(&root.path().join("duplicate"), 5);
    let change = [
        ("controllers", Some(&*original.flags["controllers"])),
        (
            "internal-advertise",
            Some(&*duplicate.flags["internal-listen"]),
        ),
    ];
    expect(
        "a duplicate",
        duplicate.command(&change),
        2,
        &["duplicate node id"],
    );
    stop(process);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: writes to /dev/full")]
fn exit_codes_are_the_same_where_stderr_takes_nothing() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let node = Node::new(&root.path().join("data"), 10);
    let _taken = TcpListener::bind(&node.flags["listen"]).unwrap();
    let full = || Stdio::from(File::options().write(true).open("/dev/full").unwrap());
    let closed = || Stdio::from(pipe().unwrap().1);
    for stderr in [&full as &dyn Fn() -> Stdio, &closed] {
        let mut look = Command::new(BINARY);
        look.args(["log", "verify", "/nowhere"]);
        for (what, code, mut command) in [
            (
                "a setting is missing",
                2,
                node.command(&[("node-id", None)]),
            ),
            ("a port is taken", 1, node.command(&[])),
            ("a command fails", 1, look),
        ] {
            let child = command.stderr(stderr()).spawn().unwrap();
            let status = ended(what, &mut Process(child));
            assert_eq!(status.code(), Some(code), "{what}");
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: shrinks a pipe")]
fn a_node_works_and_stops_while_nobody_reads_its_log() {
    let _machine = MachineLock::shared();
    let root = TempDir::new().unwrap();
    let node = Node::new(&root.path().join("data"), 11);
    let (mut log, stderr) = pipe().unwrap();
    // This is the smallest capacity.
    #[cfg(target_os = "linux")]
    nix::fcntl::fcntl(&stderr, nix::fcntl::F_SETPIPE_SZ(4_096)).unwrap();
    let mut command = node.command(&[("log-level", Some("debug"))]);
    let process = Process(command.stderr(stderr).spawn().unwrap());
    drop(command);
    let deadline = Instant::now() + SOON;
    while !is_ready(&node.flags["listen"]) {
        assert!(Instant::now() < deadline, "it does not get ready");
        std::thread::sleep(Duration::from_millis(20));
    }
    stop(process);
    let mut bytes = Vec::new();
    log.read_to_end(&mut bytes).unwrap();
    let said = String::from_utf8_lossy(&bytes);
    assert!(!said.contains("stopped"), "the pipe was never full: {said}");
}

fn is_ready(address: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect(address) else {
        return false;
    };
    let request = "GET /readyz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n";
    let mut answer = String::new();
    stream.write_all(request.as_bytes()).is_ok()
        && stream.read_to_string(&mut answer).is_ok()
        && answer.starts_with("HTTP/1.1 200")
}

#[test]
fn print_config_names_the_source_of_the_tls_directory() {
    for (arguments, value, source) in [
        ("server", "/variable", "environment, QUORATE_TLS_DIR"),
        ("server --tls-dir /flag", "/flag", "flag --tls-dir"),
        ("--tls-dir /flag server", "/flag", "flag --tls-dir"),
    ] {
        let output = Command::new(BINARY)
            .args(arguments.split(' '))
            .arg("--print-config")
            .env("QUORATE_TLS_DIR", "/variable")
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let line = text.lines().find(|line| line.starts_with("tls-dir"));
        assert!(
            line.is_some_and(|line| line.contains(value) && line.ends_with(source)),
            "{arguments}: {text}"
        );
    }
}
