//! The administrator of a recorded cluster, who uses only the command line and HTTP, whose JSON is stable.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::http::{HttpRequest, HttpResponse};
use cluster_tests::{Cluster, CommandResult, eventually};
use quorate::NodePlan;
use quorate_types::Endpoint;
use serde_json::{Value, json};

pub const PASSWORD: &str = "marked-password";

/// Gives each node below `root` a new certificate, and creates the credentials of a super user.
pub fn create_certificates(binary: &Path, root: &Path, plans: &[NodePlan]) {
    let mut command = Command::new(binary);
    command.current_dir(root);
    command.args(["cert", "create", "certs", "--admin", "root"]);
    for plan in plans {
        command.args(["--node", &format!("node{},{}", plan.node, plan.client.host)]);
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    for NodePlan { node, .. } in plans {
        let data_dir = root.join(format!("node-{node}"));
        fs::create_dir_all(&data_dir).unwrap();
        // The data directory may be on another file system.
        let mut command = Command::new("mv");
        command.arg(root.join(format!("certs/node{node}")));
        assert!(
            command
                .arg(data_dir.join("tls"))
                .status()
                .unwrap()
                .success()
        );
    }
}

pub struct Admin {
    binary: PathBuf,
    pub node: Endpoint,
    /// The flags that select the cluster and the credentials.
    flags: String,
}

impl Admin {
    /// An administrator without credentials.
    pub fn anonymous(binary: &Path, cluster: &Cluster) -> Self {
        let node = cluster.processes.addresses().remove(0);
        Self {
            binary: binary.to_owned(),
            flags: format!("--bootstrap {node}"),
            node,
        }
    }

    /// The super user of [`create_certificates`].
    pub fn root(binary: &Path, cluster: &Cluster) -> Self {
        let mut admin = Self::anonymous(binary, cluster);
        let credentials = cluster.processes.directory().join("certs/root");
        admin.flags += &format!(" --tls-dir {}", credentials.display());
        admin
    }

    pub async fn try_run(&self, arguments: &str) -> CommandResult {
        CommandResult::of(&self.binary, &format!("{arguments} {}", self.flags)).await
    }

    pub async fn run(&self, arguments: &str) -> String {
        self.try_run(arguments).await.success()
    }

    /// Repeats a command until it succeeds.
    pub async fn run_eventually(&self, arguments: &str) {
        eventually(arguments, || async {
            let result = self.try_run(arguments).await;
            (result.code == Some(0)).then_some(()).ok_or(result.stderr)
        })
        .await;
    }

    pub async fn send(&self, request: HttpRequest) -> HttpResponse {
        request.send(&self.node).await
    }

    /// The JSON that a command prints, or that a path returns.
    pub async fn json(&self, request: &str) -> Value {
        let text = if request.starts_with('/') {
            self.send(HttpRequest::get(request)).await.body
        } else {
            self.run(&format!("{request} --output json")).await
        };
        serde_json::from_str(&text).unwrap()
    }

    pub async fn write(&self, topic: &str, records: Value) {
        let request = HttpRequest::write(topic, "", "application/json", records.to_string());
        self.send(request).await.ok();
    }

    /// Writes the same record with the same idempotency key each time.
    pub async fn write_payment(&self) {
        let request = HttpRequest::write("payments", "key=alice", "text/plain", "paid");
        let request = request.header("idempotency-key", "payment-1");
        self.send(request).await.ok();
    }

    /// The values in a topic, with these flags of `quorate consume`.
    pub async fn values(&self, topic: &str, flags: &str) -> Vec<String> {
        let command = format!("consume {topic} --from beginning --exit-at-end {flags}");
        let output = self.run(&command).await;
        output.lines().map(str::to_owned).collect()
    }

    /// Waits until a topic has these committed values.
    pub async fn wait_for_values(&self, topic: &str, expected: &[&str]) {
        eventually(topic, || async {
            let values = self.values(topic, "--isolation committed").await;
            (values == expected).then_some(()).ok_or(values.join(","))
        })
        .await;
    }

    /// Receives up to `limit` jobs of the queue `mailers`, and asserts that `value` is the only one. Reports `action`, and
    /// returns the job.
    pub async fn work(&self, limit: u32, value: &str, action: &str) -> Value {
        let query = format!("topic=jobs&wait_ms=1000&limit={limit}");
        let page = eventually(value, || async {
            let page = self
                .send(HttpRequest::receive("mailers", &query))
                .await
                .ok();
            (page["records"] != json!([]))
                .then_some(page)
                .ok_or("no job")
        })
        .await;
        assert_eq!(values_in(&page), [value]);

        let job = &page["records"][0];
        let mut outcome = json!({"receipts": [job["receipt"]]});
        if action == "release" {
            outcome["delay_ms"] = 0.into();
        }
        let request = HttpRequest::acknowledge("mailers", action, &outcome);
        assert_eq!(self.send(request).await.status, 204);
        job.clone()
    }
}

/// The values in a page of records, sorted.
pub fn values_in(page: &Value) -> Vec<String> {
    let records = page["records"].as_array().unwrap().iter();
    let mut values: Vec<String> = records
        .map(|record| record["value"].as_str().unwrap().to_owned())
        .collect();
    values.sort();
    values
}

/// The subjects and the bodies of their registrations, in the order of their IDs. The canonical forms differ from these
/// texts, so finding a schema again shows that its fingerprint is the same.
pub fn schemas() -> [(&'static str, Value); 5] {
    let item =
        r#"{"name": "Item", "type": "record", "fields": [{"type": "string", "name": "sku"}]}"#;
    let order = r#"{"type": "record", "name": "Order", "doc": "An order", "fields": [
        {"name": "total", "type": "int", "default": 0}, {"name": "item", "type": "Item"}]}"#;
    let references = json!([{"name": "Item", "subject": "items", "version": 1}]);
    let protobuf = r#"syntax = "proto3"; package shop;
        message Order { int32 total = 1; map<string, int32> counts = 2; message Note { string text = 1; } }"#;
    let json_schema = r#"{"properties": {"total": {"type": "integer"}}, "type": "object"}"#;
    [
        ("deleted", json!({"schema": r#""string""#})),
        ("items", json!({"schema": item})),
        (
            "avro-value",
            json!({"schema": order, "references": references}),
        ),
        (
            "protobuf-value",
            json!({"schema": protobuf, "schemaType": "PROTOBUF"}),
        ),
        (
            "json-value",
            json!({"schema": json_schema, "schemaType": "JSON"}),
        ),
    ]
}
