//! Recovery with real processes: a cluster that has lost most of its voters (OPS-31), a backup of its metadata
//! (OPS-32), and a partition that has lost its in-sync replicas (OPS-34).

mod clones;
mod disaster;
mod from_store;
pub(super) mod machines;
mod refusals;

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;

use cluster_tests::eventually;
use quorate_client::{Client, Detail, OffsetToCommit, ProducerOptions, ProducerRecord};
use quorate_types::{Offset, PartitionId};
use quorate_workload::read_all;

use self::machines::Machines;

/// Writes one record for each number, in the format that [`read_all`] expects, and waits for the acknowledgments.
async fn write_numbers(client: &Client, topic: &str, numbers: RangeInclusive<u64>) {
    let producer = client.producer(ProducerOptions::default());
    let mut deliveries = Vec::new();
    for number in numbers {
        let text = number.to_string();
        let record = ProducerRecord {
            key: Some(text.as_bytes()),
            value: Some(text.as_bytes()),
            ..ProducerRecord::default()
        };
        deliveries.push(producer.send(topic, record).await.unwrap());
    }
    for delivery in deliveries {
        delivery.wait().await.unwrap();
    }
}

/// The numbers in a topic, sorted.
async fn read_numbers(client: &Client, topic: &str) -> Vec<u64> {
    let records = eventually("the records", || read_all(client, topic)).await;
    let mut numbers: Vec<u64> = records.iter().map(|record| record.number).collect();
    numbers.sort_unstable();
    numbers
}

async fn create_topic(client: &Client, topic: &str, partitions: u32, replicas: u32) {
    let result = client.create_topic(topic, partitions, replicas, BTreeMap::new());
    result.await.unwrap();
}

/// Waits until every partition of the topic has a leader and `count` in-sync replicas.
async fn wait_for_isr(client: &Client, topic: &str, count: usize) {
    eventually("the in-sync replicas", || async {
        let result = client.describe_topic(topic).await;
        let partitions = result.map_err(|error| error.to_string())?.partitions;
        let is_complete = partitions
            .iter()
            .all(|partition| partition.leader.is_some() && partition.isr.len() == count);
        is_complete.then_some(()).ok_or(format!("{partitions:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_two_of_three_disks_are_wiped_the_status_leads_to_a_recovery_of_all_records() {
    let mut machines = Machines::start(3, 3).await;
    let client = machines.client(&[3]);
    create_topic(&client, "orders", 3, 3).await;
    wait_for_isr(&client, "orders", 3).await;
    write_numbers(&client, "orders", 1..=1_000).await;

    for node in [1, 2] {
        machines.kill(node).await;
    }
    for node in [1, 2] {
        fs::remove_dir_all(machines.data_dir(node)).unwrap();
        machines.start_node(node);
    }
    let status = eventually("the status to name the wiped nodes", || async {
        let status = machines.quorate(3, "cluster status").await.text;
        if status.contains("is missing on nodes 1 and 2") {
            Ok(status)
        } else {
            Err(status)
        }
    })
    .await;
    println!("{status}");
    assert!(status.contains("`quorate recover`"), "{status}");
    assert!(status.contains("deploy/manual/recovery.md"), "{status}");

    // The wiped nodes keep running. They belong to no cluster, so they do not prevent the recovery.
    machines.kill(3).await;
    machines
        .recover(3, "--new-quorum --lost 1,2")
        .await
        .success();
    machines.start_node(3);
    machines.wait_until_active(&[1, 2, 3]).await;
    for node in [1, 2] {
        let undrain = format!("broker undrain {node}");
        machines.quorate(3, &undrain).await.success();
    }

    let client = machines.client(&[3]);
    wait_for_isr(&client, "orders", 3).await;
    write_numbers(&client, "orders", 1_001..=1_100).await;
    let numbers = read_numbers(&client, "orders").await;
    assert_eq!(numbers, Vec::from_iter(1..=1_100));
    println!("all {} records are readable", numbers.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores_the_metadata_and_the_nodes_keep_their_newer_records() {
    let mut machines = Machines::start_secure(2, 1).await;
    let client = machines.client(&[1]);
    create_topic(&client, "orders", 1, 2).await;
    write_numbers(&client, "orders", 1..=10).await;
    let offset = OffsetToCommit::new("orders", PartitionId::new(0), Offset::new(7));
    client.alter_offsets("billing", &[offset]).await.unwrap();
    let create_user = "user create alice --folder alice";
    machines.quorate(1, create_user).await.success();

    machines.quorate(2, "cluster backup saved").await.success();
    let permissions = fs::metadata(machines.path("saved")).unwrap().permissions();
    assert_eq!(permissions.mode() & 0o777, 0o600);

    // The second round uses a backup that is older than the first recovery.
    let mut clusters = vec![machines.cluster_id(1).await];
    for round in 1..=2 {
        let client = machines.client(&[1]);
        let newer_topic = format!("newer{round}");
        create_topic(&client, &newer_topic, 1, 2).await;
        write_numbers(&client, &newer_topic, 1..=1).await;
        write_numbers(&client, "orders", round * 10 + 1..=round * 10 + 10).await;
        for node in [1, 2] {
            machines.kill(node).await;
        }

        let refusal = machines.recover(1, "--image saved").await;
        assert!(refusal.text.contains("the backup ends at"), "{refusal:?}");
        for node in [1, 2] {
            fs::remove_dir_all(machines.data_dir(node).join("metadata")).unwrap();
        }
        let report = machines.recover(1, "--image saved").await.success();
        println!("{report}");
        assert!(report.contains(" old"), "{report}");
        assert!(report.contains("users, ACLs and revocations"), "{report}");
        machines.start_node(1);
        machines.join(2, 1).await.success();
        machines.start_node(2);

        let client = machines.client(&[1]);
        wait_for_isr(&client, "orders", 2).await;
        let numbers = read_numbers(&client, "orders").await;
        assert_eq!(numbers, Vec::from_iter(1..=round * 10 + 10));
        let offsets = client.committed_offsets("billing").await.unwrap();
        assert_eq!(offsets[0].offset, 7);
        let users = machines.quorate(1, "user list").await.success();
        assert!(users.contains("alice"), "{users}");

        assert!(client.describe_topic(&newer_topic).await.is_err());
        let folder = format!("logs/recovered/{}", clusters.last().unwrap());
        let set_aside = fs::read_dir(machines.data_dir(1).join(folder)).unwrap();
        let mut names = set_aside.map(|entry| entry.unwrap().file_name());
        assert!(names.any(|name| name.to_string_lossy().starts_with(&newer_topic)));

        let cluster = machines.cluster_id(1).await;
        assert!(!clusters.contains(&cluster));
        clusters.push(cluster);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offline_partition_gets_its_best_running_replica_only_if_the_loss_is_accepted() {
    let mut machines = Machines::start(3, 1).await;
    let client = machines.client(&[1]);
    let config = BTreeMap::from([("min.insync.replicas".to_owned(), "1".to_owned())]);
    client
        .create_topic("my-orders", 1, 2, config)
        .await
        .unwrap();
    let reassign = "partition reassign my-orders --to 2,3 --wait";
    machines.quorate(1, reassign).await.success();
    write_numbers(&client, "my-orders", 1..=20).await;

    let refusal = machines.quorate(1, "partition recover my-orders-0").await;
    assert_eq!(refusal.code, Some(1));
    assert!(refusal.text.contains("is not offline"), "{refusal:?}");

    machines.kill(3).await;
    wait_for_isr(&client, "my-orders", 1).await;
    write_numbers(&client, "my-orders", 21..=50).await;
    machines.kill(2).await;
    machines.start_node(3);
    machines.wait_until_active(&[3]).await;

    let preview = eventually("the log end of node 3", || async {
        let preview = machines.quorate(1, "partition recover my-orders-0").await;
        if preview.text.contains("node 3 becomes the leader") {
            Ok(preview.success())
        } else {
            Err(preview.text)
        }
    })
    .await;
    println!("{preview}");
    assert!(preview.contains(" 20\n") && preview.contains("unavailable"));
    let topic = client.describe_topic("my-orders").await.unwrap();
    assert_eq!(topic.partitions[0].leader, None);

    // A repeated request, as after a lost response, must not fail.
    for _ in 0..2 {
        let elect = "partition recover my-orders --partition 0 --accept-loss";
        let report = machines.quorate(1, elect).await.success();
        assert!(report.contains("node 3 now leads my-orders-0"), "{report}");
    }
    write_numbers(&client, "my-orders", 51..=55).await;
    let expected: Vec<u64> = (1..=20).chain(51..=55).collect();
    assert_eq!(read_numbers(&client, "my-orders").await, expected);

    machines.start_node(2);
    eventually("the lost range to be reported", || async {
        let result = client
            .describe_partitions("my-orders", None, Detail::Summary)
            .await;
        let state = result
            .map_err(|error| error.to_string())?
            .partitions
            .remove(0);
        let mut ranges = state.losses.iter().map(|loss| (loss.from, loss.to));
        let is_reported = ranges.any(|range| range == (20, Some(50)));
        is_reported.then_some(()).ok_or(format!("{state:?}"))
    })
    .await;
}
