//! Records with a schema in the console and the HTTP API, and the pages of the registry (console M4, console M5).

use cluster_tests::http::{EventStream, HttpRequest};
use cluster_tests::{DevCluster, eventually};
use quorate_types::Endpoint;
use serde_json::{Value, json};

use super::{answer_to, answer_to_form};
use crate::BINARY;

const TOPIC: &str = "orders";

/// Registers a schema. `subject` must be percent-encoded.
async fn register(node: &Endpoint, subject: &str, schema_type: &str, schema: &str) {
    let body = json!({ "schemaType": schema_type, "schema": schema }).to_string();
    let request = format!(
        "POST /subjects/{subject}/versions\nHost: {node}\r\nContent-Type: application/json"
    );
    let answer = answer_to_form(node, &request, &body).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

/// Registers two versions of an Avro schema, which get the IDs 1 and 2 in an empty registry.
pub async fn register_orders(node: &Endpoint, subject: &str) {
    let total = json!({ "name": "total", "type": "int" });
    let note = json!({ "name": "note", "type": "string", "default": "<none>" });
    for fields in [json!([total]), json!([total, note])] {
        let schema = json!({ "type": "record", "name": "Order", "fields": fields });
        register(node, subject, "AVRO", &schema.to_string()).await;
    }
}

async fn start() -> DevCluster {
    let cluster = DevCluster::start(BINARY, 1).await;
    let client = cluster.client();
    client.create_topic(TOPIC, 1, 1, [].into()).await.unwrap();
    register_orders(&cluster.addresses[0], "orders-value").await;
    cluster
}

async fn write(node: &Endpoint, records: Value) {
    let request = HttpRequest::write(TOPIC, "", "application/json", records.to_string());
    request.send(node).await.ok();
}

async fn read(node: &Endpoint, query: &str) -> Vec<Value> {
    let page = HttpRequest::read(TOPIC, query).send(node).await.ok();
    page["records"].as_array().unwrap().clone()
}

/// Loads a page until it has all of these texts.
async fn page_with(node: &Endpoint, path: &str, texts: &[&str]) -> String {
    eventually(&format!("{path} with {texts:?}"), || async {
        let page = answer_to(node, &format!("GET {path}\nHost: {node}")).await;
        let is_complete = texts.iter().all(|text| page.contains(text));
        if is_complete { Ok(page) } else { Err(page) }
    })
    .await
}

/// An order with schema 1, whose total is less than 64.
fn order(total: u8) -> Value {
    json!({ "value": format!("\0\0\0\0\x01{}", char::from(total * 2)) })
}

#[tokio::test]
async fn a_search_sees_decoded_records_and_reports_the_others() {
    let cluster = start().await;
    let node = &cluster.addresses[0];
    let unknown = json!({ "value": "\0\0\0\0\x09x" });
    write(node, json!([order(5), unknown, order(50), unknown])).await;

    let texts = [
        "1 found",
        "{&quot;total&quot;:50}",
        "2 records could not be decoded",
        "schema 9 is not in this cluster",
    ];
    page_with(node, "/topics/orders/messages?where=total+%3E+40", &texts).await;
    let texts = [r#""value":"\u0000"#, r#""value_json":{"total":50}"#];
    page_with(node, "/topics/orders/download?where=total+%3E+40", &texts).await;

    let texts = ["&quot;total&quot;: 5\n", "orders-value, version 1", ">Hex<"];
    page_with(node, "/topics/orders/messages?record=0-0", &texts).await;
}

#[tokio::test]
async fn the_http_api_adds_json_to_records_and_accepts_them_back() {
    let cluster = start().await;
    let node = &cluster.addresses[0];
    // So many records are decoded in several slices.
    let total = |offset: usize| (offset % 64) as u8;
    let orders = (0..2_000).map(|offset| order(total(offset)));
    write(node, orders.chain([json!({ "value": "text" })]).collect()).await;

    let mut records = Vec::new();
    while records.len() < 2_001 {
        records.extend(read(node, &format!("limit=1500&offset={}", records.len())).await);
    }
    assert_eq!(records.pop().unwrap().get("value_json"), None);
    for (offset, record) in records.iter().enumerate() {
        assert_eq!(record["value"], order(total(offset))["value"]);
        assert_eq!(record["value_json"], json!({ "total": total(offset) }));
        assert_eq!(record["value_schema_id"], 1);
    }

    let request = HttpRequest::read(TOPIC, "from=latest");
    let mut events = EventStream::open(node, request).await.unwrap();
    write(node, json!([records[7]])).await;
    assert_eq!(events.record().await["value_json"], json!({ "total": 7 }));
}

#[tokio::test]
async fn the_form_encodes_json_and_names_the_field_that_does_not_fit() {
    let cluster = start().await;
    let node = &cluster.addresses[0];
    let proto = r#"syntax = "proto3"; package shop; message A {} message Key { string id = 1; }"#;
    register(node, "orders-key", "PROTOBUF", proto).await;
    let page = page_with(node, "/topics/orders/produce", &["value=\"orders-value\""]).await;
    let (_, id) = page.split_once("name=\"id\" value=\"").unwrap();
    let (id, _) = id.split_once('"').unwrap();
    let produce = async |fields: &str| {
        let request = format!("POST /do/produce\nHost: {node}\r\nOrigin: http://{node}");
        answer_to_form(node, &request, &format!("topic={TOPIC}&id={id}&{fields}")).await
    };

    let page = produce(r#"value_schema=orders-value&value={"total":"many"}"#).await;
    let (form, error) = page.split_once("role=\"alert\"").expect(&page);
    assert!(
        form.contains("&quot;many&quot;") && error.contains("total"),
        "{page}"
    );

    let answer = produce(
        r#"value_schema=1&value={"total":7}&key_schema=orders-key&key_message=Key&key={"id":"a"}&headers=__value_schema_id:old"#,
    );
    let answer = answer.await;
    assert!(answer.starts_with("HTTP/1.1 303"), "{answer}");
    let record = &read(node, "").await[0];
    assert_eq!(record["value"], order(7)["value"]);
    assert_eq!(record["key_json"], json!({ "id": "a" }));
    assert_eq!(record["key_message"], "shop.Key");
    assert_eq!(record["headers"], json!([]));

    let texts = [
        "&quot;total&quot;: 7",
        "name=\"value_schema\" value=\"1\"",
        "name=\"key_message\" value=\"shop.Key\"",
    ];
    let page = page_with(node, "/topics/orders/produce?copy=0-0", &texts).await;
    assert!(!page.contains("does not reproduce"), "{page}");
}

#[tokio::test]
async fn a_subject_with_any_name_has_a_page_and_differences() {
    let cluster = start().await;
    let node = &cluster.addresses[0];
    let name = "..%2F%3Cb%3E%26";
    register_orders(node, name).await;

    let subject = format!("/registry/subject?name={name}");
    let page = page_with(node, "/registry?q=%3CB", &[&subject, "../&lt;b&gt;&amp;"]).await;
    assert!(!page.contains("orders-value"), "{page}");
    page_with(
        node,
        &subject,
        &["Version 2", "&quot;name&quot;: &quot;note&quot;"],
    )
    .await;
    page_with(
        node,
        "/topics/orders",
        &["/registry/subject?name=orders-value"],
    )
    .await;

    let diff = format!("/registry/diff?name={name}");
    let texts = ["5 lines added, 0 lines removed", "&lt;none&gt;&quot;</ins>"];
    page_with(node, &format!("{diff}&from=1&to=2"), &texts).await;
    page_with(node, &format!("{diff}&from=3"), &["HTTP/1.1 404"]).await;
}
