//! Links and security: credentials and super users (LK-3), and the copying of ACLs.

use std::fs;
use std::path::Path;

use cluster_tests::{CommandResult, DevCluster};
use tempfile::TempDir;

use super::setup::joined;
use crate::BINARY;

/// Runs a command with the credentials in `folder`.
async fn run_as(folder: &Path, cluster: &DevCluster, arguments: &str) -> CommandResult {
    let nodes = joined(&cluster.addresses);
    let arguments = format!(
        "{arguments} --bootstrap {nodes} --tls-dir {}",
        folder.display()
    );
    CommandResult::of(Path::new(BINARY), &arguments).await
}

/// Runs a command as a super user.
async fn run(cluster: &DevCluster, arguments: &str) -> CommandResult {
    run_as(&cluster.folder("admin"), cluster, arguments).await
}

#[track_caller]
fn assert_error(result: &CommandResult, text: &str) {
    assert_eq!(result.code, Some(1), "{result:?}");
    assert!(result.stderr.contains(text), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_logs_in_and_copies_acls_and_needs_a_super_user() {
    let credentials = TempDir::new().unwrap();
    let variables = [(
        "QUORATE_LINK_CREDENTIALS",
        credentials.path().to_str().unwrap(),
    )];
    let (source, standby) = tokio::join!(
        DevCluster::start_secure(BINARY, 1),
        DevCluster::start_secure_with(BINARY, 1, &variables)
    );

    let folder = credentials.path().join("dr");
    let create = format!(
        "link create dr --topics orders --source {}",
        joined(&source.addresses)
    );
    assert_error(&run(&standby, &create).await, "TLS");
    for arguments in [
        &format!("user create mirror --folder {}", folder.display()),
        "topic create orders",
        "acl allow mirror --read --describe-configs --topic *",
        "acl allow mirror --all --cluster",
        "acl deny mallory --write --topic orders",
    ] {
        run(&source, arguments).await.success();
    }

    let login = fs::read(folder.join("login")).unwrap();
    fs::write(folder.join("login"), "mirror:wrong-password").unwrap();
    assert_error(&run(&standby, &create).await, "password");
    fs::write(folder.join("login"), login).unwrap();
    run(&standby, &create).await.success();
    run(&standby, "link sync dr").await.success();
    standby.client().describe_topic("orders").await.unwrap();

    run(&standby, "acl allow local --read --topic orders")
        .await
        .success();
    let before = run(&standby, "acl list").await.success();
    let plan = run(&standby, "link acls dr --dry-run").await.success();
    assert!(plan.contains("would add 4 ACLs"), "{plan}");
    assert!(plan.contains("Users to create"), "{plan}");
    assert_eq!(run(&standby, "acl list").await.success(), before);

    run(&standby, "link acls dr").await.success();
    let after = run(&standby, "acl list").await.success();
    assert!(
        after.contains("local") && after.contains("mallory"),
        "{after}"
    );
    run(&standby, "link acls dr --prune").await.success();
    assert_eq!(
        run(&standby, "acl list").await.success(),
        run(&source, "acl list").await.success()
    );

    // Every permission on the cluster is not enough to make its nodes connect elsewhere.
    run_as(&folder, &source, "link list").await.success();
    for command in ["check", "create back"] {
        let arguments = format!("link {command} --source {}", joined(&standby.addresses));
        assert_error(&run_as(&folder, &source, &arguments).await, "super user");
    }
}
