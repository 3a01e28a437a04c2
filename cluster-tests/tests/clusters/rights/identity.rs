//! What one principal cannot do with the producer ids, the names and the cookies of another (SEC-16, SEC-26, SEC-38).

use std::time::Duration;

use cluster_tests::{DevCluster, eventually};
use quorate_auth::Operation::{Describe, Read, Write};
use quorate_auth::ResourceType::{Cluster, Group, Topic, TransactionalId};
use quorate_client::{Channel, Detail};
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::transactions_client::TransactionsClient;
use tonic::Code;

use super::{Actor, PASSWORD, client_of, start};
use crate::console::answer_to_form;

async fn connect(cluster: &DevCluster, actor: &Actor) -> Channel {
    let client = client_of(cluster, actor);
    let connected = client.connect(&cluster.addresses[0], Duration::from_secs(30));
    connected.await.unwrap()
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producer_ids_names_and_cookies_stay_with_their_principal() {
    let bob = vec![
        (Topic, Write),
        (Topic, Read),
        (Group, Read),
        (TransactionalId, Write),
    ];
    let eve = vec![(Topic, Write)];
    let observer = vec![(Group, Describe), (Cluster, Describe)];
    let (cluster, actors) = start(3, vec![bob, eve, observer]).await;
    let [stranger, _guest, bob, eve, observer] = &actors[..] else {
        unreachable!("there are three sets of rights");
    };

    only_its_owner_uses_a_producer_id(&cluster, bob, eve).await;
    a_producer_id_does_not_reveal_its_transactional_id(&cluster, bob, stranger).await;
    a_group_does_not_reveal_its_topics(&cluster, bob, observer).await;
    hidden_quotas_are_marked_as_hidden(&cluster, observer).await;
    a_logout_ends_the_cookie_on_all_nodes(&cluster, observer).await;
}

async fn hidden_quotas_are_marked_as_hidden(cluster: &DevCluster, observer: &Actor) {
    let security = client_of(cluster, observer)
        .describe_security(Detail::Summary)
        .await;
    assert!(security.unwrap().quotas_hidden);
}

async fn only_its_owner_uses_a_producer_id(cluster: &DevCluster, bob: &Actor, eve: &Actor) {
    let owner = ProducerClient::new(connect(cluster, bob).await);
    let mut other = ProducerClient::new(connect(cluster, eve).await);
    let assigned = owner
        .clone()
        .init_producer(v1::InitProducerRequest::default())
        .await;
    let producer_id = Some(assigned.unwrap().into_inner().producer_id);

    let bump = v1::InitProducerRequest {
        producer_id,
        producer_epoch: Some(0),
        ..Default::default()
    };
    let write = |epoch| v1::ProduceRequest {
        topic: bob.topic.clone(),
        partition: Some(0),
        payload: Some(v1::produce_request::Payload::Records(v1::RecordList {
            records: vec![v1::Record::default()],
        })),
        producer_id,
        producer_epoch: Some(epoch),
        base_sequence: Some(0),
        ..Default::default()
    };

    let refusal = other.init_producer(bump.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
    eventually("the refusal of a write with another's id", || async {
        match other.clone().produce(write(5)).await {
            Err(status) if status.message().contains("not issued to it") => Ok(()),
            outcome => Err(format!("{outcome:?}")),
        }
    })
    .await;

    eventually("the owner's write", || async {
        owner.clone().produce(write(0)).await
    })
    .await;
    let bumped = owner
        .clone()
        .init_producer(bump)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(Some(bumped.producer_id), producer_id);
    assert_eq!(bumped.producer_epoch, 1);
}

async fn a_producer_id_does_not_reveal_its_transactional_id(
    cluster: &DevCluster,
    bob: &Actor,
    stranger: &Actor,
) {
    let init = v1::InitProducerRequest {
        transactional_id: Some("rights-payroll".to_owned()),
        ..Default::default()
    };
    let mut producer = ProducerClient::new(connect(cluster, bob).await);
    let assigned = producer.init_producer(init).await.unwrap().into_inner();

    let end = v1::EndTransactionRequest {
        producer_id: assigned.producer_id,
        ..Default::default()
    };
    let mut transactions = TransactionsClient::new(connect(cluster, stranger).await);
    let refusal = transactions.end_transaction(end).await.unwrap_err();

    assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
    assert!(!refusal.message().contains("payroll"), "{refusal}");
}

async fn a_group_does_not_reveal_its_topics(cluster: &DevCluster, bob: &Actor, observer: &Actor) {
    let member = GroupsClient::new(connect(cluster, bob).await);
    let join = v1::HeartbeatRequest {
        group: bob.group.clone(),
        member_id: "member".to_owned(),
        profile: Some(v1::MemberProfile {
            topics: vec![bob.topic.clone()],
            ..Default::default()
        }),
        ..Default::default()
    };
    eventually("a member", || async {
        member.clone().heartbeat(join.clone()).await
    })
    .await;

    for (actor, sees_topic) in [(bob, true), (observer, false)] {
        let request = v1::DescribeGroupRequest {
            group: bob.group.clone(),
            ..Default::default()
        };
        let mut groups = GroupsClient::new(connect(cluster, actor).await);
        let members = groups.describe(request).await.unwrap().into_inner().members;

        assert_eq!(members.len(), 1);
        assert_eq!(
            format!("{members:?}").contains(&bob.topic),
            sees_topic,
            "{members:?}"
        );
    }
}

async fn a_logout_ends_the_cookie_on_all_nodes(cluster: &DevCluster, observer: &Actor) {
    let send = async |node: usize, line: &str, cookie: &str, form: &str| {
        let node = &cluster.addresses[node];
        let request = format!("{line}\nHost: {node}\r\nOrigin: http://{node}\r\nCookie: {cookie}");
        answer_to_form(node, &request, form).await
    };
    let await_status = async |cookie: &str, status: &str| {
        for node in 0..cluster.addresses.len() {
            eventually(status, || async {
                let answer = send(node, "GET /groups", cookie, "").await;
                if answer.starts_with(status) {
                    Ok(())
                } else {
                    Err(answer)
                }
            })
            .await;
        }
    };

    let form = format!(
        "user={}&password={PASSWORD}",
        observer.user.as_ref().unwrap()
    );
    let answer = send(0, "POST /login", "a=b", &form).await;
    let (_, cookie) = answer.split_once("set-cookie: ").expect(&answer);
    let (cookie, _) = cookie.split_once(';').unwrap();
    await_status(cookie, "HTTP/1.1 200").await;

    let answer = send(1, "POST /logout", cookie, "").await;
    assert!(answer.starts_with("HTTP/1.1 303"), "{answer}");
    await_status(cookie, "HTTP/1.1 401").await;
}
