//! The records of a topic: search, follow, and one of them in full (console M2).

mod bars;
mod download;
pub(crate) mod record;
mod wanted;

use std::time::Duration;

use futures::future::join;
use maud::{Markup, html};
use quorate_auth::Operation;
use quorate_gateway::TopicKey;
use quorate_metadata::Topic;
use quorate_record::Filter;
use quorate_types::PartitionId;
use quorate_types::words::{counted, grouped, sentence};
use tokio::time::{Instant, sleep};

use super::topic_frame::{TopicTab, frame};
use super::{Missing, Visit};
use crate::address::{PageAddress, segment};
use crate::console::Console;
use crate::format::{error_sentence, time, with_code};
use crate::layout::{Page, Regions, Tab};
use crate::search::{From, Progress, Wanted};

use self::wanted::{STARTS, wanted};

pub(crate) use self::download::download;

/// How long a new page waits for the first results.
const FIRST_RESULTS: Duration = Duration::from_millis(250);
/// Rows that are shown at first.
const MAX_ROWS: usize = 100;
/// Time between two looks at a running search.
const PACE: Duration = Duration::from_millis(250);

/// Ends the search of a page. Its results stay.
pub(crate) fn stop(console: &Console, address: &PageAddress) {
    let segments = address.segments();
    let name = segments.get(1).map(String::as_str).unwrap_or_default();
    if let Ok(topic) = console
        .caller()
        .topics()
        .to(Operation::Read)
        .known(TopicKey::Name(name))
    {
        let wanted = wanted(&topic, address);
        console.searches().stop(console.caller(), &wanted);
    }
}

/// Looks at the search of a page, and starts it if the page is new.
async fn progress(
    console: &Console,
    topic: &Topic,
    filter: Filter,
    wanted: &Wanted,
    visit: Visit,
) -> Progress {
    let searches = console.searches();
    let caller = console.caller();
    let known = searches
        .look(caller, wanted)
        .filter(|_| visit == Visit::Live);
    if let Some(progress) = known {
        return progress;
    }
    searches.start(caller, topic, filter, wanted);
    let begun = Instant::now();
    loop {
        let progress = searches.look(caller, wanted).unwrap_or_default();
        if progress.is_done || begun.elapsed() > FIRST_RESULTS {
            return progress;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) async fn page(
    console: &Console,
    name: &str,
    address: &PageAddress,
    visit: Visit,
) -> Result<Page, Missing> {
    let readable = console.caller().topics().to(Operation::Read);
    let known = readable.known(TopicKey::Name(name));
    let topic = known.map_err(|error| Missing(error_sentence(error.code, &error.message)))?;
    let wanted = wanted(&topic, address);
    let parsed = Filter::parse(&wanted.filter);
    let columns = parsed
        .as_ref()
        .map(|filter| wanted.columns_with(filter))
        .unwrap_or_default();
    let mut bars = None;
    let (progress, error) = match parsed {
        Ok(filter) => {
            let search = progress(console, &topic, filter, &wanted, visit);
            // They do not change while the page is open.
            let progress = if visit == Visit::Load {
                let (found, drawn) = join(search, bars::bars(console, &wanted, address)).await;
                bars = drawn;
                found
            } else {
                search.await
            };
            (progress, None)
        }
        Err(error) => (
            Progress {
                is_done: true,
                ..Progress::default()
            },
            Some(error.to_string()),
        ),
    };
    // It does not change while the page is open.
    let selected = match visit {
        Visit::Load => record::selected(console, &topic, address).await,
        Visit::Live => None,
    };
    let mut regions = Regions::default();
    let body = html! {
        (frame(console, &topic, TopicTab::Messages))
        section.panel {
            (ask(&topic, &wanted, console.caller().metadata().transactions().are_used()))
            @if let Some(why) = &error { p.more.bad role="alert" { (with_code(&sentence(why))) } }
            @if let Some(drawn) = &bars { (drawn) }
            (regions.add("found", "", &found(&wanted, &progress, visit, address)))
            div.split.one-record[selected.is_some()] {
                (regions.add("records", "", &list(&progress, &columns, address)))
                @if let Some(record) = &selected { (record) }
            }
        }
    };
    let page = Page::new(
        format!("{}: records", topic.name),
        Tab::Topics,
        regions,
        body,
    );
    let pace = if progress.is_done {
        Duration::from_secs(1)
    } else {
        PACE
    };
    Ok(Page { pace, ..page })
}

/// The form of a search.
fn ask(topic: &Topic, wanted: &Wanted, has_transactions: bool) -> Markup {
    html! {
        form.ask {
            label { "Where " input name="where" value=(wanted.filter) placeholder="status = paid and total > 400, or any text" spellcheck="false" autocomplete="off"; }
            label { "From " select name="from" {
                @for (from, name, text) in STARTS { option value=(name) selected[wanted.from == from] { (text) } }
            } }
            label { "Partition " select name="partition" {
                option value="" { "all" }
                @for number in (0..topic.partitions.min(1_000)).map(PartitionId::new) {
                    option value=(number) selected[wanted.partition == Some(number)] { (number) }
                }
            } }
            label { "Columns " input name="columns" value=(wanted.columns.join(", ")) placeholder="status, total" spellcheck="false" autocomplete="off"; }
            @if has_transactions { label { "Aborted " select name="aborted" {
                option value="" { "hide" } option value="show" selected[wanted.with_aborted] { "show" }
            } } }
            @if let Some(before) = wanted.before { input type="hidden" name="before" value=(before.millis()); }
            button.go { "Search" }
        }
    }
}

/// How far the search has come.
fn found(wanted: &Wanted, progress: &Progress, visit: Visit, address: &PageAddress) -> Markup {
    let follows = wanted.from == From::Now;
    let found = progress.found.len();
    let records = counted(found as u64, "record", "records");
    // At its limit, a search ends although there may be more.
    let count = match (found >= wanted.limit(), wanted.from) {
        (false, _) => format!("{} found", grouped(found as u64)),
        (true, From::Oldest) => format!("The oldest {records}"),
        (true, _) => format!("The newest {records}"),
    };
    let read = counted(progress.read, "record", "records");
    let share = (progress.read * 100)
        .checked_div(progress.total)
        .unwrap_or(100);
    let speed = progress.read as f64 / progress.took.as_secs_f64().max(0.001);
    html! {
        div.found role="status" {
            @if follows {
                b { "Following" }
                span.q { (read) " since this page was opened" }
                @if progress.left_out > 0 { span.q { (grouped(progress.left_out)) " older records are not shown" } }
            } @else {
                b { (count) }
                @if !progress.is_done { progress max="100" value=(share) aria-label="Searched" {} }
                @if progress.is_waiting { span.q { "waiting for other searches" } }
                span.q {
                    "searched " (read)
                    @if let Some(reached) = progress.reached {
                        @if wanted.from == From::Newest { ", back to " } @else { ", up to " }
                        (time(reached))
                    }
                    @if !progress.is_done { "; " (grouped(speed as u64)) " per second" }
                }
            }
            @if let Some(before) = wanted.before {
                span { "Before " (time(before)) ". " a href=(address.with("before", None)) { "Show the newest" } }
            }
            @if let Some(error) = &progress.error { span.bad { (with_code(&sentence(error))) } }
            // Without the script, nobody waits for a running search.
            @if !progress.is_done && visit == Visit::Live {
                button type="button" data-post={ "/search/stop?page=" (address.encoded()) } { "Stop" }
            }
            @if found > 0 && !follows { a href=(download_link(wanted, address)) download { "Download" } }
            @if wanted.before.is_none() { span.r.q { "Equivalent command: " span.m { (command(wanted)) } } }
        }
    }
}

/// The address of a file with everything that the page's search has found.
fn download_link(wanted: &Wanted, address: &PageAddress) -> String {
    let page = address.with("record", None);
    let query = page.split_once('?').map_or("", |(_, query)| query);
    format!("/topics/{}/download?{query}", segment(&wanted.topic))
}

/// The same search as a command.
fn command(wanted: &Wanted) -> String {
    let mut command = format!("quorate consume {}", wanted.topic);
    if let Some(partition) = wanted.partition {
        command += &format!(" --partition {partition}");
    }
    if !wanted.filter.is_empty() {
        command += &format!(" --where '{}'", wanted.filter.replace('\'', "'\\''"));
    }
    if wanted.with_aborted {
        command += " --isolation uncommitted";
    }
    command += &match wanted.from {
        From::Newest => format!(" --last {}", wanted.limit()),
        From::Oldest => " --from beginning --exit-at-end".to_owned(),
        From::Now => String::new(),
    };
    command
}

fn list(progress: &Progress, columns: &[String], address: &PageAddress) -> Markup {
    let selected = address.get("record");
    let all = progress.found.len();
    let shown = if address.get("rows") == Some("all") {
        all
    } else {
        MAX_ROWS
    };
    html! {
        @if progress.found.is_empty() {
            p.more.q { @if progress.is_done { "No records." } @else { "No records yet." } }
        } @else { div.scroll { table.rec {
            thead { tr {
                th { "Time" } th.n { "Partition" } th.n { "Offset" } th { "Key" }
                @for column in columns { th { (column) } }
                th { "Value" }
            } }
            tbody { @for row in progress.found.iter().take(shown) {
                @let place = format!("{}-{}", row.partition, row.offset);
                tr.open[selected == Some(&place)].aborted[row.is_aborted] title=[row.is_aborted.then_some("Its transaction was aborted")] {
                    td.m { (time(row.time)) }
                    td.n { (row.partition) }
                    td.n.m { a href=(address.with("record", Some(&place))) { (grouped(row.offset.get())) } }
                    td.m { (row.key) }
                    @for value in &row.columns { td { (value) } }
                    td.m.v { @match &row.value { Some(value) => (value), None => span.q { "tombstone" } } }
                }
            } }
        } }
            @if all > shown { p.more { a href=(address.with("rows", Some("all"))) { "Show all " (all) } } }
        }
    }
}
