//! Three nodes in one process: what they say about the cluster, together and when one is gone.

use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::Endpoint;

use crate::tests::{create, eventually, finish, plan, produce, start, stop, url};

/// All records that were written in the last 5 minutes, as the node tells it for the cluster.
async fn written(at: &Endpoint) -> Result<u32, String> {
    let connected = ClusterClient::connect(url(at)).await;
    let mut client = connected.map_err(|error| error.to_string())?;
    let answer = client.read_history(v1::ReadHistoryRequest::default()).await;
    let history = answer.map_err(|status| status.to_string())?.into_inner();
    if !history.missing_nodes.is_empty() {
        return Err(format!("without nodes {:?}", history.missing_nodes));
    }
    let mut all = history.series.iter();
    let written = all.find(|series| series.quantity == "written-records");
    let samples = written.into_iter().flat_map(|series| &series.samples);
    Ok(samples
        .filter(|sample| !sample.is_nan())
        .sum::<f32>()
        .round() as u32)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_tells_the_same_history() {
    const RECORDS: u32 = 60;
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    let client = &plan[0].1;
    eventually("a topic is created", || create(client)).await;
    for number in 0..RECORDS {
        let partition = (number % 6) as i32;
        eventually("a record is acknowledged", || {
            produce(client, partition, "0")
        })
        .await;
    }
    for (_, at, _) in &plan {
        // A record whose acknowledgment timed out may have been written twice.
        eventually("all records are in the history", || async {
            let told = written(at).await?;
            (RECORDS..=RECORDS + RECORDS / 10)
                .contains(&told)
                .then_some(())
                .ok_or(format!("{told} records"))
        })
        .await;
    }
    // The sample with the last records may be taken between two requests.
    eventually("both nodes report the same number", || async {
        let first = written(&plan[0].1).await?;
        let third = written(&plan[2].1).await?;
        (first == third)
            .then_some(())
            .ok_or(format!("{first} and {third} records"))
    })
    .await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stop_of_a_node_is_one_incident_and_one_finding() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let mut running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    eventually("a topic is created", || create(at)).await;
    stop(vec![running.remove(2)]).await;
    let mut client = ClusterClient::connect(url(at)).await.unwrap();
    let request = v1::DescribeClusterRequest {
        state: true,
        ..v1::DescribeClusterRequest::default()
    };
    let finding = eventually("the node is missed", || {
        let (mut caller, attempt) = (client.clone(), request.clone());
        async move {
            let answer = caller.describe(attempt).await;
            let described = answer.map_err(|status| status.to_string())?.into_inner();
            let mut findings = described.findings.into_iter();
            let about = findings.find(|finding| finding.node_id == Some(3));
            about
                .filter(|finding| finding.critical)
                .ok_or("nothing is critical".to_owned())
        }
    })
    .await;
    assert_eq!(finding.summary, "Node 3 is down");
    assert!(
        finding
            .details
            .contains("6 partitions are missing a replica"),
        "{finding:?}"
    );
    let answer = client
        .list_incidents(v1::ListIncidentsRequest {})
        .await
        .unwrap();
    let incidents = answer.into_inner().incidents;
    let about: Vec<_> = incidents
        .iter()
        .filter(|incident| incident.node_id == Some(3))
        .collect();
    let told: Vec<&str> = about
        .iter()
        .map(|incident| incident.summary.as_str())
        .collect();
    assert_eq!(told, ["Node 3 was stopped", "Node 3 joined the cluster"]);
    assert!(about[0].events > 6, "{about:?}");
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_waits_for_a_new_leader_is_told_at_once() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let mut running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    let topic = eventually("a topic is created", || create(at)).await;
    let mut client = ClusterClient::connect(url(at)).await.unwrap();
    let mut describe = async |newer_than| {
        let request = v1::DescribeClusterRequest {
            topics: vec![topic.name.clone()],
            newer_than,
            ..v1::DescribeClusterRequest::default()
        };
        client.describe(request).await.unwrap().into_inner().leaders
    };
    // The nodes may still be taking over groups.
    let known = eventually("no leader changes any more", async || {
        let before = describe(None).await;
        let after = describe(before).await;
        let is_same = before.unwrap().epochs == after.unwrap().epochs;
        is_same.then_some(after).ok_or("one has changed".to_owned())
    })
    .await;
    let stopping = tokio::spawn(stop(vec![running.remove(2)]));
    let mut newest = known;
    while newest.unwrap().epochs == known.unwrap().epochs {
        newest = describe(known).await;
    }
    assert!(newest.unwrap().applied_index > known.unwrap().applied_index);
    stopping.await.unwrap();
    finish(running).await;
}
