//! One topic: who leads its partitions, who is in sync, who reads it, and its settings.

use std::sync::Arc;
use std::time::Duration;

use maud::{Markup, html};
use quorate_auth::Operation;
use quorate_broker::LogDescription;
use quorate_config::{TopicSettings, TopicValue};
use quorate_gateway::TopicKey;
use quorate_insight::{Explanation, Insight};
use quorate_metadata::{ClusterEvent, MetadataImage, Registration, Topic};
use quorate_types::words::{counted, duration, grouped, sentence};
use quorate_types::{NodeId, Offset, PartitionId, TopicPartition};

use super::Missing;
use super::readers::{self, Reader, readers};
use super::topic_frame::{TopicTab, frame};
use crate::address::{PageAddress, segment};
use crate::console::Console;
use crate::format::{error_sentence, size, time, with_code};
use crate::layout::{Page, Regions, Tab, replica_legend, replica_on};

/// Partitions that are shown one by one (console U4).
const MAX_ROWS: usize = 100;
/// In larger clusters, each partition has a list of its replicas.
const MAX_COLUMNS: usize = 9;
/// Events of a partition that are shown.
const MAX_EVENTS: usize = 12;
/// Time between two looks.
const PACE: Duration = Duration::from_secs(3);
/// Groups that are shown.
const MAX_GROUPS: usize = 50;

/// Settings that are shown even if nobody has set them.
const USUAL: [&str; 4] = [
    "retention.ms",
    "min.insync.replicas",
    "cleanup.policy",
    "durability",
];

/// Kafka writes this number, or a negative one, for "no limit".
pub(super) const NO_LIMIT: u64 = i64::MAX as u64;

/// The value of a setting with its unit.
pub(super) fn setting_value(kind: &TopicValue, value: &str) -> String {
    let is_time = matches!(kind, TopicValue::Millis(_) | TopicValue::MaxMillis);
    let is_size = matches!(kind, TopicValue::Bytes(_) | TopicValue::MaxBytes);
    match value.parse::<i64>().map(u64::try_from) {
        Ok(Err(_) | Ok(NO_LIMIT)) if is_time || is_size => "no limit".to_owned(),
        Ok(Ok(millis)) if is_time && millis < 1_000 => format!("{millis} ms"),
        Ok(Ok(millis)) if is_time => duration(Duration::from_millis(millis)),
        Ok(Ok(bytes)) if is_size => size(bytes),
        _ => value.to_owned(),
    }
}

/// A partition with its log, if its leader has described it.
struct PartitionRow {
    number: PartitionId,
    registration: Arc<Registration>,
    log: Option<LogDescription>,
}

/// A topic as it is shown.
struct TopicView<'a> {
    image: &'a MetadataImage,
    topic: &'a Topic,
    address: &'a PageAddress,
    nodes: Vec<NodeId>,
    /// Nodes that are down, although the metadata has them as active.
    down: Vec<NodeId>,
    rows: Vec<PartitionRow>,
    readers: Vec<Reader>,
    /// The partition that is shown in full.
    open: Option<PartitionId>,
    /// The time between the last record of its previous leader and the first one of the present leader.
    pause: Option<Duration>,
}

/// How far the records on both sides of the last change of leader are apart. By default their times are those at which
/// producers made them, so this tells whether records are missing, and not how long acknowledgements took.
async fn pause(console: &Console, topic: &Topic, row: &PartitionRow) -> Option<Duration> {
    let log = row.log?;
    let last = Offset::new(log.epoch_start.get().checked_sub(1)?);
    if last < log.log_start {
        return None;
    }
    let (topics, logs) = (console.caller().topics(), console.caller().logs());
    let partition = topics.known_partition(topic.clone(), row.number).ok()?;
    let before = logs.batch_at(&partition, last).await?;
    let after = logs.batch_at(&partition, log.epoch_start).await?;
    // Compaction may have removed what was there.
    if (before.end_offset(), after.base_offset()) != (log.epoch_start, log.epoch_start) {
        return None;
    }
    let (last, first) = (before.header().newest(), after.header().base_timestamp);
    let millis = first.millis().saturating_sub(last.millis());
    Some(Duration::from_millis(u64::try_from(millis).ok()?))
}

pub(crate) async fn page(
    console: &Console,
    name: &str,
    address: &PageAddress,
) -> Result<Page, Missing> {
    let caller = console.caller();
    let found = caller.topics().known(TopicKey::Name(name));
    let topic = found.map_err(|error| Missing(error_sentence(error.code, &error.message)))?;
    let image = caller.metadata();
    let numbers = choose(&image, &topic);
    let logs = caller.logs().describe_logs(&topic, &numbers).await;
    let each = numbers.iter().zip(logs).filter_map(|(number, log)| {
        let registration = image.partition(&TopicPartition::new(topic.id, *number))?;
        Some(PartitionRow {
            number: *number,
            registration: Arc::clone(registration),
            log,
        })
    });
    let rows: Vec<_> = each.collect();
    let logs = rows.iter().filter_map(|row| Some((row.number, row.log?)));
    let readers = readers(console, &topic, &logs.collect()).await;
    let named = address.get("open").and_then(|open| open.parse().ok());
    let open = named.map(PartitionId::new);
    let pause = match rows.iter().find(|row| Some(row.number) == open) {
        Some(row) => pause(console, &topic, row).await,
        None => None,
    };
    let view = TopicView {
        image: &image,
        topic: &topic,
        address,
        nodes: image.brokers().keys().copied().collect(),
        down: console.insight().silent_nodes(),
        rows,
        readers,
        open,
        pause,
    };
    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "headed", &frame(console, &topic, TopicTab::Overview)))
        (regions.add("partitions", "panel", &view.partitions(console)))
        div.half {
            (regions.add("groups", "panel", &view.groups()))
            @if console.caller().topics().to(Operation::DescribeConfigs).shows(&topic) {
                (regions.add("settings", "panel", &view.settings()))
            }
        }
    };
    let page = Page::new(topic.name.to_string(), Tab::Topics, regions, body);
    // Each look asks the leaders of all shown partitions.
    Ok(Page { pace: PACE, ..page })
}

/// The partitions to show one by one: all of them, or only those with a problem.
fn choose(image: &MetadataImage, topic: &Topic) -> Vec<PartitionId> {
    let numbers = (0..topic.partitions).map(PartitionId::new);
    if topic.partitions as usize <= MAX_ROWS {
        return numbers.collect();
    }
    let has_problem = |number: &PartitionId| {
        let registration = image.partition(&TopicPartition::new(topic.id, *number));
        registration
            .is_some_and(|known| known.leader.is_none() || known.out_of_sync().next().is_some())
    };
    numbers.filter(has_problem).take(MAX_ROWS).collect()
}

impl TopicView<'_> {
    fn partitions(&self, console: &Console) -> Markup {
        let has_columns = self.nodes.len() <= MAX_COLUMNS;
        let has_readers = readers::are_drawn(&self.readers);
        let width = if has_columns { self.nodes.len() } else { 1 } + 5 + usize::from(has_readers);
        let counts = console.insight().counts(self.image).topic(self.topic.id);
        let hidden = self.topic.partitions as usize - self.rows.len();
        let all_in_sync = counts
            .partitions
            .saturating_sub(counts.under_replicated)
            .max(counts.offline);
        let in_sync = hidden.min(all_in_sync as usize);
        html! {
            header { h2 { "Partitions" } (replica_legend()) (readers::legend(&self.readers)) }
            div.scroll { table.parts {
                thead { tr {
                    th { "Partition" }
                    @if has_columns { @for node in &self.nodes { th.rep { "Node " (node) } } }
                    @else { th { "Replicas" } }
                    th.n { "Start offset" } th.n { "End offset" } th.n { "Size" } th.n { "Oldest record" }
                    @if has_readers { (readers::scale()) }
                } }
                tbody {
                    @for row in &self.rows {
                        @let is_open = self.open == Some(row.number);
                        (self.row(row, is_open, has_columns))
                        @if is_open { tr.why { td colspan=(width) { (self.explain(console.insight(), row)) } } }
                    }
                    @if hidden > 0 {
                        tr { td.q colspan=(width) {
                            (counted(in_sync as u64, "partition", "partitions")) " in sync"
                            @if hidden > in_sync { ", and " (hidden - in_sync) " more with a problem" }
                        } }
                    }
                }
            } }
            @if console.insight().controller().is_none() {
                p.more.q { "The metadata quorum has no leader, so this is the last state known to this node." }
            }
        }
    }

    fn row(&self, row: &PartitionRow, is_open: bool, has_columns: bool) -> Markup {
        let registration = &row.registration;
        let number = row.number.to_string();
        let link = self
            .address
            .with("open", (!is_open).then_some(number.as_str()));
        html! {
            tr.open[is_open] {
                td { a.fold href=(link) aria-expanded=(is_open) { (number) } }
                @if has_columns {
                    @for node in &self.nodes { td.rep {
                        @if registration.has_replica(*node) {
                            (replica_on(registration, *node, &self.down))
                        }
                    } }
                } @else {
                    td { @for of_node in &registration.replicas {
                        @let node = of_node.node;
                        span.st { (replica_on(registration, node, &self.down)) (node) } " "
                    } }
                }
                @match &row.log {
                    Some(log) => {
                        td.n.m.q { (grouped(log.log_start.get())) }
                        td.n.m { (grouped(log.high_watermark.get())) }
                        td.n { (size(log.size)) }
                        td.n { @if let Some(oldest) = log.oldest { (time(oldest)) } }
                    }
                    None => { td.n.q { "–" } td.n.q { "–" } td.n.q { "–" } td.n {} }
                }
                @if readers::are_drawn(&self.readers) { (readers::axis(&self.readers, row.number)) }
            }
        }
    }

    /// How the partition came to be as it is.
    fn explain(&self, insight: &Insight, row: &PartitionRow) -> Markup {
        let explanation = Explanation::of(insight, self.image, self.topic, row.number);
        let history = self
            .image
            .partition_history(&TopicPartition::new(self.topic.id, row.number));
        let from = history.len().saturating_sub(MAX_EVENTS);
        let place = format!("{}-{}: ", self.topic.name, row.number);
        let text = |event: &ClusterEvent| {
            let text = event.to_string();
            sentence(text.strip_prefix(&place).unwrap_or(&text))
        };
        let last = history.len().saturating_sub(1);
        html! {
            @if let Some(known) = &explanation { b { "Partition " (row.number) " " (known.summary) "." } }
            @if let Some(pause) = self.pause {
                @let length = match pause.as_secs() {
                    0..10 => format!("{} ms", grouped(pause.as_millis() as u64)),
                    _ => duration(pause),
                };
                p.q { "The timestamps of the records just before and after the last leader change are " (length) " apart." }
            }
            ol {
                @for (at, event) in history.iter().enumerate().skip(from) {
                    li.now[at == last] {
                        (time(event.time))
                        span { (text(event)) }
                        span.q { (event.cause) }
                    }
                }
                @for advice in explanation.iter().flat_map(|known| &known.advice) {
                    li.next { span.m { "next" } span { (with_code(&sentence(advice))) } }
                }
            }
        }
    }

    /// The groups with offsets in the topic, and how many records they have not read.
    fn groups(&self) -> Markup {
        // With hidden partitions, or without the answer of a leader, the sum would be too low.
        let known = self.rows.iter().filter(|row| row.log.is_some());
        let is_whole = known.count() == self.topic.partitions as usize;
        let lag = |reader: &Reader| {
            if is_whole {
                grouped(reader.lag)
            } else {
                "–".to_owned()
            }
        };
        html! {
            header { h2 { "Groups" } }
            @if self.readers.is_empty() { p.more.q { "No group has committed offsets for this topic." } }
            @else { div.scroll { table {
                thead { tr { th { "Group" } th.n { "Members" } th.n { "Lag" } } }
                tbody { @for reader in self.readers.iter().take(MAX_GROUPS) { tr {
                    td { a href={ "/groups/" (segment(reader.group.as_str())) } { (reader.group) } }
                    td.n { (reader.members) }
                    td.n { (lag(reader)) }
                } } }
            } } }
        }
    }

    /// The settings in force: those that somebody has set, and the usual ones.
    fn settings(&self) -> Markup {
        let mut settings: Vec<_> = TopicSettings::effective(&self.topic.config).collect();
        let all = settings.len();
        settings.retain(|(setting, _, is_set)| *is_set || USUAL.contains(&setting.name));
        settings.sort_by_key(|(_, _, is_set)| !is_set);
        let set = settings.iter().filter(|(_, _, is_set)| *is_set).count();
        html! {
            header {
                h2 { "Settings" }
                span.q { @if set == 0 { "all at their defaults" } @else { (set) " set" } }
                a.r href={ "/topics/" (segment(self.topic.name.as_str())) "/settings" } { "All " (all) " settings" }
            }
            div.scroll { table.set { tbody { @for (setting, value, is_set) in settings { tr {
                td { span.m { (setting.name) } }
                td.nb title=(value) {
                    @let shown = setting_value(&setting.kind, value);
                    @if is_set { b { (shown) } } @else { (shown) }
                }
                td.d { (with_code(&sentence(setting.help))) @if is_set { " Default: " (setting_value(&setting.kind, setting.default)) "." } }
            } } } } }
        }
    }
}
