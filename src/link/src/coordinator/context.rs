//! What the parts of a coordinator share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use quorate_metadata::{Link, LinkChange, Outcome, RoundChange, RoundId};
use quorate_types::{ErrorCode, Offset, TopicPartition};

use crate::client::SourceClient;
use crate::host::LinkHost;
use crate::source::{SourceError, SourceResult};

pub(super) struct Context {
    pub(super) host: Arc<dyn LinkHost>,
    pub(super) client: SourceClient,
    /// The link as of the start of the current step.
    pub(super) link: Link,
    pub(super) round_id: RoundId,
}

/// The partitions that a round has waited for, and those that it has not.
#[derive(Default)]
pub(super) struct Coverage {
    /// The partitions that have reached the source's high watermarks, each with the source's log start and that offset.
    pub(super) covered: BTreeMap<TopicPartition, Range<Offset>>,
    /// The other partitions of the mirrors that are being copied.
    pub(super) left_out: BTreeSet<TopicPartition>,
    /// The partitions that can get offsets, each with the first offset that will remain and the highest one that a group may get.
    pub(super) offset_ranges: BTreeMap<TopicPartition, Range<Offset>>,
}

impl Context {
    /// Fences the proposals of earlier steps, and adopts the link's settings. Returns whether the source's addresses or ID have
    /// changed.
    pub(super) fn begin_step(&mut self) -> bool {
        self.round_id.step += 1;

        let image = self.host.image();
        if let Some(link) = image.links().get(&self.link.name)
            && link.created_index == self.link.created_index
        {
            self.link = link.clone();
        }
        self.client.follow(&self.link)
    }

    pub(super) fn link_change(&self, change: RoundChange) -> LinkChange {
        LinkChange::Round {
            link: self.link.name.clone(),
            created_index: self.link.created_index,
            round: self.round_id,
            change,
        }
    }

    /// Proposes a change.
    ///
    /// # Errors
    /// If the outcome is unknown, or if the change was refused because this coordinator or its image is out of date.
    pub(super) fn propose(
        &self,
        change: RoundChange,
    ) -> impl Future<Output = SourceResult<Outcome>> + use<> {
        let host = Arc::clone(&self.host);
        let change = self.link_change(change);
        async move { check_outcome(host.propose(change).await) }
    }
}

pub(super) fn check_outcome(outcome: Option<Outcome>) -> SourceResult<Outcome> {
    match outcome {
        None => Err(SourceError::transient(
            "this cluster's metadata quorum does not respond",
        )),
        Some(Outcome::Refused(refusal))
            if matches!(
                refusal.code,
                ErrorCode::NotCoordinator | ErrorCode::StaleProposal
            ) =>
        {
            Err(SourceError::transient(refusal.message))
        }
        Some(outcome) => Ok(outcome),
    }
}
