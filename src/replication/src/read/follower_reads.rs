//! Decides when a follower may serve the consumers in its rack, and when a leader may send them there (OPS-44, KIP-392).
//!
//! A follower serves only committed records, and never gives a response that a client treats as final. In every doubtful
//! case it returns [`FetchError::NotLeader`], which sends the client back to the leader.

use std::cell::LazyCell;
use std::ops::Deref;
use std::time::Duration;

use quorate_log::Dir;
use quorate_types::Offset;

use crate::divergence::diverges_at;
use crate::events::{Context, Peer, SILENT_INTERVALS, Timing};
use crate::follower::{Phase, ReplicaFollower};
use crate::read::fetch::{FetchError, FetchPosition};
use crate::read::reads::{ReadHistory, ReadView, Readable};
use crate::replica::{Replica, Role};

/// How long after a consumer's last read a follower keeps its records in the page cache (S71).
const CONSUMER_MEMORY: Duration = Duration::from_secs(60);

impl ReplicaFollower {
    /// Notes whether the stream from the leader is silent. This needs no deadline, because the replica gets a tick
    /// whenever the stream becomes silent or recovers.
    pub(crate) fn check_stream(&mut self, cx: &Context<'_>, timing: &Timing) {
        let Phase::Following(_, heard_at) = self.phase else {
            return;
        };

        // A new stream has no confirmed beat yet.
        let confirmed_at = cx.streams.confirmed_at(Peer::Leader(self.link()));
        let silence = cx.now.saturating_sub(confirmed_at.unwrap_or(heard_at));
        self.is_stream_silent = silence > timing.heartbeat_interval * SILENT_INTERVALS;
    }

    pub(crate) fn has_consumers(&self, now: Duration) -> bool {
        self.consumed_at
            .is_some_and(|at| now.saturating_sub(at) < CONSUMER_MEMORY)
    }
}

impl<D: Dir> Replica<D> {
    /// Records that a consumer has read from this replica. A follower then keeps its records in the page cache for a
    /// minute (S71).
    pub fn note_consumer(&mut self, now: Duration) {
        if let Role::Follower(follower) = &mut self.role {
            follower.consumed_at = Some(now);
        }
    }

    /// Whether this replica is a follower whose log agrees with its leader's, and can be expected to keep up with it.
    pub(crate) fn serves_as_follower(&self) -> bool {
        let Role::Follower(follower) = &self.role else {
            return false;
        };
        follower.accepted().is_some()
            && !follower.is_stream_silent
            && follower.view.registration.isr.contains(&self.me)
    }
}

impl ReadView {
    /// The offset up to which a follower may serve a reader: its own high watermark or last stable offset (OPS-44). A
    /// reader at or above that offset waits, as it would at a leader. Calls `history` only if the decision depends on it.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`] if this replica is not an in-sync follower, if the reader expects another leader epoch,
    /// or if a leader would return anything but records.
    pub fn next_follower_read<H: Deref<Target = ReadHistory>>(
        &self,
        position: &FetchPosition,
        history: impl FnOnce() -> H,
    ) -> Result<Offset, FetchError> {
        let is_other_epoch = position
            .current_epoch
            .is_some_and(|epoch| epoch != self.leader_epoch);
        // Only the leader knows all the records that unclean elections have lost (R7).
        let needs_loss_check = self.unclean.is_some() && !position.skip_data_loss_check;
        if !self.serves_as_follower
            || is_other_epoch
            || needs_loss_check
            || self.is_remote(position.offset)
        {
            return Err(FetchError::NotLeader);
        }

        let history = LazyCell::new(history);
        match self.readable(position, || &**history) {
            Ok(Readable::UpTo(end)) if self.has_last_record(position, || &**history) => Ok(end),
            _ => Err(FetchError::NotLeader),
        }
    }

    /// Whether this replica leads, and may send a reader to an in-sync follower (OPS-44). It may not if it has an error or
    /// a divergence to report, or if the offset is above the high watermark, where a follower's log may already have ended.
    pub fn may_redirect<H: Deref<Target = ReadHistory>>(
        &self,
        position: &FetchPosition,
        history: impl FnOnce() -> H,
    ) -> bool {
        let history = LazyCell::new(history);
        position.offset <= self.high_watermark
            && !self.is_remote(position.offset)
            && matches!(
                self.next_read(position, || &**history),
                Ok(Readable::UpTo(_))
            )
            && self.has_last_record(position, || &**history)
    }

    /// Whether the last record that a reader has read can belong to this log. Unlike [`Self::readable`], this also detects
    /// a record whose epoch is older than all epochs of this log.
    fn has_last_record<'a>(
        &self,
        position: &FetchPosition,
        history: impl FnOnce() -> &'a ReadHistory,
    ) -> bool {
        position.last_fetched_epoch.is_none_or(|epoch| {
            let epochs = &history().epochs;
            diverges_at(
                epochs,
                epoch,
                position.offset,
                self.local_start,
                self.log_end,
            )
            .is_none()
        })
    }

    /// The error for a reader after reading this replica's log has failed. A follower sends the reader to the leader,
    /// whose log may be intact.
    pub fn read_error(&self, error: FetchError) -> FetchError {
        match error {
            FetchError::Storage(_) if self.serves_as_follower => FetchError::NotLeader,
            error => error,
        }
    }
}
