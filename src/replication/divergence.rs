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
    /// The leader's largest epoch ≤ the requested one, and its end offset. `None` if all epochs are
    /// newer.
    Diverges(Option<LeaderEpoch>, Offset),
    /// The follower's log ends before the leader's log start.
    BelowStart,
}

/// Where the log of a follower, or what a reader has read, diverges from this log: the last epoch that both have, and its end
/// offset here, or else the log start. `last` is the epoch of the last record before `offset`. `None` if they agree.
pub(crate) fn diverges_at(
    epochs: &LeaderEpochCache,
    last: LeaderEpoch,
    offset: Offset,
    log_start: Offset,
    log_end: Offset,
) -> Option<(Option<LeaderEpoch>, Offset)> {
    match epochs.end_offset_for(last, log_end) {
        Some((epoch, end)) => (epoch != last || end < offset).then_some((Some(epoch), end)),
        // All epochs here are newer, so the histories cannot be compared (R15).
        None => (offset > log_start).then_some((None, log_start)),
    }
}

/// Compares a follower's last record, as its `Subscribe` names it, with the leader's log. `log_start` is where the first
/// batch of that log begins.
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
        Some(last) => diverges_at(epochs, last, offset, log_start, log_end),
        // A follower without records agrees, unless its log starts beyond the leader's end.
        None => (offset > log_end).then_some((None, log_start)),
    };
    divergence.map_or(History::Agrees, |(epoch, end)| {
        History::Diverges(epoch, end)
    })
}

/// Whether a follower, or this leader, lacks records whose replacements or tombstones an unclean election has lost (R20).
/// `may_be_in_isr` says that the quorum may count the follower as in sync. Then it agrees with its leader in any case.
pub(crate) fn lacks_replaced_records<D: Dir>(
    registration: &Registration,
    from: NodeId,
    may_be_in_isr: bool,
    subscribe: &Subscribe,
    log: &PartitionLog<D>,
) -> bool {
    let followers = subscribe.compacted;
    let last = subscribe.last_fetched_epoch;
    let since = last.map(|epoch| epoch.max(followers.copied_at));
    let may_differ = since.is_some() && since < registration.unclean_epoch;
    let compared_end = log.compacted().compared_end.max(followers.compared_end);
    may_differ
        && !may_be_in_isr
        && !registration.elr.contains(&from)
        && (subscribe.fetch_offset < compared_end
            || log.clean_end() < followers.tombstones_complete_from)
}

/// How far the sources of a copy are clean once it also follows a leader with the clean end `leaders` (OPS-10). It has
/// `noted` so far, and its records end at `end` if it has any.
pub(crate) fn source_clean_end(noted: Offset, end: Option<Offset>, leaders: Offset) -> Offset {
    match end {
        None => leaders,
        Some(reached) if reached >= noted => noted,
        Some(_) if is_injected(Bug::NoteHighestCleanEnd) => noted.max(leaders),
        Some(_) => noted.min(leaders),
    }
}

/// Where a follower truncates its log on `Diverged`: the smaller of the leader's end offset and the
/// end of its own largest epoch ≤ the leader's.
pub(crate) fn truncation_offset(
    epochs: &LeaderEpochCache,
    log_start: Offset,
    log_end: Offset,
    epoch: Option<LeaderEpoch>,
    end: Offset,
) -> Offset {
    let own = epoch.and_then(|leaders| epochs.end_offset_for(leaders, log_end));
    match (epoch, own) {
        (Some(_), Some((_, own_end))) => end.min(own_end),
        // All epochs here are newer than the leader's, so the logs share nothing. If the leader's
        // history reaches this log's start, keep the start; the records below it were deleted
        // anyway.
        (Some(_), None) if end >= log_start => log_start,
        (Some(_), None) => Offset::ZERO,
        (None, _) => end.min(log_end),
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
        let compare = |offset| {
            let (log_start, log_end) = (Offset::new(3), Offset::new(7));
            find_divergence(&empty_at(offset), &epochs, log_start, log_end)
        };
        assert_eq!(compare(2), History::BelowStart);
        for offset in 3..=7 {
            assert_eq!(compare(offset), History::Agrees);
        }
        assert_eq!(compare(8), History::Diverges(None, Offset::new(3)));
    }
}
