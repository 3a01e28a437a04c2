//! Stops the nodes, verifies their files, and compares the replicas of each partition.

use std::collections::BTreeMap;

use cluster_tests::CommandResult;
use quorate_types::NodeId;
use serde_json::Value;

use crate::nodes::{EXIT_TIMEOUT, Nodes, binary};
use crate::workload::{ARCHIVE, STATE};

/// A partition's files on one node.
#[derive(Debug, Default)]
struct Replica {
    topic_id: String,
    end: u64,
    /// The leader epoch and the CRC of each batch, by base offset.
    batches: BTreeMap<u64, String>,
    /// The offset and the value of the last record of each key.
    last_values: BTreeMap<String, String>,
}

/// The replicas of each partition, by its topic and number.
type Replicas = BTreeMap<(String, u64), BTreeMap<NodeId, Replica>>;

/// Adds the output of `quorate log dump --records --output json`.
fn add_dump(replicas: &mut Replicas, node: NodeId, dump: &str) {
    for line in dump.lines() {
        let item: Value = serde_json::from_str(line).unwrap();
        let (Some(topic), Some(partition)) = (item["topic"].as_str(), item["partition"].as_u64())
        else {
            continue;
        };
        let partition = replicas.entry((topic.to_owned(), partition)).or_default();
        let replica = partition.entry(node).or_default();

        match item["kind"].as_str().unwrap() {
            // The directory of a deleted topic must be gone by now, so there is only one ID.
            "partition" => replica.topic_id += item["topic_id"].as_str().unwrap(),
            "segment" => replica.end = item["base_offset"].as_u64().unwrap(),
            "batch" => {
                let content = format!("epoch {}, CRC {}", item["leader_epoch"], item["crc"]);
                replica
                    .batches
                    .insert(item["base_offset"].as_u64().unwrap(), content);
                replica.end = item["last_offset"].as_u64().unwrap() + 1;
            }
            "record" => {
                let content = format!("{} at {}", item["value"], item["offset"]);
                replica.last_values.insert(item["key"].to_string(), content);
            }
            _ => {}
        }
    }
}

/// Returns how two replicas differ. Each node deletes uploaded segments and compacts at its own time, so a tiered topic is
/// compared where both logs have batches, and a compacted one by the last record of each key.
fn difference(one: &Replica, other: &Replica, topic: &str) -> Option<String> {
    if one.topic_id != other.topic_id {
        return Some(format!(
            "the topic IDs are {} and {}",
            one.topic_id, other.topic_id
        ));
    }
    if one.end != other.end {
        return Some(format!("the logs end at {} and {}", one.end, other.end));
    }
    if topic == STATE {
        let mut keys = one.last_values.keys().chain(other.last_values.keys());
        let key = keys.find(|key| one.last_values.get(*key) != other.last_values.get(*key))?;
        return Some(format!(
            "the last records of key {key} are {:?} and {:?}",
            one.last_values.get(key),
            other.last_values.get(key)
        ));
    }

    let start = |replica: &Replica| {
        replica
            .batches
            .keys()
            .next()
            .copied()
            .unwrap_or(replica.end)
    };
    let start = match topic {
        ARCHIVE => 0,
        _ => start(one).max(start(other)),
    };
    let batches = one
        .batches
        .range(start..)
        .chain(other.batches.range(start..));
    let pairs =
        batches.map(|(offset, _)| (offset, one.batches.get(offset), other.batches.get(offset)));
    let (offset, one, other) = pairs.filter(|(_, one, other)| one != other).min()?;
    Some(format!("the batches at {offset} are {one:?} and {other:?}"))
}

/// Returns the anomalies on the disks of a cluster whose replicas are in sync and get no more writes.
pub async fn stop_and_compare(nodes: &mut Nodes) -> Vec<String> {
    assert_eq!(nodes.processes.stop(EXIT_TIMEOUT).await.unwrap(), []);

    let mut anomalies = Vec::new();
    let mut replicas = Replicas::new();
    for node in nodes.ids() {
        let directory = nodes.data_dir(node);
        let verify = format!("log verify {}", directory.display());
        let result = CommandResult::of(&binary(), &verify).await;
        if result.code != Some(0) {
            anomalies.push(format!("node {node}: {}{}", result.stdout, result.stderr));
        }

        let dump = format!("log dump {} --records --output json", directory.display());
        add_dump(
            &mut replicas,
            node,
            &CommandResult::of(&binary(), &dump).await.success(),
        );
    }

    for ((topic, partition), replicas) in &replicas {
        if replicas.len() != 3 {
            anomalies.push(format!(
                "{topic}-{partition} is on nodes {:?}",
                replicas.keys()
            ));
        }
        for (node, replica) in replicas {
            for (other_node, other) in replicas.range(..node) {
                if let Some(difference) = difference(other, replica, topic) {
                    anomalies.push(format!(
                        "{topic}-{partition} on nodes {other_node} and {node}: {difference}"
                    ));
                }
            }
        }
    }

    let batches = replicas
        .values()
        .flat_map(BTreeMap::values)
        .map(|replica| replica.batches.len());
    let batches: usize = batches.sum();
    assert!(batches > 0, "the dumps have no batches");
    println!(
        "compared {batches} batches of {} partitions on disk",
        replicas.len()
    );
    anomalies
}

#[test]
fn replicas_may_differ_only_in_what_their_topic_removes() {
    use crate::workload::LEDGER;

    let replica = |batches: &[(u64, &str)]| Replica {
        end: 10,
        batches: batches
            .iter()
            .map(|(offset, content)| (*offset, (*content).to_owned()))
            .collect(),
        last_values: [("key".to_owned(), format!("{:?}", batches.last()))].into(),
        ..Replica::default()
    };
    let whole = replica(&[(0, "a"), (4, "b"), (8, "c")]);
    let differs = |other: &Replica, topic| difference(&whole, other, topic).is_some();

    assert!(!differs(&replica(&[(4, "b"), (8, "c")]), LEDGER));
    assert!(differs(&replica(&[(4, "x"), (8, "c")]), LEDGER));
    assert!(differs(&replica(&[(0, "a"), (8, "c")]), LEDGER));
    assert!(differs(&replica(&[(4, "b"), (8, "c")]), ARCHIVE));
    assert!(differs(&Replica::default(), LEDGER));
    assert!(!differs(&replica(&[(0, "a"), (8, "c")]), STATE));
    assert!(differs(&replica(&[(0, "a"), (8, "x")]), STATE));
}
