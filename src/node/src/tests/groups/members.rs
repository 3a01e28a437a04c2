//! Group members whose clients hang, commit by themselves, go during an outage, wait for topics that do not
//! exist yet, or read records above their gRPC message limit.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::subscribe_request::{Credit, Message as ClientMessage};
use quorate_proto::v1::subscribe_response::Message as ServerMessage;
use quorate_record::{Batch, BatchBuilder, Compression};
use quorate_types::{Endpoint, ErrorCode, Timestamp};
use tokio::time::{interval, sleep, timeout};

use crate::tests::groups::subscribe::{Subscribed, join};
use crate::tests::groups::{code, commit_of, committed, describe, groups, profile, short_timeouts};
use crate::tests::{
    DEADLINE, create_of, eventually, finish, plan, produce, start_some, start_with, stop, url,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_client_keeps_its_partitions_until_the_rebalance_timeout() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 6, 1)).await;
    // Partition 5 is the first that a member must give up.
    eventually("a record is acknowledged", || produce(at, 5, "in hand")).await;
    let check = async |auto_commit| {
        let mut hangs = join(auto_commit);
        hangs.group = format!("auto commit: {auto_commit}");
        hangs.profile = Some(v1::MemberProfile {
            rebalance_timeout_ms: 6_000,
            ..profile()
        });
        let others = v1::subscribe_request::Join {
            group: hangs.group.clone(),
            ..join(true)
        };
        let mut first = Subscribed::join(at, hangs).await;
        loop {
            let reply = timeout(DEADLINE, first.replies.message()).await.unwrap();
            if let Some(ServerMessage::Records(_)) = reply.unwrap().unwrap().message {
                break;
            }
        }
        let mut second = Subscribed::join(at, others).await;
        while second.has.len() < 3 {
            second.next(true).await.unwrap();
        }
        assert!(!second.has.contains(&5), "{:?}", second.has);
        while second.has.len() < 6 {
            second.next(true).await.unwrap();
        }
        let ended = loop {
            if let Err(status) = timeout(DEADLINE, first.replies.message()).await.unwrap() {
                break status;
            }
        };
        assert_eq!(ended.code(), tonic::Code::DeadlineExceeded, "{ended}");
        while second.records.is_empty() {
            second.next(true).await.unwrap();
        }
    };
    tokio::join!(check(true), check(false));
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_messages_keeps_its_partitions_longer() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 6, 1)).await;
    eventually("a record is acknowledged", || produce(at, 5, "in hand")).await;
    let mut first = Subscribed::join(at, join(false)).await;
    loop {
        let reply = timeout(DEADLINE, first.replies.message()).await.unwrap();
        if let Some(ServerMessage::Records(_)) = reply.unwrap().unwrap().message {
            break;
        }
    }
    let mut second = Subscribed::join(at, join(true)).await;
    let task = tokio::spawn(async move {
        let mut tick = interval(Duration::from_millis(200));
        loop {
            tick.tick().await;
            first.send(ClientMessage::Credit(Credit { bytes: 0 })).await;
        }
    });
    // Three times as long as a silent client would keep it.
    let joined = async {
        loop {
            second.next(true).await.unwrap();
        }
    };
    let _ended = timeout(Duration::from_secs(3), joined).await;
    assert!(!second.has.contains(&5), "{:?}", second.has);
    task.abort();
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_client_goes_during_an_outage_leaves_after_it() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(2);
    let mut running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    let mut lasting = join(true);
    // Longer than this test waits.
    lasting.profile.as_mut().unwrap().session_timeout_ms = 600_000;
    let mut member = Subscribed::join(at, lasting).await;
    member.next(true).await.unwrap();
    stop(vec![running.pop().unwrap()]).await;
    drop(member);
    // The call gives up waiting for the answer.
    sleep(Duration::from_secs(6)).await;
    running.extend(start_some(&plan, &plan[1..], root.path(), short_timeouts).await);
    eventually("the member has left", async || {
        let members = describe(at).await?.members;
        (members.is_empty())
            .then_some(())
            .ok_or(format!("{members:?}"))
    })
    .await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_waited_for_a_topic_reads_it_from_the_start() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    let latest = v1::subscribe_request::Join {
        start: v1::Position::Latest.into(),
        ..join(true)
    };
    let mut member = Subscribed::join(at, latest).await;
    member.next(true).await.unwrap();
    let topic = eventually("a topic is created", || create_of(at, 1, 1)).await;
    eventually("a record is acknowledged", || produce(at, 0, "first")).await;
    while member.records.is_empty() {
        member.next(true).await.unwrap();
    }
    let new_topics = async |group: &str| {
        let request = v1::FetchOffsetsRequest {
            group: group.to_owned(),
            partitions: vec![v1::TopicPartitions {
                topic: "t".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let answer = groups(at).await.unwrap().fetch_offsets(request).await;
        answer.unwrap().into_inner().new_topic_ids
    };
    assert_eq!(new_topics("g").await, [topic.topic_id]);
    let options = v1::subscribe_request::Join {
        group: "late".to_owned(),
        ..join(true)
    };
    let mut late = Subscribed::join(at, options).await;
    late.next(true).await.unwrap();
    assert!(new_topics("late").await.is_empty());
    finish(running).await;
}

/// Bytes of a record above gRPC's default message limit.
const LARGE: usize = 5 << 20;

/// Writes a large record, which compresses well, and a small one.
async fn produce_large(at: &Endpoint) -> Result<(), String> {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    let value = vec![0; LARGE];
    builder.push(Timestamp::now(), None, Some(&value), &[]);
    builder.push(Timestamp::now(), None, Some(b"after"), &[]);
    produce_batch(at, &builder.build()).await
}

async fn produce_batch(at: &Endpoint, batch: &Batch) -> Result<(), String> {
    let request = v1::ProduceRequest {
        topic: "t".to_owned(),
        partition: Some(0),
        payload: Some(v1::produce_request::Payload::Batch(batch.bytes().clone())),
        ..Default::default()
    };
    let connected = ProducerClient::connect(url(at)).await;
    let mut producer = connected.map_err(|error| error.to_string())?;
    let produced = producer.produce(request).await;
    produced.map(drop).map_err(|status| status.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_above_the_clients_limit_is_reported_and_read_once_the_limit_allows() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 1, 1)).await;
    eventually("a record is acknowledged", || produce(at, 0, "before")).await;
    eventually("a large record is acknowledged", || produce_large(at)).await;
    let mut usual = Subscribed::join(at, join(true)).await;
    while usual.interrupted.is_empty() {
        usual.next(true).await.unwrap();
    }
    assert_eq!(usual.records.len(), 1, "what is before it");
    let too_large = ("MESSAGE_TOO_LARGE".to_owned(), None);
    assert_eq!(usual.interrupted, [too_large]);
    drop(usual);
    let takes_more = v1::subscribe_request::Join {
        receive_limit_bytes: 8 << 20,
        ..join(true)
    };
    let mut member = Subscribed::join(at, takes_more).await;
    // The first client may have gone before its credit arrived. Then this one gets its record again.
    while !member.records.contains_key(&(0, 2)) {
        member.next(true).await.unwrap();
    }
    assert_eq!(member.records[&(0, 1)].len(), LARGE);
    assert_eq!(member.records[&(0, 2)], "after");

    for batches in [false, true] {
        let mut request = v1::ConsumeRequest {
            topic: "t".to_owned(),
            start: Some(v1::consume_request::Start::Position(
                v1::Position::Earliest.into(),
            )),
            until_end: true,
            batches,
            ..Default::default()
        };
        let read = async |request: v1::ConsumeRequest| {
            let connected = ConsumerClient::connect(url(at)).await.unwrap();
            let mut consumer = connected.max_decoding_message_size(8 << 20);
            let mut replies = consumer.consume(request).await.unwrap().into_inner();
            loop {
                match timeout(DEADLINE, replies.message()).await.unwrap() {
                    Ok(Some(_)) => {}
                    Ok(None) => return None,
                    Err(status) => return Some(code(&status)),
                }
            }
        };
        // As a whole batch it is small: the client decompresses it.
        let named = (!batches).then_some(ErrorCode::MessageTooLarge);
        assert_eq!(read(request.clone()).await, named);
        request.receive_limit_bytes = 8 << 20;
        assert_eq!(read(request).await, None);
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_batch_of_small_records_comes_in_responses_within_the_clients_limit() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 1, 1)).await;
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..100 {
        builder.push(Timestamp::now(), None, Some(&[0; 1_000]), &[]);
    }
    let batch = builder.build();
    eventually("a batch is acknowledged", || produce_batch(at, &batch)).await;
    let limit = 16 << 10;
    let small = v1::subscribe_request::Join {
        receive_limit_bytes: limit,
        ..join(true)
    };
    // The client accepts no larger message.
    let mut member = Subscribed::join(at, small).await;
    while member.records.len() < 100 {
        member.next(true).await.unwrap();
    }
    assert_eq!(member.interrupted, []);
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_commit_does_not_undo_what_the_client_has_committed() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let running = start_with(&plan, root.path(), short_timeouts).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create_of(at, 1, 1)).await;
    for value in ["first", "second"] {
        eventually("a record is acknowledged", || produce(at, 0, value)).await;
    }
    let mut member = Subscribed::join(at, join(true)).await;
    let mut owed = 0;
    loop {
        let reply = timeout(DEADLINE, member.replies.message()).await.unwrap();
        match reply.unwrap().unwrap().message.unwrap() {
            ServerMessage::Records(records) => {
                owed += records.bytes;
                let read = records.records.unwrap();
                if read.next_offset == 2 {
                    let offsets = vec![commit_of(0, 1)];
                    let request_id = 1;
                    let commit = v1::subscribe_request::Commit {
                        request_id,
                        offsets,
                        ..Default::default()
                    };
                    member.send(ClientMessage::Commit(commit)).await;
                }
            }
            ServerMessage::Committed(answer) => {
                assert_eq!(answer.refused, []);
                break;
            }
            _ => {}
        }
    }
    // The member commits its progress every second.
    sleep(Duration::from_millis(2_500)).await;
    assert_eq!(committed(at).await.unwrap(), BTreeMap::from([(0, 1)]));
    let credit = Credit { bytes: owed };
    member.send(ClientMessage::Credit(credit)).await;
    eventually("both records are committed", async || {
        let offsets = committed(at).await?;
        let both = offsets == BTreeMap::from([(0, 2)]);
        both.then_some(()).ok_or(format!("{offsets:?}"))
    })
    .await;
    finish(running).await;
}
