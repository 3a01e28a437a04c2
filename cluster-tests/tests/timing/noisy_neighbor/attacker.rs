//! Runs the load of one phase on a thread of its own, and counts how the cluster answers. Stopping the thread closes all
//! connections of that phase.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cluster_tests::hostile::Refusal;
use futures::future::{join_all, poll_fn};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use quorate_client::{Client, ClientError};
use quorate_types::Endpoint;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::codegen::{InterceptedService, Service, http};
use tonic::service::{AxumBody, Interceptor};
use tonic::{Request, Status};

use super::cluster::{ATTACKER, PASSWORD, SecureCluster};
use super::kafka::KafkaConnection;
use super::phases::{Evidence, Phase};

/// The source address of the attacker's connections, by which [`open_connections`] recognizes them.
const SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 66);
/// The pause of a worker after a refusal.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub type Channel = InterceptedService<tonic::transport::Channel, BasicLogin>;

/// Why an attempt failed.
pub struct Failure(pub String);

pub type Attempt = Result<(), Failure>;

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let refusal = Refusal::from(status);
        Self(format!("{} {}", refusal.reason, refusal.message))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self(error.to_string())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

#[derive(Clone)]
pub struct BasicLogin;

impl Interceptor for BasicLogin {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let credentials = BASE64_STANDARD.encode(format!("{ATTACKER}:{PASSWORD}"));
        let header = format!("Basic {credentials}").parse().unwrap();
        request.metadata_mut().insert("authorization", header);
        Ok(request)
    }
}

#[derive(Default)]
struct Outcomes {
    accepted: usize,
    /// The number of failures for each message. Digits are left out, so that similar messages count together.
    failures: BTreeMap<String, usize>,
}

/// What the load of a phase works with. Nodes are numbered from 0, and larger numbers wrap around.
pub struct Attacker {
    /// A well-behaved client with the attacker's login.
    pub client: Client,
    grpc_addresses: Vec<Endpoint>,
    kafka_addresses: Vec<Endpoint>,
    outcomes: Arc<Mutex<Outcomes>>,
}

impl Attacker {
    /// Runs `attempt` forever on `workers` concurrent workers. It gets the worker's number, and a number that no other attempt has.
    pub async fn repeat(&self, workers: usize, attempt: impl AsyncFn(usize, usize) -> Attempt) {
        let attempts = Cell::new(0);
        let work = async |worker| {
            loop {
                let number = attempts.replace(attempts.get() + 1);
                match attempt(worker, number).await {
                    Ok(()) => self.count_accepted(),
                    Err(failure) => {
                        self.count_failure(&failure.0);
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
        };
        join_all((0..workers).map(work)).await;
    }

    pub fn count_accepted(&self) {
        self.outcomes.lock().accepted += 1;
    }

    pub fn count_failure(&self, message: &str) {
        let without_digits = message.chars().filter(|it| !it.is_ascii_digit());
        let message = without_digits.take(200).collect();
        *self.outcomes.lock().failures.entry(message).or_default() += 1;
    }

    pub fn accepted(&self) -> usize {
        self.outcomes.lock().accepted
    }

    /// A gRPC connection that is opened by its first call.
    pub fn channel(&self, node: usize) -> Channel {
        let address = &self.grpc_addresses[node % self.grpc_addresses.len()];
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.unwrap().local_address(Some(IpAddr::V4(SOURCE)));
        InterceptedService::new(endpoint.connect_lazy(), BasicLogin)
    }

    /// One gRPC connection for each node.
    pub fn channels(&self) -> [Channel; 3] {
        [0, 1, 2].map(|node| self.channel(node))
    }

    pub async fn kafka(&self, node: usize) -> io::Result<KafkaConnection> {
        let address = &self.kafka_addresses[node % self.kafka_addresses.len()];
        KafkaConnection::open(IpAddr::V4(SOURCE), address, ATTACKER).await
    }
}

/// Starts a gRPC call, sends `bytes` of its body, and then waits until the node gives up.
pub async fn unfinished_call(mut channel: Channel, method: &str, bytes: Bytes) -> Attempt {
    // An HTTP/2 server closes a connection that sends many empty frames.
    let first = (!bytes.is_empty()).then_some(Ok::<_, io::Error>(bytes));
    let chunks = stream::iter(first).chain(stream::pending());
    let request = http::Request::post(format!("/quorate.v1.{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(tonic::body::Body::new(AxumBody::from_stream(chunks)))
        .unwrap();

    let broken = |error: tonic::transport::Error| Failure(error.to_string());
    poll_fn(|context| channel.poll_ready(context))
        .await
        .map_err(broken)?;
    let response = channel.call(request).await.map_err(broken)?;

    let status = Status::from_header_map(response.headers());
    Err(status
        .unwrap_or_else(|| Status::unknown("no status"))
        .into())
}

/// A running attack. Dropping it stops it.
pub struct Attack {
    evidence: Evidence,
    outcomes: Arc<Mutex<Outcomes>>,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Attack {
    pub fn start(cluster: &SecureCluster, phase: &Phase) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.unwrap();
        let outcomes = Arc::<Mutex<Outcomes>>::default();
        let attacker = {
            let _context = runtime.enter();
            Attacker {
                client: cluster.client(ATTACKER),
                grpc_addresses: cluster.processes.addresses(),
                kafka_addresses: cluster.processes.kafka_addresses(),
                outcomes: Arc::clone(&outcomes),
            }
        };

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let load = phase.load;
        let thread = thread::spawn(move || {
            // All workers are in one task, for which tokio's budget per task is too small.
            let workers = tokio::task::unconstrained(load(&attacker));
            runtime.block_on(stopped.run_until_cancelled(workers));
        });

        Self {
            evidence: phase.evidence,
            outcomes,
            stop,
            thread: Some(thread),
        }
    }

    pub fn accepted(&self) -> usize {
        self.outcomes.lock().accepted
    }

    /// Whether the attacker has seen every refusal that its phase expects.
    pub fn has_reached_limit(&self) -> bool {
        let (Evidence::Refusals(refusals) | Evidence::RefusalsIfFast(refusals)) = self.evidence
        else {
            return false;
        };

        let failures = &self.outcomes.lock().failures;
        let was_seen = |refusal: &&str| failures.keys().any(|message| message.contains(refusal));
        refusals.iter().all(was_seen)
    }

    pub fn print_outcomes(&self) {
        let outcomes = self.outcomes.lock();
        println!("  attacker: {} accepted", outcomes.accepted);
        for (message, count) in &outcomes.failures {
            println!("  attacker: {count} times {}", message.trim());
        }
    }
}

impl Drop for Attack {
    fn drop(&mut self) {
        self.stop.cancel();
        let result = self.thread.take().unwrap().join();
        assert!(
            result.is_ok() || thread::panicking(),
            "the attacker panicked"
        );
    }
}

/// The inodes of the sockets on which the nodes are connected to the attacker. Asking the kernel also covers the connections
/// that the attacker does not read.
pub fn open_connections() -> BTreeSet<String> {
    const ESTABLISHED: &str = "01";
    let source = format!("{:08X}:", u32::from_ne_bytes(SOURCE.octets()));

    let mut inodes = BTreeSet::new();
    for line in fs::read_to_string("/proc/net/tcp").unwrap().lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // A connection that has not been accepted yet has the inode 0.
        if columns[2].starts_with(&source) && columns[3] == ESTABLISHED && columns[9] != "0" {
            inodes.insert(columns[9].to_owned());
        }
    }
    inodes
}
