//! Maximal requests for every route of the HTTP API. They are written by hand, because JSON has costly shapes that no
//! schema describes.

use cluster_tests::http::{HttpConnection, HttpRequest, NDJSON, assert_all_routes};

use crate::cost::{Cost, Meter};
use crate::node::TestNode;
use crate::schema::Caller;
use crate::values::{NAME, PREFIX};

const WRITE: &str = "POST /v1/topics/{topic}/records";
const READ: &str = "GET /v1/topics/{topic}/records";
const JSON: &str = "application/json";

/// The most records in a request.
const MAX_RECORDS: usize = 10_000;
/// The length of the longest parameter or header. The head of a request has at most 64 KiB.
const HEAD_BYTES: usize = 30_000;
/// A body below this size fits the topic's `max.message.bytes`.
const BATCH_BYTES: usize = 1_000_000;
const MAX_BODY_BYTES: usize = 16_000_000;
const MAX_OUTCOME_BODY_BYTES: usize = 250_000;
const MAX_REGISTRY_BODY_BYTES: usize = 3_000_000;

pub struct HttpProbe {
    route: &'static str,
    case: &'static str,
    caller: Caller,
    request: HttpRequest,
    /// The items that the node may build.
    items: usize,
    /// Whether the tenant must get status 200. Otherwise only a refusal might be measured.
    is_valid: bool,
}

/// Collects the requests of one caller.
struct HttpProbes {
    caller: Caller,
    list: Vec<HttpProbe>,
}

impl HttpProbes {
    fn add(
        &mut self,
        route: &'static str,
        case: &'static str,
        request: HttpRequest,
    ) -> &mut HttpProbe {
        let request = match self.caller.user() {
            Some(user) => request.login(user, user),
            None => request,
        };
        self.list.push(HttpProbe {
            route,
            case,
            caller: self.caller,
            request,
            items: 0,
            is_valid: false,
        });
        self.list.last_mut().unwrap()
    }

    fn add_valid(
        &mut self,
        route: &'static str,
        case: &'static str,
        request: HttpRequest,
        items: usize,
    ) {
        let probe = self.add(route, case, request);
        probe.items = items;
        probe.is_valid = true;
    }

    #[rustfmt::skip]
    fn add_reads(&mut self) {
        let long = "a".repeat(HEAD_BYTES);
        let get = HttpRequest::get;
        let read = |query: &str| HttpRequest::read(NAME, query);
        let events = |query: &str| read(query).header("accept", "text/event-stream");

        self.add_valid("GET /v1/openapi.json", "valid", get("/v1/openapi.json".to_owned()), 0);
        self.add_valid("GET /v1/topics", "valid", get("/v1/topics".to_owned()), 0);
        self.add("GET /v1/topics", "longest after", get(format!("/v1/topics?after={long}")));
        self.add_valid("GET /v1/topics/{topic}", "valid", get(format!("/v1/topics/{NAME}")), 0);
        self.add("GET /v1/topics/{topic}", "longest topic", get(format!("/v1/topics/{PREFIX}{long}")));

        self.add_valid(READ, "highest limit", read("limit=10000&wait_ms=30000"), 0);
        self.add_valid(READ, "by time", read("timestamp_ms=0"), 0);
        self.add_valid(READ, "event stream", events("from=earliest&limit=1"), 0);
        self.add_valid(READ, "highest last", read("last=10000&encoding=json"), 0);
        self.add_valid(READ, "longest key", read(&format!("key={long}")), 0);
        self.add_valid(READ, "most conditions", read(&format!("where={}a=1", "a=1+or+".repeat(500))), 500);
        self.add(READ, "longest filter", read(&format!("where={long}")));
        self.add(READ, "longest cursor", read(&format!("cursor={long}")));
        self.add(READ, "longest token", read(&format!("access_token={long}")));
        self.add(READ, "longest event ID", events("limit=1").header("last-event-id", long.as_str()));
        self.add(READ, "longest origin", read("").header("origin", long.as_str()));
        self.add(READ, "longest accept", read("").header("accept", "a,".repeat(HEAD_BYTES / 2)));
        self.add(READ, "repeated parameter", read(&"partition=0&".repeat(HEAD_BYTES / 12)));
        self.add(READ, "empty parameters", read(&"a&".repeat(HEAD_BYTES / 2)));
    }

    #[rustfmt::skip]
    fn add_writes(&mut self, max_items: usize, max_bytes: usize) {
        let long = "a".repeat(HEAD_BYTES);
        let raw = |query: &str| HttpRequest::write(NAME, query, "text/plain", "value");
        let lines = |body: String| HttpRequest::write(NAME, "", NDJSON, body);
        let array = |items: String| HttpRequest::write(NAME, "", JSON, format!("[{items}]"));
        let with_field = |name: &str, items: String| lines(format!(r#"{{"value":"","{name}":[{items}]}}"#));
        let repeat = |item: &str, count: usize| vec![item; count].join(",");
        let fill = |item: &str| repeat(item, max_bytes / (item.len() + 1));

        self.add_valid(WRITE, "valid", raw(""), 1);
        self.add(WRITE, "longest key", raw(&format!("key={long}")));
        self.add(WRITE, "longest Idempotency-Key", raw("").header("idempotency-key", long.as_str()));
        self.add(WRITE, "condition on a key", raw("key=absent&if_key_unchanged_since=0"));
        self.add(WRITE, "longest If-Match", raw("").header("if-match", long.as_str()));
        self.add(WRITE, "most header parameters", raw(&"header=:&".repeat(HEAD_BYTES / 9))).items = HEAD_BYTES / 9;

        let value = "a".repeat(max_bytes.min(BATCH_BYTES) / 4 * 4);
        let escapes = r"\n".repeat(value.len() / 2);
        self.add_valid(WRITE, "longest raw value", HttpRequest::write(NAME, "", "text/plain", value.clone()), 1);
        self.add_valid(WRITE, "longest value", lines(format!(r#"{{"value":"{value}"}}"#)), 1);
        self.add_valid(WRITE, "longest base64", lines(format!(r#"{{"value_base64":"{value}"}}"#)), 1);
        self.add_valid(WRITE, "most escapes", lines(format!(r#"{{"value":"{escapes}"}}"#)), 1);

        let count = max_items.min(MAX_RECORDS);
        let record = r#"{"value":""}"#;
        let numbered = |field: &dyn Fn(usize) -> String| {
            lines((0..count).map(|number| format!("{{\"value\":\"\",{}}}\n", field(number))).collect())
        };
        self.add_valid(WRITE, "most lines", lines(format!("{record}\n").repeat(count)), count);
        self.add_valid(WRITE, "longest array", array(repeat(record, count)), count);
        self.add_valid(WRITE, "distinct keys", numbered(&|number| format!(r#""key":"{number}""#)), count);
        self.add(WRITE, "distinct partitions", numbered(&|number| format!(r#""partition":{number}"#))).items = count;
        self.add_valid(WRITE, "many headers", with_field("headers", repeat(r#"{"key":""}"#, count)), count);

        // These count as no items, so the node may spend only a few bytes for each byte of them.
        self.add(WRITE, "excessive lines", lines(format!("{record}\n").repeat(max_bytes / 13)));
        self.add(WRITE, "excessive array", array(fill(record)));
        self.add(WRITE, "excessive headers", with_field("headers", fill(r#"{"key":""}"#)));
        self.add(WRITE, "empty lines", lines("\n".repeat(max_bytes)));
        self.add(WRITE, "empty objects", array(fill("{}")));
        self.add(WRITE, "numbers in an ignored field", with_field("topic", fill("0")));
        self.add(WRITE, "objects in an ignored field", with_field("topic", fill(r#"{"":0}"#)));
        self.add(WRITE, "objects in an unknown field", with_field("unknown", fill(r#"{"":0}"#)));
        self.add(WRITE, "objects as the key", with_field("key", fill(r#"{"":0}"#)));
        self.add(WRITE, "objects as the value", lines(format!(r#"{{"value":[{}]}}"#, fill(r#"{"":0}"#))));
        self.add(WRITE, "objects in a document", HttpRequest::write(NAME, "", JSON, format!(r#"{{"":[{}]}}"#, fill(r#"{"":0}"#))));
        self.add(WRITE, "deepest document", HttpRequest::write(NAME, "", JSON, r#"{"":"#.repeat(max_bytes / 4)));
        self.add(WRITE, "deepest nesting", with_field("topic", "[".repeat(max_bytes)));
        self.add(WRITE, "longest field name", with_field(&"a".repeat(max_bytes), String::new()));
    }

    #[rustfmt::skip]
    fn add_queues(&mut self, max_bytes: usize) {
        const RECEIVE: &str = "POST /v1/queues/{queue}/receive";
        let long = "a".repeat(HEAD_BYTES);
        let queue = format!("{NAME}-http");
        self.add_valid(RECEIVE, "highest limit", HttpRequest::receive(&queue, &format!("topic={NAME}&from=earliest&limit=100")), 0);
        self.add(RECEIVE, "longest queue", HttpRequest::receive(&format!("{PREFIX}{long}"), &format!("topic={NAME}")));
        self.add(RECEIVE, "longest topic", HttpRequest::receive(&queue, &format!("topic={PREFIX}{long}")));

        let receipt = format!(r#""1-{:032}-1""#, 0);
        let list = |item: &str, count: usize| format!(r#"{{"receipts":[{}]}}"#, vec![item; count].join(","));
        for route in ["POST /v1/queues/{queue}/accept", "POST /v1/queues/{queue}/release", "POST /v1/queues/{queue}/reject", "POST /v1/queues/{queue}/renew"] {
            let path = route["POST ".len()..].replace("{queue}", &queue);
            let post = |body: String| HttpRequest::new("POST", path.as_str()).body(JSON, body);
            self.add(route, "most receipts", post(list(&receipt, 100))).items = 100;
            self.add(route, "excessive receipts", post(list(&receipt, max_bytes / 40)));
            self.add(route, "empty receipts", post(list("\"\"", max_bytes / 3)));
            self.add(route, "longest reason", post(format!(r#"{{"receipts":[{receipt}],"reason":"{}"}}"#, "a".repeat(max_bytes))));
        }
    }

    /// This node parses schemas in its own process, so their cost is left to the tests of the child process.
    #[rustfmt::skip]
    fn add_registry(&mut self, max_bytes: usize) {
        const REGISTER: &str = "POST /subjects/{subject}/versions";
        let long = "a".repeat(HEAD_BYTES);
        let post = |body: String| HttpRequest::new("POST", format!("/subjects/{NAME}-value/versions")).body(JSON, body);
        let with_field = |name: &str, json: String| post(format!(r#"{{"schema":"\"int\"","{name}":{json}}}"#));
        let list = |item: &str| format!("[{}]", vec![item; max_bytes / (item.len() + 1)].join(","));

        self.add_valid(REGISTER, "valid", with_field("unknown", "0".to_owned()), 0);
        self.add(REGISTER, "longest schema", post(format!(r#"{{"schema":"{}"}}"#, "a".repeat(max_bytes))));
        self.add(REGISTER, "longest type", with_field("schemaType", format!(r#""{}""#, "a".repeat(max_bytes))));
        self.add(REGISTER, "most references", with_field("references", list(r#"["","a",1]"#)));
        self.add(REGISTER, "deepest nesting", with_field("unknown", "[".repeat(max_bytes)));
        for name in ["metadata", "ruleSet", "unknown"] {
            self.add(REGISTER, "objects in a field", with_field(name, format!(r#"{{"a":{}}}"#, list(r#"{"":0}"#))));
        }
        self.add_valid("GET /schemas", "valid", HttpRequest::get("/schemas"), 0);
        self.add("GET /subjects", "longest prefix", HttpRequest::get(format!("/subjects?subjectPrefix={long}")));
        self.add("GET /config/{subject}", "longest subject", HttpRequest::get(format!("/config/{PREFIX}{long}")));
    }
}

/// The requests of a caller. They have at most `max_items` valid items, and bodies of about `max_bytes`.
pub fn probes(caller: Caller, max_items: usize, max_bytes: usize) -> Vec<HttpProbe> {
    let mut probes = HttpProbes {
        caller,
        list: Vec::new(),
    };
    // The reads come first, while the tenant's topic has only one record.
    probes.add_reads();
    probes.add_queues(max_bytes.min(MAX_OUTCOME_BODY_BYTES));
    probes.add_writes(max_items, max_bytes.min(MAX_BODY_BYTES));

    assert_all_routes(probes.list.iter().map(|probe| probe.route));

    probes.add_registry(max_bytes.min(MAX_REGISTRY_BODY_BYTES));
    probes.list
}

impl HttpProbe {
    pub fn label(&self) -> String {
        format!("HTTP {} as {:?}: {}", self.route, self.caller, self.case)
    }

    /// Sends the request. Returns its cost, and an error if the response is not the expected one.
    pub async fn send(&self, node: &TestNode) -> (Cost, Result<(), String>) {
        let mut connection = HttpConnection::open(&node.grpc).await.unwrap();
        let label = self.label();
        let bytes = self.request.size();

        let meter = Meter::start();
        let response = connection.send(&self.request).await;
        let cost = meter.stop(label, self.route, self.caller, bytes, self.items);

        // The node may close the connection while the client is still sending a request that it has refused.
        let must_succeed = self.is_valid && self.caller == Caller::Tenant;
        let outcome = match response {
            Ok(response) if response.status >= 500 || must_succeed && response.status != 200 => {
                Err(format!("{}: {:.300}", response.status, response.body))
            }
            Err(error) if must_succeed || error.kind() == std::io::ErrorKind::TimedOut => {
                Err(error.to_string())
            }
            _ => Ok(()),
        };
        (cost, outcome)
    }
}
