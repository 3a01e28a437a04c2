//! `quorate partition describe --why`: a partition's state in one sentence, what would change it, and the
//! events that led to it.

use quorate_proto::v1;
use quorate_types::Timestamp;

use crate::output::{self, Column};
use crate::parse::rfc3339;

/// The fields that `topic describe` shows too.
pub(crate) fn common(state: &v1::PartitionState) -> v1::PartitionDescription {
    state.partition.clone().unwrap_or_default()
}

/// Whether the broker is still starting: it becomes active by itself.
fn is_starting(replica: &v1::ReplicaState) -> bool {
    let since = replica.since.as_ref();
    replica.state() == v1::BrokerState::Fenced
        && since.is_some_and(|event| event.kind == "broker-registered")
}

/// Whether the node is down although the quorum could not fence it.
fn does_not_answer(replica: &v1::ReplicaState) -> bool {
    replica.state() == v1::BrokerState::Fenced && replica.since.is_none()
}

/// Why a replica is not in sync, or cannot lead.
fn obstacle(replica: &v1::ReplicaState) -> String {
    let node = replica.node_id;
    let since = replica.since.as_ref();
    let (time, cause) = since.map_or_else(
        || (String::new(), String::new()),
        |event| {
            let time = rfc3339(Timestamp::from_millis(event.time_ms));
            (format!(" (since {time})"), format!(": {}", event.cause))
        },
    );
    match replica.state() {
        _ if does_not_answer(replica) => format!("node {node} is not responding"),
        v1::BrokerState::Fenced if is_starting(replica) => {
            format!("node {node} is starting{time}{cause}")
        }
        v1::BrokerState::Fenced => format!("node {node} is fenced{time}{cause}"),
        v1::BrokerState::ShuttingDown => format!("node {node} is shutting down{time}{cause}"),
        v1::BrokerState::Active if replica.in_sync => {
            format!("node {node} is active{time}, but its replica failed")
        }
        v1::BrokerState::Active => {
            format!("node {node} is active{time}, and its replica is catching up")
        }
    }
}

/// What the unclean election at an epoch lost, as far as the leader has reported it.
fn loss(state: &v1::PartitionState, epoch: i32) -> String {
    let mut losses = state.losses.iter();
    let Some(loss) = losses.find(|loss| loss.leader_epoch == epoch) else {
        return "records may have been lost; the leader has not reported the affected offsets yet"
            .to_owned();
    };
    let from = loss.from;
    match loss.to {
        Some(to) => format!("some or all records from offset {from} to {to} were lost"),
        None => format!("records from offset {from} onward may have been lost"),
    }
}

/// The text of an event without the partition's name and the cause, which stand elsewhere.
fn event_text(event: &v1::ClusterEvent) -> String {
    let whole = &event.text;
    let cause = format!(" ({})", event.cause);
    let text = whole.strip_suffix(&cause).unwrap_or(whole);
    let place = match (&event.topic, event.partition) {
        (Some(topic), Some(partition)) => format!("{topic}-{partition}: "),
        _ => String::new(),
    };
    text.strip_prefix(&place).unwrap_or(text).to_owned()
}

/// Explains the state, over several lines.
pub(crate) fn explain(state: &v1::PartitionState) -> String {
    let mut lines = vec![state.summary.clone()];
    if let Some(epoch) = state.unclean_epoch {
        let lost = loss(state, epoch);
        lines.push(format!(
            "  the election at epoch {epoch} was unclean: {lost}"
        ));
    }
    let offline = common(state).leader.is_none();
    // During an outage of the quorum, nobody can elect the replicas that are in sync.
    let is_outage = state.replicas.iter().any(does_not_answer);
    let is_concerned = |r: &&v1::ReplicaState| {
        offline && !is_outage || !r.in_sync && !state.adding.contains(&r.node_id)
    };
    let concerned = state.replicas.iter().filter(is_concerned);
    lines.extend(concerned.map(|replica| format!("  {}", obstacle(replica))));
    lines.extend(state.advice.iter().map(|advice| format!("  {advice}")));
    let columns: [Column<v1::ClusterEvent>; 3] = [
        Column::words("TIME", |event| {
            rfc3339(Timestamp::from_millis(event.time_ms))
        }),
        Column::words("EVENT", event_text),
        Column::words("CAUSE", |event| event.cause.clone()),
    ];
    if state.history.is_empty() {
        lines.push("  no events are recorded for this partition".to_owned());
    } else {
        let events = output::table(&columns, &state.history);
        lines.extend(events.lines().map(|line| format!("  {line}")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, what: &str, cause: &str) -> v1::ClusterEvent {
        v1::ClusterEvent {
            time_ms: 1_000,
            kind: kind.to_owned(),
            topic: Some("orders".to_owned()),
            partition: Some(3),
            cause: cause.to_owned(),
            text: format!("{what} ({cause})"),
            ..v1::ClusterEvent::default()
        }
    }

    #[test]
    fn a_missing_replica_is_named_with_the_reason_and_the_advice() {
        let cause = "no heartbeat for 3012 ms";
        let replica = |node_id, in_sync| v1::ReplicaState {
            node_id,
            in_sync,
            state: if in_sync {
                v1::BrokerState::Active.into()
            } else {
                v1::BrokerState::Fenced.into()
            },
            since: Some(event("broker-fenced", "", cause)),
            ..v1::ReplicaState::default()
        };
        let leads = "orders-3: broker 2 leads at epoch 7, isr 2";
        let state = v1::PartitionState {
            partition: Some(v1::PartitionDescription {
                leader: Some(2),
                ..v1::PartitionDescription::default()
            }),
            summary: "orders-3 is led by node 2 at epoch 7; node 1 is not in sync".to_owned(),
            advice: vec!["start node 1".to_owned()],
            replicas: vec![replica(1, false), replica(2, true)],
            history: vec![event("leader-elected", leads, "node 1 was fenced")],
            ..v1::PartitionState::default()
        };
        assert_eq!(
            explain(&state),
            "orders-3 is led by node 2 at epoch 7; node 1 is not in sync\n  \
             node 1 is fenced (since 1970-01-01T00:00:01.000Z): no heartbeat for 3012 ms\n  \
             start node 1\n  \
             TIME                      EVENT                             CAUSE\n  \
             1970-01-01T00:00:01.000Z  broker 2 leads at epoch 7, isr 2  node 1 was fenced"
        );
    }
}
