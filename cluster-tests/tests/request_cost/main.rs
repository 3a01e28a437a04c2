//! A request costs memory and CPU time in proportion to its size plus the distinct data that it names (SEC-34).
//!
//! A secure node runs in this process, under a counting allocator. The test generates maximal requests for every version of
//! every Kafka API that the node advertises, for every gRPC method and for every HTTP route. It sends them one at a time as an
//! anonymous caller, as a user without ACLs and as a tenant.
//!
//! The newest version of an API gets every case from the tenant and from one of the other callers, and older versions get one
//! case from each caller. The long tier sends every case in every version. The lists of the quick tier are short, which finds
//! data that is copied for each item. Finding quadratic work takes the longer lists of the other tiers, and a release build.
//!
//! The counters cover the whole process, so this binary must have only one test.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod cases;
mod cost;
mod grpc;
mod http;
mod kafka;
mod node;
mod outcomes;
mod schema;
mod values;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::{Tier, by_tier};
use tokio::time::timeout;

use crate::cases::{Case, Generator, Variation};
use crate::cost::{Cost, Meter};
use crate::node::TestNode;
use crate::schema::{Call, Caller, Layout, Protocol, Response, Value};

static PANICS: AtomicUsize = AtomicUsize::new(0);

/// The most items in a Kafka request (SEC-34).
const MAX_ITEMS: usize = 200_000;
/// The items of the shortest lists.
const FEW_ITEMS: usize = 100;
/// A request of a caller without permissions has at most 64 KiB (SEC-32).
const STRANGER_BYTES: usize = 60_000;
/// Background work can add to a measurement, and a busy machine can cause a timeout. So a request fails only this many times
/// in a row.
const ATTEMPTS: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// A request that is still to be generated.
struct Probe<'a> {
    call: &'a Call,
    layout: &'a Layout,
    case: Case,
    caller: Caller,
    max_items: usize,
}

struct Request {
    bytes: Bytes,
    /// The items that the node may build.
    items: usize,
}

impl Probe<'_> {
    fn label(&self) -> String {
        let name = &self.call.name;
        let case = self.case.describe(&self.layout.fields);
        format!(
            "{name} v{} as {:?}: {case}",
            self.layout.version, self.caller
        )
    }

    /// Generates the largest request that is within the limits of the caller.
    fn request(&self, node: &TestNode) -> Request {
        let max_bytes = match self.caller {
            // The health service ignores logins.
            Caller::Tenant if !self.call.name.starts_with("grpc.health.") => {
                (self.max_items * 80).max(256 << 10)
            }
            _ => STRANGER_BYTES,
        };
        let is_excessive = self.case.variation == Variation::Excessive;

        let mut count = self.max_items;
        loop {
            let generator = Generator::new(self.call, self.layout, &node.data, count, max_bytes);
            let messages = generator.messages(&self.case);
            let items = if is_excessive {
                0
            } else {
                messages.iter().map(Value::items).sum()
            };
            if items > self.max_items {
                count = (count * self.max_items / items).min(count - 1);
                continue;
            }

            let bytes = match self.call.protocol {
                Protocol::Kafka(key) => kafka::encode(key, self.layout, &messages[0], items),
                Protocol::Grpc => grpc::encode(self.layout, &messages),
            };
            if is_excessive || bytes.len() <= max_bytes {
                return Request { bytes, items };
            }
            count = count * max_bytes / bytes.len();
            assert!(count > 0, "{} cannot be made to fit", self.label());
        }
    }

    /// Sends the request. Returns its cost, and an error if the response is not the expected one.
    async fn send(&self, node: &TestNode) -> (Cost, Result<(), String>) {
        // The request stays allocated until the end, so that freeing it hides nothing.
        let request = self.request(node);
        let bytes = request.bytes.clone();
        let exchange = match self.call.protocol {
            Protocol::Kafka(key) => kafka::prepare(&node.kafka, self.caller, key, bytes).await,
            Protocol::Grpc => grpc::prepare(&node.grpc, self.caller, &self.call.name, bytes).await,
        };

        let label = self.label();
        let meter = Meter::start();
        let response = timeout(RESPONSE_TIMEOUT, exchange).await;
        let cost = meter.stop(
            label,
            &self.call.name,
            self.caller,
            request.bytes.len(),
            request.items,
        );

        let label = &cost.label;
        assert_eq!(PANICS.load(Ordering::SeqCst), 0, "{label} caused a panic");
        let response = response.unwrap_or_else(|_| panic!("no response to {label}"));
        (cost, self.check(response))
    }

    fn check(&self, response: Result<Response, String>) -> Result<(), String> {
        // The node may disconnect the other callers at any time, and their requests are generated in the same way.
        if self.caller != Caller::Tenant || self.case.variation == Variation::Excessive {
            return Ok(());
        }

        let errors = match self.call.protocol {
            Protocol::Kafka(key) => kafka::errors(key, self.layout, &response?),
            Protocol::Grpc => grpc::errors(self.layout, &response?),
        };
        outcomes::check(&self.call.name, self.case.variation, &errors)
    }

    /// Whether the request makes the next one of its call invalid.
    fn uses_up_data(&self) -> bool {
        let name = &self.call.name;
        let deletes = name.contains("DeleteTopic")
            && matches!(self.case.variation, Variation::Valid | Variation::Distinct);
        self.caller == Caller::Tenant && (deletes || name.ends_with("/EndTransaction"))
    }
}

/// The most items in a request of the tenant.
fn tenant_items() -> usize {
    by_tier(1_000, 50_000, MAX_ITEMS)
}

/// The most items in a request.
fn max_items(call: &Call, caller: Caller) -> usize {
    // For the other callers, and for calls whose items are slow.
    let fewer_items = by_tier(FEW_ITEMS, 2_000, MAX_ITEMS);
    match (caller, call.protocol) {
        (Caller::Tenant, _) if cost::has_round_trips(&call.name) => fewer_items,
        (Caller::Tenant, _) => tenant_items(),
        (_, Protocol::Grpc) => fewer_items,
        (_, Protocol::Kafka(_)) => fewer_items.min(kafka::BASE_ITEMS),
    }
}

/// The requests for a call, beginning with its newest version.
fn probes(call: &Call) -> Vec<Probe<'_>> {
    let has_all_cases = Tier::current() == Tier::Long;

    let mut probes = Vec::new();
    for (age, layout) in call.layouts.iter().rev().enumerate() {
        for (number, caller) in Caller::ALL.into_iter().enumerate() {
            let mut cases = Case::all(&layout.fields);
            // Such a request is too large for the other callers anyway.
            cases.retain(|case| caller == Caller::Tenant || case.variation != Variation::Excessive);
            let chosen = (age * Caller::ALL.len() + number) % cases.len();

            for (index, case) in cases.into_iter().enumerate() {
                let is_default = match caller {
                    Caller::Tenant => age == 0 || case.variation == Variation::Valid,
                    // These two take turns.
                    Caller::Anonymous | Caller::Guest => age == 0 && index % 2 == number,
                };
                if has_all_cases || is_default || index == chosen {
                    probes.push(Probe {
                        call,
                        layout,
                        case,
                        caller,
                        max_items: max_items(call, caller),
                    });
                }
            }
        }
    }
    probes
}

/// Measures a request, and adds it to `failures` unless it is answered as expected and within the bounds.
async fn measure(node: &mut TestNode, probe: &Probe<'_>, failures: &mut Vec<String>) -> Cost {
    let mut attempt = 1;
    loop {
        let (cost, outcome) = probe.send(node).await;
        if outcome.is_err() || probe.uses_up_data() {
            node.reset().await;
        }

        match outcome {
            Ok(()) if cost.is_within_bounds() => return cost,
            _ if attempt < ATTEMPTS => attempt += 1,
            Ok(()) => {
                failures.push(cost.to_string());
                return cost;
            }
            Err(error) => {
                failures.push(format!("{}: {error}", cost.label));
                return cost;
            }
        }
    }
}

/// Measures the requests of the HTTP API in the same way as [`measure`].
async fn measure_http(node: &mut TestNode, failures: &mut Vec<String>) -> Vec<Cost> {
    let items = tenant_items();

    let mut costs = Vec::new();
    for caller in Caller::ALL {
        let probes = match caller {
            Caller::Tenant => http::probes(caller, items, (items * 80).max(256 << 10)),
            _ => http::probes(caller, FEW_ITEMS, STRANGER_BYTES),
        };

        for probe in &probes {
            let (mut cost, mut outcome) = probe.send(node).await;
            for _ in 1..ATTEMPTS {
                if outcome.is_ok() && cost.is_within_bounds() {
                    break;
                }
                node.reset().await;
                (cost, outcome) = probe.send(node).await;
            }

            match outcome {
                Ok(()) if cost.is_within_bounds() => {}
                Ok(()) => failures.push(cost.to_string()),
                Err(error) => failures.push(format!("{}: {error}", cost.label)),
            }
            costs.push(cost);
        }
    }
    costs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_costs_in_proportion_to_its_size() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::SeqCst);
        print_panic(panic);
    }));

    let mut node = TestNode::start().await;
    let mut calls = kafka::calls(&node.kafka).await;
    calls.extend(grpc::calls());

    let mut failures = Vec::new();
    let mut costs = Vec::new();
    for call in &calls {
        let probes = probes(call);
        println!("{}: {} requests", call.name, probes.len());
        for probe in &probes {
            costs.push(measure(&mut node, probe, &mut failures).await);
        }

        let changes = [
            "Produce",
            "Delete",
            "Txn",
            "Commit",
            "Subscribe",
            "Share",
            "Work",
            "AddPartitions",
        ];
        if changes.iter().any(|word| call.name.contains(word)) {
            node.reset().await;
        }
    }
    node.reset().await;
    costs.extend(measure_http(&mut node, &mut failures).await);
    node.stop().await;

    let versions: usize = calls.iter().map(|call| call.layouts.len()).sum();
    println!(
        "{} requests for {} calls with {versions} versions",
        costs.len(),
        calls.len()
    );
    cost::record_worst(&costs);

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(PANICS.load(Ordering::SeqCst), 0, "the node panicked");
}
