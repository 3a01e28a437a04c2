//! Keeps open pages up to date with a stream of server-sent events (console T4). A page consists of *regions*, which are
//! HTML elements with an ID. Each event carries a region that has changed.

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

use crate::address::PageUrl;
use crate::assets::VERSION;
use crate::console::Console;
use crate::pages::{self, Visit};
use crate::quotas::within_quota;

/// The heartbeat interval. The browser looks for another node after 3 s without a heartbeat (console T7).
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of events that are queued for a slow browser.
const MAX_QUEUED_EVENTS: usize = 4;

/// Sends a heartbeat every second, regardless of how long the page takes to render.
async fn send_heartbeats(events: &Sender<Bytes>) {
    let mut ticker = interval(HEARTBEAT_INTERVAL);
    loop {
        ticker.tick().await;
        let heartbeat = format!("event: beat\ndata: {}\n\n", *VERSION);
        if events.send(heartbeat.into()).await.is_err() {
            return;
        }
    }
}

/// Keeps the caller's searches from expiring while rendering, which would otherwise poll them, is throttled.
async fn keep_searches_alive(console: &Console) -> Infallible {
    loop {
        sleep(HEARTBEAT_INTERVAL).await;
        console.searches().keep_alive(console.caller());
    }
}

/// Renders a page repeatedly and sends the regions that have changed. Returns when the page can no longer be rendered
/// or the browser has disconnected.
async fn send_regions(console: &Console, url: &PageUrl, events: &Sender<Bytes>) {
    let mut sent_regions: BTreeMap<&'static str, String> = BTreeMap::new();
    loop {
        let rendering = pages::render(console, url, Visit::Live);
        let result = tokio::select! {
            result = within_quota(console.caller(), rendering) => result,
            never = keep_searches_alive(console) => match never {},
        };
        let Ok(Ok(page)) = result else {
            return;
        };

        if page.regions.0.is_empty() {
            // A page without regions never changes, but its heartbeats must continue.
            std::future::pending().await
        }

        let mut updates = String::new();
        for (id, html) in page.regions.0 {
            if sent_regions.get(id) != Some(&html) {
                // JSON escapes line breaks, which would end the event's data field.
                let data = json!({ "id": id, "html": html });
                // Writing to a string cannot fail.
                let _ = write!(updates, "event: region\ndata: {data}\n\n");
                sent_regions.insert(id, html);
            }
        }

        if !updates.is_empty() && events.send(updates.into()).await.is_err() {
            return;
        }
        sleep(page.refresh_interval).await;
    }
}

/// Handles `GET /live?page=URL`.
pub(crate) async fn live(
    Extension(console): Extension<Console>,
    Extension(peer): Extension<Peer>,
    RawQuery(query): RawQuery,
) -> Response {
    let Some(permit) = console.admit_stream() else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };

    let parameters = PageUrl::parse(&format!("?{}", query.unwrap_or_default()));
    let url = PageUrl::parse(parameters.get("page").unwrap_or("/"));

    let (sender, events) = mpsc::channel(MAX_QUEUED_EVENTS);
    let mut login = console.caller().on_connection(&peer).watch_login();
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            () = send_heartbeats(&sender) => {}
            () = send_regions(&console, &url, &sender) => {}
            () = sender.closed() => {}
            _ = poll_fn(|cx| login.poll_ended(cx)) => {}
        }
    });

    let chunks = stream::unfold(events, |mut receiver| async move {
        let event = receiver.recv().await?;
        Some((Ok::<_, Infallible>(event), receiver))
    });
    let stream = Body::from_stream(chunks);
    ([(CONTENT_TYPE, "text/event-stream")], stream).into_response()
}
