//! I63: a copied offset never exceeds the mirror's high watermark, and never replaces one that a client has committed here.
//! When it is stored, the mirrors have every record that the source had committed before that offset, in all topics.
//!
//! This module also checks that a group that `link sync` calls ready has its latest offsets (LK-13), and that the link raises
//! a log start only after it has copied the offsets that the groups had when the source did so (LK-8).
//!
//! Not verified: topics of which any partition may be left out (LK-11), rounds during which new topics lack nodes, and topics that
//! the link may not describe. A round can miss a group that is changing its coordinator at the source.

use quorate_link::{GroupState, SyncError, SyncReport};
use quorate_metadata::{CommittedOffset, MetadataImage, MirrorState};
use quorate_types::{GroupId, Offset, TopicPartition};

use crate::invariants::links::oracle::LinkOracle;
use crate::invariants::{AppliedEntry, Violation, committed_offset};
use crate::links::source::cluster::Source;
use crate::links::source::history::Tick;
use crate::trace::note;
use crate::world::World;

const NAME: &str = "I63 copied offsets are never ahead of copied records";

/// The index of the source's commit from which an offset was copied.
fn commit_index(stored: &CommittedOffset) -> Option<usize> {
    stored.metadata.parse().ok()
}

impl LinkOracle {
    /// Describes a commit that a group had made at a time, if this cluster has neither it nor a later one.
    pub(super) fn find_uncopied_commit(
        &self,
        source: &Source,
        image: &MetadataImage,
        group: &GroupId,
        id: TopicPartition,
        at: Tick,
    ) -> Option<String> {
        let origin = self.origin(&id).filter(|origin| source.is_live(origin.0))?;
        let expected = source.history.last_commit(group, origin, at)?;
        let stored = image.offsets(group).get(&id).and_then(commit_index);
        (stored < Some(expected))
            .then(|| format!("{group} has commit {stored:?} instead of {expected}"))
    }

    fn check_copied_offset(
        &self,
        source: &Source,
        image: &MetadataImage,
        group: &GroupId,
        id: TopicPartition,
        stored: &CommittedOffset,
    ) -> Result<(), String> {
        if self.moved_groups.contains(group) {
            return Err("a client of this cluster has committed for the group".to_owned());
        }
        let state = image.links().mirror(id.topic_id).map(|mirror| mirror.state);
        if !matches!(state, Some(MirrorState::Copying | MirrorState::Promoted)) {
            return Err(format!("the mirror's state is {state:?}"));
        }

        let offset = committed_offset(stored.offset);
        let commit = commit_index(stored).map(|index| &source.history.commits[index]);
        let Some(commit) = commit.filter(|commit| {
            commit.group == *group
                && self.partitions[&id].origins.contains(&commit.partition)
                && commit.offset >= offset
        }) else {
            return Err("the group has not committed that in this partition".to_owned());
        };
        let high_watermark = self.partitions[&id].committed_end;
        if offset > high_watermark {
            return Err(format!("the high watermark is {high_watermark}"));
        }

        for (origin, topic) in source.live_topics() {
            let topic_id = image.topic_by_name(&topic.name).map(|topic| topic.id);
            let is_invisible = topic.was_denied
                && topic_id.is_none_or(|id| {
                    image
                        .links()
                        .partitions_of(id)
                        .any(|(_, it)| it.behind_since.is_some())
                });
            if !self.has_lacked_nodes
                && !is_invisible
                && !self.excused_topics.contains(&topic.name)
                && let Some((key, offset)) =
                    self.find_uncopied_record(source, origin, topic_id, commit.at)
            {
                return Err(format!("offset {offset} of {key:?} is not copied"));
            }
        }
        Ok(())
    }
}

impl World {
    /// Checks the offsets that an entry of the link's coordinator has changed.
    pub(super) fn check_copied_offsets(
        &mut self,
        entry: &AppliedEntry<'_>,
    ) -> Result<(), Violation> {
        let Some(run) = &self.link else {
            return Ok(());
        };

        for group in entry.after.groups().keys() {
            let before = entry.before.offsets(group);
            for (id, stored) in &entry.after.offsets(group) {
                if before.get(id) == Some(stored) {
                    continue;
                }

                self.counts.link.copied_offsets += 1;
                let result =
                    run.oracle
                        .check_copied_offset(&run.source, entry.after, group, *id, stored);
                if let Err(reason) = result {
                    let CommittedOffset {
                        offset, metadata, ..
                    } = stored;
                    return Err((
                        None,
                        format!(
                            "{NAME}: {group} gets {offset:?} of commit {metadata}, but {reason}"
                        ),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks a log start that the link is about to set.
    pub(crate) fn check_link_deletion(&mut self, id: TopicPartition, start: Offset) {
        let Some(run) = &self.link else {
            return;
        };
        let image = self.quorum.latest();
        let mirror = image.links().mirror(id.topic_id);
        let origin = run
            .oracle
            .origin(&id)
            .filter(|key| !run.source.topics[key.0].was_denied);
        let origin = origin.and_then(|key| run.source.partition(key));
        let Some(origin) =
            origin.filter(|_| mirror.is_some_and(|it| it.state == MirrorState::Copying))
        else {
            return;
        };

        let reason = match origin
            .starts
            .iter()
            .find(|(offset, _)| *offset >= start.get())
        {
            Some((_, at)) => run
                .source
                .groups()
                .filter(|it| !run.oracle.once_moved_groups.contains(*it))
                .filter(|it| !run.oracle.may_have_missed(&run.source, it))
                .find_map(|group| {
                    run.oracle
                        .find_uncopied_commit(&run.source, image, group, id, *at)
                }),
            None => Some("the source has never done so".to_owned()),
        };
        if let Some(reason) = reason {
            let reason = format!(
                "LK-8 offsets are copied before deletions: the link deletes before {start}, but {reason}"
            );
            self.report_violation(Some(id), reason);
        }
    }

    /// Checks the coordinator's response to an operator's request.
    pub(crate) fn on_sync_response(&mut self, number: u64, result: &Result<SyncReport, SyncError>) {
        note!(self, None, "request {number}: {result:?}");
        let Some(run) = &mut self.link else {
            return;
        };
        let report = match result {
            Ok(report) => report,
            Err(SyncError::TimedOut(_)) => return drop(run.oracle.requests.remove(&number)),
            Err(SyncError::Refused(_) | SyncError::Unconfirmed) => return,
        };

        self.counts.link.syncs += 1;
        let image = self.quorum.latest();
        let request = &run.oracle.requests[&number];
        let is_checked = |group: &&GroupId| {
            let state = report.groups.iter().find(|(id, _)| id == *group);
            let must_be_current = match state {
                Some((_, state)) => *state == GroupState::Ready,
                None => !run.oracle.may_have_missed(&run.source, group),
            };
            must_be_current && !run.oracle.once_moved_groups.contains(*group)
        };
        let is_copying = |id: &&TopicPartition| {
            let mirror = image.links().mirror(id.topic_id);
            mirror.is_some_and(|mirror| mirror.state == MirrorState::Copying)
                && run
                    .oracle
                    .origin(id)
                    .is_some_and(|key| !run.source.topics[key.0].was_denied)
        };

        let reason = run.source.groups().filter(is_checked).find_map(|group| {
            let mut partitions = request.partitions.iter().filter(is_copying);
            partitions.find_map(|id| {
                run.oracle
                    .find_uncopied_commit(&run.source, image, group, *id, request.at)
            })
        });
        if let Some(reason) = reason {
            self.report_violation(
                None,
                format!("LK-13 a sync names the groups that are not ready: {reason}"),
            );
        }
    }
}
