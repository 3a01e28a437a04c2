//! Reads the offsets of the source's groups, and stores them in the groups that have not moved yet (LK-13).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{Command, CopiedGroup, CopiedOffset, MetadataImage, Outcome, RoundChange};
use quorate_types::{Bug, ErrorCode, GroupId, LinkName, TopicPartition, is_injected};

use crate::coordinator::context::{Context, Coverage};
use crate::coordinator::topics::TopicUpdater;
use crate::source::{SourceError, SourceGroup, SourceOffset, SourceResult};
use crate::status::GroupState;

/// The approximate limit on the size of one command.
const MAX_COMMAND_BYTES: usize = 1 << 20;
/// The size of an offset in a command, without its metadata.
const OFFSET_BYTES: usize = 128;
/// The size of the longest metadata that a client could commit here.
const MAX_METADATA_BYTES: usize = 12 << 10;
/// A group whose offsets do not change is stored again after this time, so that it expires only once the source has dropped it.
const RENEWAL_AGE: Duration = Duration::from_secs(1_200);
/// How long a commit at the source is reported for a group that has moved.
const COMMIT_MEMORY: Duration = Duration::from_secs(600);

/// A group at the source, with its offsets or the reason why they could not be read.
pub(super) struct GroupOffsets {
    group: SourceGroup,
    offsets: SourceResult<Vec<SourceOffset>>,
}

impl GroupOffsets {
    /// Whether the offsets could not be read, but probably can in a later round.
    pub(super) fn is_delayed(&self) -> bool {
        self.offsets
            .as_ref()
            .is_err_and(|error| !error.kind.needs_operator())
    }
}

/// Reads the offsets of all groups that match the link's patterns.
pub(super) async fn read_offsets(
    context: &mut Context,
    require_stable: bool,
) -> SourceResult<Vec<GroupOffsets>> {
    let patterns = &context.link.settings.groups;
    if patterns.is_empty() {
        return Ok(Vec::new());
    }

    let mut groups = context.client.list_groups().await?;
    let names = groups.keys().map(|group| group.id.to_string()).collect();
    let names = context.host.select(patterns, names).await;
    groups.retain(|group, _| names.contains(group.id.as_str()));

    let requests = groups
        .iter()
        .map(|(group, brokers)| (brokers[0], group.clone()))
        .collect();
    let offsets = context.client.group_offsets(requests, require_stable).await;
    let groups = groups
        .into_iter()
        .zip(offsets)
        .map(|((group, brokers), offsets)| {
            // A former coordinator would return old offsets.
            let offsets = match brokers[..] {
                [first, second, ..] => Err(SourceError::transient(format!(
                    "the source's brokers {first} and {second} both claim to coordinate the group"
                ))),
                _ => offsets,
            };
            GroupOffsets { group, offsets }
        });
    Ok(groups.collect())
}

/// A group that has moved, as the source last showed it.
struct MovedGroup {
    offsets: Vec<CopiedOffset>,
    changed_at: Option<Duration>,
}

#[derive(Default)]
pub(super) struct OffsetCopier {
    moved_groups: BTreeMap<GroupId, MovedGroup>,
}

impl OffsetCopier {
    /// Stores the offsets that have changed, and returns the state of each group that has any in the link's topics.
    pub(super) async fn copy(
        &mut self,
        context: &mut Context,
        groups: &[GroupOffsets],
        coverage: &Coverage,
        topics: &TopicUpdater,
    ) -> SourceResult<Vec<(GroupId, GroupState)>> {
        let image = context.host.image();
        let link = &context.link.name;
        let now = context.host.now();
        let mut moved_groups = std::mem::take(&mut self.moved_groups);

        let mut states = BTreeMap::new();
        let mut copies = Vec::new();
        for GroupOffsets { group, offsets } in groups {
            let id = &group.id;
            let mut names = offsets.iter().flatten().map(|offset| &offset.topic);
            let skipped_topic = names.find(|name| topics.is_skipped(name));
            let offsets = offsets
                .as_ref()
                .map(|offsets| in_mirrors(&image, link, offsets));
            let state = match offsets {
                Ok(offsets) if offsets.is_empty() && skipped_topic.is_none() => continue,
                _ if !may_copy(&image, link, id) => {
                    self.watch(id, moved_groups.remove(id), offsets.ok(), now)
                }
                Ok(offsets) => {
                    let (copy, state) = plan_copy(&image, group, offsets, coverage);
                    copies.extend(copy);
                    skipped_topic.map_or(state, |name| {
                        GroupState::NotReady(format!(
                            "it reads topic {name}, which the link has skipped"
                        ))
                    })
                }
                Err(error) => GroupState::NotReady(error.message.clone()),
            };
            states.insert(id.clone(), state);
        }

        for groups in into_commands(copies) {
            for (id, code) in store_groups(context, groups).await? {
                states.insert(id, state_after_refusal(code));
            }
        }
        Ok(states.into_iter().collect())
    }

    /// Notices if a group that is used here still commits at the source, in which case records are processed twice.
    fn watch(
        &mut self,
        id: &GroupId,
        previous: Option<MovedGroup>,
        offsets: Option<Vec<CopiedOffset>>,
        now: Duration,
    ) -> GroupState {
        let group = match (previous, offsets) {
            (Some(previous), Some(offsets)) if previous.offsets != offsets => Some(MovedGroup {
                offsets,
                changed_at: Some(now),
            }),
            (None, Some(offsets)) => Some(MovedGroup {
                offsets,
                changed_at: None,
            }),
            (previous, _) => previous,
        };

        let changed_at = group.as_ref().and_then(|group| group.changed_at);
        self.moved_groups
            .extend(group.map(|group| (id.clone(), group)));
        GroupState::UsedHere {
            commits_at_source: changed_at.is_some_and(|at| now < at + COMMIT_MEMORY),
        }
    }
}

/// Proposes one command, and returns the groups that could not be stored. It leaves out those that the image would refuse, which
/// would otherwise fill the metadata log in every round.
async fn store_groups(
    context: &mut Context,
    mut groups: Vec<CopiedGroup>,
) -> SourceResult<BTreeMap<GroupId, ErrorCode>> {
    let max_groups = context.host.max_groups();
    let change = |groups: &[CopiedGroup]| RoundChange::CopyOffsets {
        groups: groups.to_vec(),
        max_groups,
    };

    let command = Command::AlterLinks(Box::new(context.link_change(change(&groups))));
    let outcome = context.host.image().preview_outcome(&command);
    let mut refusals = refused_groups(&groups, outcome)?;

    groups.retain(|copy| !refusals.contains_key(&copy.group));
    if !groups.is_empty() {
        let outcome = context.propose(change(&groups)).await?;
        refusals.extend(refused_groups(&groups, outcome)?);
    }
    Ok(refusals)
}

fn refused_groups(
    groups: &[CopiedGroup],
    outcome: Outcome,
) -> SourceResult<BTreeMap<GroupId, ErrorCode>> {
    let Outcome::ItemResults { refused } = outcome else {
        return Err(SourceError::transient(
            "the metadata quorum refused the offsets",
        ));
    };
    let items = refused.into_iter();
    Ok(items
        .filter_map(|item| Some((groups.get(item.group as usize)?.group.clone(), item.code)))
        .collect())
}

fn may_copy(image: &MetadataImage, link: &LinkName, group: &GroupId) -> bool {
    image.may_copy_group(link, group) || is_injected(Bug::OverwriteMovedGroup)
}

/// The offsets that belong to the link's topics, in the order of their partitions.
fn in_mirrors(
    image: &MetadataImage,
    link: &LinkName,
    offsets: &[SourceOffset],
) -> Vec<CopiedOffset> {
    let to_copy = |source: &SourceOffset| {
        let topic = image.topic_by_name(&source.topic)?;
        (image.links().mirror(topic.id)?.link == *link).then(|| CopiedOffset {
            partition: TopicPartition::new(topic.id, source.partition),
            offset: source.offset,
            metadata: source.metadata.clone(),
        })
    };
    let mut offsets: Vec<_> = offsets.iter().filter_map(to_copy).collect();
    offsets.sort_by_key(|offset| offset.partition);
    offsets
}

/// Decides which of a group's offsets to store, if anything is to be stored.
fn plan_copy(
    image: &MetadataImage,
    group: &SourceGroup,
    offsets: Vec<CopiedOffset>,
    coverage: &Coverage,
) -> (Option<CopiedGroup>, GroupState) {
    let stored_offsets = image.offsets(&group.id);
    let mut state = GroupState::Ready;
    let mut changed = Vec::new();

    for mut offset in offsets {
        let id = offset.partition;
        let mut note = |reason: &str| {
            if state == GroupState::Ready {
                state = GroupState::NotReady(format!(
                    "its offset in {} {reason}",
                    image.partition_name(&id)
                ));
            }
        };
        let Some(range) = coverage.offset_ranges.get(&id) else {
            note("was not copied, because the partition is left out, closed or promoted by force");
            continue;
        };
        if offset.metadata.len() > MAX_METADATA_BYTES {
            note("was not copied, because its metadata is too long");
            continue;
        }
        if offset.offset < range.start {
            note("is below the log start");
        }

        offset.offset = offset.offset.min(range.end);
        let is_stored = stored_offsets.get(&id).is_some_and(|stored| {
            stored.offset == offset.offset.into()
                && stored.metadata == offset.metadata
                && stored.leader_epoch.is_none()
        });
        if !is_stored {
            changed.push(offset);
        }
    }

    let empty_since = image.group(&group.id).and_then(|group| group.empty_since);
    let needs_renewal =
        empty_since.is_some_and(|since| image.cluster_uptime().since(since) >= RENEWAL_AGE);
    let copy = (needs_renewal || !changed.is_empty()).then(|| CopiedGroup {
        group: group.id.clone(),
        is_queue: group.is_queue,
        offsets: changed,
    });
    (copy, state)
}

/// Packs the groups into commands of a limited size. Only a group that is too large for one command is split.
fn into_commands(groups: Vec<CopiedGroup>) -> Vec<Vec<CopiedGroup>> {
    // JSON may need six bytes for one byte of text.
    let size_of = |offset: &CopiedOffset| OFFSET_BYTES + 6 * offset.metadata.len();
    let mut commands: Vec<Vec<CopiedGroup>> = Vec::new();
    let mut command_bytes = 0;

    for mut group in groups {
        let mut offsets = std::mem::take(&mut group.offsets).into_iter().peekable();
        loop {
            let mut part = group.clone();
            let mut bytes = OFFSET_BYTES + 6 * group.group.as_str().len();
            while let Some(offset) = offsets.next_if(|_| bytes < MAX_COMMAND_BYTES) {
                bytes += size_of(&offset);
                part.offsets.push(offset);
            }

            match commands.last_mut() {
                Some(command) if command_bytes + bytes <= MAX_COMMAND_BYTES => command.push(part),
                _ => {
                    commands.push(vec![part]);
                    command_bytes = 0;
                }
            }
            command_bytes += bytes;
            if offsets.peek().is_none() {
                break;
            }
        }
    }
    commands
}

fn state_after_refusal(code: ErrorCode) -> GroupState {
    let reason = match code {
        ErrorCode::NonEmptyGroup => {
            return GroupState::UsedHere {
                commits_at_source: false,
            };
        }
        ErrorCode::PolicyViolation => {
            "this cluster has too many groups; raise max-groups, or delete some"
        }
        _ => {
            "this cluster's metadata has no room for its offsets; delete groups that are no longer needed"
        }
    };
    GroupState::NotReady(reason.to_owned())
}
