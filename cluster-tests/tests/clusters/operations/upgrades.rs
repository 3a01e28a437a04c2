//! Upgrades (OPS-24, OPS-28). `.ci/upgrade` runs these tests with two builds, `OLD_BINARY` and `NEW_BINARY`. Both default
//! to this build. The old one is limited to the feature level before the highest.

mod load;
mod upgrade;

use std::fs;
use std::time::Duration;

use cluster_tests::{by_tier, seed};
use quorate_metadata::MAX_LEVEL;
use quorate_types::NodeId;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::time::sleep;

use self::load::{Load, Step};
use self::upgrade::{Build, OLD_LEVEL, Upgrade};

const NODE_1: NodeId = NodeId::new(1);
const NODE_2: NodeId = NodeId::new(2);
const NODE_3: NodeId = NodeId::new(3);

/// Nodes are killed in each of the four phases. `SEED` chooses the nodes and the times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts nodes at least 13 times under load"]
async fn up_back_up_and_finish_under_load_and_kills_loses_nothing() {
    let kills = by_tier(1, 3, 10);
    let mut rng = StdRng::seed_from_u64(seed());

    // With frequent snapshots, each build also reads and receives those of the other.
    let mut upgrade = Upgrade::begin(&["--snapshot-every-entries", "20"]).await;
    let nodes = upgrade.cluster.processes.node_ids();
    let mut load = Load::start(&upgrade.cluster).await;
    for build in [Build::New, Build::Old, Build::New] {
        let kill_steps: Vec<NodeId> = (0..kills)
            .map(|_| *nodes.choose(&mut rng).unwrap())
            .collect();
        for node in &nodes {
            upgrade.restart(*node, build).await;
            load.check_after(Step::Planned).await;

            for _ in kill_steps.iter().filter(|step| *step == node) {
                sleep(Duration::from_millis(rng.random_range(0..300))).await;
                let victim = *nodes.choose(&mut rng).unwrap();
                upgrade.kill_and_restart(victim).await;
                load.check_after(Step::Kill).await;
            }
        }
        assert_eq!(upgrade.describe(NODE_1).await.feature_level, OLD_LEVEL);
    }

    upgrade.cluster.all_active().await;
    upgrade.finish().await;
    load.check_after(Step::Planned).await;
    for _ in 0..kills {
        let victim = *nodes.choose(&mut rng).unwrap();
        upgrade.kill_and_restart(victim).await;
        load.check_after(Step::Kill).await;
    }

    println!("9 restarts and {} kills", 4 * kills);
    load.finish(&upgrade.cluster).await;
    upgrade.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_needs_every_node_and_then_locks_the_old_build_out() {
    let mut upgrade = Upgrade::begin(&[]).await;
    let overview = upgrade.command(NODE_1, "cluster upgrade").await.success();
    assert!(overview.contains("No upgrade is in progress"), "{overview}");
    let finish = upgrade.command(NODE_1, "cluster upgrade finish").await;
    assert!(finish.stderr.contains("but no node does"), "{finish:?}");
    let finish = finish.success();
    assert!(finish.contains("there is no upgrade to finish"), "{finish}");

    upgrade.restart(NODE_2, Build::New).await;
    upgrade.restart(NODE_1, Build::New).await;
    let overview = upgrade.command(NODE_1, "cluster upgrade").await.success();
    print!("{overview}");
    assert!(
        overview.contains("Restart node 3 with the new version"),
        "{overview}"
    );
    upgrade.assert_finish_is_refused("node 3 supports").await;

    upgrade.restart(NODE_3, Build::New).await;
    upgrade.stop(NODE_3).await;
    upgrade.assert_finish_is_refused("node 3 is down").await;
    let overview = upgrade
        .command(NODE_1, "cluster upgrade --output json")
        .await
        .success();
    let overview: Value = serde_json::from_str(&overview).unwrap();
    let has_version = |index: usize| overview["nodes"][index]["version"].is_string();
    assert_eq!(
        [0, 1, 2].map(has_version),
        [true, true, false],
        "{overview:#}"
    );
    assert!(
        overview["next_step"]
            .as_str()
            .unwrap()
            .starts_with("Start node 3"),
        "{overview:#}"
    );

    upgrade.start_until_ready(NODE_3, Build::New).await;
    assert_eq!(upgrade.directory_formats(), [5; 3]);
    upgrade.finish().await;
    upgrade.cluster.processes.kill(NODE_3).unwrap();
    assert_eq!(upgrade.directory_formats(), [6; 3]);

    // The old build finds the level in its own directory, or else in what it receives from the others.
    upgrade.assert_old_build_refuses_directory(NODE_3).await;
    upgrade.start_until_ready(NODE_3, Build::New).await;
    upgrade.stop(NODE_3).await;
    fs::remove_dir_all(upgrade.data_dir(NODE_3)).unwrap();
    upgrade.assert_old_build_exits(NODE_3).await;
    upgrade.start_until_ready(NODE_3, Build::New).await;
    assert_eq!(upgrade.directory_formats(), [6; 3]);
    assert_eq!(upgrade.describe(NODE_3).await.feature_level, MAX_LEVEL);
}

/// If the new build applied the rule of level 2 too early, its image would differ from that of the old nodes (M8).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_longer_retention_in_one_file_applies_from_level_2_on() {
    let mut upgrade = Upgrade::begin(&[]).await;
    upgrade.cluster.create_in_sync("orders", 1).await;
    let file = upgrade.cluster.processes.directory().join("node.toml");
    fs::write(&file, "\"retention.ms\" = -1").unwrap();

    upgrade.stop(NODE_1).await;
    upgrade.start_with(NODE_1, Build::New, &["--config", file.to_str().unwrap()]);
    upgrade.wait_until_ready(NODE_1).await;
    assert_eq!(upgrade.retention_of(NODE_1, "orders").await, "604800000");

    upgrade.restart(NODE_2, Build::New).await;
    upgrade.restart(NODE_3, Build::New).await;
    upgrade.finish().await;
    assert_eq!(upgrade.retention_of(NODE_1, "orders").await, "-1");
}
