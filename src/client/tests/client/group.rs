//! A group member, and the calls about groups, against a fake coordinator.

mod admin;
mod commits;
mod membership;
mod poll_timeout;
mod start_offsets;
mod worker;

use std::time::Duration;

use quorate_client::{ConsumerRecords, GroupConsumer, GroupEvent, GroupOptions, StartPosition};
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;

use crate::fake::groups::{Call, FakeGroup, GroupState};
use crate::fake::log::FakeLog;
use crate::fake::{DEADLINE, FakeCluster, LEADER, client_of};

const PARTITIONS: usize = 3;
/// Longer than a test may take: it fails if a heartbeat waits for this.
const LONG: Duration = Duration::from_secs(60);

struct Cluster {
    log: FakeLog,
    group: FakeGroup,
    ports: Vec<u16>,
}

/// Starts nodes; the first one leads all partitions and coordinates the group.
async fn cluster(nodes: usize, interval: Duration, session: Duration) -> Cluster {
    let (log, group) = (FakeLog::new(), FakeGroup::new(interval, session));
    let mut ports = Vec::new();
    for _ in 0..nodes {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        ports.push(port);
        let metadata = FakeCluster::new(LEADER, ports[0], PARTITIONS);
        let server = tonic::transport::Server::builder()
            .add_service(metadata.service())
            .add_service(log.service())
            .add_service(group.service(port))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
    }
    group.change(|state| state.coordinator = ports[0]);
    Cluster { log, group, ports }
}

impl Cluster {
    fn options(&self) -> GroupOptions {
        GroupOptions {
            start: StartPosition::Earliest,
            auto_commit: None,
            ..GroupOptions::new("g", ["t"])
        }
    }

    fn join(&self, options: GroupOptions) -> GroupConsumer {
        client_of(self.ports[0]).group(options).unwrap()
    }

    /// Ends the member's session, and waits until it has joined again. Meanwhile, another member
    /// has owned partition 0 and committed this offset.
    async fn interrupt_session(&self, committed: i64) {
        self.group.change(|state| {
            state.member = None;
            state.offsets.insert(0, (committed, 0));
        });
        let is_member = |state: &GroupState| state.member.is_some();
        let what = "the member to join again";
        self.group.wait_until(what, is_member).await;
    }
}

async fn next(consumer: &mut GroupConsumer) -> GroupEvent {
    let polled = timeout(DEADLINE, consumer.poll()).await;
    polled.expect("something happens").unwrap()
}

async fn records(consumer: &mut GroupConsumer) -> ConsumerRecords {
    loop {
        match next(consumer).await {
            GroupEvent::Records(read) if read.records.is_empty() => {}
            GroupEvent::Records(read) => return read,
            other => panic!("{other:?}"),
        }
    }
}

/// The partitions and offsets of the next assignment.
async fn assigned(consumer: &mut GroupConsumer) -> Vec<(u32, u64)> {
    match next(consumer).await {
        GroupEvent::Assigned(assigned) => {
            let each = assigned.iter();
            each.map(|start| (start.partition.get(), start.offset.get()))
                .collect()
        }
        other => panic!("{other:?}"),
    }
}

fn is_heartbeat_without(call: &Call, partition: i32) -> bool {
    match call {
        Call::Heartbeat { epoch, owned, .. } => *epoch > 0 && !owned.contains(&partition),
        _ => false,
    }
}
