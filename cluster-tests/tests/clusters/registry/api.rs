//! The routes and error codes of the registry, and schemas that are meant to harm a node.

use cluster_tests::DevCluster;
use cluster_tests::http::{HttpRequest, HttpResponse, avro_record};
use quorate_types::Endpoint;
use serde_json::{Value, json};

use crate::BINARY;

const TOTAL: &str = r#"{"name":"total","type":"int"}"#;

struct Registry(Endpoint);

impl Registry {
    async fn call(&self, method: &'static str, target: &str) -> HttpResponse {
        HttpRequest::new(method, target).send(&self.0).await
    }

    async fn send(&self, method: &'static str, target: &str, body: Value) -> HttpResponse {
        HttpRequest::registry(method, target, &body)
            .send(&self.0)
            .await
    }

    async fn get(&self, target: &str) -> Value {
        self.call("GET", target).await.registry_ok()
    }

    async fn register(&self, subject: &str, schema: &str) -> HttpResponse {
        HttpRequest::register(subject, schema).send(&self.0).await
    }

    async fn register_as(&self, subject: &str, schema_type: &str, schema: &str) -> HttpResponse {
        let body = json!({ "schemaType": schema_type, "schema": schema });
        self.send("POST", &format!("/subjects/{subject}/versions"), body)
            .await
    }
}

async fn versions_are_registered_and_found(registry: &Registry) {
    let first = avro_record(TOTAL);
    let id = registry.register("a%2Fb", &first).await.schema_id();
    let respelled = r#"{"fields": [{"type": {"type": "int"}, "name": "total"}], "name": "Order", "type": "record"}"#;
    assert_eq!(registry.register("a%2Fb", respelled).await.schema_id(), id);
    assert_eq!(registry.register("other", respelled).await.schema_id(), id);

    let version = registry
        .send("POST", "/subjects/a%2Fb", json!({ "schema": respelled }))
        .await
        .registry_ok();
    let guid = version["guid"].as_str().unwrap();
    assert_eq!(
        version,
        json!({ "subject": "a/b", "version": 1, "id": id, "guid": guid, "schema": first })
    );
    assert_eq!(registry.get("/subjects/a%2Fb/versions/-1").await, version);
    assert_eq!(
        registry.get(&format!("/schemas/guids/{guid}")).await["id"],
        id
    );
    assert_eq!(
        registry
            .call("GET", &format!("/schemas/ids/{id}/schema"))
            .await
            .body,
        first
    );
    assert_eq!(
        registry.get(&format!("/schemas/ids/{id}/subjects")).await,
        json!(["a/b", "other"])
    );

    let second = avro_record(&format!(
        r#"{TOTAL},{{"name":"note","type":"string","default":""}}"#
    ));
    registry.register("a%2Fb", &second).await.schema_id();
    assert_eq!(
        registry.get("/subjects/a%2Fb/versions").await,
        json!([1, 2])
    );
    assert_eq!(
        registry.get("/subjects?offset=1&limit=-1&unknown=1").await,
        json!(["other"])
    );
    let latest = registry
        .get("/schemas?subjectPrefix=a/&latestOnly=True")
        .await;
    assert_eq!(
        (latest.as_array().unwrap().len(), &latest[0]["version"]),
        (1, &json!(2))
    );
}

async fn an_incompatible_schema_is_explained(registry: &Registry) {
    registry
        .register("strict", &avro_record(TOTAL))
        .await
        .schema_id();
    let schema = avro_record(&format!(r#"{TOTAL},{{"name":"note","type":"string"}}"#));

    let message = registry
        .register("strict", &schema)
        .await
        .registry_error(409);
    for part in ["BACKWARD", "version 1", "Order.note", "default"] {
        assert!(message.contains(part), "{message}");
    }
    registry
        .register_as("strict", "JSON", "{}")
        .await
        .registry_error(409);
    let test = || {
        registry.send(
            "POST",
            "/compatibility/subjects/strict/versions/latest?verbose=true",
            json!({ "schema": schema }),
        )
    };
    assert_eq!(test().await.registry_ok()["is_compatible"], false);

    registry
        .call("GET", "/config/strict")
        .await
        .registry_error(40408);
    registry
        .send(
            "PUT",
            "/config/strict",
            json!({ "compatibility": "forward" }),
        )
        .await
        .registry_ok();
    assert_eq!(
        registry.get("/config/strict").await,
        json!({ "compatibilityLevel": "FORWARD" })
    );
    assert_eq!(
        test().await.registry_ok(),
        json!({ "is_compatible": true, "messages": [] })
    );
    registry.register("strict", &schema).await.schema_id();
}

async fn deletion_respects_references(registry: &Registry) {
    let id = registry
        .register(
            "color",
            r#"{"type":"enum","name":"Color","symbols":["RED"]}"#,
        )
        .await
        .schema_id();
    let body = json!({
        "schema": avro_record(r#"{"name":"color","type":"Color"}"#),
        "references": [{ "name": "Color", "subject": "color", "version": 1 }],
    });
    let referrer = registry
        .send("POST", "/subjects/paint/versions", body.clone())
        .await
        .schema_id();
    assert_eq!(
        registry
            .get("/subjects/color/versions/1/referencedby")
            .await,
        json!([referrer])
    );
    registry
        .call("DELETE", "/subjects/color")
        .await
        .registry_error(42206);

    registry
        .call("DELETE", "/subjects/paint?permanent=true")
        .await
        .registry_error(40405);
    assert_eq!(
        registry
            .call("DELETE", "/subjects/paint/versions/latest")
            .await
            .registry_ok(),
        1
    );
    registry
        .call("GET", "/subjects/paint/versions/1")
        .await
        .registry_error(40401);
    assert_eq!(
        registry
            .get("/subjects/paint/versions/1?deleted=true")
            .await["deleted"],
        true
    );
    assert_eq!(
        registry.get(&format!("/schemas/ids/{referrer}")).await["references"],
        body["references"]
    );

    for target in [
        "/subjects/paint?permanent=true",
        "/subjects/color",
        "/subjects/color?permanent=true",
    ] {
        assert_eq!(
            registry.call("DELETE", target).await.registry_ok(),
            json!([1])
        );
    }
    registry
        .call("GET", &format!("/schemas/ids/{id}"))
        .await
        .registry_error(40403);
    registry
        .send("POST", "/subjects/paint/versions", body)
        .await
        .registry_error(42201);
}

async fn an_import_keeps_a_schema_that_cannot_be_parsed(registry: &Registry) {
    let body = json!({ "schema": "{not Avro", "id": 5_000, "version": 3 });
    registry
        .send("POST", "/subjects/old/versions", body.clone())
        .await
        .registry_error(42205);
    registry
        .send("PUT", "/mode", json!({ "mode": "IMPORT" }))
        .await
        .registry_error(42205);
    registry
        .send("PUT", "/mode?force=true", json!({ "mode": "IMPORT" }))
        .await
        .registry_ok();

    assert_eq!(
        registry
            .send("POST", "/subjects/old/versions", body)
            .await
            .schema_id(),
        5_000
    );
    assert_eq!(
        registry.register("old", "{not Avro").await.schema_id(),
        5_000
    );
    registry
        .register("new", r#""long""#)
        .await
        .registry_error(42205);

    registry
        .send("PUT", "/mode", json!({ "mode": "READWRITE" }))
        .await
        .registry_ok();
    let message = registry
        .register("old", r#""long""#)
        .await
        .registry_error(42201);
    assert!(message.contains("version 3"), "{message}");
    assert_eq!(
        registry.register("new", r#""long""#).await.schema_id(),
        5_001
    );
}

#[rustfmt::skip]
async fn bad_requests_get_their_codes(registry: &Registry) {
    let string = json!({ "schema": "\"string\"" });
    let with = |name: &str, value: Value| {
        let mut body = string.clone();
        body[name] = value;
        body
    };
    let before = registry.get("/schemas?deleted=true").await;

    for (method, target, body, code) in [
        ("GET", "/subjects/absent/versions", Value::Null, 40401),
        ("POST", "/subjects/absent", string.clone(), 40401),
        ("GET", "/subjects/other/versions/9", Value::Null, 40402),
        ("POST", "/subjects/other", string.clone(), 40403),
        ("GET", "/schemas/ids/0", Value::Null, 40403),
        ("GET", "/schemas/guids/x", Value::Null, 40403),
        ("GET", "/mode/other", Value::Null, 40409),
        ("GET", "/associations/resources/a/b", Value::Null, 404),
        ("PUT", "/subjects", Value::Null, 405),
        ("POST", "/subjects/s/versions", json!({}), 42201),
        ("POST", "/subjects/s/versions", json!({ "schema": {} }), 42201),
        ("POST", "/subjects/s/versions", with("schemaType", json!("XML")), 42201),
        ("POST", "/subjects/s/versions", with("references", json!([{ "name": "a", "subject": "absent", "version": 1 }])), 42201),
        ("POST", "/subjects/s/versions", with("metadata", json!({ "tags": 5 })), 42201),
        ("GET", "/subjects/other/versions/0", Value::Null, 42202),
        ("PUT", "/config", json!({ "compatibility": "SOME" }), 42203),
        ("PUT", "/mode", json!({}), 42204),
        ("POST", "/subjects/:.east:s/versions", string.clone(), 42208),
        ("POST", "/subjects/%00/versions", string.clone(), 42208),
        ("POST", "/subjects/s/versions", with("schema", json!(" ".repeat(1 << 20) + "\"int\"")), 42209),
        ("POST", "/subjects/s/versions", with("ruleSet", json!({ "domainRules": [{ "name": "encrypt" }] })), 42210),
    ] {
        registry.send(method, target, body).await.registry_error(code);
    }
    assert_eq!(registry.get("/schemas?deleted=true").await, before);
}

async fn hostile_schemas_are_refused(registry: &Registry) {
    let depth = 50_000;
    let references: String = (0..10_000)
        .map(|number| {
            format!(
                r##""d{number}":{{"$ref":"#/definitions/d{}"}},"##,
                number + 1
            )
        })
        .collect();

    for (schema_type, schema) in [
        ("AVRO", "[".repeat(depth) + &"]".repeat(depth)),
        ("PROTOBUF", "message A {".repeat(depth) + &"}".repeat(depth)),
        (
            "PROTOBUF",
            format!("option (a) = {}{};", "{a:".repeat(depth), "}".repeat(depth)),
        ),
        (
            "PROTOBUF",
            r#"syntax = "proto3"; import "/etc/passwd";"#.to_owned(),
        ),
        (
            "JSON",
            format!(
                r##"{{"$ref":"#/definitions/d0","definitions":{{{references}"d10000":{{}}}}}}"##
            ),
        ),
        (
            "JSON",
            format!(r#"{{"$ref":"http://{}/schemas/types"}}"#, registry.0),
        ),
    ] {
        let message = registry
            .register_as("hostile", schema_type, &schema)
            .await
            .registry_error(42201);
        assert!(message.len() < 2_000, "{message}");
    }

    let large = format!(r#"{{"type":"string","text":"{}"}}"#, "x".repeat(1_000_000));
    let id = registry.register("large", &large).await.schema_id();
    assert_eq!(
        registry.get(&format!("/schemas/ids/{id}")).await["schema"],
        large
    );
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test]
async fn the_registry_serves_its_routes_and_refuses_bad_input() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let registry = Registry(cluster.addresses[0].clone());

    versions_are_registered_and_found(&registry).await;
    an_incompatible_schema_is_explained(&registry).await;
    deletion_respects_references(&registry).await;
    bad_requests_get_their_codes(&registry).await;
    hostile_schemas_are_refused(&registry).await;
    an_import_keeps_a_schema_that_cannot_be_parsed(&registry).await;
}

#[tokio::test]
#[ignore = "slow: a comparison runs until its child process is out of time or memory"]
async fn a_comparison_that_explodes_is_refused_and_harms_nothing() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let registry = Registry(cluster.addresses[0].clone());
    let schema = |bound: u32| {
        let choices = (0..30).map(|number| {
            let branch = |prefix: &str| json!({ "required": [format!("{prefix}{number}")], "properties": { format!("{prefix}{number}"): { "maximum": bound } } });
            json!({ "oneOf": [branch("a"), branch("b")] })
        });
        json!({ "type": "object", "allOf": choices.collect::<Vec<_>>() }).to_string()
    };

    registry
        .register_as("s", "JSON", &schema(1))
        .await
        .schema_id();
    let response = registry.register_as("s", "JSON", &schema(2)).await;
    println!("{}", response.body);
    // On a busy machine, the check reaches its limit of elapsed time before that of CPU time.
    let has_timed_out = response
        .body
        .contains("could not check the schema: timed out");
    assert!(
        [409, 422].contains(&response.status) || has_timed_out,
        "{response:?}"
    );
    assert_eq!(registry.get("/subjects/s/versions").await, json!([1]));
}
