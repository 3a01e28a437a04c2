//! The forms for users, ACLs and quotas (console U9). `rights/console.rs` tries them with each permission.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cluster_tests::{DevCluster, eventually};
use quorate_auth::{Mode, Operation, Policy, ResourceType};
use quorate_client::{Detail, LockoutCheck};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::Endpoint;
use serde_json::json;
use tokio::process::Command;

use super::browser::{Browser, Look};
use super::{answer_to, answer_to_form, pictures};
use crate::BINARY;
use crate::rights::{grant, new_user};

/// The password of the users that the tests begin with.
const PASSWORD: &str = "marked-first-password";
const NEW_PASSWORD: &str = "marked-second-password";
const DONE: &str = "HTTP/1.1 303";

/// Starts a secure cluster that also serves plaintext. The user `operator` may change users, ACLs and quotas, but is no
/// super user, and `viewer` may only describe the cluster.
async fn start(nodes: u16, variables: &[(&str, &str)]) -> DevCluster {
    let cluster = DevCluster::start_secure_with(BINARY, nodes, variables).await;
    let policy = Policy {
        is_tls_optional: true,
        ..Policy::new(Mode::On)
    };
    let changes = [
        Change::SetPolicy(quorate_wire::policy_to_proto(policy)),
        new_user("operator", PASSWORD),
        grant("operator", (ResourceType::Cluster, Operation::Alter)),
        grant("operator", (ResourceType::Cluster, Operation::AlterConfigs)),
        new_user("viewer", PASSWORD),
        grant("viewer", (ResourceType::Cluster, Operation::Describe)),
    ];
    let client = cluster.client();
    client
        .alter_security(changes, LockoutCheck::Skip)
        .await
        .unwrap();

    for node in &cluster.addresses {
        Visitor::new(node, "viewer", PASSWORD)
            .wait_for("/security", "viewer")
            .await;
    }
    cluster
}

async fn settings(cluster: &DevCluster) -> (Vec<v1::User>, Vec<v1::Acl>, Vec<v1::Quota>) {
    let security = cluster
        .client()
        .describe_security(Detail::Summary)
        .await
        .unwrap();
    (security.users, security.acls, security.quotas)
}

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// The unescaped text of `page` between the first `start` and the next `end`.
fn between(page: &str, start: &str, end: char) -> String {
    let (_, rest) = page
        .split_once(start)
        .unwrap_or_else(|| panic!("{start}: {page}"));
    let text = rest.split(end).next().unwrap();
    text.replace("&quot;", "\"")
        .replace("&#39;", "'")
        .replace("&amp;", "&")
}

fn assert_shows(page: &str, text: &str) {
    assert!(page.contains(text), "{text}: {page}");
    assert!(!page.contains("marked-"), "a password is shown: {page}");
}

fn passwords(first: &str, second: &str) -> String {
    format!("password={first}&password-again={second}")
}

/// A user of one node's console, without a browser.
struct Visitor<'a> {
    node: &'a Endpoint,
    headers: String,
}

impl<'a> Visitor<'a> {
    fn new(node: &'a Endpoint, user: &str, password: &str) -> Self {
        let login = BASE64_STANDARD.encode(format!("{user}:{password}"));
        let headers =
            format!("Host: {node}\r\nOrigin: http://{node}\r\nAuthorization: Basic {login}");
        Self { node, headers }
    }

    async fn get(&self, path: &str) -> String {
        answer_to(self.node, &format!("GET {path}\n{}", self.headers)).await
    }

    async fn wait_for(&self, path: &str, text: &str) -> String {
        eventually(text, || async {
            let page = self.get(path).await;
            let is_shown = page.starts_with("HTTP/1.1 200") && page.contains(text);
            if is_shown { Ok(page) } else { Err(page) }
        })
        .await
    }

    async fn post(&self, action: &str, fields: &str) -> String {
        let request = format!("POST /do/{action}\n{}", self.headers);
        answer_to_form(self.node, &request, fields).await
    }

    /// Submits the form in `preview` with its hidden fields and `typed`.
    async fn submit(&self, preview: &str, typed: &str) -> String {
        let mut fields = typed.to_owned();
        for input in preview.split("<input type=\"hidden\"").skip(1) {
            let [name, value] = ["name=\"", "value=\""].map(|start| between(input, start, '"'));
            fields += &format!("&{name}={}", encoded(&value));
        }
        self.post(&between(preview, "action=\"/do/", '"'), &fields)
            .await
    }
}

/// Runs the equivalent command of a preview in a shell.
async fn run_command_of(cluster: &DevCluster, preview: &str) {
    let command = between(preview, "Equivalent command: <span class=\"m\">", '<');
    let script = format!("quorate() {{ '{BINARY}' \"$@\"; }}; echo {PASSWORD} | {command}");
    let output = Command::new("sh")
        .args(["-c", &script])
        .env("QUORATE_BOOTSTRAP", cluster.addresses[0].to_string())
        .env("QUORATE_TLS_DIR", cluster.folder("admin"))
        .output();
    let output = output.await.unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_form_has_the_effect_of_its_command() {
    const NAME: &str = "-o'x $y&z";
    let cluster = start(3, &[]).await;
    let operator = Visitor::new(&cluster.addresses[1], "operator", PASSWORD);
    let name = encoded(NAME);
    let typed = format!("{}&confirm={name}", passwords(PASSWORD, PASSWORD));
    let before = settings(&cluster).await;

    for (path, undo) in [
        (format!("create-user?user={name}"), "delete-user"),
        (
            format!(
                "add-acl?user={name}&permission=deny&read=on&group={name}&prefix=on&host=10.0.0.0/8"
            ),
            "remove-acl",
        ),
        (
            format!(
                "set-quota?user={name}&each-client-id=on&producer-byte-rate=10+MiB&request-percentage=2.5"
            ),
            "remove-quota",
        ),
    ] {
        let preview = operator
            .wait_for(&format!("/security/{path}&preview"), "/do/")
            .await;
        assert_shows(&operator.submit(&preview, &typed).await, DONE);
        let after = settings(&cluster).await;
        assert_ne!(after, before, "{path}");

        let link = format!("/security/{undo}");
        let list = operator
            .wait_for(&format!("/security?q={name}"), &link)
            .await;
        let undo_path = format!("{link}{}", between(&list, &link, '"'));
        run_command_of(&cluster, &operator.get(&undo_path).await).await;
        assert_eq!(settings(&cluster).await, before, "{undo}");

        run_command_of(&cluster, &preview).await;
        assert_eq!(settings(&cluster).await, after, "{path}");

        // The node may not have applied the command's change yet, and then refuses its own outdated preview.
        eventually(undo, || async {
            let preview = operator.wait_for(&undo_path, "/do/").await;
            let answer = operator.submit(&preview, &typed).await;
            answer.starts_with(DONE).then_some(()).ok_or(answer)
        })
        .await;
        assert_eq!(settings(&cluster).await, before, "{undo}");
    }

    let preview = operator.get("/security/set-password?user=viewer").await;
    let typed = passwords(NEW_PASSWORD, NEW_PASSWORD);
    assert_shows(&operator.submit(&preview, &typed).await, DONE);
    let other_node = &cluster.addresses[2];
    let viewer = Visitor::new(other_node, "viewer", NEW_PASSWORD);
    let events = viewer
        .wait_for("/events", "viewer has a new password")
        .await;
    assert_shows(&events, "requested by operator");

    run_command_of(&cluster, &preview).await;
    let viewer = Visitor::new(other_node, "viewer", PASSWORD);
    let nodes = viewer
        .wait_for("/nodes", "<span class=\"q\">active controller<")
        .await;
    assert_eq!(nodes.matches("<span class=\"q\">controller<").count(), 2);
    assert!(!cluster.logs().contains("marked-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_form_changes_nothing_and_shows_no_password() {
    let cluster = start(1, &[]).await;
    let node = &cluster.addresses[0];
    let operator = Visitor::new(node, "operator", PASSWORD);
    let viewer = Visitor::new(node, "viewer", PASSWORD);
    let typed = passwords(NEW_PASSWORD, NEW_PASSWORD);
    let quota = "client-id=noisy-client&producer-byte-rate=1MiB";
    assert_shows(&operator.post("set-quota", quota).await, DONE);
    let before = settings(&cluster).await;

    let deny_own = "user=*&permission=deny&alter=on&cluster=on";
    let missing_acl = r#"{"principal":"a","resource_type":"topic","pattern":"literal","name":"a","hosts":"*","operation":"read","permission":"allow"}"#;
    let outdated = "has changed since";
    for (action, fields, reason) in [
        (
            "create-user",
            format!("user=a&{}", passwords(PASSWORD, NEW_PASSWORD)),
            "passwords differ",
        ),
        (
            "create-user",
            format!("user=a&{}", passwords("marked-+", "marked-+")),
            "with a space",
        ),
        ("create-user", format!("user=a:b&{typed}"), "colon"),
        (
            "create-user",
            format!("user=viewer&{typed}"),
            "already exists",
        ),
        (
            "create-user",
            format!("user=a&super=on&{typed}"),
            "requires a super user",
        ),
        (
            "create-user",
            format!("user=a&{typed}&other=%FF"),
            "not UTF-8",
        ),
        (
            "set-password",
            format!("user=viewer&version=0&{typed}"),
            outdated,
        ),
        (
            "set-password",
            format!("user=nobody&{typed}"),
            "no user nobody",
        ),
        (
            "delete-user",
            "user=viewer&version=0&confirm=viewer".to_owned(),
            outdated,
        ),
        (
            "add-acl",
            "user=a&permission=deny&read=on&topic=a*&group=g".to_owned(),
            "not a wildcard",
        ),
        (
            "add-acl",
            "user=a&permission=allow&write=on&group=g".to_owned(),
            "applies to a group",
        ),
        (
            "add-acl",
            deny_own.to_owned(),
            "role=\"alert\">Type operator to confirm",
        ),
        (
            "remove-acl",
            format!("acl={}", encoded(missing_acl)),
            outdated,
        ),
        (
            "set-quota",
            "user=a&producer-byte-rate=1MiB&request-percentage=0".to_owned(),
            "greater than 0",
        ),
        ("set-quota", quota.to_owned(), outdated),
        (
            "remove-quota",
            "client-id=noisy-client".to_owned(),
            outdated,
        ),
    ] {
        let answer = operator.post(action, &fields).await;
        assert_shows(&answer, "HTTP/1.1 409");
        assert_shows(&answer, reason);
    }

    let deletion = operator.get("/security/delete-user?user=viewer").await;
    let unconfirmed = operator.submit(&deletion, "confirm=yes").await;
    assert_shows(&unconfirmed, "role=\"alert\">Type viewer to confirm");
    let denied = viewer.submit(&deletion, "confirm=viewer").await;
    assert_shows(&denied, "viewer may not alter the cluster");

    assert_shows(
        &operator.get("/security").await,
        "producer_byte_rate 1 MiB/s",
    );
    let page = viewer.get("/security").await;
    assert_shows(&page, "Quotas require");
    assert!(!page.contains("noisy-client"), "{page}");

    assert_eq!(settings(&cluster).await, before);
    assert!(!cluster.logs().contains("marked-"));

    let confirmed = format!("{deny_own}&confirm=operator");
    assert_shows(&operator.post("add-acl", &confirmed).await, DONE);
}

#[tokio::test]
async fn a_read_only_console_administers_nothing() {
    let cluster = start(1, &[("QUORATE_CONSOLE", "read-only")]).await;
    let operator = Visitor::new(&cluster.addresses[0], "operator", PASSWORD);

    let page = operator.wait_for("/security", "set by ACLs").await;
    assert!(!page.contains("href=\"/security/"), "{page}");
    let fields = format!("user=a&{}", passwords(PASSWORD, PASSWORD));
    assert_shows(&operator.post("create-user", &fields).await, "is read-only");
}

/// Fills in the form with the button `button` once the page has it, checks the page in each look (console U7), and submits.
async fn submit(browser: &mut Browser, picture: &str, fields: &[(&str, &str)], button: &str) {
    let form = "document.querySelector('form.change')";
    let is_ready = format!(
        "document.readyState == 'complete' && {form}?.querySelector('button').innerText == '{button}'"
    );
    browser.wait_until(&is_ready).await;
    for (name, value) in fields {
        let input = format!("{form}.elements['{name}']");
        let fill = format!(
            "{input}.type == 'checkbox' ? {input}.click() : {input}.value = {}",
            json!(value)
        );
        browser.value(&fill).await;
    }

    check_looks(browser, picture).await;
    browser.click(button).await;
}

async fn check_looks(browser: &mut Browser, picture: &str) {
    for (name, width, is_dark) in [("phone", 390, true), ("light", 1280, false)] {
        browser
            .set_look(Look {
                name,
                width,
                is_dark,
            })
            .await;
        browser
            .save_picture(&pictures().join(format!("{picture}-{name}.png")))
            .await;
        let problems = browser.value(include_str!("accessible.js")).await;
        assert_eq!(problems, json!([]), "{picture}, {name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn users_acls_and_quotas_are_administered_in_a_browser() {
    let cluster = start(3, &[]).await;
    let before = settings(&cluster).await;
    let node = &cluster.addresses[0];
    let browser = &mut Browser::start().await;
    browser
        .open(&format!("http://{node}/login?next=/security"))
        .await;
    submit(
        browser,
        "log-in",
        &[("user", "operator"), ("password", PASSWORD)],
        "Log in",
    )
    .await;

    browser.click("Create a user").await;
    submit(browser, "create-user", &[("user", "alice")], "Preview").await;
    browser
        .wait_for_text("quorate user create alice --password-file -")
        .await;
    let mistyped = [("password", PASSWORD), ("password-again", NEW_PASSWORD)];
    submit(browser, "create-user-preview", &mistyped, "Create the user").await;
    browser.wait_for_text("The passwords differ").await;
    browser.wait_for_update().await;
    let traces = "location.href + document.documentElement.outerHTML + document.querySelector('[type=password]').value";
    assert_shows(browser.value(traces).await.as_str().unwrap(), "alice");
    // The browser has logged the status of the refusal.
    browser.complaints();
    let typed = [("password", PASSWORD), ("password-again", PASSWORD)];
    submit(browser, "create-user-refused", &typed, "Create the user").await;

    browser.click("Change password: alice").await;
    let typed = [("password", NEW_PASSWORD), ("password-again", NEW_PASSWORD)];
    submit(browser, "set-password", &typed, "Change the password").await;

    browser.click("Add ACLs").await;
    let acls = [
        ("user", "alice"),
        ("read", ""),
        ("write", ""),
        ("topic", "demo"),
        ("group", "billing"),
    ];
    submit(browser, "add-acl", &acls, "Preview").await;
    browser
        .wait_for_text("quorate acl allow alice --read --write --topic demo --group billing")
        .await;
    submit(browser, "add-acl-preview", &[], "Add the ACLs").await;

    browser.click("Set a quota").await;
    let quota = [("user", "alice"), ("producer-byte-rate", "10MiB")];
    submit(browser, "set-quota", &quota, "Preview").await;
    submit(browser, "set-quota-preview", &[], "Set the quota").await;
    browser.click("Change: user alice").await;
    submit(
        browser,
        "change-quota",
        &[("request-percentage", "50")],
        "Preview",
    )
    .await;
    browser
        .wait_for_text(
            "quorate quota set --user alice --producer-byte-rate 10MiB --request-percentage 50",
        )
        .await;
    submit(browser, "change-quota-preview", &[], "Set the quota").await;

    browser
        .wait_for_text("producer_byte_rate 10 MiB/s, request_percentage 50%")
        .await;
    check_looks(browser, "security-lists").await;
    let alice = Visitor::new(&cluster.addresses[1], "alice", NEW_PASSWORD);
    alice.wait_for("/topics", "/topics/demo").await;

    browser.click("Clients").await;
    browser.click("Limit user operator").await;
    browser
        .wait_until("document.querySelector('[name=user]')?.value == 'operator'")
        .await;
    let quota = [("client-id", "a  b"), ("request-percentage", "1")];
    submit(browser, "limit-client", &quota, "Preview").await;
    browser
        .wait_for_text("--user operator --client-id 'a  b'")
        .await;
    browser.click("Security").await;

    browser.click("Remove: user alice").await;
    submit(browser, "remove-quota", &[], "Remove the quotas").await;
    for acl in [
        "read on topic demo",
        "write on topic demo",
        "read on group billing",
    ] {
        browser.click(&format!("Remove: allow alice {acl}")).await;
        submit(browser, "remove-acl", &[], "Remove the ACL").await;
    }
    browser.click("Delete: alice").await;
    submit(
        browser,
        "delete-user",
        &[("confirm", "alice")],
        "Delete the user",
    )
    .await;
    browser.wait_for_text("Certificates").await;
    assert_eq!(settings(&cluster).await, before);

    browser
        .click("Remove: allow operator alter on the cluster")
        .await;
    submit(
        browser,
        "remove-own-acl",
        &[("confirm", "operator")],
        "Remove the ACL",
    )
    .await;
    browser.wait_for_text("requires Describe permission").await;
    let complaints = browser.complaints();
    assert!(
        complaints.iter().all(|text| text.contains("status of 403")),
        "{complaints:?}"
    );
}
