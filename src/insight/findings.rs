//! Findings: what is wrong with the cluster at present, since when, why, and what to do about it. The console and
//! `quorate cluster status` show the same ones.

mod conflicts;
mod disks;
mod moves;
mod pulses;
mod security;
mod transactions;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::MANY_GROUPS_PERCENT;
use quorate_macros::boxed;
use quorate_metadata::{Broker, BrokerState, ClusterEvent, EventKind, MetadataImage, PROCESS_GONE};
use quorate_quorum::{MissingNodes, QuorumDescription};
use quorate_types::words::{
    counted, duration, grouped, nodes, sentence, topics as topics_in_words,
};
use quorate_types::{GroupId, NodeId, Timestamp, TransactionKey};

use crate::counts::{ClusterCounts, is_up};
use crate::history::{HistorySpan, Quantity, current};
use crate::history_query::HistoryQuery;
use crate::incidents::{IncidentKind, Incidents, Subject};
use crate::insight::Insight;
use crate::reports::NodeReport;

/// Losses and repairs are findings for this long, in milliseconds.
const REMEMBERED_MS: i64 = 24 * 3_600_000;
/// A group is late when it has not read a record for this long.
const LATE_SECONDS: f32 = 60.0;
/// Late groups whose last hour is examined, and those that are reported.
const MAX_EXAMINED: usize = 200;
const MAX_LATE: usize = 10;

pub use self::disks::count_repairs;

/// How bad something is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something does not work, or the next failure will stop it.
    Critical,
    /// Somebody should look at it.
    Warning,
}

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// What it is about.
    pub subject: Subject,
    /// Other nodes that it concerns: they share a disk with the subject.
    pub also: Vec<NodeId>,
    /// The transaction whose abort ends the problem.
    pub transaction: Option<TransactionKey>,
    /// The problem, as a short sentence without a full stop.
    pub what: String,
    /// Since when, if that is known.
    pub since: Option<Timestamp>,
    /// Why, and what follows from it: whole sentences.
    pub why: String,
    /// What to do: whole sentences.
    pub advice: String,
}

/// What the findings are made from.
struct Evidence<'a> {
    insight: &'a Insight,
    image: &'a MetadataImage,
    counts: &'a ClusterCounts,
    quorum: &'a QuorumDescription,
    missing: Option<MissingNodes>,
    reports: &'a BTreeMap<NodeId, NodeReport>,
    now: Timestamp,
    found: Vec<Finding>,
}

impl Evidence<'_> {
    fn add(
        &mut self,
        severity: Severity,
        subject: Subject,
        (what, since): (String, Option<Timestamp>),
        why: String,
        advice: &str,
    ) {
        self.found.push(Finding {
            severity,
            subject,
            also: Vec::new(),
            transaction: None,
            what,
            since,
            why,
            advice: advice.to_owned(),
        });
    }

    /// Too few controllers are up to change anything, so partitions keep the dead nodes. This is the one finding for all
    /// that follows from it.
    fn add_missing_nodes(&mut self, missing: &MissingNodes) {
        let me = self.insight.state.me;
        let counts = self.counts.all;
        let refusing = counts.offline + counts.below_min_isr;
        let headline = if refusing == counts.partitions {
            format!("No writes: {}", missing.describe())
        } else if refusing == 0 {
            missing.describe()
        } else {
            format!(
                "{} of {} cannot accept writes: {}",
                grouped(refusing.into()),
                counted(counts.partitions.into(), "partition", "partitions"),
                missing.describe()
            )
        };
        if !missing.wrong_directory.is_empty() {
            let why = sentence(self.quorum.outage.as_deref().unwrap_or_default());
            let advice =
                "Start a majority of the controllers with their original data directories.";
            return self.add(
                Severity::Critical,
                Subject::Cluster,
                (headline, None),
                why,
                advice,
            );
        }

        let led = counted(self.counts.node(me).leads.into(), "partition", "partitions");
        let down = missing.down.iter().copied();
        let why = format!(
            "{} {} not responding to node {me}. The {led} led by node {me} can still be read, but not by \
             consumer groups. Topics cannot be changed, and partitions cannot fail over.",
            sentence(&nodes(down, "and")).trim_end_matches('.'),
            if missing.down.len() == 1 { "is" } else { "are" },
        );
        let advice = "If they are running, check the network between the nodes.";
        let what = (headline, None);
        self.add(Severity::Critical, Subject::Cluster, what, why, advice);
    }

    fn check_quorum(&mut self) {
        if let Some(missing) = &self.missing {
            // Otherwise the conflict with the other cluster is the finding.
            if missing.foreign.is_empty() {
                self.add_missing_nodes(&missing.clone());
            }
        } else if let Some(reason) = &self.quorum.outage {
            let what = "The metadata quorum has no leader".to_owned();
            let why = format!(
                "{} Partitions keep their current leaders, but metadata cannot be changed and partitions \
                 cannot fail over.",
                sentence(reason)
            );
            let advice = "Start the controllers that are down.";
            self.add(
                Severity::Critical,
                Subject::Cluster,
                (what, None),
                why,
                advice,
            );
        }
        let lists = self.quorum.lists_differ.iter().cloned();
        let addresses = self.image.shared_addresses();
        let shared = addresses.iter().map(ToString::to_string);
        for warning in lists.chain(shared).collect::<Vec<_>>() {
            let what = "The nodes have conflicting settings".to_owned();
            self.add(
                Severity::Warning,
                Subject::Cluster,
                (what, None),
                sentence(&warning),
                "",
            );
        }
    }

    fn check_offline_partitions(&mut self) {
        for (candidates, offline) in &self.counts.offline {
            let example = self.image.topic(offline.example.topic_id);
            let Some(topic) = example.map(|found| found.name.clone()) else {
                continue;
            };
            let what = match offline.count {
                1 => format!("{topic}-{} has no leader", offline.example.partition),
                count => format!(
                    "{} have no leader",
                    counted(count.into(), "partition", "partitions")
                ),
            };
            let each = candidates.iter().copied();
            let gone: Vec<NodeId> = each
                .filter(|node| !is_up(self.image.broker(*node)))
                .collect();
            let (why, advice) = match (&gone[..], &candidates[..]) {
                ([_, ..], _) => {
                    let who = nodes(gone, "or");
                    (
                        format!("Only {who} can lead without losing acknowledged records."),
                        format!("Start {who}."),
                    )
                }
                ([], [_, ..]) => {
                    let who = nodes(candidates.iter().copied(), "and");
                    (
                        format!("The replicas on {who} have failed."),
                        format!("Restart {who} so that log recovery can determine which records are intact."),
                    )
                }
                ([], []) => (
                    "No replica is known to have all acknowledged records.".to_owned(),
                    "Start the last leader with its data directory, or set unclean.leader.election.enable=true \
                     on the topic, which may lose records."
                        .to_owned(),
                ),
            };
            let history = self.image.partition_history(&offline.example);
            let last = history
                .iter()
                .rev()
                .find(|event| matches!(event.kind, EventKind::PartitionOffline(..)));
            let since = last.map(|event| event.time);
            self.found.push(Finding {
                severity: Severity::Critical,
                subject: Subject::Topic(topic),
                also: Vec::new(),
                transaction: None,
                what,
                since,
                why,
                advice,
            });
        }
    }

    fn check_min_isr(&mut self) {
        let refusing = self.counts.all.below_min_isr;
        if refusing == 0 {
            return;
        }
        let partitions = counted(refusing.into(), "partition", "partitions");
        let verb = if refusing == 1 { "rejects" } else { "reject" };
        let what = format!("{partitions} {verb} writes with acks=all");
        let each = self.counts.topics.iter();
        let refusing = each.filter(|(_, counts)| counts.below_min_isr > 0);
        let topics = refusing.filter_map(|(id, _)| self.image.topic(*id));
        let why = format!(
            "The number of in-sync replicas is below min.insync.replicas in {}.",
            topics_in_words(topics.map(|topic| &topic.name))
        );
        let advice = "Start the nodes that are down. Running nodes catch up automatically.";
        self.add(
            Severity::Critical,
            Subject::Cluster,
            (what, None),
            why,
            advice,
        );
    }

    fn check_nodes(&mut self) {
        let voters = self.quorum.voters.iter().map(|voter| voter.id.node);
        let unknown = voters.filter(|node| self.image.broker(*node).is_none());
        for node in unknown.collect::<Vec<_>>() {
            let what = format!("Node {node} has not joined the cluster yet");
            let why = "It is configured as a controller but has never registered.".to_owned();
            let advice = "Start the node. If it is already running, check its log to see what it is waiting for.";
            self.add(
                Severity::Warning,
                Subject::Node(node),
                (what, None),
                why,
                advice,
            );
        }
        for broker in self.image.brokers().values() {
            let missing = self.missing.as_ref();
            if missing.is_some_and(|known| known.down.contains(&broker.node)) {
                continue;
            }
            match broker.state {
                BrokerState::Active => self.check_replicas(broker),
                _ => self.add_missing(broker),
            }
            self.check_repairs(broker.node);
        }
    }

    /// Adds a node that is not active.
    fn add_missing(&mut self, broker: &Broker) {
        let node = broker.node;
        let event = last_change(self.image.broker_history(node));
        let since = event.as_ref().map(|last| last.time);
        let (severity, state, advice) = absence(broker.state, broker.starting, event.as_ref());
        let own_words = self.insight.known_reason(node).filter(|_| broker.starting);
        let reason = own_words.or_else(|| event.map(|last| last.cause));
        let cause = reason.map(|text| sentence(&text)).unwrap_or_default();
        let replicas = self.counts.node(node).replicas;
        let missing = match replicas {
            0 => String::new(),
            _ => format!(
                " {} missing a replica as a result.",
                match replicas {
                    1 => "1 partition is".to_owned(),
                    _ => format!(
                        "{} are",
                        counted(replicas.into(), "partition", "partitions")
                    ),
                }
            ),
        };
        let what = (format!("Node {node} {state}"), since);
        let why = format!("{cause}{missing}");
        self.add(severity, Subject::Node(node), what, why, advice);
    }

    fn check_replicas(&mut self, broker: &Broker) {
        let counts = self.counts.node(broker.node);
        if counts.out_of_sync == 0 {
            return;
        }
        let node = broker.node;
        let what = format!("Node {node} is catching up");
        let (behind, all) = (counts.out_of_sync, counts.replicas);
        let verb = if behind == 1 { "is" } else { "are" };
        let why = format!(
            "{behind} of its {} {verb} not in sync.",
            counted(all.into(), "replica", "replicas")
        );
        let advice =
            "No action is needed while this number is decreasing. Otherwise, check the node's log.";
        self.add(
            Severity::Warning,
            Subject::Node(node),
            (what, None),
            why,
            advice,
        );
    }

    fn check_groups(&mut self) {
        let timing = self.insight.state.broker.groups().timing();
        let count = self.image.groups().len();
        if timing.groups_percent(count) < MANY_GROUPS_PERCENT {
            return;
        }
        let limit = grouped(timing.max_groups as u64);
        let groups = counted(count as u64, "consumer group", "consumer groups");
        let what = format!("The cluster has {groups}, and max-groups allows {limit}");
        let why = "At the limit, creating a group deletes an empty group of the same user or of the user \
             with the most groups, along with its committed offsets.";
        let advice = "If an application uses a new group id each time it starts, give it a fixed one. \
             Otherwise, raise max-groups on every node.";
        self.add(
            Severity::Warning,
            Subject::Cluster,
            (what, None),
            why.to_owned(),
            advice,
        );
    }

    fn check_losses(&mut self, incidents: &Incidents) {
        let recent = incidents.newest_first().filter(|incident| {
            incident.kind == IncidentKind::Loss
                && self.now.millis() - incident.ended.millis() < REMEMBERED_MS
        });
        for loss in recent.take(10).cloned().collect::<Vec<_>>() {
            let why =
                "An unclean leader election chose a replica that was missing acknowledged records.";
            let advice = "The partition's events list the lost offsets.";
            let headline = match &loss.subject {
                Subject::Topic(topic) => format!("Records of {topic} were lost"),
                _ => loss.what,
            };
            let what = (headline, Some(loss.began));
            self.add(
                Severity::Critical,
                loss.subject,
                what,
                why.to_owned(),
                advice,
            );
        }
    }

    fn last_event(&self, node: NodeId, is: impl Fn(&EventKind) -> bool) -> Option<ClusterEvent> {
        let history = self.image.broker_history(node);
        history.into_iter().rev().find(|event| is(&event.kind))
    }
}

/// The event that made a broker what it is now.
fn last_change(history: Vec<ClusterEvent>) -> Option<ClusterEvent> {
    use EventKind::{BrokerFenced, BrokerShuttingDown, DiskRepaired, DiskStateChanged};
    let is_other = |kind: &EventKind| {
        matches!(
            kind,
            DiskStateChanged(_) | DiskRepaired | EventKind::BrokerMarked(_)
        )
    };
    let newest_first = history.into_iter().rev();
    let mut changes = newest_first.filter(|event| !is_other(&event.kind));
    let last = changes.next()?;
    // A broker that was stopped is fenced as well, at the end.
    let stop = changes.next().filter(|before| {
        let kinds = (&before.kind, &last.kind);
        matches!(kinds, (BrokerShuttingDown, BrokerFenced))
    });
    Some(stop.unwrap_or(last))
}

/// How bad it is that a broker is not active, its state in words, and what to do.
fn absence(
    state: BrokerState,
    starting: bool,
    event: Option<&ClusterEvent>,
) -> (Severity, &'static str, &'static str) {
    let may_run = event.is_some_and(|last| {
        matches!(last.kind, EventKind::BrokerFenced) && !last.cause.starts_with(PROCESS_GONE)
    });
    match (state, starting) {
        (BrokerState::ShuttingDown, _) => (
            Severity::Warning,
            "is shutting down",
            "Start the node again when you are done.",
        ),
        (_, true) => (
            Severity::Warning,
            "is starting",
            "Wait until it has recovered its logs.",
        ),
        _ if may_run => (
            Severity::Critical,
            "is not responding",
            "Resume or restart the node. It catches up automatically.",
        ),
        _ => (
            Severity::Critical,
            "is down",
            "Start the node again. It catches up automatically.",
        ),
    }
}

/// Whether a lag grows: it is a fifth higher than five minutes ago. Returns the records that are added per second.
fn growth(samples: &[f32]) -> Option<f32> {
    const STEPS: usize = 30;
    let now = current(samples, 1)?;
    let before = current(&samples[..samples.len().checked_sub(STEPS)?], 1)?;
    let seconds = STEPS as f32 * HistorySpan::Hour.step() as f32;
    (now > before * 1.2).then_some((now - before) / seconds)
}

impl Insight {
    /// The groups that have not read records for a minute, and fall further behind.
    async fn groups_falling_behind(&self) -> Vec<Finding> {
        let latest = self.history(HistoryQuery::latest()).await;
        let image = self.state.quorum.image();
        let each = latest.part.series.iter().filter_map(|(quantity, samples)| {
            let Quantity::GroupBehind(id) = quantity else {
                return None;
            };
            // A group that nobody reads with does not fall behind: it rests.
            image.group(id).filter(|group| !group.members.is_empty())?;
            let behind = current(samples, 1).filter(|behind| *behind >= LATE_SECONDS)?;
            Some((id.clone(), behind))
        });
        let late: BTreeMap<GroupId, f32> = each.take(MAX_EXAMINED).collect();
        if late.is_empty() {
            return Vec::new();
        }
        let query = HistoryQuery {
            groups: late.keys().cloned().collect(),
            ..HistoryQuery::of_nodes(HistorySpan::Hour)
        };
        let history = self.history(query).await;
        let findings = late.into_iter().filter_map(|(group, behind)| {
            let samples = history.part.samples(&Quantity::GroupLag(group.clone()));
            let (lag, growth) = (current(samples, 1)?, growth(samples)?);
            let why = format!(
                "The group is {} behind, and its oldest unread record is {} old. The lag is growing by {} per second.",
                counted(lag as u64, "record", "records"),
                duration(Duration::from_secs(behind as u64)),
                grouped(growth.ceil() as u64)
            );
            Some(Finding {
                severity: Severity::Warning,
                what: format!("Group {group} is falling behind"),
                since: None,
                why,
                advice: "Add a member to the group, or find out why its members are slow.".to_owned(),
                subject: Subject::Group(group),
                also: Vec::new(),
                transaction: None,
            })
        });
        findings.take(MAX_LATE).collect()
    }

    /// The cluster's problems, the worst first.
    #[boxed]
    pub async fn findings(&self, image: &MetadataImage) -> Vec<Finding> {
        let late = self.groups_falling_behind().await;
        let (reports, transactions) = tokio::join!(self.reports(), self.long_transactions(image));
        let mut evidence = Evidence {
            insight: self,
            image,
            counts: &self.counts(image),
            quorum: &self.state.quorum.describe(),
            missing: self.state.quorum.missing_nodes(),
            reports: &reports,
            now: Timestamp::now(),
            found: Vec::new(),
        };
        evidence.check_conflicts();
        evidence.check_quorum();
        if evidence.missing.is_none() {
            evidence.check_offline_partitions();
            evidence.check_min_isr();
        }
        evidence.check_nodes();
        evidence.check_pulses();
        evidence.check_security();
        evidence.check_disks();
        evidence.check_moves();
        evidence.check_groups();
        evidence.check_losses(&self.incidents().lock());
        evidence.found.extend(transactions.into_iter().chain(late));
        let mut found = evidence.found;
        found.sort_by_key(|finding| finding.severity);
        found
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::EventSubject;
    use quorate_types::RaftIndex;

    use super::*;

    #[test]
    fn only_a_node_that_may_run_is_resumed() {
        let event = |kind, cause: &str| ClusterEvent {
            index: RaftIndex::ZERO,
            time: Timestamp::from_millis(0),
            subject: EventSubject::Broker(NodeId::new(2)),
            kind,
            cause: cause.to_owned(),
            broker_change: None,
        };
        let stopping = event(EventKind::BrokerShuttingDown, "on request");
        let repaired = event(EventKind::DiskRepaired, "");
        let fenced = |cause| event(EventKind::BrokerFenced, cause);
        let silent = fenced("no heartbeat for 3002 ms");
        let gone = fenced("its process is gone (connection refused)");
        for (history, cause, shown) in [
            (
                vec![silent.clone(), repaired],
                &silent.cause,
                "is not responding",
            ),
            (
                vec![stopping.clone(), silent.clone()],
                &stopping.cause,
                "is down",
            ),
            (
                vec![stopping.clone(), silent.clone(), gone.clone()],
                &gone.cause,
                "is down",
            ),
        ] {
            let last = last_change(history);
            let (_, state, advice) = absence(BrokerState::Fenced, false, last.as_ref());
            assert_eq!((&last.unwrap().cause, state), (cause, shown));
            assert_eq!(advice.starts_with("Resume"), state == "is not responding");
        }
    }
}
