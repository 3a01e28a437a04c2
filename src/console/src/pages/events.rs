//! The events page. It shows one line per *incident*, a group of events with the same cause. The line expands to the
//! incident's individual events.

use maud::{Html, html};
use quorate_insight::Incident;
use quorate_types::RaftIndex;
use quorate_types::words::{counted, sentence};

use super::parts::{subject_link, truncate_name};
use crate::address::PageUrl;
use crate::console::Console;
use crate::format::time;
use crate::layout::{Page, Regions, Severity, Tab, heading, icon};

/// The maximum number of incidents in the list (console U4).
const MAX_ROWS: usize = 100;
/// The maximum number of events shown for one incident.
const MAX_EVENTS: usize = 100;

pub(crate) fn page(console: &Console, url: &PageUrl) -> Page {
    let search = url.get("q").unwrap_or_default();
    let needle = search.to_lowercase();
    let open = url
        .get("open")
        .and_then(|open| open.parse().ok())
        .map(RaftIndex::new);
    let incidents: Vec<Incident> = {
        let incidents = console.insight().incidents().lock();
        let matching = incidents.newest_first().filter(|incident| {
            let text = format!("{} {}", incident.summary, incident.details);
            text.to_lowercase().contains(&needle)
        });
        matching.take(MAX_ROWS).cloned().collect()
    };

    let list = html! {
        @if incidents.is_empty() { p.more.q { "No events." } }
        ol.log.wide { @for incident in &incidents {
            (entry(console, url, incident, incident.events > 1 && open == Some(incident.first)))
        } }
        @if incidents.len() == MAX_ROWS { p.more.q { "Showing the newest " (MAX_ROWS) " entries. Use the filter to find older ones." } }
    };
    let filter = html! {
        form action="/events" {
            input type="search" name="q" value=(search) aria-label="Filter events" placeholder="Filter events";
        }
    };
    let subtitle =
        html! { "Events are grouped by cause, as recorded by node " (console.gateway().me()) "." };

    let mut regions = Regions::default();
    let body = html! {
        (heading(&html! { "Events" }, &subtitle, Some(&filter)))
        (regions.add("events", "panel", &list))
    };
    Page::new("Events", Tab::Events, regions, body)
}

fn entry(console: &Console, url: &PageUrl, incident: &Incident, is_open: bool) -> Html {
    let number = incident.first.to_string();
    let link = url.with("open", (!is_open).then_some(number.as_str()));
    html! {
        li.open[is_open] {
            (time(incident.began))
            p {
                @if incident.is_bad() { (icon(Severity::Bad)) }
                @match subject_link(&incident.subject) {
                    Some(subject) => a href=(subject) { (truncate_name(&incident.summary, &incident.subject)) },
                    None => (incident.summary),
                }
            }
            p {
                (incident.details()) " "
                @if incident.events > 1 {
                    a.fold href=(link) aria-expanded=(is_open) { (counted(incident.events.into(), "event", "events")) }
                }
            }
            @if is_open { (events(console, incident)) }
        }
    }
}

/// Lists those events of an incident that this node still retains.
fn events(console: &Console, incident: &Incident) -> Html {
    let all_events = console.insight().events();
    let events: Vec<_> = all_events
        .iter()
        .filter(|event| incident.contains(event))
        .collect();

    html! {
        ul {
            @for event in events.iter().take(MAX_EVENTS) {
                li { (time(event.time)) " " (sentence(&event.to_string())) }
            }
            @if events.len() > MAX_EVENTS { li.q { "and " (events.len() - MAX_EVENTS) " more" } }
            @if events.is_empty() { li.q { "This node no longer has the individual events." } }
        }
    }
}
