//! The groups that read a topic: how many records they have not read, and how old the oldest of them is in each partition.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use maud::{Markup, html};
use quorate_auth::{Operation, Resource};
use quorate_broker::LogDescription;
use quorate_metadata::Topic;
use quorate_types::words::duration;
use quorate_types::{GroupId, Offset, PartitionId, Timestamp};

use crate::console::Console;
use crate::layout::cut;

/// Groups that are drawn for each partition. Each has a shape of its own.
const MAX_DRAWN: usize = 3;
/// Records whose age is looked up for one look at a page.
const MAX_LOOKUPS: usize = 100;
/// Lookups at the same time. Each reads a whole batch.
const AT_ONCE: usize = 8;
/// The axis of ages: its width in pixels, the space at its ends, and the oldest age in seconds.
const WIDTH: f32 = 184.0;
const MARGIN: f32 = 12.0;
const OLDEST: f32 = 86_400.0;

/// The logs of a topic, as their leaders have them.
pub(super) type Logs = BTreeMap<PartitionId, LogDescription>;

/// A group with offsets in a topic.
pub(super) struct Reader {
    pub(super) group: GroupId,
    pub(super) members: usize,
    /// Records that it has not read.
    pub(super) lag: u64,
    /// The offset that it reads next in each partition, and how many records follow.
    next: BTreeMap<PartitionId, (Offset, u64)>,
    /// The age of the oldest record that it has not read; 0 if there is none.
    ages: BTreeMap<PartitionId, Duration>,
}

impl Reader {
    async fn look_up_ages(&mut self, console: &Console, topic: &Topic) {
        let caller = console.caller();
        let ages = self
            .next
            .clone()
            .into_iter()
            .map(|(number, (next, unread))| async move {
                if unread == 0 {
                    return Some((number, Duration::ZERO));
                }
                let partition = caller
                    .topics()
                    .known_partition(topic.clone(), number)
                    .ok()?;
                let batch = caller.logs().batch_at(&partition, next).await?;
                let now = Timestamp::now().millis();
                let millis = now.saturating_sub(batch.header().base_timestamp.millis());
                // Not 0, even if the producer's clock is ahead.
                let age = u64::try_from(millis).unwrap_or_default().max(1);
                Some((number, Duration::from_millis(age)))
            });
        let answers: Vec<_> = stream::iter(ages).buffer_unordered(AT_ONCE).collect().await;
        self.ages = answers.into_iter().flatten().collect();
    }
}

/// The groups that read a topic, the latest first. Only the first few know their ages.
pub(super) async fn readers(console: &Console, topic: &Topic, logs: &Logs) -> Vec<Reader> {
    let numbers: Vec<PartitionId> = logs.keys().copied().collect();
    let lag_ends = console.caller().logs().lag_ends(topic, &numbers).await;
    let lag_ends: BTreeMap<_, _> = numbers.into_iter().zip(lag_ends).collect();

    let image = console.caller().metadata();
    let is_visible = |id: &GroupId| {
        console
            .caller()
            .may(Operation::Describe, Resource::group(id.as_str()))
    };
    let visible = image.groups().iter().filter(|(id, _)| is_visible(id));
    let found = visible.filter_map(|(id, group)| {
        let all = image.offsets(id).into_iter();
        let mut offsets = all
            .filter(|(partition, _)| partition.topic_id == topic.id)
            .peekable();
        offsets.peek()?;
        let each = offsets.filter_map(|(partition, committed)| {
            let log = logs.get(&partition.partition)?.range();
            let next = committed.offset.next_in(&log);
            let end = lag_ends[&partition.partition].map_or(log.end, |end| end.min(log.end));
            Some((partition.partition, (next, end.since(next))))
        });
        let next: BTreeMap<_, _> = each.collect();
        Some(Reader {
            group: id.clone(),
            members: group.members.len(),
            lag: next.values().map(|(_, unread)| unread).sum(),
            next,
            ages: BTreeMap::new(),
        })
    });
    let mut readers: Vec<Reader> = found.collect();
    readers.sort_by_key(|reader| Reverse(reader.lag));
    let drawn = (MAX_LOOKUPS / logs.len().max(1)).min(MAX_DRAWN);
    for reader in readers.iter_mut().take(drawn) {
        reader.look_up_ages(console, topic).await;
    }
    readers
}

/// The place of an age on the axis. It is logarithmic, with the present at the right.
fn position(age: f32) -> f32 {
    let share = age.clamp(1.0, OLDEST).ln() / OLDEST.ln();
    (WIDTH - MARGIN - share * (WIDTH - 2.0 * MARGIN)).round()
}

fn shape(which: usize, x: f32) -> Markup {
    match which {
        0 => html! { circle.f cx=(x) cy="11" r="4.5" {} },
        1 => html! { circle.o cx=(x) cy="11" r="4" {} },
        _ => html! { path.o d={ "M" (x) " 6.5l4.5 4.5-4.5 4.5-4.5-4.5Z" } {} },
    }
}

/// The readers that are drawn, with their shapes.
fn drawn(readers: &[Reader]) -> impl DoubleEndedIterator<Item = (usize, &Reader)> {
    let first = readers.iter().take(MAX_DRAWN).enumerate();
    first.filter(|(_, reader)| !reader.ages.is_empty())
}

pub(super) fn are_drawn(readers: &[Reader]) -> bool {
    drawn(readers).next().is_some()
}

/// Says which shape is which group.
pub(super) fn legend(readers: &[Reader]) -> Markup {
    html! {
        @if are_drawn(readers) { span.legend {
            "Oldest unread record of"
            @for (which, reader) in drawn(readers) { span {
                svg width="12" height="22" aria-hidden="true" { (shape(which, 6.0)) }
                (cut(reader.group.as_str()))
            } }
        } }
    }
}

/// The title of the column, with the scale.
pub(super) fn scale() -> Markup {
    html! { th.age { svg width=(WIDTH) height="16" role="img" aria-label="Age of the oldest unread record" {
        @for (age, text) in [(OLDEST, "1 d"), (3_600.0, "1 h"), (60.0, "1 min"), (1.0, "now")] {
            text x=(position(age)) y="12" { (text) }
        }
    } } }
}

/// How far behind the groups are in a partition.
pub(super) fn axis(readers: &[Reader], number: PartitionId) -> Markup {
    let each = drawn(readers).filter_map(|(which, reader)| {
        let age = *reader.ages.get(&number)?;
        Some((which, &reader.group, age))
    });
    let ages: Vec<_> = each.collect();
    let texts = ages.iter().map(|(_, group, age)| match *age {
        Duration::ZERO => format!("{group} has no lag"),
        age => format!("{group} is {} behind", duration(age)),
    });
    let text = texts.collect::<Vec<_>>().join(", ");
    html! { td.age { @if !ages.is_empty() {
        svg width=(WIDTH) height="22" role="img" aria-label=(text) {
            title { (text) }
            path.gr d={ "M" (MARGIN) " 11H" (WIDTH - MARGIN) } {}
            // The latest group is on top.
            @for (which, _, age) in ages.iter().rev() { (shape(*which, position(age.as_secs_f32()))) }
        }
    } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_of_ages_is_logarithmic() {
        let places = [0.0, 1.0, 60.0, 3_600.0, OLDEST, 1e9].map(position);
        assert_eq!(places, [172.0, 172.0, 114.0, 57.0, 12.0, 12.0]);
    }
}
