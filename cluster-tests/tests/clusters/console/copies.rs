//! *Edit and produce again* writes the same bytes, or refuses (console M3).

use bytes::Bytes;
use cluster_tests::store::read_records;
use cluster_tests::{DevCluster, eventually};
use quorate_client::ProducerRecord;
use quorate_record::{Record, RecordHeader};

use super::browser::{Browser, Look};
use super::{answer_to, answer_to_form, pictures};
use crate::BINARY;

const TOPIC: &str = "copies";

/// Bytes that HTML, a form or the parser of header lines could change.
const SAMPLES: [Option<&[u8]>; 11] = [
    Some(b"\0\0\0\0\x01\x04o2"),
    Some(b"\xff\xfe\xed\xa0\x80"),
    Some(b"a\r\nb\rc"),
    Some(b"\n\na\n"),
    Some(b" \ta "),
    Some(b"a: b"),
    Some(b"&amp;</textarea>\"+%41\\"),
    Some("\u{feff}e\u{301}\u{2028}\u{ffff}\u{1f600}".as_bytes()),
    Some("\u{7f}\u{85}\u{fffd}".as_bytes()),
    Some(b""),
    None,
];

/// A key, a value and headers.
type Content = (Option<Bytes>, Option<Bytes>, Vec<RecordHeader>);

/// Each sample as a key, as a value, and as the value and the name of a repeated header.
fn contents() -> Vec<Content> {
    let plain = || Some(Bytes::from("plain"));
    let header = |key: &str, value| RecordHeader {
        key: key.to_owned(),
        value,
    };

    let mut contents = Vec::new();
    for sample in SAMPLES {
        let bytes = sample.map(Bytes::from);
        contents.push((bytes.clone(), plain(), Vec::new()));
        contents.push((plain(), bytes.clone(), Vec::new()));
        contents.push((None, plain(), vec![header("h", bytes); 2]));
        if let Some(Ok(name)) = sample.map(std::str::from_utf8) {
            contents.push((None, plain(), vec![header(name, plain()); 2]));
        }
    }
    // The record's page shows only the beginning of these.
    let long = |byte| Some(Bytes::from(vec![byte; 70_000]));
    contents.push((long(b'k'), long(b'v'), vec![header("h", long(b'h')); 3]));
    contents.push((None, long(0), vec![header("h", plain()); 300]));
    contents
}

async fn start() -> DevCluster {
    let cluster = DevCluster::start(BINARY, 1).await;
    let client = cluster.client();
    client.create_topic(TOPIC, 1, 1, [].into()).await.unwrap();
    cluster
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_record_that_is_produced_again_has_the_same_bytes() {
    let cluster = start().await;
    let client = cluster.client();
    let mut browser = Browser::start().await;
    let look = Look {
        name: "light",
        width: 1280,
        is_dark: false,
    };
    browser.set_look(look).await;
    let page = format!("http://{}/topics/{TOPIC}/messages", cluster.addresses[0]);

    let mut changed = Vec::new();
    for (offset, content) in (0..).step_by(2).zip(contents()) {
        let record = ProducerRecord {
            key: content.0.as_deref(),
            value: content.1.as_deref(),
            headers: &content.2,
            ..ProducerRecord::default()
        };
        client.produce_record(TOPIC, None, &record).await.unwrap();

        browser.open(&format!("{page}?record=0-{offset}")).await;
        browser.click("Edit and produce again").await;
        let is_form =
            "document.readyState == 'complete' && !!document.querySelector('form.change')";
        browser.wait_until(is_form).await;
        if offset == 2 {
            browser
                .save_picture(&pictures().join("copy-light.png"))
                .await;
        }
        browser
            .value("document.querySelector('form.change button').click()")
            .await;
        browser
            .wait_for_text(&format!("offset {}", offset + 1))
            .await;

        let compare = |copy: Record| {
            if (copy.key, copy.value, copy.headers.to_vec()) != content {
                changed.push(format!("{:.200}", format!("{content:?}").as_str()));
            }
        };
        read_records(&client, TOPIC, 0, offset + 1..offset + 2, compare).await;
    }
    assert_eq!(changed, Vec::<String>::new());
}

#[tokio::test]
async fn what_cannot_be_written_exactly_is_refused() {
    let cluster = start().await;
    let node = &cluster.addresses[0];
    let own = format!("Host: {node}\r\nOrigin: http://{node}");

    let request = format!("GET /topics/{TOPIC}/produce?copy=0-7\n{own}");
    eventually("a page without a form", || async {
        let page = answer_to(node, &request).await;
        let is_refused = page.contains("no longer exists") && !page.contains("/do/produce");
        is_refused.then_some(()).ok_or(page)
    })
    .await;

    let form = format!("topic={TOPIC}&value=%FF");
    let page = answer_to_form(node, &format!("POST /do/produce\n{own}"), &form).await;
    assert!(page.contains("is not UTF-8"), "{page}");
}
