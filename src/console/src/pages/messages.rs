//! The records page of a topic, which searches or follows its records and shows a selected one in full (console M2).

mod download;
mod histogram;
mod query;
pub(crate) mod record;

use std::time::Duration;

use futures::future::join;
use maud::{Html, html};
use quorate_auth::Operation;
use quorate_gateway::TopicKey;
use quorate_metadata::Topic;
use quorate_record::Filter;
use quorate_types::words::{counted, sentence, with_commas};
use quorate_types::{PartitionId, Timestamp};
use tokio::time::{Instant, sleep};

use super::topic_frame::{TopicTab, frame};
use super::{NotFound, Visit};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::format::{error_sentence, time, with_code};
use crate::layout::{Page, Regions, Tab};
use crate::search::{Progress, SearchQuery, SearchStart};

use self::query::{STARTS, parse_query};

pub(crate) use self::download::download;

/// How long the initial page load waits for search results.
const FIRST_RESULTS_WAIT: Duration = Duration::from_millis(250);
/// The number of rows shown until the user asks for all of them.
const MAX_ROWS: usize = 100;
/// The refresh interval while a search is running.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// Stops the search of a page, and keeps its results.
pub(crate) fn stop_search(console: &Console, url: &PageUrl) {
    let segments = url.segments();
    let name = segments.get(1).map(String::as_str).unwrap_or_default();
    if let Ok(topic) = console
        .caller()
        .topics()
        .for_operation(Operation::Read)
        .find_cached(TopicKey::Name(name))
    {
        let query = parse_query(&topic, url);
        console.searches().stop(console.caller(), &query);
    }
}

/// Polls the search of a page. Starts the search if the page is being loaded or the search has expired.
async fn poll_search(
    console: &Console,
    topic: &Topic,
    filter: Filter,
    query: &SearchQuery,
    visit: Visit,
) -> Progress {
    let searches = console.searches();
    let caller = console.caller();
    if let Some(progress) = searches.poll(caller, query)
        && visit == Visit::Live
    {
        return progress;
    }

    searches.start(caller, topic, filter, query);
    let started_at = Instant::now();
    loop {
        let progress = searches.poll(caller, query).unwrap_or_default();
        if progress.is_done || started_at.elapsed() > FIRST_RESULTS_WAIT {
            return progress;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) async fn page(
    console: &Console,
    name: &str,
    url: &PageUrl,
    visit: Visit,
) -> Result<Page, NotFound> {
    let topics = console.caller().topics().for_operation(Operation::Read);
    let topic = topics.find_cached(TopicKey::Name(name));
    let topic = topic.map_err(|error| NotFound(error_sentence(error.code, &error.message)))?;
    let query = parse_query(&topic, url);
    let filter = Filter::parse(&query.filter, Timestamp::now());
    let columns = filter
        .as_ref()
        .map(|filter| query.columns_with(filter))
        .unwrap_or_default();

    let mut histogram = None;
    let (progress, error) = match filter {
        Ok(filter) => {
            let search = poll_search(console, &topic, filter, &query, visit);
            // The histogram is not updated while the page is open.
            let progress = if visit == Visit::Load {
                let (progress, markup) =
                    join(search, histogram::render(console, &query, url)).await;
                histogram = markup;
                progress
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

    // The selected record does not change while the page is open.
    let selected_record = match visit {
        Visit::Load => record::selected(console, &topic, url).await,
        Visit::Live => None,
    };

    let mut regions = Regions::default();
    let body = html! {
        (frame(console, &topic, TopicTab::Messages))
        section.panel {
            (search_form(&topic, &query, console.caller().metadata().transactions().were_ever_used()))
            @if let Some(error) = &error { p.more.bad role="alert" { (with_code(&sentence(error))) } }
            @if let Some(histogram) = &histogram { (histogram) }
            (regions.add("found", "", &search_status(&query, &progress, visit, url)))
            div.split.one-record[selected_record.is_some()] {
                (regions.add("records", "", &result_table(&progress, &columns, url)))
                @if let Some(record) = &selected_record { (record) }
            }
        }
    };

    let page = Page::new(
        format!("{}: records", topic.name),
        Tab::Topics,
        regions,
        body,
    );
    let refresh_interval = if progress.is_done {
        Duration::from_secs(1)
    } else {
        REFRESH_INTERVAL
    };
    Ok(Page {
        refresh_interval,
        ..page
    })
}

/// Renders the search form.
fn search_form(topic: &Topic, query: &SearchQuery, has_transactions: bool) -> Html {
    html! {
        form.ask {
            label { "Where " input name="where" value=(query.filter) placeholder="status = paid and total > 400, or any text" spellcheck="false" autocomplete="off"; }
            label { "From " select name="from" {
                @for (from, name, text) in STARTS { option value=(name) selected[query.from == from] { (text) } }
            } }
            label { "Partition " select name="partition" {
                option value="" { "all" }
                @for number in (0..topic.partitions.min(1_000)).map(PartitionId::new) {
                    option value=(number) selected[query.partition == Some(number)] { (number) }
                }
            } }
            label { "Columns " input name="columns" value=(query.columns.join(", ")) placeholder="status, total" spellcheck="false" autocomplete="off"; }
            @if has_transactions { label { "Aborted " select name="aborted" {
                option value="" { "hide" } option value="show" selected[query.with_aborted] { "show" }
            } } }
            @if let Some(before) = query.before { input type="hidden" name="before" value=(before.millis()); }
            button.go { "Search" }
        }
    }
}

/// Renders the progress of the search.
fn search_status(query: &SearchQuery, progress: &Progress, visit: Visit, url: &PageUrl) -> Html {
    let is_following = query.from == SearchStart::Now;
    let hit_count = progress.hits.len();
    let records = counted(hit_count as u64, "record", "records");

    // A search ends at its limit although more records may match. The text then says which records are shown.
    let count = match (hit_count >= query.limit(), query.from) {
        (false, _) => format!("{} found", with_commas(hit_count as u64)),
        (true, SearchStart::Oldest) => format!("The oldest {records}"),
        (true, _) => format!("The newest {records}"),
    };

    let read = counted(progress.read, "record", "records");
    let percent = (progress.read * 100)
        .checked_div(progress.total)
        .unwrap_or(100);
    let speed = progress.read as f64 / progress.elapsed.as_secs_f64().max(0.001);

    html! {
        div.found role="status" {
            @if is_following {
                b { "Following" }
                span.q { (read) " since this page was opened" }
                @if progress.dropped > 0 { span.q { (with_commas(progress.dropped)) " older records are not shown" } }
            } @else {
                b { (count) }
                @if !progress.is_done { progress max="100" value=(percent) aria-label="Searched" {} }
                @if progress.is_waiting { span.q { "waiting for other searches" } }
                span.q {
                    "searched " (read)
                    @if let Some(reached) = progress.reached {
                        @if query.from == SearchStart::Newest { ", back to " } @else { ", up to " }
                        (time(reached))
                    }
                    @if !progress.is_done { "; " (with_commas(speed as u64)) " per second" }
                }
            }
            @if let Some(before) = query.before {
                span { "Before " (time(before)) ". " a href=(url.with("before", None)) { "Show the newest" } }
            }
            @if let Some(error) = &progress.error { span.bad { (with_code(&sentence(error))) } }
            @if let Some(reason) = &progress.undecodable_reason {
                span.warn {
                    (counted(progress.undecodable, "record", "records")) " could not be decoded"
                    @if !query.filter.is_empty() { ", so the filter saw only raw bytes" }
                    ": " (with_code(reason)) "."
                }
            }
            // The Stop button needs the script, so it is added only by live updates.
            @if !progress.is_done && visit == Visit::Live {
                button type="button" data-post={ "/search/stop?page=" (url.encoded()) } { "Stop" }
            }
            @if hit_count > 0 && !is_following { a href=(download_link(query, url)) download { "Download" } }
            @if query.before.is_none() { span.r.q { "Equivalent command: " span.m { (command(query)) } } }
        }
    }
}

/// Returns the URL that downloads the results of the page's search.
fn download_link(query: &SearchQuery, url: &PageUrl) -> String {
    let page = url.with("record", None);
    let parameters = page
        .split_once('?')
        .map_or("", |(_, parameters)| parameters);
    format!("/topics/{}/download?{parameters}", segment(&query.topic))
}

/// Returns the `quorate consume` command that performs the same search.
fn command(query: &SearchQuery) -> String {
    let mut command = format!("quorate consume {}", query.topic);
    if let Some(partition) = query.partition {
        command += &format!(" --partition {partition}");
    }
    if !query.filter.is_empty() {
        command += &format!(" --where '{}'", query.filter.replace('\'', "'\\''"));
    }
    if query.with_aborted {
        command += " --isolation uncommitted";
    }
    command += &match query.from {
        SearchStart::Newest => format!(" --last {}", query.limit()),
        SearchStart::Oldest => " --from beginning --exit-at-end".to_owned(),
        SearchStart::Now => String::new(),
    };
    command
}

fn result_table(progress: &Progress, columns: &[String], url: &PageUrl) -> Html {
    let selected_position = url.get("record");
    let total = progress.hits.len();
    let row_limit = if url.get("rows") == Some("all") {
        total
    } else {
        MAX_ROWS
    };

    html! {
        @if progress.hits.is_empty() {
            p.more.q { @if progress.is_done { "No records." } @else { "No records yet." } }
        } @else { div.scroll { table.rec {
            thead { tr {
                th { "Time" } th.n { "Partition" } th.n { "Offset" } th { "Key" }
                @for column in columns { th { (column) } }
                th { "Value" }
            } }
            tbody { @for row in progress.hits.iter().take(row_limit) {
                @let position = format!("{}-{}", row.partition, row.offset);
                tr.open[selected_position == Some(&position)].aborted[row.is_aborted] title=[row.is_aborted.then_some("Its transaction was aborted")] {
                    td.m { (time(row.time)) }
                    td.n { (row.partition) }
                    td.n.m { a href=(url.with("record", Some(&position))) { (with_commas(row.offset.get())) } }
                    td.m { (row.key) }
                    @for value in &row.columns { td { (value) } }
                    td.m.v { @match &row.value { Some(value) => (value), None => span.q { "tombstone" } } }
                }
            } }
        } }
            @if total > row_limit { p.more { a href=(url.with("rows", Some("all"))) { "Show all " (total) } } }
        }
    }
}
