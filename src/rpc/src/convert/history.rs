//! Converts metric histories to gRPC messages and back.

use quorate_insight::{ClusterHistory, HistoryPart, HistoryQuery, HistorySpan, Quantity};
use quorate_proto::v1;
use quorate_types::{GroupId, NodeId, TopicName};

fn span(span: v1::HistorySpan) -> HistorySpan {
    match span {
        v1::HistorySpan::Minutes => HistorySpan::Minutes,
        v1::HistorySpan::Hour => HistorySpan::Hour,
        v1::HistorySpan::Day => HistorySpan::Day,
    }
}

/// Parses a request. Invalid topic and group names are dropped, because they cannot have a history.
pub(crate) fn query(request: &v1::ReadHistoryRequest) -> HistoryQuery {
    HistoryQuery {
        span: if request.latest {
            // Topics and groups have no per-second samples.
            HistorySpan::Hour
        } else {
            span(request.span())
        },
        topics: request
            .topics
            .iter()
            .filter_map(|name| TopicName::new(name).ok())
            .collect(),
        groups: request
            .groups
            .iter()
            .filter_map(|name| GroupId::new(name).ok())
            .collect(),
        latest: request.latest,
        sizes: request.sizes,
        without_lag: request.without_lag,
    }
}

pub(crate) fn request(query: &HistoryQuery) -> v1::ReadHistoryRequest {
    let span = match query.span {
        HistorySpan::Minutes => v1::HistorySpan::Minutes,
        HistorySpan::Hour => v1::HistorySpan::Hour,
        HistorySpan::Day => v1::HistorySpan::Day,
    };
    v1::ReadHistoryRequest {
        span: span.into(),
        topics: query.topics.iter().map(ToString::to_string).collect(),
        groups: query.groups.iter().map(ToString::to_string).collect(),
        latest: query.latest,
        sizes: query.sizes,
        without_lag: query.without_lag,
    }
}

fn series(quantity: &Quantity, samples: &[f32]) -> v1::HistorySeries {
    let (name, topic, group, class) = match quantity {
        Quantity::WrittenBytes => ("written-bytes", None, None, None),
        Quantity::WrittenRecords => ("written-records", None, None, None),
        Quantity::ReadBytes => ("read-bytes", None, None, None),
        Quantity::Lag => ("lag", None, None, None),
        Quantity::Latency(class) => ("latency", None, None, u32::try_from(*class).ok()),
        Quantity::TopicRecords(topic) => ("records", Some(topic), None, None),
        Quantity::TopicLag(topic) => ("lag", Some(topic), None, None),
        Quantity::TopicSize(topic) => ("size", Some(topic), None, None),
        Quantity::GroupLag(group) => ("lag", None, Some(group), None),
        Quantity::GroupBehind(group) => ("behind", None, Some(group), None),
        Quantity::Leaders => ("leaders", None, None, None),
    };
    v1::HistorySeries {
        quantity: name.to_owned(),
        topic: topic.map(ToString::to_string),
        group: group.map(ToString::to_string),
        latency_class: class,
        samples: samples.to_vec(),
    }
}

/// Parses the quantity of a series. Returns `None` for a quantity that only a newer node knows.
fn quantity(series: &v1::HistorySeries) -> Option<Quantity> {
    let topic = || TopicName::new(series.topic.as_ref()?).ok();
    let group = || GroupId::new(series.group.as_ref()?).ok();
    Some(match series.quantity.as_str() {
        "written-bytes" => Quantity::WrittenBytes,
        "written-records" => Quantity::WrittenRecords,
        "read-bytes" => Quantity::ReadBytes,
        "latency" => Quantity::Latency(series.latency_class? as usize),
        "records" => Quantity::TopicRecords(topic()?),
        "size" => Quantity::TopicSize(topic()?),
        "lag" if series.topic.is_some() => Quantity::TopicLag(topic()?),
        "lag" if series.group.is_some() => Quantity::GroupLag(group()?),
        "lag" => Quantity::Lag,
        "behind" => Quantity::GroupBehind(group()?),
        "leaders" => Quantity::Leaders,
        _ => return None,
    })
}

pub(crate) fn history(history: &ClusterHistory, span: HistorySpan) -> v1::History {
    let entries = history.combined.series.iter();
    v1::History {
        end: history.combined.end,
        step_seconds: u32::try_from(span.step()).unwrap_or_default(),
        series: entries
            .map(|(quantity, samples)| series(quantity, samples))
            .collect(),
        missing_nodes: history
            .missing
            .iter()
            .map(|node: &NodeId| node.get())
            .collect(),
    }
}

/// Parses another node's response, which is that node's part of the cluster's history.
pub(crate) fn part(history: v1::History) -> HistoryPart {
    let entries = history.series.into_iter();
    HistoryPart {
        end: history.end,
        series: entries
            .filter_map(|series| Some((quantity(&series)?, series.samples)))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_samples_need_no_span() {
        let request = v1::ReadHistoryRequest {
            latest: true,
            ..v1::ReadHistoryRequest::default()
        };
        assert_eq!(query(&request), HistoryQuery::latest());
    }

    #[test]
    fn every_quantity_survives_the_way_to_another_node() {
        let (topic, group) = (TopicName::new("t").unwrap(), GroupId::new("g").unwrap());
        let quantities = [
            Quantity::WrittenBytes,
            Quantity::WrittenRecords,
            Quantity::ReadBytes,
            Quantity::Latency(7),
            Quantity::Lag,
            Quantity::TopicRecords(topic.clone()),
            Quantity::TopicLag(topic.clone()),
            Quantity::TopicSize(topic),
            Quantity::GroupLag(group.clone()),
            Quantity::GroupBehind(group),
            Quantity::Leaders,
        ];
        let original = ClusterHistory {
            combined: HistoryPart {
                end: 9,
                series: quantities.map(|quantity| (quantity, vec![1.0, 2.5])).into(),
            },
            missing: Vec::new(),
        };
        assert_eq!(
            part(history(&original, HistorySpan::Hour)),
            original.combined
        );
    }
}
