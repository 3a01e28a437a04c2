//! Places in the logs of a topic, as people name them in a form: an end, a time, an offset, or a distance from where a
//! group is. To reset offsets and to delete records, the console first shows what each partition gets.

use std::collections::BTreeMap;
use std::ops::Range;

use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};
use futures::{StreamExt, TryStreamExt, stream};
use quorate_config::parse_duration;
use quorate_gateway::Caller;
use quorate_metadata::{CommittedPosition, Topic};
use quorate_types::{Offset, PartitionId, Timestamp};

use crate::address::PageAddress;
use crate::form::Refused;

/// Leaders that are asked for the offset of a time at once.
const LOOKUPS: usize = 32;
/// Times without a zone, which are in UTC.
const TIMES: [&str; 4] = [
    "%Y-%m-%d %H:%M",
    "%Y-%m-%d %H:%M:%S",
    "%Y-%m-%dT%H:%M",
    "%Y-%m-%dT%H:%M:%S",
];

/// A place in each partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Earliest,
    Latest,
    /// The first record at or after this time, or the end if there is none.
    Time(Timestamp),
    Offset(Offset),
    /// This many records after the committed offset.
    Shift(i64),
}

/// Parses a time, or how long ago it is.
fn time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if let Ok(duration) = parse_duration(text) {
        let ago = i64::try_from(duration.as_millis()).ok()?;
        return Some(Timestamp::from_millis(
            now.millis().saturating_sub(ago).max(0),
        ));
    }
    let zoned = DateTime::parse_from_rfc3339(text).ok();
    let naive = || {
        let mut times = TIMES.iter();
        times.find_map(|format| NaiveDateTime::parse_from_str(text, format).ok())
    };
    let midnight = || text.parse::<NaiveDate>().ok()?.and_hms_opt(0, 0, 0);
    let millis = match zoned {
        Some(time) => time.timestamp_millis(),
        None => naive().or_else(midnight)?.and_utc().timestamp_millis(),
    };
    Some(Timestamp::from_millis(millis))
}

impl Place {
    /// Reads the fields `to` and `value`.
    ///
    /// # Errors
    /// What is wrong with them.
    pub(crate) fn of(form: &PageAddress) -> Result<Self, Refused> {
        let value = form.get("value").unwrap_or_default().trim();
        let number = value.replace(',', "");
        let wrong = |why| Refused::at("value", why);
        match form.get("to") {
            Some("earliest") => Ok(Self::Earliest),
            Some("latest") => Ok(Self::Latest),
            Some("time") => time(value, Timestamp::now()).map(Self::Time).ok_or(wrong(
                "enter a time in UTC, such as 2026-01-31 12:00, or an age, such as 3h or 7d",
            )),
            Some("offset") => {
                let offset = number.parse().map(Offset::new).map(Self::Offset);
                offset.map_err(|_| wrong("enter an offset as a whole number, 0 or greater"))
            }
            Some("shift") => number.parse().map(Self::Shift).map_err(|_| {
                wrong("enter the number of records to skip, or a negative number such as -100 to move back")
            }),
            _ => Err(Refused::at("to", "choose one of the options")),
        }
    }

    /// The field `value` that means the same place later, too.
    pub(crate) fn value(self) -> String {
        match self {
            Self::Earliest | Self::Latest => String::new(),
            Self::Time(time) => DateTime::from_timestamp_millis(time.millis())
                .map(|utc| utc.to_rfc3339_opts(SecondsFormat::Millis, true))
                .unwrap_or_default(),
            Self::Offset(offset) => offset.to_string(),
            Self::Shift(by) => by.to_string(),
        }
    }
}

/// A partition with its place before and after a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MovedPosition {
    pub(crate) partition: PartitionId,
    /// Where the group is; the first record if it has committed nothing, or if there is no group.
    pub(crate) from: Offset,
    pub(crate) to: Offset,
}

/// The partition that the field `partition` names, or all.
///
/// # Errors
/// If there is no such partition.
pub(crate) fn partitions(form: &PageAddress, topic: &Topic) -> Result<Range<u32>, Refused> {
    let Some(text) = form.get("partition") else {
        return Ok(0..topic.partitions);
    };
    let parsed = text.trim().parse::<u32>().ok();
    let number = parsed.filter(|number| *number < topic.partitions);
    number.map(|only| only..only + 1).ok_or_else(|| {
        let last = topic.partitions - 1;
        Refused::at("partition", format!("enter a partition from 0 to {last}"))
    })
}

/// Finds a place in each partition. A shift leaves out the partitions of which nothing is committed.
///
/// # Errors
/// If a leader does not answer.
pub(crate) async fn moves(
    caller: &Caller,
    topic: &Topic,
    place: Place,
    partitions: Range<u32>,
    committed: &BTreeMap<PartitionId, CommittedPosition>,
) -> Result<Vec<MovedPosition>, Refused> {
    let is_wanted = |partition: &PartitionId| {
        !matches!(place, Place::Shift(_)) || committed.contains_key(partition)
    };
    let ids = partitions.map(PartitionId::new).filter(is_wanted);
    let partitions: Vec<PartitionId> = ids.collect();
    let logs = caller.logs().log_ranges(topic, &partitions).await;
    let moves = partitions
        .into_iter()
        .zip(logs)
        .map(|(partition, answer)| async move {
            let silent = || {
                Refused::from(&*format!(
                    "the leader of partition {partition} is not responding"
                ))
            };
            let log = answer.ok_or_else(silent)?;
            let from = committed
                .get(&partition)
                .map_or(log.start, |known| known.next_in(&log));
            let wanted = match place {
                Place::Earliest => log.start,
                Place::Latest => log.end,
                Place::Offset(offset) => offset,
                Place::Shift(by) => Offset::new(from.get().saturating_add_signed(by)),
                Place::Time(time) => {
                    let metadata = caller.topics().known_partition(topic.clone(), partition)?;
                    caller
                        .logs()
                        .offset_at(&metadata, time)
                        .await?
                        .unwrap_or(log.end)
                }
            };
            let to = wanted.clamp(log.start, log.end.max(log.start));
            Ok(MovedPosition {
                partition,
                from,
                to,
            })
        });
    stream::iter(moves).buffered(LOOKUPS).try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_be_written_in_several_ways() {
        let now = Timestamp::from_millis(1_769_860_800_000);
        let time = |text| time(text, now).map(Timestamp::millis);
        for text in [
            "2026-01-31T12:00:00Z",
            "2026-01-31 12:00",
            "2026-01-31T13:00:00+01:00",
            "0s",
        ] {
            assert_eq!(time(text), Some(now.millis()), "{text}");
        }
        assert_eq!(time("3h"), Some(now.millis() - 10_800_000));
        assert_eq!(time("2026-01-31"), Some(now.millis() - 43_200_000));
        assert_eq!(time("yesterday"), None);
    }

    #[test]
    fn a_place_is_read_again_from_its_own_value() {
        let read = |query: &str| Place::of(&PageAddress::parse(query));
        for query in [
            "?to=earliest",
            "?to=offset&value=1,000",
            "?to=shift&value=-5",
            "?to=time&value=3h",
        ] {
            let place = read(query).unwrap();
            let form = PageAddress::parse(query).with("value", Some(&place.value()));
            assert_eq!(read(&form), Ok(place));
        }
        for (query, field) in [
            ("", "to"),
            ("?to=offset&value=-1", "value"),
            ("?to=shift", "value"),
        ] {
            assert_eq!(read(query).unwrap_err().field, Some(field));
        }
    }
}
