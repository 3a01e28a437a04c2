//! The web console, in a real browser against three real nodes. `.ci/console` installs Chromium and runs all of it.

mod browser;
mod copies;
mod dead_letters;
mod schemas;
mod security;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::{DevCluster, MachineLock, by_tier, eventually, record_duration};
use futures::future::join_all;
use quorate_client::{Client, OffsetToCommit, ProducerOptions, ProducerRecord, WorkerOptions};
use quorate_types::{Endpoint, Offset, PartitionId};
use quorate_workload::{Writer, WriterOptions};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use browser::{Browser, Look};

use crate::BINARY;

/// The topic that `quorate dev` creates.
const TOPIC: &str = "demo";

/// Sends a request, and returns the answer with its head.
async fn answer_to(node: &Endpoint, request: &str) -> String {
    answer_to_form(node, request, "").await
}

/// Sends the fields of a form.
pub async fn answer_to_form(node: &Endpoint, request: &str, form: &str) -> String {
    let mut stream = TcpStream::connect((node.host.as_str(), node.port))
        .await
        .unwrap();
    let (line, headers) = request.split_once('\n').unwrap_or((request, ""));
    let request = format!(
        "{line} HTTP/1.1\r\n{headers}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{form}",
        form.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Console U8.
#[tokio::test]
async fn other_web_sites_get_nothing_and_names_stay_text() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let own = format!("Host: {node}");
    for (request, status) in [
        (format!("GET /\n{own}"), "200"),
        // A proxy's own login (SEC-16).
        (format!("GET /\n{own}\r\nAuthorization: Basic YTpi"), "200"),
        ("GET /\nHost: quorate.example".to_owned(), "421"),
        ("GET /healthz\nHost: quorate.example".to_owned(), "200"),
        (format!("GET /topics/nothing\n{own}"), "404"),
        (format!("POST /failover/kill\n{own}"), "403"),
        (
            format!("POST /failover/kill\n{own}\r\nOrigin: http://quorate.example"),
            "403",
        ),
        (
            format!("POST /failover/nothing\n{own}\r\nOrigin: http://{node}"),
            "409",
        ),
    ] {
        let answer = answer_to(node, &request).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{request}: {answer}"
        );
    }
    let script = "%3Cscript%3Ealert(1)%3C%2Fscript%3E";
    for page in [
        "/find?q=",
        "/topics?q=",
        "/groups/",
        "/topics/",
        "/events?q=",
        "/nodes/",
    ] {
        let answer = answer_to(node, &format!("GET {page}{script}\n{own}")).await;
        // The error for a wrong name of a topic does not repeat it.
        let is_shown = answer.contains("alert(1)") || page == "/topics/";
        assert!(
            is_shown && !answer.contains("<script>alert"),
            "{page}: {answer}"
        );
    }
}

#[tokio::test]
async fn a_refused_form_comes_back_as_it_was_sent() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let own = format!("Host: {node}\r\nOrigin: http://{node}");
    let send = |action: &str, form: &str| {
        let (request, body) = (format!("POST /do/{action}\n{own}"), form.to_owned());
        async move { answer_to_form(node, &request, &body).await }
    };
    let refused = send("create-topic", "name=a+b&partitions=7").await;
    assert!(refused.starts_with("HTTP/1.1 409"), "{refused}");
    for shown in ["value=\"a b\"", "value=\"7\"", "role=\"alert\""] {
        assert!(refused.contains(shown), "{shown}: {refused}");
    }
    for settings in ["retention.ms", "retention.ms=soon"] {
        let refused = send("create-topic", &format!("name=a&settings={settings}")).await;
        let field = format!("{settings}</textarea><span class=\"bad\"");
        assert!(refused.contains(&field), "{refused}");
    }
    // A setting may have a unit.
    let ask = |to: &str| format!("GET /topics/{TOPIC}/settings?change=retention.ms&to={to}\n{own}");
    let preview = answer_to(node, &ask("3d")).await;
    assert!(preview.contains("259200000"), "{preview}");
    let refused = answer_to(node, &ask("soon")).await;
    let is_kept = refused.contains("value=\"soon\"") && refused.contains("role=\"alert\"");
    assert!(is_kept, "{refused}");
}

/// G10 and console U5.
#[tokio::test]
async fn a_setting_of_a_group_is_previewed_changed_and_shown() {
    const KEY: &str = "consumer.session.timeout.ms";
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let own = format!("Host: {node}\r\nOrigin: http://{node}");
    let get = async |path: &str| answer_to(node, &format!("GET /groups/g{path}\n{own}")).await;
    assert!(get("").await.starts_with("HTTP/1.1 404"));

    let preview = get(&format!("/settings?change={KEY}&to=20s")).await;
    assert!(preview.contains("value=\"20000\""), "{preview}");
    let refused = get(&format!("/settings?change={KEY}&to=2s")).await;
    assert!(refused.contains("must be greater than"), "{refused}");

    // The second time, the form's old value is out of date.
    let request = format!("POST /do/alter-group\n{own}");
    let form = format!("group=g&setting={KEY}&from=45000&to=20000");
    for status in ["HTTP/1.1 303", "HTTP/1.1 409"] {
        let answer = answer_to_form(node, &request, &form).await;
        assert!(answer.starts_with(status), "{answer}");
    }

    let page = get("").await;
    let shows = |page: &str, text: &str| page.contains(text) && page.contains("title=\"20000\"");
    assert!(shows(&page, "The group does not exist"), "{page}");
    let start = [OffsetToCommit::new(TOPIC, PartitionId::ZERO, Offset::ZERO)];
    cluster.client().alter_offsets("g", &start).await.unwrap();
    eventually("the group's own page", || async {
        let page = get("").await;
        if shows(&page, "No members") {
            Ok(())
        } else {
            Err(page)
        }
    })
    .await;
}

/// Console M1.
#[tokio::test]
async fn what_a_search_has_found_can_be_downloaded() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let producer = cluster.client().producer(ProducerOptions::default());
    for number in 0..20 {
        let value = format!(r#"{{"number":{number},"status":"paid <{number}>"}}"#);
        let record = ProducerRecord {
            value: Some(value.as_bytes()),
            ..ProducerRecord::default()
        };
        producer.send(TOPIC, record).await.unwrap();
    }
    producer.close().await;
    let node = &cluster.addresses[0];
    let own = format!("Host: {node}");
    let query = "where=number+%3E+14&columns=status";
    let ask = |page: &str| format!("GET /topics/{TOPIC}/{page}?{query}\n{own}");
    let gone = answer_to(node, &ask("download")).await;
    assert!(
        gone.starts_with("HTTP/1.1 404"),
        "no page has searched: {gone}"
    );
    let search = eventually("the search finds five records", || async {
        let page = answer_to(node, &ask("messages")).await;
        // There are no bars for the first few milliseconds.
        let is_whole = page.contains("5 found") && page.contains("Records over time");
        if is_whole { Ok(page) } else { Err(page) }
    });
    let page = search.await;
    for shown in ["<th>status</th>", "paid &lt;19&gt;"] {
        assert!(page.contains(shown), "{shown}: {page}");
    }
    let file = answer_to(node, &ask("download")).await;
    assert!(
        file.contains("attachment; filename=\"demo.ndjson\""),
        "{file}"
    );
    assert_eq!(file.matches("\"offset\":").count(), 5, "{file}");
}

#[tokio::test]
async fn pages_stay_small_with_many_topics() {
    const MAX_BYTES: usize = 150_000;
    let topics = by_tier(200, 2_000, 10_000);
    let cluster = DevCluster::start(BINARY, 3).await;
    let client = cluster.client();
    let names: Vec<String> = (0..topics)
        .map(|number| format!("topic-{number}"))
        .collect();
    for names in names.chunks(50) {
        let create = names
            .iter()
            .map(|name| client.create_topic(name, 4, 1, BTreeMap::new()));
        for created in join_all(create).await {
            created.unwrap();
        }
    }
    let node = &cluster.addresses[0];
    for (name, path) in PAGES {
        let request = format!("GET {path}\nHost: {node}");
        // The first look fills caches, as that of any other page does.
        answer_to(node, &request).await;
        let begun = Instant::now();
        let page = answer_to(node, &request).await;
        record_duration(&format!("page {name}"), begun.elapsed());
        assert!(page.starts_with("HTTP/1.1 200"), "{name}: {page}");
        assert!(page.len() < MAX_BYTES, "{name} has {} bytes", page.len());
    }
}

/// Where the pictures go, for people to look at.
fn pictures() -> PathBuf {
    let folder = std::env::temp_dir().join("quorate-console");
    std::fs::create_dir_all(&folder).unwrap();
    folder
}

/// Steady writes to a topic with 6 partitions, one record to each at a time.
fn write(client: &Client, topic: &str, interval: Duration) -> Writer {
    let options = WriterOptions {
        topic: topic.to_owned(),
        partitions: 6,
        keys: 60,
        records: 6,
        interval,
    };
    Writer::start(client, options)
}

const PAGES: [(&str, &str); 15] = [
    ("overview", "/"),
    ("topics", "/topics"),
    ("topic", "/topics/demo?open=1"),
    ("messages", "/topics/demo/messages"),
    ("settings", "/topics/demo/settings"),
    ("produce", "/topics/demo/produce"),
    ("delete", "/topics/demo/delete"),
    ("groups", "/groups"),
    ("registry", "/registry"),
    ("nodes", "/nodes"),
    ("node", "/nodes/2"),
    ("clients", "/clients"),
    ("events", "/events"),
    ("failover", "/failover"),
    ("find", "/find?q=demo"),
];

/// Pages of the link, the group, the queue, the subject and the topic that the test creates.
const MORE_PAGES: [(&str, &str); 11] = [
    ("create-topic", "/create-topic"),
    ("link", "/links/old"),
    ("group", "/groups/readers"),
    ("group-settings", "/groups/readers/settings"),
    ("queue", "/groups/workers"),
    ("reset-form", "/groups/readers/reset?topic=demo"),
    ("reset", "/groups/readers/reset?topic=demo&to=latest"),
    ("records", "/topics/demo/records"),
    ("subject", "/registry/subject?name=demo-value"),
    ("diff", "/registry/diff?name=demo-value&from=1&to=2"),
    ("long-name", "/topics?q=long"),
];

/// Console U7. And nothing in the browser's log, no sideways scrolling, and text without JavaScript.
#[tokio::test]
#[ignore = "needs chromium"]
async fn every_page_is_clean_in_light_in_dark_and_on_a_phone() {
    let _machine = MachineLock::exclusive();
    let (cluster, source) =
        tokio::join!(DevCluster::start(BINARY, 3), DevCluster::start(BINARY, 1));
    let client = cluster.client();
    let source_client = source.client();
    let created = source_client.create_topic("orders", 1, 1, BTreeMap::new());
    created.await.unwrap();
    // Both clusters have the topic `demo`, so the link's page has a finding.
    let settings = quorate_proto::v1::LinkSettings {
        bootstrap: vec![source.addresses[0].to_string()],
        topics: vec![".*".to_owned()],
        ..Default::default()
    };
    client.create_link("old", &settings).await.unwrap();
    let long = format!("long-{}", "x".repeat(195));
    let created = client.create_topic(&long, 1, 3, BTreeMap::new());
    created.await.unwrap();
    let each =
        (0..6).map(|number| OffsetToCommit::new(TOPIC, PartitionId::new(number), Offset::ZERO));
    let offsets: Vec<_> = each.collect();
    client.alter_offsets("readers", &offsets).await.unwrap();
    let options = WorkerOptions::new("workers", [TOPIC]);
    let mut worker = client.worker(options).unwrap();
    worker.joined().await.unwrap();
    let writer = write(&client, TOPIC, Duration::from_millis(30));
    let mut browser = Browser::start().await;
    let node = &cluster.addresses[0];
    schemas::register_orders(node, "demo-value").await;
    let look = |name, width, is_dark| Look {
        name,
        width,
        is_dark,
    };
    for look in [
        look("light", 1280, false),
        look("dark", 1280, true),
        look("phone", 390, false),
    ] {
        browser.set_look(look).await;
        for (name, path) in PAGES.into_iter().chain(MORE_PAGES) {
            browser.open(&format!("http://{node}{path}")).await;
            // It is part of what people see.
            browser.wait_for_update().await;
            let file = pictures().join(format!("{name}-{}.png", look.name));
            browser.save_picture(&file).await;
            let found = browser.value(include_str!("console/accessible.js")).await;
            assert_eq!(found, json!([]), "{name}, {}", look.name);
            let complaints = browser.complaints();
            assert_eq!(complaints, Vec::<String>::new(), "{name}, {}", look.name);
        }
    }
    let off = json!({ "value": true });
    browser
        .call("Emulation.setScriptExecutionDisabled", off)
        .await;
    for (name, path) in PAGES {
        let page = json!({ "url": format!("http://{node}{path}") });
        browser.call("Page.navigate", page).await;
        let heading = "document.querySelector('h1')?.innerText.length > 0";
        browser.wait_until(heading).await;
        let script = "document.querySelector('main').innerText.length";
        let shown = browser.value(script).await;
        assert!(shown.as_u64() > Some(20), "{name} without JavaScript");
    }
    writer.finish().await.unwrap();
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_topic_is_created_with_settings() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let mut browser = Browser::start().await;
    let node = &cluster.addresses[0];
    browser.open(&format!("http://{node}/create-topic")).await;

    let fields = "document.querySelector('form.change').elements";
    let settings = json!("retention.ms=3d\n\nsegment.bytes = 64MiB\n");
    browser
        .value(&format!(
            "{fields}.name.value = 'orders'; {fields}.settings.value = {settings}"
        ))
        .await;
    browser.click("Create").await;

    browser.wait_for_text("64 MiB").await;
    let topic = cluster.client().describe_topic("orders").await.unwrap();
    assert_eq!(topic.partitions.len(), 1);
    let page = answer_to(node, &format!("GET /topics/orders/settings\nHost: {node}")).await;
    assert!(page.contains("title=\"259200000\""), "{page}");
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_failover_is_shown_as_clients_see_it() {
    let _machine = MachineLock::exclusive();
    let cluster = DevCluster::start(BINARY, 3).await;
    let mut browser = Browser::start().await;
    let first = &cluster.addresses[0];
    browser.open(&format!("http://{first}/failover")).await;
    browser.click("Start writing").await;
    browser.wait_for_text("Now kill a node").await;
    // The same load as that of the page, with the same leaders.
    let writer = write(&cluster.client(), "failover-test", Duration::from_millis(8));
    let begun = Instant::now();
    while !writer.all_acknowledged_after(begun + Duration::from_secs(1)) {
        sleep(Duration::from_millis(10)).await;
    }
    let killed = Instant::now();
    browser.click("Kill node 2").await;
    browser.wait_for_text("writes resumed after").await;
    let gaps = writer.gaps(killed).into_values();
    let measured = gaps.max().unwrap();
    let title = browser
        .value("document.querySelector('h1').innerText")
        .await;
    let text = title.as_str().unwrap().rsplit("after ").next().unwrap();
    let shown_ms = text
        .trim_end_matches(" ms")
        .replace(',', "")
        .parse()
        .unwrap();
    let shown = Duration::from_millis(shown_ms);
    record_duration("pause on the page", shown);
    record_duration("pause of a client", measured);
    // Both writers saw the same outage, but each has its own backoff, and a busy machine may stall just one of them.
    let shorter = shown.min(measured);
    let longer = shown.max(measured);
    assert!(
        !shown.is_zero() && longer <= shorter * 3 + Duration::from_secs(2),
        "the page shows a pause of {shown:?}, but a client measured {measured:?}"
    );
    let script = "document.querySelector('.sum').innerText.replace(/\\s+/g, ' ')";
    let sum = browser.value(script).await;
    assert!(sum.as_str().unwrap().contains("0 records lost"), "{sum}");
    writer.finish().await.unwrap();
    browser.click("Start node 2").await;
    browser.wait_for_text("Node 2 is back").await;
    browser.click("Pause node 3").await;
    browser.wait_for_text("Resume node 3. It catches up").await;
    browser.click("Resume node 3").await;
    browser.wait_for_text("Node 3 is back").await;
    browser.wait_for_text("writes resumed after").await;
    browser.click("Stop writing").await;
    browser.wait_for_text("Start writing").await;
    // The result stays.
    browser.wait_for_text("writes resumed after").await;
    browser.click("Kill node 2").await;
    // Another click would cancel the first one while it is on its way.
    let is_killed = "!!document.querySelector('[aria-label=\"Start node 2\"]')";
    browser.wait_until(is_killed).await;
    browser.click("Kill node 3").await;
    let outage = "No writes: 2 of 3 nodes are down. Start one of them";
    browser.wait_for_text(outage).await;
    browser.click("Start node 2").await;
    let is_over = format!("!document.body?.innerText.includes('{outage}')");
    browser.wait_until(&is_over).await;
}

/// Console T7.
#[tokio::test]
#[ignore = "needs chromium"]
async fn a_page_leaves_its_dead_node() {
    let _machine = MachineLock::exclusive();
    let cluster = DevCluster::start(BINARY, 3).await;
    let mut browser = Browser::start().await;
    let first = cluster.addresses[0].to_string();
    browser.open(&format!("http://{first}/")).await;
    let is_live = "!document.querySelector('.live').hidden";
    browser.wait_until(is_live).await;
    let killed = Instant::now();
    let kill = Command::new(BINARY)
        .args(["dev", "kill", "1", "--bootstrap", &first])
        .env("TMPDIR", cluster.notes())
        .output();
    assert!(kill.await.unwrap().status.success());
    browser
        .wait_until(&format!("location.host != '{first}'"))
        .await;
    browser.wait_for_text("Node 1 is down").await;
    record_duration("move to another node", killed.elapsed());
}

/// SEC-16.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium: .ci/console"]
async fn one_login_lasts_when_the_page_moves_to_another_node() {
    let _machine = MachineLock::exclusive();
    let cluster = DevCluster::start_secure(BINARY, 3).await;
    let mut browser = Browser::start().await;
    let first = &cluster.addresses[0];
    let pictures = std::env::temp_dir().join("quorate-console");
    std::fs::create_dir_all(&pictures).unwrap();
    let plain = json!({ "url": format!("http://{first}/failover") });
    browser.call("Page.navigate", plain).await;
    browser.wait_until("location.protocol == 'https:'").await;
    browser.wait_for_text("Password").await;
    let login = std::fs::read_to_string(cluster.folder("console").join("login")).unwrap();
    let (user, password) = login.trim().split_once(':').unwrap();
    for (typed, then) in [("wrong", "password is wrong"), (password, "Start writing")] {
        browser.save_picture(&pictures.join("login.png")).await;
        let fill = format!(
            "document.forms[0].user.value = '{user}'; document.forms[0].password.value = '{typed}'"
        );
        browser.value(&fill).await;
        browser.click("Log in").await;
        browser.wait_for_text(then).await;
    }
    browser.click("Start writing").await;
    browser.wait_for_text("Now kill a node").await;
    browser.click("Kill node 1").await;
    browser
        .wait_until(&format!("location.host != '{first}'"))
        .await;
    browser.wait_for_text("Node 1 was killed").await;
    browser.click("Security").await;
    browser.wait_for_text("localhost").await;
    browser.save_picture(&pictures.join("security.png")).await;

    let phone = Look {
        name: "phone",
        width: 390,
        is_dark: false,
    };
    browser.set_look(phone).await;
    browser
        .save_picture(&pictures.join("security-phone.png"))
        .await;
    assert_eq!(
        browser.value(include_str!("console/accessible.js")).await,
        json!([])
    );
    let top =
        |selector| format!("document.querySelector('{selector}').getBoundingClientRect().top");
    let is_one_row = format!("{} == {}", top(".find input"), top(".bar form>button"));
    assert_eq!(
        browser.value(&is_one_row).await,
        true,
        "Log out has a row of its own"
    );

    // A browser keeps a cookie for one host name, so a node under another name asks again, and says why.
    let other_host = format!("https://localhost:{}/nodes", cluster.addresses[1].port);
    browser.open(&other_host).await;
    browser
        .wait_for_text("log in again when the console fails over")
        .await;
    let fill = format!(
        "document.forms[0].user.value = '{user}'; document.forms[0].password.value = '{password}'"
    );
    browser.value(&fill).await;
    browser.click("Log in").await;
    browser.wait_for_text("Metadata quorum").await;

    browser.click("Log out").await;
    browser.wait_for_text("Password").await;
}
