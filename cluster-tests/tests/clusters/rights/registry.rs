//! Every route of the schema registry (SR-14).

use cluster_tests::http::{HttpRequest, HttpResponse, avro_record};
use futures::{StreamExt, stream};
use quorate_auth::Operation::{AlterConfigs, Delete, Describe, Write};
use quorate_auth::ResourceType::{Cluster, Topic};
use quorate_auth::{Acl, Operation, Principal, Resource};
use quorate_client::LockoutCheck;
use quorate_proto::v1::security_change::Change;
use quorate_types::Endpoint;
use serde_json::{Value, json};

use super::http::{AT_A_TIME, as_actor};
use super::{Actor, PASSWORD, assert_none, grant, new_user, start};

/// The user who registers the schemas that the others try to use.
const OWNER: &str = "owner";

/// The IDs of an actor's schema, of the one to which it refers in the subject `shared`, and of one in the subject `hidden`.
struct SchemaIds {
    own: u32,
    shared: u32,
    hidden: u32,
}

fn with_reference(subject: &str) -> Value {
    json!({
        "schema": avro_record(r#"{"name":"color","type":"Color"}"#),
        "references": [{ "name": "Color", "subject": subject, "version": 1 }],
    })
}

/// A request, and whether the actor is authorized for it.
#[rustfmt::skip]
fn rows(actor: &Actor, ids: &SchemaIds) -> Vec<(&'static str, String, Value, bool)> {
    let subject = format!("{}-value", actor.topic);
    let may = |operation| actor.has(Topic, operation);
    let is_admin = actor.has(Cluster, AlterConfigs);
    let has_login = actor.user.is_some();
    let get = |target: &str, is_allowed| ("GET", target.to_owned(), Value::Null, is_allowed);
    let schema = with_reference("shared");

    vec![
        get("/schemas/types", true),
        get("/contexts", true),
        get("/subjects", has_login),
        get("/schemas", has_login),
        get("/config", has_login),
        get("/mode", has_login),
        get(&format!("/schemas/ids/{}", ids.own), may(Describe)),
        get(&format!("/schemas/ids/{}/versions", ids.shared), may(Describe)),
        get(&format!("/schemas/ids/{}/schema", ids.hidden), false),
        get(&format!("/subjects/{subject}/versions"), may(Describe)),
        get(&format!("/subjects/{subject}/versions/latest"), may(Describe)),
        get(&format!("/config/{subject}"), may(Describe)),
        get(&format!("/mode/{subject}"), may(Describe)),
        get("/subjects/shared/versions/1", may(Describe)),
        get("/subjects/shared/versions/latest", false),
        get("/subjects/hidden/versions/1", false),
        get("/subjects/absent/versions/1", false),
        ("POST", format!("/subjects/{subject}"), schema.clone(), may(Describe)),
        ("POST", format!("/compatibility/subjects/{subject}/versions"), schema.clone(), may(Describe)),
        ("POST", format!("/subjects/{subject}/versions"), schema.clone(), may(Write)),
        ("POST", format!("/subjects/{subject}/versions"), with_reference("hidden"), false),
        ("POST", format!("/subjects/{subject}/versions"), json!({ "schema": "\"int\"", "id": 99 }), is_admin),
        ("PUT", format!("/config/{subject}"), json!({ "compatibility": "BACKWARD" }), may(Write) || may(AlterConfigs)),
        ("PUT", format!("/config/{subject}"), json!({ "compatibility": "NONE" }), may(AlterConfigs)),
        ("DELETE", format!("/config/{subject}"), Value::Null, may(AlterConfigs)),
        ("PUT", format!("/mode/{subject}"), json!({ "mode": "READWRITE" }), may(AlterConfigs)),
        ("PUT", format!("/mode/{subject}"), json!({ "mode": "IMPORT" }), is_admin),
        ("DELETE", format!("/mode/{subject}"), Value::Null, may(AlterConfigs)),
        ("PUT", "/config".to_owned(), json!({ "compatibility": "BACKWARD" }), is_admin),
        ("PUT", "/mode".to_owned(), json!({ "mode": "READWRITE" }), is_admin),
        ("DELETE", format!("/subjects/{subject}/versions/1"), Value::Null, may(Delete)),
        ("DELETE", format!("/subjects/{subject}?permanent=true"), Value::Null, may(Delete)),
    ]
}

async fn register(node: &Endpoint, subject: &str, body: &Value) -> HttpResponse {
    let request = HttpRequest::registry("POST", format!("/subjects/{subject}/versions"), body);
    request.login(OWNER, PASSWORD).send(node).await
}

async fn try_all(node: &Endpoint, actor: &Actor, shared: u32, hidden: u32) -> Vec<String> {
    let own = register(
        node,
        &format!("{}-value", actor.topic),
        &with_reference("shared"),
    )
    .await
    .schema_id();
    let refusal = if actor.user.is_some() { 40301 } else { 401 };

    let mut wrong = Vec::new();
    for (method, target, body, is_allowed) in rows(
        actor,
        &SchemaIds {
            own,
            shared,
            hidden,
        },
    ) {
        let response = as_actor(actor, HttpRequest::registry(method, &target, &body))
            .send(node)
            .await;
        let is_served = ![401, 403].contains(&response.status);
        wrong.extend(actor.judge(
            &format!("{method} {target} {body}"),
            (is_allowed, is_served),
            &response.body,
        ));

        if is_served {
            assert!(response.status < 500, "{target}: {response:?}");
            assert!(
                actor.has(Topic, Describe) || !response.body.contains("Color"),
                "{target}: {response:?}"
            );
            assert!(!response.body.contains("hidden"), "{target}: {response:?}");
        } else {
            response.registry_error(refusal);
        }
    }
    wrong
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_of_the_registry_needs_its_permission() {
    let sets = [
        (Topic, Describe),
        (Topic, Write),
        (Topic, Delete),
        (Topic, AlterConfigs),
        (Cluster, AlterConfigs),
    ];
    let (cluster, actors) = start(1, sets.map(|right| vec![right]).into()).await;
    let node = &cluster.addresses[0];

    let allow = |topic| {
        let acl = Acl::allow(
            Principal::new(OWNER).unwrap(),
            Operation::Write,
            Resource::topic(topic),
        );
        Change::AddAcl(quorate_wire::acl_to_proto(&acl))
    };
    let changes = [
        new_user(OWNER, PASSWORD),
        grant(OWNER, (Topic, Write)),
        allow("shared"),
        allow("hidden"),
    ];
    cluster
        .client()
        .alter_security(changes, LockoutCheck::Enforce)
        .await
        .unwrap();
    let color = |symbol| json!({ "schema": json!({ "type": "enum", "name": "Color", "symbols": [symbol] }).to_string() });
    let shared = register(node, "shared", &color("RED")).await.schema_id();
    let hidden = register(node, "hidden", &color("hidden")).await.schema_id();

    let tried = stream::iter(&actors).map(|actor| try_all(node, actor, shared, hidden));
    assert_none(&cluster, tried.buffer_unordered(AT_A_TIME).collect().await);
}
