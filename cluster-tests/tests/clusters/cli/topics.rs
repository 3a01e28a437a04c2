//! Commands for several topics at once, and a login with `--user`.

use std::fs;
use std::path::Path;

use cluster_tests::{CommandResult, DevCluster};
use serde_json::Value;

use crate::BINARY;

/// Runs a command with the administrator's credentials directory.
async fn run(cluster: &DevCluster, arguments: &str) -> CommandResult {
    let node = &cluster.addresses[0];
    let folder = cluster.folder("admin");
    let arguments = format!("{arguments} -b {node} --tls-dir {}", folder.display());
    CommandResult::of(Path::new(BINARY), &arguments).await
}

async fn names(cluster: &DevCluster, arguments: &str) -> Vec<String> {
    let output = run(cluster, &format!("{arguments} -o json"))
        .await
        .success();
    let topics: Vec<Value> = serde_json::from_str(&output).unwrap();
    topics
        .iter()
        .map(|topic| topic["name"].as_str().unwrap().to_owned())
        .collect()
}

#[track_caller]
fn assert_fails(result: &CommandResult, code: i32, reason: &str) {
    assert_eq!(result.code, Some(code), "{result:?}");
    assert!(result.stderr.contains(reason), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_are_selected_by_pattern_and_a_user_logs_in_with_a_password() {
    let cluster = &DevCluster::start_secure(BINARY, 1).await;
    let create = "topic create eu-a eu-b us-a -r 1 -c retention.ms=1h";
    assert_eq!(names(cluster, create).await, ["eu-a", "eu-b", "us-a"]);
    assert_fails(&run(cluster, create).await, 1, "TOPIC_ALREADY_EXISTS");
    let create = "topic create eu-a eu-c --if-not-exists";
    assert_eq!(names(cluster, create).await, ["eu-a", "eu-c"]);
    assert_eq!(
        names(cluster, "topic list eu-.*").await,
        ["eu-a", "eu-b", "eu-c"]
    );
    assert_fails(&run(cluster, "topic list *").await, 2, "regular expression");

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "secret\n").unwrap();
    let path = file.path().display();
    for topic in ["eu-b", "us-a"] {
        run(cluster, &format!("produce {topic} --file {path}"))
            .await
            .success();
    }
    let consume = "consume --regex eu-.* --from 1h --exit-at-end --format {topic}={value:hex}";
    assert_eq!(run(cluster, consume).await.success(), "eu-b=736563726574\n");
    assert_fails(
        &run(cluster, "consume --regex eu").await,
        1,
        "no topic matches",
    );

    for arguments in [
        &format!("user create alice --password-file {path}"),
        "acl allow alice --read --topic us-a",
        // Here, the flag does not name the user who logs in.
        "quota set --user alice --producer-byte-rate 1MiB",
    ] {
        run(cluster, arguments).await.success();
    }
    // The administrator's certificate in the directory must not be used.
    assert_eq!(
        names(cluster, "topic list --user alice:secret").await,
        ["us-a"]
    );
    let set_quota = "--user alice:secret quota set --user bob --producer-byte-rate 1MiB";
    assert_fails(&run(cluster, set_quota).await, 1, "AUTHORIZATION_FAILED");
    assert_fails(
        &run(cluster, "topic list --user alice:wrong").await,
        1,
        "password",
    );
    assert_fails(
        &run(cluster, "topic list --user alice").await,
        2,
        "QUORATE_PASSWORD",
    );
}
