//! Recoveries that must be refused, and nodes of a former cluster that must stop.

use std::fs;

use tokio::net::TcpListener;

use super::machines::{Machines, files_in};
use super::{create_topic, write_numbers};

/// Runs `quorate recover` on a stopped node. It must fail, mention all of `expected`, and change nothing.
async fn assert_refused(machines: &Machines, node: u32, flags: &str, expected: &[&str]) {
    let before = files_in(&machines.data_dir(node));
    let refusal = machines.recover(node, flags).await;
    println!("recover {flags}\n{}", refusal.text);

    assert_eq!(refusal.code, Some(1), "{refusal:?}");
    for part in expected {
        assert!(refusal.text.contains(part), "{part}: {refusal:?}");
    }
    let is_unchanged = before == files_in(&machines.data_dir(node));
    assert!(is_unchanged, "recover {flags} changed the directory");
}

/// The words with which `quorate recover` names a node's last entry.
async fn last_entry(machines: &Machines, node: u32) -> String {
    let report = machines.recover(node, "").await.success();
    let (_, rest) = report.split_once("metadata up to ").unwrap();
    rest.split_once(';').unwrap().0.to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_recovery_is_refused_and_changes_nothing() {
    let (mut machines, stranger) = tokio::join!(Machines::start(3, 1), Machines::start(1, 1));
    let ours = machines.cluster_id(1).await;
    let theirs = stranger.cluster_id(1).await;
    let join = |machines: &Machines, node| format!("--join {}", machines.internal_address(node));

    for flags in ["", "--new-quorum", &join(&machines, 1)] {
        let refusal = machines.recover(3, flags).await;
        assert_eq!(refusal.code, Some(1), "{refusal:?}");
        assert!(
            refusal.text.contains("is used by another process"),
            "{refusal:?}"
        );
    }

    machines.kill(3).await;
    let new_quorum = "--new-quorum --lost 1";
    assert_refused(
        &machines,
        3,
        new_quorum,
        &["still has an active controller"],
    )
    .await;
    let not_recovered = ["does not belong to a recovered cluster"];
    assert_refused(&machines, 3, &join(&machines, 1), &not_recovered).await;
    assert_refused(&machines, 3, &join(&stranger, 1), &[&ours, &theirs]).await;

    // Node 2 learns of a topic that node 3 does not know.
    let client = machines.client(&[1]);
    create_topic(&client, "late", 1, 2).await;
    write_numbers(&client, "late", 1..=1).await;
    machines.quorate(1, "cluster backup saved").await.success();
    machines.kill(1).await;
    assert_refused(&machines, 3, new_quorum, &["node 2"]).await;
    machines.kill(2).await;

    let backup = fs::read(machines.path("saved")).unwrap();
    let mut flipped = backup.clone();
    flipped[backup.len() / 2] ^= 1;
    for damaged in [&flipped[..], &backup[..backup.len() - 1], &[]] {
        fs::write(machines.path("damaged"), damaged).unwrap();
        assert_refused(&machines, 3, "--image damaged", &["backup cannot be used"]).await;
    }
    stranger.quorate(1, "cluster backup saved").await.success();
    fs::copy(stranger.path("saved"), machines.path("foreign")).unwrap();
    assert_refused(&machines, 3, "--image foreign", &[&ours, &theirs]).await;
    assert_refused(&machines, 3, "--new-quorum --lost 1,9", &["node 9"]).await;
    assert_refused(&machines, 3, "--new-quorum --lost 1,3", &["node 3"]).await;
    assert_refused(&machines, 3, &join(&machines, 2), &["did not send"]).await;

    // A process that does not speak the protocol could be a leader with another certificate.
    let address = machines.internal_address(1).to_string();
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::select! {
        () = assert_refused(&machines, 3, new_quorum, &["the address of voter 1"]) => {}
        () = async { while listener.accept().await.is_ok() {} } => panic!("the listener failed"),
    }
    drop(listener);

    let entries = [
        last_entry(&machines, 2).await,
        last_entry(&machines, 3).await,
    ];
    assert_ne!(entries[0], entries[1]);
    machines.recover(3, new_quorum).await.success();
    machines.start_node(3);
    machines.wait_until_active(&[3]).await;
    assert_refused(
        &machines,
        2,
        &join(&machines, 3),
        &[&entries[0], &entries[1]],
    )
    .await;
    assert_refused(&machines, 2, new_quorum, &[&join(&machines, 3)]).await;

    // The advice of the refusal works, and the command can be repeated.
    fs::rename(
        machines.data_dir(2).join("metadata"),
        machines.path("aside"),
    )
    .unwrap();
    machines.join(2, 3).await.success();
    let report = machines.join(2, 3).await.success();
    assert!(report.contains("already belongs"), "{report}");
    machines.start_node(2);
    machines.wait_until_active(&[2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_voter_stops_although_its_controllers_list_names_no_recovered_node() {
    let mut machines = Machines::start(2, 1).await;
    for node in [1, 2] {
        machines.kill(node).await;
    }
    machines.recover(2, "--new-quorum --lost 1").await.success();

    // The former cluster is running when the recovered node starts, and is that node's only listed controller.
    machines.start_node(1);
    machines.wait_until_active(&[1]).await;
    machines.start_node(2);
    assert!(!machines.wait_for_exit(1).await.success());
    machines.wait_until_active(&[2]).await;
    let advice = format!("quorate recover --join {}", machines.internal_address(2));
    assert!(machines.log(1).contains(&advice));

    // The former voter starts while the recovered node is running.
    fs::remove_file(machines.path("node-1.log")).unwrap();
    machines.start_node(1);
    assert!(!machines.wait_for_exit(1).await.success());
    assert!(machines.log(1).contains(&advice));
    create_topic(&machines.client(&[2]), "orders", 1, 1).await;
}
