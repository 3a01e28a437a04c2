//! A leader that the other nodes cannot reach is replaced without noticing. It still answers its clients, and
//! its answers must not harm them (R18).
//!
//! Three nodes in one process, each behind a proxy that can cut it off from the others' calls. Its own calls
//! still arrive.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::{FindCoordinatorRequest, JoinGroupResponse};
use quorate_metadata::Command;
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{Endpoint, ErrorCode, GroupId, NodeId, PartitionId, TopicId, TopicPartition};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use crate::tests::groups::subscribe::{Subscribed, join};
use crate::tests::groups::{code, commit_of, committed, groups, profile, short_timeouts};
use crate::tests::kafka::groups;
use crate::tests::kafka::{KafkaClient, text};
use crate::tests::producers::{init, write};
use crate::tests::{
    DEADLINE, Running, create_of, eventually, finish, plan, produce, reserve_port, start_with, url,
};

/// How long the test watches a member that must get no message.
const QUIET: Duration = Duration::from_secs(1);

/// A proxy before a node.
struct Gate {
    open: watch::Sender<bool>,
    _accepts: JoinSet<()>,
}

impl Gate {
    async fn new(at: &Endpoint, node: Endpoint) -> Self {
        let bound = TcpListener::bind((at.host.as_str(), at.port)).await;
        let listener = bound.unwrap();
        let open = watch::Sender::new(true);
        let mut accepts = JoinSet::new();
        let sender = open.clone();
        accepts.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (mut from, _) = listener.accept().await.unwrap();
                let (mut is_open, target) = (sender.subscribe(), node.clone());
                connections.spawn(async move {
                    let pass = async {
                        let mut to = TcpStream::connect(target.to_string()).await?;
                        from.set_nodelay(true)?;
                        to.set_nodelay(true)?;
                        let _ended = copy_bidirectional(&mut from, &mut to).await;
                        std::io::Result::Ok(())
                    };
                    tokio::select! {
                        biased;
                        _cut = is_open.wait_for(|open| !open) => {}
                        _ended = pass => {}
                    }
                });
            }
        });
        Self {
            open,
            _accepts: accepts,
        }
    }

    /// Cuts the node off. Returns when nothing more passes: one late message can carry the entry
    /// that the node must not know.
    async fn close(&self) {
        self.open.send_replace(false);
        self.open.closed().await;
    }
}

/// A cluster whose partition has ten records: the former leader has the first five.
struct ReplacedLeader {
    running: Vec<Running>,
    gate: Gate,
    /// The client addresses of the former leader and of another node.
    former: Endpoint,
    other: Endpoint,
    partition: i32,
    topic_id: TopicId,
    _others: Vec<Gate>,
    _root: tempfile::TempDir,
}

impl ReplacedLeader {
    /// Calls `prepare` with the leader's address and its partition before it cuts the leader off.
    async fn new(prepare: impl AsyncFnOnce(&Endpoint, i32)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let plan = plan(3);
        let (mut gates, mut hidden) = (Vec::new(), BTreeMap::new());
        for (id, _, internal) in &plan {
            let (held, at) = reserve_port(&internal.host);
            drop(held);
            gates.push(Gate::new(internal, at.clone()).await);
            hidden.insert(*id, at);
        }
        let running = start_with(&plan, root.path(), |settings| {
            short_timeouts(settings);
            settings.internal_listen = hidden[&settings.node_id].to_string();
            // The test itself fences the leader. The long session keeps the leader from noticing.
            settings.broker_session_timeout = Duration::from_secs(60);
        })
        .await;
        let topic = eventually("a topic is created", || create_of(&plan[0].1, 3, 3)).await;
        let topic_id = TopicId::from_slice(&topic.topic_id).unwrap();
        let mut leadership = running[0].quorum.leadership();
        let elected = leadership.wait_for(|now| now.leader.is_some()).await;
        let controller = elected.unwrap().leader;
        let image = running[0].quorum.image();
        let group = GroupId::new("g").unwrap();
        let coordinator = image.coordinator(&group).coordinator;
        let found = plan.iter().position(|(id, ..)| {
            let node = Some(*id);
            node != controller && node != coordinator
        });
        let place = found.unwrap();
        let (node, former, _) = plan[place].clone();
        let partitions = topic.partitions.iter();
        let mut led = partitions.filter(|partition| partition.leader == Some(node.get()));
        let partition = led.next().unwrap().partition;
        for number in 0..3 {
            eventually("a leader takes a record", || produce(&former, number, "a")).await;
        }
        for _ in 1..5 {
            produce(&former, partition, "a").await.unwrap();
        }
        prepare(&former, partition).await;

        let gate = gates.remove(place);
        gate.close().await;
        let next = (place + 1) % 3;
        let quorum = &running[next].quorum;
        let fence = Command::FenceBroker {
            node,
            epoch: image.broker(node).unwrap().epoch,
            cause: "the test".to_owned(),
        };
        quorum.propose(vec![fence], DEADLINE).await.unwrap();
        let other = plan[next].1.clone();
        let replaced = Self {
            running,
            gate,
            former,
            other,
            partition,
            topic_id,
            _others: gates,
            _root: root,
        };
        let led_by = |node: &Running| {
            let at = TopicPartition::new(topic_id, PartitionId::from_signed(partition).unwrap());
            node.quorum.image().partition(&at).unwrap().leader
        };
        eventually("another node leads", async || {
            let leader = led_by(&replaced.running[(place + 1) % 3]);
            let other = leader.filter(|id| *id != node);
            other.map(drop).ok_or(format!("{leader:?}"))
        })
        .await;
        for _ in 5..10 {
            let produced = || produce(&replaced.other, partition, "b");
            eventually("the new leader takes a record", produced).await;
        }
        assert_eq!(
            led_by(&replaced.running[place]),
            Some(node),
            "it knows that it was replaced"
        );
        replaced
    }

    async fn fetch(&self, offset: i64, last_epoch: Option<i32>) -> Result<i64, Status> {
        let mut client = ConsumerClient::connect(url(&self.former)).await.unwrap();
        let request = v1::FetchRequest {
            topic: "t".into(),
            partition: self.partition,
            offset,
            last_fetched_epoch: last_epoch,
            ..Default::default()
        };
        let fetched = client.fetch(request).await?.into_inner();
        assert_eq!(fetched.diverging, None);
        Ok(fetched.high_watermark)
    }

    async fn list(&self, position: Position) -> Result<Option<i64>, Status> {
        let mut client = ConsumerClient::connect(url(&self.former)).await.unwrap();
        let request = v1::ListOffsetsRequest {
            topic: "t".into(),
            partition: self.partition,
            position: Some(position),
            ..Default::default()
        };
        Ok(client.list_offsets(request).await?.into_inner().offset)
    }
}

#[track_caller]
fn is_retried<T: std::fmt::Debug>(answer: Result<T, Status>) {
    let code = code(&answer.unwrap_err());
    assert!(code.is_retriable(), "{code}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_leader_gives_readers_no_final_error() {
    let replaced = ReplacedLeader::new(async |_, _| {}).await;
    is_retried(replaced.fetch(10, None).await);
    // An offset after a record that only the new leader has.
    is_retried(replaced.fetch(10, Some(100)).await);
    is_retried(replaced.list(Position::Latest(Latest {})).await);
    is_retried(replaced.list(Position::Earliest(Earliest {})).await);
    is_retried(replaced.list(Position::TimestampMs(0)).await);
    assert_eq!(replaced.fetch(2, None).await.unwrap(), 5, "it still reads");

    replaced.gate.open.send_replace(true);
    eventually("the reader continues", async || {
        let end = replaced.fetch(10, None).await;
        end.map_err(|status| status.to_string())
    })
    .await;
    let latest = replaced.list(Position::Latest(Latest {})).await;
    assert_eq!(latest.unwrap(), Some(10));
    let beyond = replaced.fetch(11, None).await.unwrap_err();
    assert_eq!(code(&beyond), ErrorCode::OffsetOutOfRange);
    finish(replaced.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_leader_gives_producers_no_final_error() {
    let mut who = (0, 0);
    let replaced = ReplacedLeader::new(async |at, partition| {
        who = init(at, None).await.unwrap();
        write(at, partition, who, 0).await.unwrap();
    })
    .await;
    let partition = replaced.partition;
    let (former, other) = (&replaced.former, &replaced.other);
    write(other, partition, who, 1).await.unwrap();
    let reason = write(former, partition, who, 2).await.unwrap_err();
    let refused = ErrorCode::from_name(&reason).unwrap();
    assert!(refused.is_retriable(), "{refused}");
    replaced.gate.open.send_replace(true);
    let produced = || write(former, partition, who, 2);
    eventually("the producer continues", produced).await;
    let gap = write(former, partition, who, 9).await;
    assert_eq!(gap, Err("OUT_OF_ORDER_SEQUENCE_NUMBER".to_owned()));
    finish(replaced.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_member_at_a_replaced_leader_keeps_its_position() {
    let replaced = ReplacedLeader::new(async |_, _| {}).await;
    let (partition, other) = (replaced.partition, &replaced.other);
    let commit = v1::CommitOffsetsRequest {
        group: "g".to_owned(),
        offsets: vec![commit_of(partition, 10)],
        ..Default::default()
    };
    let mut client = groups(other).await.unwrap();
    client.commit_offsets(commit).await.unwrap();
    let latest = v1::subscribe_request::Join {
        start: v1::Position::Latest.into(),
        ..join(true)
    };
    let mut member = Subscribed::join(&replaced.former, latest).await;
    let watched = async {
        loop {
            member.next(true).await.unwrap();
        }
    };
    let _quiet: Result<(), _> = timeout(QUIET, watched).await;
    assert_eq!(member.interrupted, []);
    assert_eq!(committed(other).await.unwrap()[&partition], 10);

    replaced.gate.open.send_replace(true);
    let next = || produce(other, partition, "c");
    eventually("a record is acknowledged", next).await;
    while !member.records.contains_key(&(partition, 10)) {
        member.next(true).await.unwrap();
    }
    assert_eq!((member.interrupted.len(), member.records.len()), (0, 1));
    finish(replaced.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_old_image_does_not_deny_groups_and_topics_created_since() {
    let replaced = ReplacedLeader::new(async |_, _| {}).await;
    // A group that the cut-off node coordinated.
    let coordinator = replaced.running.iter().find(|node| {
        let image = node.quorum.image();
        let broker = image.broker(node.id).unwrap();
        broker.client == replaced.former
    });
    let (id, image): (NodeId, _) = coordinator
        .map(|node| (node.id, node.quorum.image()))
        .unwrap();
    let mut names = (0..).map(|number| format!("g{number}"));
    let group = names.find(|name| {
        let group = GroupId::new(name).unwrap();
        image.coordinator(&group).coordinator == Some(id)
    });
    let mut heartbeat = v1::HeartbeatRequest {
        group: group.unwrap(),
        member_id: "m".to_owned(),
        profile: Some(profile()),
        ..Default::default()
    };
    let mut client = groups(&replaced.other).await.unwrap();
    let joined = eventually("a member joins", async || {
        let joined = client.heartbeat(heartbeat.clone()).await;
        joined.map_err(|status| status.to_string())
    })
    .await;
    heartbeat.member_epoch = joined.into_inner().member_epoch;
    let mut client = groups(&replaced.former).await.unwrap();
    is_retried(client.heartbeat(heartbeat.clone()).await);

    let create = v1::CreateTopicRequest {
        name: "new".to_owned(),
        ..Default::default()
    };
    let admin = v1::admin_client::AdminClient::connect(url(&replaced.other));
    let created = admin.await.unwrap().create_topic(create).await;
    let id = created.unwrap().into_inner().topic.unwrap().topic_id;
    assert_ne!(id, replaced.topic_id.as_bytes().to_vec());
    let mut client = ConsumerClient::connect(url(&replaced.former))
        .await
        .unwrap();
    let fetch = v1::FetchRequest {
        topic: "new".into(),
        topic_id: Some(id),
        ..Default::default()
    };
    let refused = client.fetch(fetch.clone()).await.unwrap_err();
    assert_eq!(code(&refused), ErrorCode::LeaderNotAvailable);

    replaced.gate.open.send_replace(true);
    eventually("the new topic is read", async || {
        let fetched = client.fetch(fetch.clone()).await;
        fetched.map_err(|status| status.to_string())
    })
    .await;
    finish(replaced.running).await;
}

/// Joins group `g` as the static member `one`, at the coordinator that the node `via` names.
async fn join_as_static_member(via: &Endpoint) -> JoinGroupResponse {
    eventually("the static member has joined", async || {
        let find = FindCoordinatorRequest::default().with_key(text("g"));
        let coordinator = KafkaClient::connect(via).await.call(3, &find).await;
        let coordinator = Endpoint {
            host: coordinator.host.to_string(),
            port: u16::try_from(coordinator.port).map_err(|error| error.to_string())?,
        };

        let join = groups::join(bytes::Bytes::new());
        let join = join.with_group_instance_id(Some(text("one")));
        let joined = KafkaClient::connect(&coordinator)
            .await
            .call(9, &join)
            .await;
        match joined.error_code {
            0 => Ok(joined),
            code => Err(format!("error {code}")),
        }
    })
    .await
}

/// `FENCED_INSTANCE_ID` ends a consumer, so it must not rest on an image that still shows the consumer's predecessor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_old_image_does_not_fence_a_static_member() {
    let replaced = ReplacedLeader::new(async |former, _| {
        join_as_static_member(former).await;
        // Returns when the node's image shows the member.
        let fetch = kafka_protocol::messages::OffsetFetchRequest::default();
        let fetch = fetch.with_group_id(text("g").into());
        KafkaClient::connect(former).await.call(5, &fetch).await;
    })
    .await;
    let successor = join_as_static_member(&replaced.other).await;

    let commit = groups::commit("g", 1)
        .with_generation_id_or_member_epoch(successor.generation_id)
        .with_member_id(successor.member_id)
        .with_group_instance_id(Some(text("one")));
    let mut client = KafkaClient::connect(&replaced.former).await;
    let response = client.call(8, &commit).await;
    let code = response.topics[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::CoordinatorNotAvailable.number());

    replaced.gate.open.send_replace(true);
    finish(replaced.running).await;
}
