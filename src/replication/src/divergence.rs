//! Finds where the histories of a leader and a follower diverge (R4; KIP-101, KIP-279, KIP-595).

use quorate_log::{Dir, PartitionLog};
use quorate_metadata::Registration;
use quorate_record::LeaderEpochCache;
use quorate_types::{Bug, LeaderEpoch, NodeId, Offset, is_injected};

use crate::messages::Subscribe;

/// How a follower's history compares with the leader's.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// The follower's log is a prefix of the leader's.
    Agrees,
    /// The logs diverge. Holds the leader's largest epoch that is not above the follower's last one (`None` if all its
    /// epochs are newer), and the offset at which that epoch ends.
    Diverges(Option<LeaderEpoch>, Offset),
    /// The follower's log ends before the leader's log start.
    BelowStart,
}

/// Finds where the history of a follower or consumer diverges from this log, or returns `None` if they agree.
///
/// The other history ends at `offset`, with a record of `last_epoch`. The result is this log's largest epoch that is
/// not above `last_epoch`, with its end offset. If there is no such epoch, it is `None` with the log start.
pub(crate) fn diverges_at(
    epochs: &LeaderEpochCache,
    last_epoch: LeaderEpoch,
    offset: Offset,
    log_start: Offset,
    log_end: Offset,
) -> Option<(Option<LeaderEpoch>, Offset)> {
    match epochs.end_offset_for(last_epoch, log_end) {
        Some((epoch, end)) => (epoch != last_epoch || end < offset).then_some((Some(epoch), end)),
        // All epochs here are newer, so the histories cannot be compared (R15).
        None => (offset > log_start).then_some((None, log_start)),
    }
}

/// Compares a follower's log, as its `Subscribe` describes it, with the leader's log. `log_start` is the base offset of
/// the leader's first batch.
pub(crate) fn find_divergence(
    subscribe: &Subscribe,
    epochs: &LeaderEpochCache,
    log_start: Offset,
    log_end: Offset,
) -> History {
    let offset = subscribe.fetch_offset;
    if offset < log_start {
        return History::BelowStart;
    }

    let divergence = match subscribe.last_fetched_epoch {
        Some(last_epoch) => diverges_at(epochs, last_epoch, offset, log_start, log_end),
        // A follower without records agrees, unless its log starts beyond the leader's end.
        None => (offset > log_end).then_some((None, log_start)),
    };
    match divergence {
        Some((epoch, end)) => History::Diverges(epoch, end),
        None => History::Agrees,
    }
}

/// Whether a follower must discard its log and start over after an unclean election (R20). Compaction, in the
/// follower's log or in the leader's, may have removed old records because newer records or tombstones replaced them.
/// If the election has lost those replacements, the two logs would end up with different values for a key.
///
/// `may_be_in_isr` says that the follower is in the maximal ISR. Such a follower always agrees with its leader.
pub(crate) fn lacks_replaced_records<D: Dir>(
    registration: &Registration,
    from: NodeId,
    may_be_in_isr: bool,
    subscribe: &Subscribe,
    log: &PartitionLog<D>,
) -> bool {
    if may_be_in_isr || registration.elr.contains(&from) {
        return false;
    }
    let Some(last_epoch) = subscribe.last_fetched_epoch else {
        return false;
    };

    // The election does not affect a log that has records of the new history, or that was reset since.
    let follower_state = subscribe.compacted;
    let history_epoch = last_epoch.max(follower_state.copied_at);
    if Some(history_epoch) >= registration.unclean_epoch {
        return false;
    }

    let compared_end = log
        .compacted()
        .compared_end
        .max(follower_state.compared_end);
    subscribe.fetch_offset < compared_end
        || log.clean_end() < follower_state.tombstones_complete_from
}

/// For a replica that is filling an empty log: the offset up to which all the leaders that it has copied from had
/// compacted their logs, once it also follows a leader that has compacted up to `leader_clean_end` (OPS-10).
///
/// `old_clean_end` is that offset for its earlier leaders. `records_end` is the replica's log end, or `None` if it has
/// no records.
pub(crate) fn source_clean_end(
    old_clean_end: Offset,
    records_end: Option<Offset>,
    leader_clean_end: Offset,
) -> Offset {
    match records_end {
        None => leader_clean_end,
        Some(end) if end >= old_clean_end => old_clean_end,
        Some(_) if is_injected(Bug::NoteHighestCleanEnd) => old_clean_end.max(leader_clean_end),
        Some(_) => old_clean_end.min(leader_clean_end),
    }
}

/// The offset to which a follower truncates its log after `Diverged`. It is `leader_end` or the end of the follower's
/// own largest epoch that is not above `leader_epoch`, whichever is lower.
pub(crate) fn truncation_offset(
    epochs: &LeaderEpochCache,
    log_start: Offset,
    log_end: Offset,
    leader_epoch: Option<LeaderEpoch>,
    leader_end: Offset,
) -> Offset {
    let Some(leader_epoch) = leader_epoch else {
        return leader_end.min(log_end);
    };

    match epochs.end_offset_for(leader_epoch, log_end) {
        Some((_, own_end)) => leader_end.min(own_end),
        // All epochs here are newer than the leader's, so the logs share no records. If the leader's history reaches
        // this log's start, the start can stay, because the records below it were deleted anyway.
        None if leader_end >= log_start => log_start,
        None => Offset::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{BrokerEpoch, PartitionId, SubscriptionId, TopicId, TopicPartition};

    use super::*;

    #[test]
    fn a_log_with_only_newer_epochs_keeps_at_most_its_start() {
        let mut epochs = LeaderEpochCache::default();
        epochs.note_records(LeaderEpoch::new(5), Offset::new(3), Offset::new(7));
        let cut = |end| {
            let epoch = Some(LeaderEpoch::new(2));
            truncation_offset(
                &epochs,
                Offset::new(3),
                Offset::new(7),
                epoch,
                Offset::new(end),
            )
        };
        assert_eq!(
            cut(3),
            Offset::new(3),
            "the leader has all records that were deleted here"
        );
        assert_eq!(cut(6), Offset::new(3));
        assert_eq!(cut(2), Offset::ZERO, "it does not");
    }

    #[test]
    fn a_log_without_records_agrees_with_any_leader() {
        let empty_at = |offset| Subscribe {
            partition: TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::new(0)),
            subscription: SubscriptionId::new(1),
            leader_epoch: LeaderEpoch::new(2),
            broker_epoch: BrokerEpoch::new(1),
            fetch_offset: Offset::new(offset),
            last_fetched_epoch: None,
            full_disk: None,
            compacted: quorate_log::Compacted::default(),
        };
        let mut epochs = LeaderEpochCache::default();
        epochs.note_records(LeaderEpoch::new(1), Offset::new(3), Offset::new(7));
        let compare =
            |offset| find_divergence(&empty_at(offset), &epochs, Offset::new(3), Offset::new(7));
        assert_eq!(compare(2), History::BelowStart);
        for offset in 3..=7 {
            assert_eq!(compare(offset), History::Agrees);
        }
        assert_eq!(compare(8), History::Diverges(None, Offset::new(3)));
    }
}
