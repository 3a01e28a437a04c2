//! Every page and form of the console, and `/metrics`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, stream};
use quorate_auth::Operation::{
    Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write,
};
use quorate_auth::ResourceType::{Cluster, Group, Topic};
use quorate_types::{Endpoint, TopicId};
use tokio::time::timeout;

use super::{Actor, PASSWORD, assert_none, sets_of_rights, start};
use crate::console::answer_to_form;

/// The files that name paths and actions.
const ROUTES: &str = include_str!("../../../../src/console/src/lib.rs");
const ACTIONS: &str = include_str!("../../../../src/console/src/actions.rs");
const REFUSALS: [&str; 4] = [
    "HTTP/1.1 401",
    "HTTP/1.1 403",
    " may not ",
    "AUTHORIZATION_FAILED",
];
/// Actors at a time: the console limits the requests in progress.
const AT_A_TIME: usize = 4;

/// A request with placeholders, and whether the actor is served. Forms that delete something come last.
#[rustfmt::skip]
fn rows(actor: &Actor) -> Vec<(&'static str, bool)> {
    let enters = actor.has(Cluster, Describe);
    let topic_alone = |operation| actor.has(Topic, Describe) && actor.has(Topic, operation);
    let topic = |operation| enters && topic_alone(operation);
    let group = |operation| enters && actor.has(Group, operation);
    let cluster = |operation| enters && actor.has(Cluster, operation);
    let mut all = vec![
        ("GET /login", true), ("POST /logout", true), ("GET /assets/{name}", true), ("GET /healthz", true), ("GET /readyz", true),
        ("GET /topics/{topic}", topic_alone(Describe)),
        ("GET /topics/{topic}/messages", topic_alone(Read)),
        ("GET /topics/{topic}/download?record=0-0", topic_alone(Read)),
        ("GET /topics/{topic}/settings", topic_alone(DescribeConfigs)),
        ("GET /topics/{topic}/produce", topic_alone(Describe)),
        ("GET /topics/{topic}/partitions", topic(Describe)),
        ("GET /topics/{topic}/records", topic(Describe)),
        ("GET /topics/{topic}/delete", topic(Describe)),
        ("GET /registry/subject?name={topic}-value", topic_alone(Describe)),
        ("GET /registry/diff?name={topic}-value", topic_alone(Describe)),
        ("GET /groups/{group}", group(Describe)),
        ("GET /groups/{group}/reset?topic={topic}", group(Describe) && topic(Describe)),
        ("GET /groups/{group}/settings", group(DescribeConfigs)),
        ("GET /groups/{group}/delete", group(Describe)),
        ("POST /failover/resume node=1", actor.has(Cluster, Alter)),
        ("POST /failover/write topic={topic}", actor.has(Cluster, Alter)),
        ("POST /failover/stop-writing", actor.has(Cluster, Alter)),
        ("POST /do/abort-transaction producer=0&epoch=0", actor.has(Cluster, Alter)),
        ("POST /do/create-topic name={topic}", enters && actor.may_create()),
        ("POST /do/create-user user={topic}&password={password}&password-again={password}", cluster(Alter)),
        ("POST /do/create-user user={group}&super=on&password={password}&password-again={password}", false),
        ("POST /do/set-password user={topic}&password={password}&password-again={password}", cluster(Alter)),
        ("POST /do/delete-user user={topic}&confirm={topic}", cluster(Alter)),
        ("POST /do/add-acl user=other&permission=allow&create=on&cluster=on&group={group}&read=on", cluster(Alter)),
        (r#"POST /do/remove-acl acl={"principal":"other","resource_type":"group","pattern":"literal","name":"{group}","hosts":"*","operation":"read","permission":"allow"}"#, cluster(Alter)),
        ("GET /security/set-quota", cluster(DescribeConfigs)),
        ("GET /security/remove-quota?user=other", cluster(DescribeConfigs)),
        ("POST /do/set-quota user=other&producer-byte-rate=1MiB", cluster(AlterConfigs)),
        ("POST /do/remove-quota user=other", cluster(AlterConfigs)),
        ("POST /do/produce value=a", topic_alone(Write)),
        ("POST /do/produce value=1&value_schema=rights-numbers", topic_alone(Write)),
        ("POST /do/produce value=1&value_schema=other", false),
        ("POST /do/alter-topic setting=retention.bytes&from=-1&to=1000000000", topic(AlterConfigs)),
        ("POST /do/alter-group group={group}&setting=consumer.session.timeout.ms&from=60000&to=70000", group(AlterConfigs)),
        ("POST /do/retry-dead-letters group={group}", group(Read)),
        ("POST /do/reset-offsets group=rights-{topic}&to=earliest", topic(Read) && group(Read)),
        ("POST /do/delete-records confirm={topic}&to=latest", topic(Delete)),
        ("POST /do/add-partitions from=1&to=2", topic(Alter)),
        ("POST /do/delete-group group={group}&confirm={group}", group(Delete)),
        ("POST /do/delete-topic confirm={topic}", topic(Delete)),
    ];
    let general = [
        "GET /groups", "GET /create-topic", "GET /nodes", "GET /nodes/{node}", "GET /events", "GET /failover",
        "GET /clients", "GET /links", "GET /links/{link}", "GET /security", "GET /security/add-acl", "GET /find?q=rights", "GET /metrics",
    ];
    all.splice(..0, general.map(|request| (request, enters)));
    let with_any_right = ["GET /", "GET /topics", "GET /registry", "HEAD /live", "POST /search/stop"];
    all.splice(..0, with_any_right.map(|request| (request, !actor.rights.is_empty())));
    all
}

async fn try_all(node: &Endpoint, actor: &Actor) -> Vec<String> {
    let login = actor.user.iter().map(|user| {
        format!(
            "\r\nAuthorization: Basic {}",
            STANDARD.encode(format!("{user}:{PASSWORD}"))
        )
    });
    let headers = format!(
        "Host: {node}\r\nOrigin: http://{node}{}",
        login.collect::<String>()
    );
    let id = TopicId::from_slice(&actor.topic_id).unwrap();
    let mut wrong = Vec::new();
    for (row, is_allowed) in rows(actor) {
        let filled = row
            .replace("{topic}", &actor.topic)
            .replace("{group}", &actor.group)
            .replace("{password}", PASSWORD)
            .replace("{link}", "old")
            .replace("{node}", "1");
        let words: Vec<&str> = filled.split(' ').collect();
        let form = words
            .get(2)
            .map(|fields| format!("{fields}&topic={}&id={id}", actor.topic));
        let request = format!("{} {}\n{headers}", words[0], words[1]);
        let answer = answer_to_form(node, &request, &form.unwrap_or_default()).await;
        // These two quote the refusals of others, or have the same words.
        let signs = if ["GET /security", "GET /metrics"].contains(&row) {
            &REFUSALS[..2]
        } else {
            &REFUSALS
        };
        let refusal = signs.iter().find_map(|it| answer.find(it));
        let shown = answer.get(refusal.unwrap_or(0)..).unwrap_or_default();
        wrong.extend(actor.judge(row, (is_allowed, refusal.is_none()), shown));
        assert!(
            !answer.starts_with("HTTP/1.1 5") && !answer.contains(PASSWORD),
            "{row}: {answer}"
        );
        let is_list = ["GET /topics", "GET /find?q=rights", "GET /groups/{group}"].contains(&row);
        assert!(
            !is_list || actor.has(Topic, Describe) || !answer.contains(&actor.topic),
            "{row}"
        );
        assert!(
            actor.has(Topic, Describe) || !answer.contains("name=rights-numbers"),
            "{row}"
        );
        assert!(!answer.contains("hidden-subject"), "{row}");
        let is_of_topic = row.contains("/topics/") || row.contains("alter-topic");
        assert!(
            !is_of_topic || actor.has(Topic, DescribeConfigs) || !answer.contains("segment.bytes"),
            "{row}"
        );
        assert!(
            !row.starts_with("GET /groups")
                || actor.has(Group, DescribeConfigs)
                || !answer.contains("consumer.heartbeat"),
            "{row}"
        );
        assert!(
            actor.has(Topic, Read) || !answer.contains("marked-record"),
            "{row}"
        );
    }

    if !actor.has(Cluster, Describe) {
        let partition = format!("/topics/{}?open=0", actor.topic);
        for path in ["/topics", partition.as_str(), "/live?page=/nodes"] {
            let request = format!("GET {path}\n{headers}");
            let answer = timeout(Duration::from_secs(60), answer_to_form(node, &request, "")).await;
            let answer = answer.expect("the stream of a forbidden page must end");
            for sign in ["event: region", "href=\"/nodes", "class=\"why\""] {
                assert!(!answer.contains(sign), "{path}: {answer}");
            }
        }
    }
    wrong
}

/// Fails if the console has a path or an action without a row.
fn assert_complete(actor: &Actor) {
    let requests: Vec<&str> = rows(actor)
        .into_iter()
        .map(|(row, _)| row.split([' ', '?']).nth(1).unwrap())
        .collect();
    let paths = ROUTES
        .split('"')
        .filter(|text| text.starts_with('/') && !text.contains(char::is_whitespace));
    let actions = ACTIONS
        .lines()
        .filter(|line| line.contains("(&console, &form)"))
        .filter_map(|line| line.split('"').nth(1));
    let all: Vec<String> = paths
        .map(str::to_owned)
        .chain(actions.map(|name| format!("/do/{name}")))
        .collect();
    assert!(all.len() > 25, "{all:?}");
    for path in all {
        let start = path
            .strip_suffix("{page}")
            .or(path.strip_suffix("{action}"));
        let has_row = requests
            .iter()
            .any(|it| *it == path || start.is_some_and(|common| it.starts_with(common)));
        assert!(has_row, "{path} has no row");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_page_and_form_of_the_console_needs_its_right() {
    let alone = sets_of_rights();
    let entering = alone
        .iter()
        .map(|set| [&set[..], &[(Cluster, Describe)]].concat());
    let (cluster, actors) = start(1, entering.chain(alone.clone()).collect()).await;
    assert_complete(&actors[0]);
    let node = &cluster.addresses[0];
    let login = std::fs::read_to_string(cluster.folder("console").join("login")).unwrap();
    for subject in ["rights-numbers", "hidden-subject"] {
        let request = format!(
            "POST /subjects/{subject}/versions\nHost: {node}\r\nContent-Type: application/json\r\nAuthorization: Basic {}",
            STANDARD.encode(login.trim())
        );
        let answer = answer_to_form(node, &request, r#"{"schema":"\"int\""}"#).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    let tried = stream::iter(&actors).map(|actor| try_all(node, actor));
    let wrong = tried.buffer_unordered(AT_A_TIME).collect().await;
    let foreign = format!("POST /login\nHost: {node}\r\nOrigin: https://other.test");
    assert!(
        answer_to_form(node, &foreign, "")
            .await
            .starts_with("HTTP/1.1 403")
    );
    cluster_tests::eventually("the audit log", || async {
        cluster.logs().find("another site").ok_or("no line")
    })
    .await;
    assert_none(&cluster, wrong);
}
