//! Every route of the HTTP API, and its logins, quotas and protection from other sites.

use std::time::{Duration, Instant};

use cluster_tests::http::{EventStream, HttpRequest, NDJSON, assert_all_routes};
use cluster_tests::{DevCluster, eventually};
use futures::{StreamExt, stream};
use quorate_auth::Operation::{Describe, Read, Write};
use quorate_auth::ResourceType::{Group, Topic};
use quorate_client::LockoutCheck;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::Endpoint;
use serde_json::json;

use super::{Actor, PASSWORD, assert_none, grant, sets_of_rights, start};
use crate::console::answer_to_form;

/// Actors at a time, because a node limits the logins in progress.
pub(super) const AT_A_TIME: usize = 4;

pub(super) fn as_actor(actor: &Actor, request: HttpRequest) -> HttpRequest {
    match &actor.user {
        Some(user) => request.login(user, PASSWORD),
        None => request,
    }
}

/// The route, a request, and whether the actor is served.
#[rustfmt::skip]
fn rows(actor: &Actor) -> Vec<(&'static str, HttpRequest, bool)> {
    const READ: &str = "GET /v1/topics/{topic}/records";
    const WRITE: &str = "POST /v1/topics/{topic}/records";
    let topic = &actor.topic;
    let may = |operation| actor.has(Topic, operation);
    let read = |query| HttpRequest::read(topic, query);
    let write = |media_type, body| HttpRequest::write(topic, "", media_type, body);
    let works = actor.has(Group, Read);
    let receive = HttpRequest::receive(&actor.group, &format!("topic={topic}"));
    let outcome = |action| HttpRequest::acknowledge(&actor.group, action, &json!({"receipts": [format!("1-{:032}-1", 0)]}));
    vec![
        ("POST /v1/queues/{queue}/receive", receive, works && may(Read)),
        ("POST /v1/queues/{queue}/accept", outcome("accept"), works),
        ("POST /v1/queues/{queue}/release", outcome("release"), works),
        ("POST /v1/queues/{queue}/reject", outcome("reject"), works),
        ("POST /v1/queues/{queue}/renew", outcome("renew"), works),
        ("GET /v1/openapi.json", HttpRequest::get("/v1/openapi.json"), true),
        ("GET /v1/topics", HttpRequest::get("/v1/topics"), actor.user.is_some()),
        ("GET /v1/topics/{topic}", HttpRequest::get(format!("/v1/topics/{topic}")), may(Describe)),
        (READ, read(""), may(Read)),
        (READ, read("from=latest"), may(Read)),
        (READ, read("timestamp_ms=0&wait_ms=1000"), may(Read)),
        (READ, read("from=earliest&limit=1").header("accept", "text/event-stream"), may(Read)),
        (WRITE, write("text/plain", "value").if_match(1), may(Write)),
        (WRITE, write("application/json", r#"[{"value": ""}]"#), may(Write)),
        (WRITE, write(NDJSON, r#"{"value": ""}"#), may(Write)),
        (WRITE, write("text/plain", "value").header("idempotency-key", "k"), may(Write)),
        (WRITE, HttpRequest::write(topic, "key=k&if_key_unchanged_since=0", "text/plain", ""), may(Write) && may(Read)),
    ]
}

async fn try_all(node: &Endpoint, actor: &Actor) -> Vec<String> {
    let refusal = if actor.user.is_some() { 403 } else { 401 };

    let mut wrong = Vec::new();
    for (route, request, is_allowed) in rows(actor) {
        let response = as_actor(actor, request).send(node).await;
        let body = &response.body;
        let is_served = response.status == 200 || body.contains("INVALID_RECORD_STATE");
        wrong.extend(actor.judge(route, (is_allowed, is_served), body));

        if !is_served {
            response.problem(refusal);
            assert_eq!(response.etag(), None, "{route}");
        }
        assert!(!body.contains(PASSWORD), "{route}: {body}");
        assert!(actor.has(Topic, Read) || !body.contains("marked-record"));
        if route == "GET /v1/topics" {
            assert_eq!(body.contains("rights-t"), actor.has(Topic, Describe));
        }
    }

    // A refusal does not reveal whether the topic exists (SEC-26).
    for request in [
        HttpRequest::get("/v1/topics/absent"),
        HttpRequest::read("absent", ""),
        HttpRequest::write("absent", "", "text/plain", ""),
    ] {
        as_actor(actor, request).send(node).await.problem(refusal);
    }
    wrong
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_http_route_needs_its_permission() {
    let (cluster, actors) = start(1, sets_of_rights()).await;
    assert_all_routes(rows(&actors[0]).into_iter().map(|(route, ..)| route));

    let node = &cluster.addresses[0];
    let tried = stream::iter(&actors).map(|actor| try_all(node, actor));
    let wrong = tried.buffer_unordered(AT_A_TIME).collect().await;
    assert_none(&cluster, wrong);
}

/// Waits until the actor's login and ACLs have reached the node.
async fn open_stream(node: &Endpoint, actor: &Actor) -> EventStream {
    let read = as_actor(actor, HttpRequest::read(&actor.topic, ""));
    eventually("a stream", || EventStream::start(node, read.clone())).await
}

async fn wrong_credentials_are_refused(node: &Endpoint, actor: &Actor) {
    let user = actor.user.as_ref().unwrap();
    let read = |query| HttpRequest::read(&actor.topic, query);
    for request in [
        read(""),
        read("").login(user, "wrong"),
        read("").header("authorization", "Bearer forged"),
        read("access_token=forged"),
    ] {
        let response = request.send(node).await;
        response.problem(401);
        assert!(response.header("www-authenticate").is_some());
    }
}

/// A browser adds cookies and remembered passwords to the requests of any page.
async fn another_site_cannot_use_a_login(node: &Endpoint, actor: &Actor) {
    let write = HttpRequest::write(&actor.topic, "", "text/plain", "forged");
    let foreign = write.clone().header("origin", "https://other.test");
    let response = as_actor(actor, foreign).send(node).await;
    response.problem(403);
    assert_eq!(response.header("access-control-allow-origin"), None);

    let form = format!("user={}&password={PASSWORD}", actor.user.as_ref().unwrap());
    let login = format!("POST /login\nHost: {node}\r\nOrigin: http://{node}");
    let answer = answer_to_form(node, &login, &form).await;
    let (_, cookie) = answer.split_once("set-cookie: ").expect(&answer);
    let (cookie, _) = cookie.split_once(';').unwrap();
    write.header("cookie", cookie).send(node).await.problem(401);

    // Any host name is accepted with a login, which a page under that name does not have.
    let read = HttpRequest::read(&actor.topic, "").header("host", "logs.example.com");
    read.send(node).await.problem(421);
    let response = as_actor(actor, read).send(node).await;
    assert_eq!(response.status, 200, "{response:?}");
    assert!(!response.body.contains("forged"), "{response:?}");
}

async fn quotas_slow_down_writes_and_reads(cluster: &DevCluster, actor: &Actor) {
    const RATE: usize = 100_000;
    let node = &cluster.addresses[0];
    let quotas = ["producer_byte_rate", "consumer_byte_rate"].map(|name| {
        Change::SetQuota(v1::Quota {
            user: actor.user.clone(),
            name: name.to_owned(),
            value: Some(RATE as f64),
            ..v1::Quota::default()
        })
    });
    let admin = cluster.client();
    admin
        .alter_security(quotas, LockoutCheck::Enforce)
        .await
        .unwrap();

    // A quota allows a burst of one second, and the last request may leave a debt. The one between them must wait.
    let send_three = async |request: HttpRequest| {
        let request = as_actor(actor, request);
        eventually("the quota to apply", || async {
            let start = Instant::now();
            for _ in 0..3 {
                request.send(node).await.ok();
            }
            let elapsed = start.elapsed();
            let has_waited = elapsed > Duration::from_millis(900);
            has_waited.then_some(()).ok_or(format!("{elapsed:?}"))
        })
        .await;
    };
    let value = "x".repeat(RATE);
    send_three(HttpRequest::write(&actor.topic, "", "text/plain", value)).await;
    // These reads return nothing, but the records that they skip count.
    let skipping_read = HttpRequest::read(&actor.topic, "offset=3&partition=0&key=absent");
    send_three(skipping_read).await;
}

async fn a_stream_ends_with_its_login(cluster: &DevCluster, actor: &Actor) {
    let mut stream = open_stream(&cluster.addresses[0], actor).await;

    let deletion = Change::DeleteUser(actor.user.clone().unwrap());
    let admin = cluster.client();
    admin
        .alter_security([deletion], LockoutCheck::Skip)
        .await
        .unwrap();

    let problem = stream.problem().await;
    assert_eq!(problem["status"], 401, "{problem}");
    assert!(!matches!(stream.next().await, Ok(Some(_))));
}

/// The two streams may share a long poll, but not its permission (SEC-24).
async fn a_stream_ends_with_its_permission(cluster: &DevCluster, actor: &Actor, other: &Actor) {
    let node = &cluster.addresses[0];
    let mut stream = open_stream(node, actor).await;
    let read = as_actor(other, HttpRequest::read(&actor.topic, ""));
    let mut other_stream = EventStream::start(node, read).await.unwrap();

    let Change::AddAcl(acl) = grant(actor.user.as_ref().unwrap(), (Topic, Read)) else {
        unreachable!("a grant adds an ACL");
    };
    let admin = cluster.client();
    let removal = admin.alter_security([Change::RemoveAcl(acl)], LockoutCheck::Enforce);
    removal.await.unwrap();
    eventually("the removal of the ACL", || async {
        let read = as_actor(actor, HttpRequest::read(&actor.topic, ""));
        let status = read.send(node).await.status;
        (status == 403).then_some(()).ok_or(status)
    })
    .await;

    let write = HttpRequest::write(&actor.topic, "", "text/plain", "secret");
    as_actor(other, write).send(node).await.ok();
    assert_eq!(stream.problem().await["status"], 403);
    assert_eq!(other_stream.record().await["value"], "secret");
}

/// Two of the three nodes forward the requests, and the leader checks whose keys they have (R25).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_belongs_to_its_principal() {
    let (cluster, actors) = start(3, vec![vec![(Topic, Read), (Topic, Write)]; 2]).await;
    let topic = &actors[2].topic;

    let mut offsets = Vec::new();
    for actor in &actors[2..] {
        let query = format!("key={}&if_key_unchanged_since=0", actor.topic);
        let write = HttpRequest::write(topic, &query, "text/plain", "value");
        let write = as_actor(actor, write.header("idempotency-key", "same"));
        for node in &cluster.addresses {
            let response = eventually("the user to reach the node", || async {
                let response = write.send(node).await;
                match response.status {
                    200 => Ok(response.ok()),
                    _ => Err(response.body),
                }
            });
            offsets.push(response.await["records"][0]["offset"].as_u64().unwrap());
        }
    }

    let first = offsets[0];
    assert_eq!(offsets, [[first; 3], [first + 1; 3]].concat());
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_and_quotas_apply_to_http() {
    let (cluster, actors) = start(1, vec![vec![(Topic, Read), (Topic, Write)]; 3]).await;
    let [_stranger, _guest, alice, bob, carol] = &actors[..] else {
        unreachable!("there are three sets of rights");
    };
    let node = &cluster.addresses[0];

    another_site_cannot_use_a_login(node, alice).await;
    a_stream_ends_with_its_permission(&cluster, bob, alice).await;
    a_stream_ends_with_its_login(&cluster, carol).await;
    quotas_slow_down_writes_and_reads(&cluster, alice).await;
    wrong_credentials_are_refused(node, alice).await;
    assert_none(&cluster, Vec::new());
}
