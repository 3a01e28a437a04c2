//! Finds the records that a reader would miss although its offsets are valid: those that an unclean election may have lost
//! (R7), and those of objects that an operator has given up (TS-32).
//!
//! A reader gets the records before such a gap, and then an error with the position after it. It is not told about gaps that
//! existed before it started.

use std::ops::Range;

use quorate_metadata::{DataLoss, MetadataImage, SkippedObjects};
use quorate_types::{LeaderEpoch, Offset, TopicPartition};

use crate::cursor::Position;

/// What an image knows about the gaps in one partition.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogHistory {
    first_epoch: LeaderEpoch,
    unclean_epoch: Option<LeaderEpoch>,
    losses: Vec<DataLoss>,
    /// The offsets that were given up, in the order in which that happened.
    skips: Vec<Range<Offset>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapCause {
    UncleanElection,
    GivenUp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) cause: GapCause,
    /// The first missing offset. A reader that has read lost records is beyond it.
    pub(crate) from: Offset,
    /// The offset after the last missing one, if it is known.
    pub(crate) to: Option<Offset>,
    /// Where a reader continues once it has been told.
    pub(crate) resume: Position,
}

/// The leader has not reported yet where the last unclean election has cut the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LossUnreported;

impl LogHistory {
    /// The history is empty if the image does not have the partition.
    pub(crate) fn of(image: &MetadataImage, id: TopicPartition) -> Self {
        let Some(registration) = image.partition(&id) else {
            return Self::default();
        };
        let skipped = image.remote_log(&id).map_or(&[][..], |log| &log.skipped);
        Self {
            first_epoch: registration.first_epoch,
            unclean_epoch: registration.unclean_epoch,
            losses: registration.losses.clone(),
            skips: skipped.iter().map(SkippedObjects::offsets).collect(),
        }
    }

    /// The leader epoch since which every offset has kept its record. Clean elections do not change it.
    pub(crate) fn epoch(&self) -> LeaderEpoch {
        self.unclean_epoch.unwrap_or(self.first_epoch)
    }

    /// The position of a reader that has followed the partition since its creation, and has read nothing yet.
    pub(crate) fn origin(&self) -> Position {
        Position::new(Offset::ZERO, self.first_epoch)
    }

    /// The position of a reader that starts now.
    pub(crate) fn start_at(&self, offset: Offset) -> Position {
        Position {
            offset,
            epoch: self.epoch(),
            old_skips: self.skips_after(offset).count() as u16,
        }
    }

    /// Moves a position forward to `offset`.
    pub(crate) fn advance(&self, position: Position, offset: Offset) -> Position {
        let old_skips = self
            .skips_after(position.offset)
            .take(position.old_skips.into());
        let passed = old_skips.filter(|skip| skip.end <= offset).count();
        Position {
            offset,
            old_skips: position.old_skips - passed as u16,
            ..position
        }
    }

    /// The first gap that a reader at `position` must be told about.
    pub(crate) fn next_gap(&self, position: Position) -> Result<Option<Gap>, LossUnreported> {
        let new_skips = self
            .skips_after(position.offset)
            .skip(position.old_skips.into());
        let skips = new_skips.map(|skip| Gap {
            cause: GapCause::GivenUp,
            from: skip.start,
            to: Some(skip.end),
            resume: self.advance(position, skip.end),
        });
        let gaps = self.next_loss(position)?.into_iter().chain(skips);
        Ok(gaps.min_by_key(|gap| gap.from))
    }

    /// Every unclean election counts as a loss, even if no replica has reported lost records. The replica that had them may
    /// return after the reader has passed, or never.
    fn next_loss(&self, position: Position) -> Result<Option<Gap>, LossUnreported> {
        if position.epoch >= self.epoch() {
            return Ok(None);
        }

        let losses = self
            .losses
            .iter()
            .filter(|loss| loss.epoch > position.epoch);
        let from = match losses.clone().map(|loss| loss.from).min() {
            // A recovery has lost the whole partition, and it was added again.
            _ if position.epoch < self.first_epoch => Offset::ZERO,
            Some(from) if losses.clone().any(|loss| loss.epoch == self.epoch()) => from,
            _ => return Err(LossUnreported),
        };
        Ok(Some(Gap {
            cause: GapCause::UncleanElection,
            from,
            to: losses.filter_map(|loss| loss.to).max(),
            resume: Position {
                epoch: self.epoch(),
                ..self.advance(position, from)
            },
        }))
    }

    fn skips_after(&self, offset: Offset) -> impl Iterator<Item = &Range<Offset>> {
        self.skips.iter().filter(move |skip| skip.end > offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64, epoch: u32) -> Position {
        Position::new(Offset::new(offset), LeaderEpoch::new(epoch))
    }

    /// The start of the next gap, and the position after it.
    fn next_gap(history: &LogHistory, position: Position) -> Option<(u64, Position)> {
        let gap = history.next_gap(position).unwrap()?;
        Some((gap.from.get(), gap.resume))
    }

    fn lose(history: &mut LogHistory, epoch: u32, from: u64) {
        let epoch = LeaderEpoch::new(epoch);
        history.unclean_epoch = Some(epoch);
        history.losses.push(DataLoss {
            epoch,
            from: Offset::new(from),
            to: None,
        });
    }

    #[test]
    fn a_reader_is_told_once_about_the_unclean_elections_since_its_start() {
        let mut history = LogHistory::default();
        lose(&mut history, 3, 20);
        lose(&mut history, 5, 40);
        for offset in [10, 20, 90] {
            assert_eq!(next_gap(&history, at(offset, 0)), Some((20, at(20, 5))));
            assert_eq!(next_gap(&history, at(offset, 3)), Some((40, at(40, 5))));
            assert_eq!(next_gap(&history, at(offset, 5)), None);
        }
        assert_eq!(next_gap(&history, history.start_at(Offset::ZERO)), None);

        history.unclean_epoch = Some(LeaderEpoch::new(7));
        assert_eq!(history.next_gap(at(10, 3)), Err(LossUnreported));
    }

    #[test]
    fn a_partition_that_was_added_again_after_a_recovery_has_lost_everything() {
        let history = LogHistory {
            first_epoch: LeaderEpoch::new(1_000),
            ..LogHistory::default()
        };
        assert_eq!(next_gap(&history, at(50, 0)), Some((0, at(0, 1_000))));
        assert_eq!(next_gap(&history, history.origin()), None);
    }

    #[test]
    fn a_reader_is_told_only_about_the_objects_that_were_given_up_since_its_start() {
        let range = |from, to| Offset::new(from)..Offset::new(to);
        let mut history = LogHistory {
            skips: vec![range(30, 40)],
            ..LogHistory::default()
        };
        let start = history.start_at(Offset::ZERO);
        assert_eq!(next_gap(&history, start), None);

        history.skips.extend([range(50, 60), range(10, 20)]);
        let (from, position) = next_gap(&history, start).unwrap();
        assert_eq!((from, position.offset.get()), (10, 20));
        assert_eq!(next_gap(&history, position), Some((50, at(60, 0))));
        let position = history.advance(position, Offset::new(45));
        assert_eq!(next_gap(&history, position), Some((50, at(60, 0))));
    }
}
