//! Workers need their permissions for as long as they work, and so does the user who has configured dead letters.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_tests::http::HttpRequest;
use cluster_tests::queues::WorkCall;
use cluster_tests::store::to_map;
use cluster_tests::{CommandResult, DevCluster, eventually};
use futures::future::join_all;
use quorate_auth::Operation::{AlterConfigs, Describe, Read, Write};
use quorate_auth::ResourceType::{self, Group, Topic};
use quorate_client::{
    Client, ClientOptions, Credentials, Detail, ErrorCode, LockoutCheck, ProducerRecord,
};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_proto::v1::work_request::{Join, Message as Request, Outcome, Reject};
use quorate_types::Endpoint;
use serde_json::json;
use tonic::{Code, Status};

use super::http::as_actor;
use super::{Actor, Right, client_of, grant, start};
use crate::BINARY;

/// Joins the actor's group, whose topic has one record.
async fn join(client: &Client, node: &Endpoint, actor: &Actor) -> Result<WorkCall, Status> {
    let join = Join {
        group: actor.group.clone(),
        topics: vec![actor.topic.clone()],
        start: Some(v1::Position::Earliest.into()),
        ..Join::default()
    };
    WorkCall::open(client, node, Request::Join(join)).await
}

async fn accept_next(call: &mut WorkCall) -> Result<(), Status> {
    let ids = vec![call.delivery().await?.id];
    call.ask(Request::Accept(Outcome { ids })).await?;
    Ok(())
}

async fn reject_next(call: &mut WorkCall) {
    let ids = vec![call.delivery().await.unwrap().id];
    let reason = String::new();
    let error = call
        .ask(Request::Reject(Reject { ids, reason }))
        .await
        .unwrap();
    assert_eq!(error, None);
}

/// Returns once every node knows of the revocation.
async fn revoke(cluster: &DevCluster, actor: &Actor, right: Right) {
    let Change::AddAcl(acl) = grant(actor.user.as_ref().unwrap(), right) else {
        unreachable!("it grants a permission");
    };
    cluster
        .client()
        .alter_security([Change::RemoveAcl(acl)], LockoutCheck::Enforce)
        .await
        .unwrap();

    // A node catches up with the quorum before it describes the configuration.
    for node in &cluster.addresses {
        let credentials = Credentials::from_folder(&cluster.folder("admin")).unwrap();
        let options = ClientOptions::default();
        let client = Client::with_credentials(vec![node.clone()], options, credentials).unwrap();
        client.describe_security(Detail::Summary).await.unwrap();
    }
}

/// Repeats a command of the administrator until its output, with single spaces between words, satisfies `holds`.
async fn wait_for_output(cluster: &DevCluster, command: &str, holds: impl Fn(&str) -> bool) {
    let arguments = format!(
        "{command} --bootstrap {} --tls-dir {}",
        cluster.addresses[0],
        cluster.folder("admin").display()
    );
    eventually(&format!("the output of {command}"), || async {
        let result = CommandResult::of(Path::new(BINARY), &arguments).await;
        let words: Vec<&str> = result.stdout.split_whitespace().collect();
        if result.code == Some(0) && holds(&words.join(" ")) {
            Ok(())
        } else {
            Err(format!("{result:?}"))
        }
    })
    .await;
}

async fn permission_is_revoked(
    cluster: &DevCluster,
    node: &Endpoint,
    actor: &Actor,
    kind: ResourceType,
) {
    let admin = cluster.client();
    let client = client_of(cluster, actor);
    let mut call = join(&client, node, actor).await.unwrap();
    accept_next(&mut call).await.unwrap();

    revoke(cluster, actor, (kind, Read)).await;
    let record = ProducerRecord::default();
    admin
        .produce_record(&actor.topic, None, &record)
        .await
        .unwrap();

    let status = call
        .delivery()
        .await
        .expect_err("the worker gets no further record");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains(" may not "), "{status}");
    let status = join(&client, node, actor).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");

    let mut other = join(&admin, node, actor).await.unwrap();
    accept_next(&mut other).await.unwrap();
}

/// Both actors may read all of the test's groups and topics.
async fn a_receipt_needs_its_principal(cluster: &DevCluster, owner: &Actor, other: &Actor) {
    let receive = HttpRequest::receive(
        &owner.group,
        &format!("topic={}&wait_ms=30000", owner.topic),
    );
    let response = as_actor(owner, receive).send(&cluster.addresses[0]).await;
    let body = json!({"receipts": [response.ok()["records"][0]["receipt"]]});
    let send = async |actor: &Actor, action: &str, node: usize| {
        let request = HttpRequest::acknowledge(&owner.group, action, &body);
        as_actor(actor, request)
            .send(&cluster.addresses[node])
            .await
    };

    for node in [0, 1] {
        send(other, "accept", node).await.problem(409);
    }
    assert_eq!(send(owner, "renew", 1).await.status, 204);
    revoke(cluster, owner, (Topic, Read)).await;
    let status = send(owner, "accept", 1).await.status;
    assert!(
        [403, 409].contains(&status),
        "the worker may have ended, but not {status}"
    );
}

async fn dead_letter_topic_needs_write(cluster: &DevCluster, actor: &Actor) {
    let allowed = [(
        "errors.deadletterqueue.group.enable".to_owned(),
        "true".to_owned(),
    )];
    let admin = cluster.client();
    admin
        .alter_topic(&actor.topic, allowed.into(), Vec::new())
        .await
        .unwrap();

    let client = client_of(cluster, actor);
    let name = "errors.deadletterqueue.topic.name".to_owned();
    let settings = BTreeMap::from([(name, actor.topic.clone())]);
    let configure = || client.alter_group_settings(&actor.group, settings.clone(), Vec::new());
    let error = configure().await.unwrap_err();
    assert_eq!(
        error.code(),
        Some(ErrorCode::TopicAuthorizationFailed),
        "{error}"
    );

    let write = grant(actor.user.as_ref().unwrap(), (Topic, Write));
    admin
        .alter_security([write], LockoutCheck::Enforce)
        .await
        .unwrap();
    eventually("the setting", configure).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_stops_when_it_loses_a_permission() {
    let mut sets = vec![vec![(Topic, Describe), (Group, AlterConfigs)]];
    sets.extend(vec![vec![(Topic, Read), (Group, Read)]; 8]);
    let (cluster, actors) = start(3, sets).await;

    let revocations = actors[3..9].iter().enumerate().map(|(index, actor)| {
        let node = &cluster.addresses[index % 3];
        let kind = if index < 3 { Topic } else { Group };
        permission_is_revoked(&cluster, node, actor, kind)
    });
    tokio::join!(
        join_all(revocations),
        a_receipt_needs_its_principal(&cluster, &actors[9], &actors[10]),
        dead_letter_topic_needs_write(&cluster, &actors[2])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_need_the_permissions_of_the_user_who_configured_them() {
    const DEAD: &str = "rights-dead";

    let (cluster, mut actors) = start(1, vec![vec![(Topic, Write), (Group, AlterConfigs)]]).await;
    // This queue has no topics yet, so any user who may change its settings can have its records copied.
    let actor = Actor {
        group: "rights-new".to_owned(),
        ..actors.remove(2)
    };
    let user = actor.user.as_ref().unwrap();
    let admin = cluster.client();
    let config = to_map(&[("errors.deadletterqueue.group.enable", "true")]);
    admin.create_topic(DEAD, 1, 1, config).await.unwrap();
    let configure = async |client: &Client| {
        let settings = to_map(&[
            ("errors.deadletterqueue.topic.name", DEAD),
            ("errors.deadletterqueue.copy.record.enable", "true"),
        ]);
        let change = client.alter_group_settings(&actor.group, settings, Vec::new());
        change.await.unwrap();
    };
    configure(&client_of(&cluster, &actor)).await;

    let wait_for_denial = async |action: String| {
        let denial = format!("{user} may not {action}");
        wait_for_output(&cluster, "cluster status", |text| text.contains(&denial)).await;
    };
    let wait_for_letters = async |values: &str| {
        let consume = format!(
            "consume {DEAD} --from beginning --exit-at-end --isolation uncommitted --format {{value}}"
        );
        wait_for_output(&cluster, &consume, |text| text == values).await;
    };

    // The worker's permissions do not count.
    let mut call = join(&admin, &cluster.addresses[0], &actor).await.unwrap();
    reject_next(&mut call).await;
    wait_for_denial(format!("read topic {}", actor.topic)).await;
    wait_for_letters("").await;

    let read = grant(user, (Topic, Read));
    admin
        .alter_security([read], LockoutCheck::Enforce)
        .await
        .unwrap();
    wait_for_letters("marked-record").await;

    revoke(&cluster, &actor, (Topic, Write)).await;
    let record = ProducerRecord {
        value: Some(b"second"),
        ..ProducerRecord::default()
    };
    admin
        .produce_record(&actor.topic, None, &record)
        .await
        .unwrap();
    reject_next(&mut call).await;
    wait_for_denial(format!("write to topic {DEAD}")).await;
    wait_for_letters("marked-record").await;

    configure(&admin).await;
    wait_for_letters("marked-record second").await;

    let client = client_of(&cluster, &actor);
    let retry = || client.retry_dead_letters(&actor.group);
    assert_eq!(
        retry().await.unwrap_err().code(),
        Some(ErrorCode::GroupAuthorizationFailed)
    );
    let read = grant(user, (Group, Read));
    admin
        .alter_security([read], LockoutCheck::Enforce)
        .await
        .unwrap();
    revoke(&cluster, &actor, (Topic, Read)).await;
    assert_eq!(
        retry().await.unwrap_err().code(),
        Some(ErrorCode::TopicAuthorizationFailed)
    );
    let read = grant(user, (Topic, Read));
    admin
        .alter_security([read], LockoutCheck::Enforce)
        .await
        .unwrap();
    assert_eq!(retry().await.unwrap().retried, 2);
}
