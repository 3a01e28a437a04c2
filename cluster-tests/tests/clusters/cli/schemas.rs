//! `quorate schema`, and how `quorate produce` and `quorate consume` use schemas (SR-17).

use std::fs;
use std::path::Path;

use cluster_tests::{Cluster, CommandResult};
use quorate_client::{Method, RegistryClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::BINARY;

const MONEY: &str =
    r#"{"type": "record", "name": "Money", "fields": [{"name": "cents", "type": "long"}]}"#;
const ORDER: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "name", "type": "string"}, {"name": "total", "type": "Money"}]}"#;
const KEYS: &str = r#"syntax = "proto3"; package shop;
    message Other { bool flag = 1; } message Key { int32 id = 1; }"#;

const ANNA: &str = r#"{"name":"anna","total":{"cents":500}}"#;
const BEN: &str = r#"{"name":"ben","total":{"cents":7}}"#;

struct Shell {
    cluster: Cluster,
    directory: TempDir,
}

impl Shell {
    async fn run(&self, arguments: &str) -> CommandResult {
        let node = &self.cluster.processes.addresses()[0];
        CommandResult::of(Path::new(BINARY), &format!("-b {node} {arguments}")).await
    }

    async fn json(&self, arguments: &str) -> Value {
        let output = self.run(&format!("{arguments} -o json")).await.success();
        serde_json::from_str(&output).unwrap()
    }

    /// Runs a command whose last argument is a file with this name and content.
    async fn with_file(&self, arguments: &str, name: &str, content: &str) -> CommandResult {
        let path = self.directory.path().join(name);
        fs::write(&path, content).unwrap();
        self.run(&format!("{arguments} {}", path.display())).await
    }

    async fn produce(&self, arguments: &str, input: &str) -> CommandResult {
        let arguments = format!("produce {arguments} --file");
        self.with_file(&arguments, "input", input).await
    }

    async fn consume(&self, arguments: &str) -> CommandResult {
        self.run(&format!(
            "consume {arguments} --from beginning --exit-at-end"
        ))
        .await
    }
}

#[track_caller]
fn assert_fails(result: &CommandResult, reasons: &[&str]) {
    let output = format!("{}{}", result.stdout, result.stderr);
    assert_eq!(result.code, Some(1), "{output}");
    assert!(
        reasons.iter().all(|reason| output.contains(reason)),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schemas_are_managed_and_records_are_encoded_and_decoded() {
    let shell = Shell {
        cluster: Cluster::start(Path::new(BINARY)).await,
        directory: TempDir::new().unwrap(),
    };
    for topic in ["orders", "copy", "binary"] {
        shell.run(&format!("topic create {topic}")).await.success();
        shell.cluster.all_in_sync(topic).await;
    }

    register(&shell).await;
    encode_and_decode(&shell).await;
    copy_and_edit(&shell).await;
    filter_binary_data(&shell).await;
    alter_and_delete(&shell).await;
}

async fn register(shell: &Shell) {
    for (arguments, file, schema) in [
        ("common/money", "money.avsc", MONEY),
        (
            "orders-value --reference Money=common/money",
            "order.avsc",
            ORDER,
        ),
        ("orders-key", "key.proto", KEYS),
    ] {
        let arguments = format!("schema register {arguments}");
        shell.with_file(&arguments, file, schema).await.success();
    }

    let schema = shell.json("schema show orders-value --version 1").await;
    assert_eq!(schema["id"], 2);
    assert_eq!(schema["references"][0]["subject"], "common/money");
    let text = shell.run("schema show --id 3").await.success();
    assert!(text.contains("message Key"), "{text}");

    let check = "schema check common/money";
    shell.with_file(check, "money.avsc", MONEY).await.success();
    let changed = MONEY.replace("long", "string");
    let result = shell.with_file(check, "money.avsc", &changed).await;
    assert_fails(&result, &["not compatible", "Money.cents"]);
}

async fn encode_and_decode(shell: &Shell) {
    let flags = "orders --value-schema --key-schema :1 --key-message Key --key-separator =";
    let lines = format!("{{\"id\":1}}={ANNA}\n{{\"id\":2}}={BEN}\n");
    shell.produce(flags, &lines).await.success();

    let wrong = format!("{ANNA}\n{}", BEN.replace('7', "true"));
    let result = shell
        .produce("orders --value-schema --transaction", &wrong)
        .await;
    assert_fails(&result, &["line 2", "cents"]);

    for mode in ["", " --group readers", " --queue workers"] {
        let result = shell
            .consume(&format!("orders -n 2 -f {{key}}={{value}}{mode}"))
            .await;
        assert_eq!(result.success(), lines, "{mode}");
    }
    let last = shell
        .run("consume orders --last 1 --where total.cents>400")
        .await;
    assert_eq!(last.success().trim(), ANNA);
    let raw = shell.consume("orders --raw").await.success();
    assert!(raw.starts_with("\0\0\0\0\x02"), "{raw:?}");
}

async fn copy_and_edit(shell: &Shell) {
    let dump = shell.consume("orders -f json").await.success();
    shell
        .produce("copy --input-format json", &dump)
        .await
        .success();
    let copy = shell.consume("copy -f json").await.success();
    assert_eq!(copy.replace("\"copy\"", "\"orders\""), dump);

    let mut record: Value = serde_json::from_str(dump.lines().next().unwrap()).unwrap();
    assert_eq!(record["key_message"], "shop.Key");
    record["value_json"]["name"] = json!("eva");
    let result = shell
        .produce("copy --input-format json", &record.to_string())
        .await;
    assert_fails(&result, &["value_json differs from the raw bytes"]);

    record["key_json"]["id"] = json!(9);
    record["headers"] = json!([{ "key": "__value_schema_id", "value": "stale" }]);
    for name in ["key", "key_base64", "value", "value_base64"] {
        record.as_object_mut().unwrap().remove(name);
    }
    shell
        .produce("copy --input-format json", &record.to_string())
        .await
        .success();

    let edited = shell.json("consume copy --last 1 --where name=eva").await;
    assert_eq!(edited["key_json"], json!({ "id": 9 }));
    assert_eq!(edited["headers"], json!([]));
}

/// Many unknown IDs make the command stop looking each one up. It must still find a real one.
async fn filter_binary_data(shell: &Shell) {
    let lines: String = (1_000..3_000).map(|id| format!("\0{id}\n")).collect();
    shell.produce("binary", &lines).await.success();
    shell
        .produce("binary --value-schema orders-value", ANNA)
        .await
        .success();

    let result = shell.consume("binary --where name=anna").await;
    let notices = &result.stderr;
    assert_eq!(notices.matches("cannot look into").count(), 1, "{notices}");
    assert!(notices.contains("2,000 records"), "{notices}");
    assert_eq!(result.success().trim(), ANNA);
}

async fn alter_and_delete(shell: &Shell) {
    let result = shell.run("schema alter odrers --compatibility none").await;
    assert!(
        result.stderr.contains("odrers has no versions"),
        "{}",
        result.stderr
    );
    result.success();

    let settings = shell
        .json("schema alter orders-key --compatibility full --mode readonly")
        .await;
    assert_eq!(
        settings,
        json!({ "compatibility": "FULL", "mode": "READONLY" })
    );
    let settings = shell
        .json("schema alter orders-key --unset compatibility --unset mode")
        .await;
    assert_eq!(
        settings,
        json!({ "compatibility": "BACKWARD", "mode": "READWRITE" })
    );

    let result = shell.run("schema delete orders-key --permanent").await;
    assert_fails(&result, &["without --permanent"]);
    shell
        .run("schema delete orders-key --version 1")
        .await
        .success();
    let list = shell.json("schema list orders-key --deleted").await;
    assert_eq!(list["schemas"][0]["deleted"], true);
    shell
        .run("schema delete orders-key --permanent")
        .await
        .success();

    let list = shell.json("schema list").await;
    assert_eq!(list["schemas"].as_array().unwrap().len(), 2, "{list}");
}

#[tokio::test]
async fn another_registry_may_send_chunks_but_no_redirects_or_endless_responses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/api/", listener.local_addr().unwrap());
    // It accepts only one connection.
    tokio::spawn(async move {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        for response in [
            "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n[1\r\n3\r\n,2]\r\n0\r\n\r\n",
            "302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n",
            "200 OK\r\n\r\n",
        ] {
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                assert!(stream.read_line(&mut request).await.unwrap() > 0);
            }
            assert!(request.starts_with("GET /api/subjects "), "{request}");
            let response = format!("HTTP/1.1 {response}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        let _closed = tokio::io::copy(&mut tokio::io::repeat(b' '), &mut stream).await;
    });

    let registry = RegistryClient::for_url(&url, None, None).unwrap();
    let get = async || registry.request_json(Method::GET, "/subjects", None).await;
    assert_eq!(get().await.unwrap(), json!([1, 2]));
    for reason in ["302 Found", "larger than 16 MiB"] {
        let error = get().await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
