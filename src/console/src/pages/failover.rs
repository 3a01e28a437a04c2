//! The failover page. It shows one row per partition, with its leader and a line for each acknowledged write.
//!
//! The writes come from a *probe*, a test producer that the user starts on this page. A *fault* is a node that was killed,
//! was paused or went down while the probe was writing. The probe reports times in microseconds.

mod actions;
mod timeline;

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Html, html};
use quorate_config::ConsoleMode;
use quorate_metadata::{BrokerChange, EventKind, MetadataImage, Registration};
use quorate_quorum::MissingNodes;
use quorate_types::words::{counted, sentence, with_commas};
use quorate_types::{NodeId, PartitionId, Timestamp, TopicName, TopicPartition};
use quorate_workload::{Fault, ProbeReport, ProbedFault};

use super::parts::start_button;
use crate::address::PageUrl;
use crate::console::Console;
use crate::failover::{FailoverReport, ProcessState};
use crate::format::{time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, heading, state, truncated};

pub(crate) use actions::act;

/// The default topic for the test writes.
const DEFAULT_TOPIC: &str = "failover-test";
/// The maximum number of partitions shown, which equals the number that the test writes to.
const MAX_ROWS: u32 = 12;
/// The maximum number of nodes shown.
const MAX_COLUMNS: usize = 9;
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// A leader election that a fault caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaderChange {
    to: NodeId,
    at: Timestamp,
}

/// The data that the page displays.
struct View<'a> {
    console: &'a Console,
    image: &'a MetadataImage,
    report: &'a FailoverReport,
    /// The fault that the diagram shows, or `None` for the live view of the last ten seconds.
    fault: Option<&'a ProbedFault>,
    topic: String,
    nodes: Vec<NodeId>,
    partitions: Vec<(TopicPartition, &'a Registration)>,
    leader_changes: BTreeMap<PartitionId, LeaderChange>,
    /// The nodes whose absence prevents all writes, if any.
    missing: Option<MissingNodes>,
}

/// Formats a duration in microseconds as whole milliseconds.
fn ms(micros: u64) -> String {
    format!("{} ms", with_commas((micros + 500) / 1_000))
}

/// Formats a list of partitions, such as `partition 1` or `partitions 1 and 4`.
fn partitions(numbers: &[PartitionId]) -> String {
    let names: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => {
            format!("partitions {} and {last}", rest.join(", "))
        }
        _ => format!("partition {}", names.concat()),
    }
}

fn fault_in_words(fault: &ProbedFault) -> String {
    let verb = match fault.fault {
        Fault::Killed => "was killed",
        Fault::Paused => "was paused",
        Fault::Down => "went down",
    };
    format!("Node {} {verb}", fault.node)
}

/// The label of the button that brings a node back after a fault.
fn remedy(fault: Fault) -> &'static str {
    match fault {
        Fault::Paused => "Resume",
        Fault::Killed | Fault::Down => "Start",
    }
}

/// The longest time after a fault for which any partition acknowledged no write, in microseconds.
fn longest_gap(fault: &ProbedFault) -> u64 {
    fault.gaps.iter().copied().max().unwrap_or_default()
}

/// Returns the partitions whose leadership left a node because of a fault, with their new leaders.
fn leader_changes(
    image: &MetadataImage,
    partitions: &[(TopicPartition, &Registration)],
    fault: &ProbedFault,
) -> BTreeMap<PartitionId, LeaderChange> {
    // Elections up to 100 ms before the recorded time of the fault are included.
    let since = i64::try_from(fault.at / 1_000).unwrap_or(i64::MAX) - 100;
    let changes = partitions.iter().filter_map(|(id, _)| {
        let history = image.partition_history(id);
        history.into_iter().find_map(|event| match event.kind {
            EventKind::LeaderElected(leader, ..)
                if event.time.millis() >= since
                    && event.broker_change == Some(BrokerChange::Left(fault.node)) =>
            {
                Some((
                    id.partition,
                    LeaderChange {
                        to: leader,
                        at: event.time,
                    },
                ))
            }
            _ => None,
        })
    });
    changes.collect()
}

/// Returns the nodes whose absence prevents all writes. `quorate dev` knows this immediately, whereas the metadata
/// quorum takes a few seconds to notice.
fn missing_nodes(console: &Console, report: &FailoverReport) -> Option<MissingNodes> {
    let processes = &report.processes;
    if processes.is_empty() {
        return console.insight().missing_nodes();
    }

    let voters = console.insight().quorum().voters;
    let controllers = voters.iter().map(|voter| voter.id.node);
    let is_stopped = |node: &NodeId| processes.get(node) != Some(&ProcessState::Running);
    let stopped_nodes = controllers.filter(is_stopped).collect();
    let is_paused = |node: &NodeId| processes.get(node) == Some(&ProcessState::Paused);
    let is_any_paused = voters.iter().any(|voter| is_paused(&voter.id.node));

    let missing = MissingNodes::new(stopped_nodes, voters.len(), processes.len());
    missing.map(|nodes| nodes.with_may_be_frozen(is_any_paused))
}

pub(crate) async fn page(console: &Console, url: &PageUrl) -> Page {
    let image = console.caller().metadata();
    let report = console.failover().report(console.insight()).await;
    let writes = report.writes.as_ref();

    let name = writes.map_or(DEFAULT_TOPIC, |probe| probe.topic.as_str());
    let name = TopicName::new(name).ok();
    let topic = name.as_ref().and_then(|name| image.topic_by_name(name));
    let rows = topic.into_iter().flat_map(|topic| {
        let numbers = (0..topic.partitions.min(MAX_ROWS)).map(PartitionId::new);
        numbers.filter_map(|number| {
            let id = TopicPartition::new(topic.id, number);
            Some((id, &**image.partition(&id)?))
        })
    });
    let partitions: Vec<_> = rows.collect();

    let wants_live = url.get("view") == Some("live");
    let last_fault = writes.and_then(|probe| probe.faults.last());
    let fault = if wants_live { None } else { last_fault };

    let view = View {
        console,
        image: &image,
        report: &report,
        fault,
        topic: name.as_ref().map(ToString::to_string).unwrap_or_default(),
        nodes: image.brokers().keys().copied().take(MAX_COLUMNS).collect(),
        leader_changes: fault
            .map(|fault| leader_changes(&image, &partitions, fault))
            .unwrap_or_default(),
        partitions,
        missing: missing_nodes(console, &report),
    };

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &view.head()))
        (regions.add("show", "panel", &view.diagram(url, last_fault.is_some())))
        div.three {
            (regions.add("steps", "panel", &view.steps()))
            (regions.add("noticed", "panel", &view.client_impact()))
        }
    };
    let page = Page::new("Failover", Tab::Failover, regions, body);
    Page {
        refresh_interval: REFRESH_INTERVAL,
        ..page
    }
}

impl View<'_> {
    fn may_act(&self) -> bool {
        self.console.config().mode == ConsoleMode::On
    }

    fn head(&self) -> Html {
        let writes = self.report.writes.as_ref();
        let last_fault = writes.and_then(|probe| probe.faults.last());
        let loss_summary = |writes: &ProbeReport| match writes.lost {
            0 => format!(
                "All {} acknowledged records are intact.",
                with_commas(writes.checked)
            ),
            lost => format!(
                "{} lost.",
                counted(lost, "acknowledged record was", "acknowledged records were")
            ),
        };

        if let Some(missing) = &self.missing {
            let subtitle = "Partitions whose leader is up can still be read. Writes resume automatically once \
                 enough nodes are up.";
            let actions =
                html! { (start_button(self.console, self.report, missing)) (self.writing()) };
            let title = html! { span role="status" { (missing.headline()) } };
            return heading(&title, &html! { (subtitle) }, Some(&actions));
        }

        let (title, subtitle) = match (writes, last_fault) {
            (None, _) => (
                "Watch a failover".to_owned(),
                "Start writing, then stop a node to see which nodes take over and how long writes pause.".to_owned(),
            ),
            (Some(probe), None) if probe.has_ended => {
                ("Writing has stopped".to_owned(), loss_summary(probe))
            }
            (Some(_), None) => (
                format!("Writing to {}", self.topic),
                if self.console.failover().controls_nodes() {
                    "Now kill a node with the buttons below.".to_owned()
                } else {
                    "Now stop a node, for example with `docker-compose kill quorate-2`.".to_owned()
                },
            ),
            (Some(probe), Some(fault)) if !fault.is_over => {
                let subtitle = if probe.has_ended {
                    "Writing was stopped before all partitions had recovered."
                } else {
                    "Waiting for all partitions to accept writes again."
                };
                (fault_in_words(fault), subtitle.to_owned())
            }
            (Some(probe), Some(fault)) => {
                let pause = ms(longest_gap(fault));
                (format!("{}, and writes resumed after {pause}", fault_in_words(fault)), loss_summary(probe))
            }
        };

        heading(
            &html! { span role="status" { (title) } },
            &with_code(&subtitle),
            Some(&self.writing()),
        )
    }

    /// Renders the buttons that start and stop the test writes.
    fn writing(&self) -> Html {
        let is_dev = self.console.failover().controls_nodes();
        html! {
            @match &self.report.writes {
                Some(writes) if !writes.has_ended => {
                    span.q { "Writing to " b { (truncated(&writes.topic)) } ", 125 records per second per partition" }
                    @if self.may_act() {
                        form method="post" action="/failover/stop-writing" { button { "Stop writing" } }
                    }
                }
                _ if self.may_act() => {
                    form.row method="post" action="/failover/write" {
                        @if is_dev { input type="hidden" name="topic" value=(DEFAULT_TOPIC); }
                        @else {
                            label { "Topic " input name="topic" value=(self.topic) required; }
                        }
                        button.go { "Start writing" }
                    }
                }
                _ => span.q { "This console is read-only." },
            }
        }
    }

    /// Renders a node's state, with the buttons that apply to it.
    fn node(&self, node: NodeId) -> Html {
        let process = self.report.processes.get(&node).copied();
        let is_up = self.console.insight().is_up(self.image, node);
        let (severity, word) = match (process, is_up) {
            (Some(ProcessState::Down), _) => (Severity::Bad, "down"),
            (Some(ProcessState::Paused), _) => (Severity::Bad, "paused"),
            (_, true) => (Severity::Good, "up"),
            (Some(ProcessState::Running), false) => (Severity::Warning, "starting"),
            (None, false) => (Severity::Bad, "down"),
        };

        let actions: &[(&str, &str)] = match process {
            _ if !self.may_act() => &[],
            Some(ProcessState::Running) => &[("kill", "Kill"), ("pause", "Pause")],
            Some(ProcessState::Paused) => &[("kill", "Kill"), ("resume", "Resume")],
            Some(ProcessState::Down) => &[("start", "Start")],
            None => &[],
        };

        html! {
            th.node {
                b { "Node " (node) }
                (state(severity, word))
                @for (action, name) in actions {
                    form method="post" action={ "/failover/" (action) } {
                        input type="hidden" name="node" value=(node);
                        button aria-label={ (name) " node " (node) } { (name) }
                    }
                }
            }
        }
    }

    /// Lists the steps of the failover that followed the fault.
    fn steps(&self) -> Html {
        let Some(fault) = self.fault else {
            return html! {
                header { h2 { "What happens" } }
                ol.steps {
                    li { span.m { "1" } span { "The node fails. Writes to the partitions that it leads are delayed." } }
                    li { span.m { "2" } span { "The controller detects the failure and elects new leaders from \
                         the replicas that have every acknowledged record." } }
                    li { span.m { "3" } span { "Clients find the new leaders and continue. No record is lost or written twice." } }
                }
            };
        };

        let node = fault.node;
        let moved_partitions: Vec<PartitionId> = self.leader_changes.keys().copied().collect();
        let all_partitions = self.partitions.iter().map(|(id, _)| id.partition);
        let other_partitions: Vec<PartitionId> = all_partitions
            .filter(|number| !moved_partitions.contains(number))
            .collect();
        let gap = |numbers: &[PartitionId]| {
            let gaps = numbers
                .iter()
                .filter_map(|number| fault.gaps.get(number.get() as usize));
            gaps.copied().max().unwrap_or_default()
        };

        let after = |time: Timestamp| {
            let micros = u64::try_from(time.millis()).unwrap_or_default() * 1_000;
            micros.saturating_sub(fault.at)
        };
        let history = self.image.broker_history(node);
        let first_event = |predicate: fn(&EventKind) -> bool| {
            let mut events = history.iter();
            events.find(|event| {
                predicate(&event.kind) && event.time.millis() >= (fault.at / 1_000) as i64
            })
        };
        let fence_event = first_event(|kind| matches!(kind, EventKind::BrokerFenced));
        let unfence_event = first_event(|kind| matches!(kind, EventKind::BrokerUnfenced));

        let process = self.report.processes.get(&node);
        let is_running = process.is_none_or(|state| *state == ProcessState::Running)
            && self.console.insight().is_up(self.image, node);
        let leadership = match &moved_partitions[..] {
            [] => String::new(),
            numbers => format!(" It led {}.", partitions(numbers)),
        };

        html! {
            header { h2 { "What happened" } (time(Timestamp::from_millis((fault.at / 1_000) as i64))) }
            ol.steps {
                li { span.m { "0 ms" } span { (fault_in_words(fault)) "." (leadership) } }
                @if let Some(event) = fence_event {
                    li { span.m { "+" (ms(after(event.time))) } span {
                        "The controller fences the node, which excludes it from leadership. " (sentence(&event.cause))
                    } }
                }
                @if fault.is_over && !other_partitions.is_empty() {
                    li { span.m { "+" (ms(gap(&other_partitions))) } span {
                        "Writes to " (partitions(&other_partitions)) " resume. They were waiting for the replica on node " (node) "."
                    } }
                }
                @if fault.is_over && !moved_partitions.is_empty() {
                    li { span.m { "+" (ms(gap(&moved_partitions))) } span {
                        "Writes to " (partitions(&moved_partitions)) " resume on the new leaders."
                    } }
                }
                @match unfence_event {
                    Some(event) => li { span.m { "+" (ms(after(event.time))) } span { "Node " (node) " is back." } },
                    // The node was resumed before the controller noticed the fault.
                    None if is_running => li { span.m {} span { "Node " (node) " is back." } },
                    None => li.q { span.m { "next" } span {
                        (remedy(fault.fault)) " node " (node) ". It catches up and leads its partitions again."
                    } },
                }
            }
        }
    }

    /// Summarizes the impact on clients, and lists earlier faults.
    fn client_impact(&self) -> Html {
        let writes = self.report.writes.as_ref();
        let faults = writes.map(|probe| &probe.faults[..]).unwrap_or_default();
        let figure = |value: String, text: &str| html! { div { b { (value) } span.q { (text) } } };
        let count = |read_field: fn(&ProbeReport) -> u64| {
            writes.map_or_else(|| "–".to_owned(), |probe| with_commas(read_field(probe)))
        };
        let pause = faults
            .last()
            .map_or_else(|| "–".to_owned(), |fault| ms(longest_gap(fault)));

        let new_leaders = |fault: &ProbedFault| {
            // Elections after the same node's next fault belong to that fault.
            let next_fault = faults
                .iter()
                .find(|other| other.at > fault.at && other.node == fault.node);
            let is_before_next_fault = |change: &&LeaderChange| {
                next_fault.is_none_or(|next| change.at.millis() < (next.at / 1_000) as i64)
            };
            let changes = leader_changes(self.image, &self.partitions, fault);
            changes.values().filter(is_before_next_fault).count()
        };

        html! {
            header { h2 { "Impact on clients" } }
            div.sum {
                (figure(pause, "longest pause in writes"))
                (figure(count(|writes| writes.lost), "records lost"))
                (figure(count(|writes| writes.duplicates), "duplicates"))
            }
            @if let Some(error) = writes.and_then(|probe| probe.error.as_ref()) { p.more.bad { (with_code(error)) } }
            @if !faults.is_empty() { table {
                thead { tr { th { "Time" } th { "Event" } th.n { "New leaders" } th.n { "Pause" } } }
                tbody { @for fault in faults.iter().rev().take(8) { tr {
                    td { (time(Timestamp::from_millis((fault.at / 1_000) as i64))) }
                    td { (fault_in_words(fault)) }
                    td.n { (new_leaders(fault)) }
                    td.n { @if fault.is_over { (ms(longest_gap(fault))) } @else { "…" } }
                } } }
            } }
        }
    }
}
