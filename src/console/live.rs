//! Keeps open pages up to date: a stream of server-sent events with the regions that have changed (console T4).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write;
use std::future::poll_fn;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Extension, RawQuery};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures::stream;
use quorate_net::Peer;
use serde_json::json;
use tokio::sync::mpsc::{self, Sender};
use tokio::time::{interval, sleep};

use crate::address::PageAddress;
use crate::assets::VERSION;
use crate::console::Console;
use crate::pages::{self, Visit};
use crate::quotas::within_quota;

/// Time between two signs of life. The browser looks for another node after 3 s without one (console T7).
const BEAT: Duration = Duration::from_secs(1);
/// Events that wait for a slow browser.
const WAITING: usize = 4;

/// Sends a sign of life every second, however long a page takes.
async fn send_beats(events: &Sender<Bytes>) {
    let mut beats = interval(BEAT);
    loop {
        beats.tick().await;
        let beat = format!("event: beat\ndata: {}\n\n", *VERSION);
        if events.send(beat.into()).await.is_err() {
            return;
        }
    }
}

async fn keep_searches_alive(console: &Console) -> Infallible {
    loop {
        sleep(BEAT).await;
        console.searches().keep_alive(console.caller());
    }
}

/// Sends the regions of a page that have changed, until the page is gone. A page without regions never changes.
async fn send_regions(console: &Console, address: &PageAddress, events: &Sender<Bytes>) {
    let mut sent: BTreeMap<&'static str, String> = BTreeMap::new();
    loop {
        let rendering = pages::render(console, address, Visit::Live);
        let rendered = tokio::select! {
            rendered = within_quota(console.caller(), rendering) => rendered,
            never = keep_searches_alive(console) => match never {},
        };
        let Ok(Ok(page)) = rendered else {
            return;
        };

        if page.regions.0.is_empty() {
            std::future::pending().await
        }
        let mut changed = String::new();
        for (id, html) in page.regions.0 {
            if sent.get(id) != Some(&html) {
                // In JSON, because the lines of an event must not break.
                let data = json!({ "id": id, "html": html });
                // Writing to memory does not fail.
                let _ = write!(changed, "event: region\ndata: {data}\n\n");
                sent.insert(id, html);
            }
        }
        if !changed.is_empty() && events.send(changed.into()).await.is_err() {
            return;
        }
        sleep(page.pace).await;
    }
}

/// `GET /live?page=URL`.
pub(crate) async fn live(
    Extension(console): Extension<Console>,
    Extension(peer): Extension<Peer>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(permit) = console.admit_stream() else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let own = PageAddress::parse(&format!("?{}", query.unwrap_or_default()));
    let address = PageAddress::parse(own.get("page").unwrap_or("/"));
    let (sender, events) = mpsc::channel(WAITING);
    let mut login = console.caller().on(&peer).watch_login();
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            () = send_beats(&sender) => {}
            () = send_regions(&console, &address, &sender) => {}
            () = sender.closed() => {}
            _ = poll_fn(|cx| login.poll_ended(cx)) => {}
        }
    });
    let chunks = stream::unfold(events, |mut receiver| async move {
        let next = receiver.recv().await?;
        Some((Ok::<_, Infallible>(next), receiver))
    });
    let stream = Body::from_stream(chunks);
    ([(CONTENT_TYPE, "text/event-stream")], stream).into_response()
}
