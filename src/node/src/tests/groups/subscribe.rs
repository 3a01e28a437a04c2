//! Group members that use `Groups.Subscribe`, on three nodes in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_config::NodeSettings;
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_proto::v1::subscribe_response::Message as ServerMessage;
use quorate_types::{Endpoint, NodeId};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::tests::groups::{commit_of, committed, describe, groups, profile, short_timeouts};
use crate::tests::overload::fetch_bytes;
use crate::tests::{
    DEADLINE, create, create_of, eventually, finish, plan, produce, start_some, start_with, stop,
    url,
};

/// A client of `Subscribe`.
pub(crate) struct Subscribed {
    requests: mpsc::Sender<v1::SubscribeRequest>,
    pub(crate) replies: Streaming<v1::SubscribeResponse>,
    pub(crate) has: BTreeSet<i32>,
    /// The received values by partition and offset.
    pub(crate) records: BTreeMap<(i32, i64), String>,
    committed: Vec<v1::subscribe_response::Committed>,
    /// The number of `Joined` and of `Lost` messages.
    joined: usize,
    lost: usize,
    lost_topics: Vec<String>,
    /// The reason of each interruption, and the offset at which reading continued.
    pub(crate) interrupted: Vec<(String, Option<i64>)>,
}

impl Subscribed {
    pub(crate) async fn join(at: &Endpoint, join: v1::subscribe_request::Join) -> Self {
        let (requests, stream) = mpsc::channel(16);
        let mut client = groups(at).await.unwrap();
        if join.receive_limit_bytes > 0 {
            client = client.max_decoding_message_size(join.receive_limit_bytes as usize);
        }
        let message = Some(ClientMessage::Join(join));
        requests
            .send(v1::SubscribeRequest { message })
            .await
            .unwrap();
        let replies = client.subscribe(ReceiverStream::new(stream)).await.unwrap();
        Self {
            requests,
            replies: replies.into_inner(),
            has: BTreeSet::new(),
            records: BTreeMap::new(),
            committed: Vec::new(),
            joined: 0,
            lost: 0,
            lost_topics: Vec::new(),
            interrupted: Vec::new(),
        }
    }

    pub(crate) async fn send(&self, message: ClientMessage) {
        let request = v1::SubscribeRequest {
            message: Some(message),
        };
        self.requests.send(request).await.unwrap();
    }

    /// Handles the next message: returns the credit for records, and gives up revoked partitions.
    pub(crate) async fn next(&mut self, auto_commit: bool) -> Result<(), Status> {
        let reply = timeout(DEADLINE, self.replies.message()).await;
        let next = reply.expect("a message comes in time")?;
        let numbers = |topics: &[v1::TopicPartitions]| -> BTreeSet<i32> {
            topics
                .iter()
                .flat_map(|topic| topic.partitions.clone())
                .collect()
        };
        match next.expect("the call continues").message.unwrap() {
            ServerMessage::Joined(_) => self.joined += 1,
            ServerMessage::Assigned(assigned) => {
                let numbers = assigned.partitions.iter().map(|place| place.partition);
                self.has.extend(numbers);
            }
            ServerMessage::Revoked(revoked) => {
                let gone = numbers(&revoked.partitions);
                self.has.retain(|number| !gone.contains(number));
                if !auto_commit {
                    let partitions = revoked.partitions;
                    let release = v1::subscribe_request::Release { partitions };
                    self.send(ClientMessage::Release(release)).await;
                }
            }
            ServerMessage::Lost(lost) => {
                self.lost += 1;
                let topics = lost.partitions.iter().map(|topic| topic.topic.clone());
                self.lost_topics.extend(topics);
                let gone = numbers(&lost.partitions);
                self.has.retain(|number| !gone.contains(number));
            }
            ServerMessage::Records(records) => {
                let read = records.records.unwrap();
                assert!(
                    self.has.contains(&read.partition),
                    "{} is not ours",
                    read.partition
                );
                for record in read.records {
                    let value = record.value.unwrap_or_default();
                    let text = String::from_utf8_lossy(&value).into_owned();
                    let twice = self.records.insert((read.partition, record.offset), text);
                    assert_eq!(twice, None, "a record comes once");
                }
                let bytes = records.bytes;
                self.send(ClientMessage::Credit(v1::subscribe_request::Credit {
                    bytes,
                }))
                .await;
            }
            ServerMessage::Committed(committed) => self.committed.push(committed),
            ServerMessage::Interrupted(why) => self.interrupted.push((why.reason, why.next)),
        }
        Ok(())
    }
}

pub(crate) fn join(auto_commit: bool) -> v1::subscribe_request::Join {
    v1::subscribe_request::Join {
        group: "g".to_owned(),
        profile: Some(profile()),
        start: v1::Position::Earliest.into(),
        auto_commit,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_delivers_records_commits_and_shares_with_a_second_member() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at: Vec<&Endpoint> = plan.iter().map(|(_, client, _)| client).collect();
    eventually("a topic is created", || create(at[0])).await;
    for partition in 0..6 {
        for turn in 0..2 {
            let value = format!("{partition}/{turn}");
            eventually("a record is acknowledged", || {
                produce(at[0], partition, &value)
            })
            .await;
        }
    }
    let mut first = Subscribed::join(at[0], join(true)).await;
    while first.records.len() < 12 {
        first.next(true).await.unwrap();
    }
    // The second member uses auto-commit, at another node.
    let mut second = Subscribed::join(at[1], join(false)).await;
    while second.has.len() < 3 {
        tokio::select! {
            result = first.next(true) => result.unwrap(),
            result = second.next(false) => result.unwrap(),
        }
    }
    assert_eq!(first.has.len(), 3);
    assert_eq!(
        second.records.len(),
        0,
        "what the first was done with is committed"
    );
    let theirs: Vec<i32> = second.has.iter().copied().collect();
    for partition in &theirs {
        eventually("a record is acknowledged", || {
            produce(at[2], *partition, "third")
        })
        .await;
    }
    while second.records.len() < 3 {
        second.next(false).await.unwrap();
    }
    let offsets = theirs
        .iter()
        .map(|partition| commit_of(*partition, 3))
        .collect();
    let commit = v1::subscribe_request::Commit {
        request_id: 7,
        offsets,
        ..Default::default()
    };
    second.send(ClientMessage::Commit(commit)).await;
    while second.committed.is_empty() {
        second.next(false).await.unwrap();
    }
    let answer = v1::subscribe_response::Committed {
        request_id: 7,
        refused: vec![],
    };
    assert_eq!(second.committed, [answer]);
    let offsets = committed(at[0]).await.unwrap();
    let expected =
        (0..6).map(|partition| (partition, if theirs.contains(&partition) { 3 } else { 2 }));
    assert_eq!(offsets, expected.collect());
    // The second member's call ends, and the first gets all partitions back.
    drop(second);
    while first.has.len() < 6 {
        first.next(true).await.unwrap();
    }
    first
        .send(ClientMessage::Leave(v1::subscribe_request::Leaving {}))
        .await;
    assert!(
        timeout(DEADLINE, first.replies.message())
            .await
            .unwrap()
            .unwrap()
            .is_none()
    );
    let described = describe(at[2]).await.unwrap();
    assert_eq!(described.members, []);
    finish(running).await;
}

/// Handles messages until the condition holds.
async fn next_until(
    subscribed: &mut Subscribed,
    auto_commit: bool,
    mut enough: impl FnMut(&Subscribed) -> bool,
) {
    while !enough(subscribed) {
        subscribed.next(auto_commit).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_survives_its_coordinator_and_an_outage_longer_than_its_session() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let brief = |settings: &mut NodeSettings| {
        short_timeouts(settings);
        settings.shutdown_timeout = Duration::from_secs(1);
    };
    let mut running = start_with(&plan, root.path(), brief).await;
    let at: Vec<&Endpoint> = plan.iter().map(|(_, client, _)| client).collect();
    eventually("a topic is created", || create(at[0])).await;
    // A commit from outside creates the group, which then has a coordinator.
    let outside = || v1::CommitOffsetsRequest {
        group: "g".to_owned(),
        offsets: vec![commit_of(0, 0)],
        ..Default::default()
    };
    eventually("an offset is committed", async || {
        let answer = groups(at[0]).await?.commit_offsets(outside()).await;
        answer.map(|_| ()).map_err(|status| status.to_string())
    })
    .await;
    let described = describe(at[0]).await.unwrap();
    let coordinator = NodeId::new(described.group.unwrap().coordinator.unwrap());
    let place = plan.iter().position(|(id, ..)| *id == coordinator).unwrap();
    let here = at[(place + 1) % 3];
    let mut static_join = join(true);
    let profile = static_join.profile.as_mut().unwrap();
    profile.instance_id = Some("one".to_owned());
    profile.session_timeout_ms = 8_000;
    let mut first = Subscribed::join(here, static_join.clone()).await;
    next_until(&mut first, true, |member| member.has.len() == 6).await;
    stop(vec![running.remove(place)]).await;
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(here, partition, "first")
        })
        .await;
    }
    next_until(&mut first, true, |member| member.records.len() == 6).await;
    eventually("all is committed", async || {
        let offsets = committed(here).await?;
        let all = (0..6)
            .map(|partition| (partition, 1))
            .collect::<BTreeMap<_, _>>();
        (offsets == all).then_some(()).ok_or(format!("{offsets:?}"))
    })
    .await;
    assert_eq!((first.joined, first.lost), (1, 0), "it has not noticed");
    // The client comes back with its instance id, at the other node, before its session expires.
    drop(first);
    let there = at[(place + 2) % 3];
    let mut second = Subscribed::join(there, static_join).await;
    next_until(&mut second, true, |member| member.has.len() == 6).await;
    assert_eq!(second.records.len(), 0);
    // Without a quorum, no node can confirm that it is still a member.
    let other = running
        .iter()
        .position(|node| node.id != node_at(&plan, there))
        .unwrap();
    let gone = node_at(&plan, here);
    stop(vec![running.remove(other)]).await;
    next_until(&mut second, true, |member| member.lost > 0).await;
    assert_eq!(second.has.len(), 0);
    let again: Vec<_> = plan
        .iter()
        .filter(|(id, ..)| *id == gone)
        .cloned()
        .collect();
    running.extend(start_some(&plan, &again, root.path(), brief).await);
    next_until(&mut second, true, |member| member.has.len() == 6).await;
    assert_eq!(second.joined, 1, "it is still the same member");
    finish(running).await;
}

fn node_at(plan: &[(NodeId, Endpoint, Endpoint)], at: &Endpoint) -> NodeId {
    plan.iter().find(|(_, client, _)| client == at).unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_whose_client_stops_reading_is_ended_and_its_member_leaves() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let impatient = |settings: &mut NodeSettings| {
        short_timeouts(settings);
        settings.receive_timeout = Duration::from_secs(3);
    };
    let running = start_with(&plan, root.path(), impatient).await;
    let at = &plan[0].1;
    eventually("a topic is created", || crate::tests::create_of(at, 1, 1)).await;
    let large = "x".repeat(128 << 10);
    for _ in 0..40 {
        eventually("a record is acknowledged", || produce(at, 0, &large)).await;
    }
    let endpoint = Channel::from_shared(url(at)).unwrap();
    let channel = endpoint
        .initial_stream_window_size(64 << 10)
        .connect()
        .await
        .unwrap();
    let (requests, stream) = mpsc::channel(16);
    let greedy = v1::subscribe_request::Join {
        credit_bytes: 32 << 20,
        // One record per response.
        max_bytes: 64 << 10,
        ..join(false)
    };
    let message = Some(ClientMessage::Join(greedy));
    requests
        .send(v1::SubscribeRequest { message })
        .await
        .unwrap();
    let answer = GroupsClient::new(channel)
        .subscribe(ReceiverStream::new(stream))
        .await;
    let mut replies = answer.unwrap().into_inner();
    eventually("it is a member", async || {
        let members = describe(at).await?.members.len();
        (members == 1)
            .then_some(())
            .ok_or(format!("{members} members"))
    })
    .await;
    // The responses on the wire, in the queue, and the next one.
    eventually(
        "the memory of all unread responses is counted",
        async || {
            let used = fetch_bytes(&running[0]).used;
            (used > 3 * large.len())
                .then_some(())
                .ok_or(format!("{used} bytes"))
        },
    )
    .await;
    eventually("its member is gone", async || {
        let members = describe(at).await?.members.len();
        (members == 0)
            .then_some(())
            .ok_or(format!("{members} members"))
    })
    .await;
    eventually("unread responses use no memory", async || {
        let used = fetch_bytes(&running[0]).used;
        (used == 0).then_some(()).ok_or(format!("{used} bytes"))
    })
    .await;
    let ended = loop {
        match timeout(DEADLINE, replies.message()).await.unwrap() {
            Ok(message) => assert!(message.is_some(), "it says why it ends"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), tonic::Code::DeadlineExceeded, "{ended}");
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_offsets_are_committed_and_members_leave_when_their_node_stops() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let mut running = start_with(&plan, root.path(), |_| {}).await;
    let at: Vec<&Endpoint> = plan.iter().map(|(_, client, _)| client).collect();
    eventually("a topic is created", || create(at[0])).await;
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(at[0], partition, "before")
        })
        .await;
    }
    let latest = v1::subscribe_request::Join {
        start: v1::Position::Latest.into(),
        ..join(true)
    };
    let mut first = Subscribed::join(at[2], latest.clone()).await;
    next_until(&mut first, true, |member| member.has.len() == 6).await;
    let begun = async || {
        let offsets = committed(at[0]).await?;
        let all = (0..6)
            .map(|partition| (partition, 1))
            .collect::<BTreeMap<_, _>>();
        (offsets == all).then_some(()).ok_or(format!("{offsets:?}"))
    };
    eventually("the places are committed", begun).await;
    // Sessions last longer than this test waits, so the members must have left by themselves.
    stop(vec![running.pop().unwrap()]).await;
    let ended = loop {
        if let Err(status) = first.next(true).await {
            break status;
        }
    };
    assert_eq!(ended.code(), tonic::Code::Unavailable, "{ended}");
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(at[0], partition, "between")
        })
        .await;
    }
    let mut second = Subscribed::join(at[1], latest).await;
    next_until(&mut second, true, |member| member.records.len() == 6).await;
    let values: BTreeSet<&str> = second.records.values().map(String::as_str).collect();
    assert_eq!(values, ["between"].into());
    finish(running).await;
}

/// The partition and the reason of each refusal.
fn refusals(committed: &v1::subscribe_response::Committed) -> Vec<(i32, &str)> {
    let each = committed.refused.iter();
    each.map(|refusal| (refusal.partition, refusal.reason.as_str()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_sent_in_this_call_can_be_committed_and_none_of_a_deleted_topic() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    let first = eventually("a topic is created", || create_of(at, 1, 1)).await;
    for value in ["a", "b", "c"] {
        eventually("a record is acknowledged", || produce(at, 0, value)).await;
    }
    let mut member = Subscribed::join(at, join(false)).await;
    while member.records.len() < 3 {
        member.next(false).await.unwrap();
    }
    let commit = |request_id, offset| {
        let offsets = vec![commit_of(0, offset)];
        ClientMessage::Commit(v1::subscribe_request::Commit {
            request_id,
            offsets,
            ..Default::default()
        })
    };
    member.send(commit(1, 4)).await;
    member.send(commit(2, 3)).await;
    while member.committed.len() < 2 {
        member.next(false).await.unwrap();
    }
    member.committed.sort_by_key(|answer| answer.request_id);
    assert_eq!(refusals(&member.committed[0]), [(0, "OFFSET_OUT_OF_RANGE")]);
    assert_eq!(refusals(&member.committed[1]), []);
    assert_eq!(committed(at).await.unwrap(), [(0, 3)].into());

    // A new topic with the same name: offsets of the old one mean nothing in it.
    let mut admin = AdminClient::connect(url(at)).await.unwrap();
    let delete = v1::DeleteTopicRequest {
        name: "t".to_owned(),
    };
    admin.delete_topic(delete).await.unwrap();
    let second = eventually("a topic is recreated", || create_of(at, 1, 1)).await;
    assert_ne!(first.topic_id, second.topic_id);
    while member.lost == 0 || member.has.is_empty() {
        member.next(false).await.unwrap();
    }
    assert_eq!(member.lost_topics, ["t"], "by its name, though it is gone");
    member.send(commit(3, 3)).await;
    while member.committed.len() < 3 {
        member.next(false).await.unwrap();
    }
    assert_eq!(refusals(&member.committed[2]), [(0, "OFFSET_OUT_OF_RANGE")]);
    assert_eq!(committed(at).await.unwrap(), BTreeMap::new());
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_sent_before_a_member_leaves_are_answered() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 1, 1)).await;
    for turn in 1..=5 {
        eventually("a record is acknowledged", || produce(at, 0, "a")).await;
        let mut member = Subscribed::join(at, join(false)).await;
        while member.records.is_empty() {
            member.next(false).await.unwrap();
        }
        let offsets = vec![commit_of(0, turn)];
        member
            .send(ClientMessage::Commit(v1::subscribe_request::Commit {
                request_id: 1,
                offsets,
                ..Default::default()
            }))
            .await;
        member
            .send(ClientMessage::Leave(v1::subscribe_request::Leaving {}))
            .await;
        while member.committed.is_empty() {
            member.next(false).await.unwrap();
        }
        assert_eq!(committed(at).await.unwrap(), [(0, turn)].into());
        let ended = timeout(DEADLINE, member.replies.message()).await.unwrap();
        assert_eq!(ended.unwrap(), None);
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_committed_offset_outside_the_log_interrupts_only_its_partition() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 2, 1)).await;
    for partition in [0, 1] {
        eventually("a record is acknowledged", || produce(at, partition, "a")).await;
    }
    // Committed from outside the group, beyond the end of the log.
    let request = v1::CommitOffsetsRequest {
        group: "g".to_owned(),
        offsets: vec![commit_of(0, 1_000)],
        ..Default::default()
    };
    let mut client = groups(at).await.unwrap();
    client.commit_offsets(request).await.unwrap();
    let mut member = Subscribed::join(at, join(true)).await;
    while member.records.len() < 2 {
        member.next(true).await.unwrap();
    }
    let expected = ("OFFSET_OUT_OF_RANGE".to_owned(), Some(0));
    assert_eq!(member.interrupted, [expected]);
    // In the end, the offset from which it continued is committed.
    let done = async || match committed(at).await? {
        offsets if offsets == [(0, 1), (1, 1)].into() => Ok(()),
        offsets => Err(format!("{offsets:?}")),
    };
    eventually("both are committed", done).await;
    finish(running).await;
}
