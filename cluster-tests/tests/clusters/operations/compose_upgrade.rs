//! The upgrade of `docker-compose.yml` from the last release. `.ci/containers upgrade` sets up Docker and runs this.

use cluster_tests::{Containers, acknowledged_after};
use quorate_metadata::MAX_LEVEL;
use quorate_workload::{Writer, check, read_all};
use tokio::time::Instant;

const TOPIC: &str = "orders";

async fn kill_a_leader(cluster: &Containers, writer: &Writer) {
    let leader = cluster.view.leader(TOPIC, 0).await;
    cluster.kill(leader).await;
    acknowledged_after(writer, Instant::now(), "writes without a node").await;

    cluster.start_node(leader).await;
    cluster.healthy().await;
    cluster.view.all_active().await;
    cluster.view.all_in_sync(TOPIC).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a container engine, and the image of the last release"]
async fn the_new_image_continues_on_the_volumes_of_the_last_release() {
    let mut cluster = Containers::start_released().await;
    let writer = cluster.view.write_to(TOPIC).await;
    acknowledged_after(&writer, Instant::now(), "writes to the release").await;
    kill_a_leader(&cluster, &writer).await;
    let released_count = writer.acknowledged();

    cluster.upgrade().await;
    acknowledged_after(&writer, Instant::now(), "writes to the new image").await;
    kill_a_leader(&cluster, &writer).await;

    cluster.cli(&["cluster", "upgrade", "finish"]).await;
    let description = cluster.view.client.describe_nodes().await.unwrap();
    assert_eq!(description.feature_level, MAX_LEVEL);
    kill_a_leader(&cluster, &writer).await;

    let history = writer.finish().await.unwrap();
    let stored = read_all(&cluster.view.client, TOPIC).await.unwrap();
    assert_eq!(check(&history, &stored), []);
    assert!(history.iter().all(|record| record.acknowledged.is_some()));
    println!(
        "{} records are stored, and the release had acknowledged {released_count} of them",
        stored.len()
    );
}
