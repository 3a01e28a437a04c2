//! Short descriptions of group proposals and requests for the trace.

use quorate_group::{ClassicRequest, Leave};
use quorate_metadata::{AlterGroup, ClassicChange, OffsetCommit};
use quorate_types::TopicPartition;

use super::calls::CallBody;
use crate::invariants::committed_offset;
use crate::trace::short_name;

pub(crate) fn partition_names<'a>(ids: impl IntoIterator<Item = &'a TopicPartition>) -> String {
    let names: Vec<String> = ids.into_iter().map(|id| short_name(*id)).collect();
    names.join(" ")
}

/// Describes the request of a Kafka consumer.
pub(crate) fn describe_request(body: &CallBody) -> String {
    match body {
        CallBody::Consumer(_, request) if request.leave == Leave::None => {
            let is_full = request.rebalance_timeout.is_some();
            let kind = if is_full { "full" } else { "partial" };
            let owned = request.owned.as_ref().map(partition_names);
            format!("{kind} heartbeat at {}, owns {owned:?}", request.epoch)
        }
        CallBody::Consumer(..) | CallBody::Classic(ClassicRequest::Leave { .. }) => {
            "leave".to_owned()
        }
        CallBody::Classic(ClassicRequest::Join(_)) => "join".to_owned(),
        CallBody::Classic(ClassicRequest::Sync { caller, .. }) => {
            format!("sync at {}", caller.generation)
        }
        CallBody::Classic(ClassicRequest::Heartbeat(caller)) => {
            format!("heartbeat at {}", caller.generation)
        }
        _ => "commit".to_owned(),
    }
}

pub(crate) fn describe_changes(changes: &[AlterGroup]) -> String {
    let descriptions = changes.iter().map(|alter| {
        let removals = alter
            .removed_members
            .iter()
            .map(|id| format!(", {id} is removed"));
        let (kind, members) = match &alter.classic {
            Some(ClassicChange::Conversion(members)) => (", conversion", members),
            Some(ClassicChange::Generation(_)) => (", generation", &alter.members),
            Some(ClassicChange::Assignments(_)) => (", assignments", &alter.members),
            Some(ClassicChange::Replacement { .. }) => (", replacement", &alter.members),
            None => ("", &alter.members),
        };
        let members = members.iter().map(|change| {
            let profile = change.profile.as_ref().map_or("", |_| " sets its profile");
            let parts = [
                ("releases", &change.release),
                ("must revoke", &change.revoke),
                ("gets", &change.assign),
            ];
            let changes: String = parts
                .iter()
                .filter(|(_, ids)| !ids.is_empty())
                .map(|(verb, ids)| format!(" {verb} {}", partition_names(*ids)))
                .collect();
            format!(", {}{profile}{changes}", change.member)
        });

        let details: String = removals.chain(members).collect();
        let version = alter.version;
        let coordinator = alter.coordinator_epoch;
        let epoch = version.map_or_else(
            || "new".to_owned(),
            |version| format!("at {}", version.epoch),
        );
        format!(
            "{} {epoch} by coordinator epoch {coordinator}{kind}{details}",
            alter.group
        )
    });
    descriptions.collect::<Vec<_>>().join("; ")
}

pub(crate) fn describe_commits(commits: &[OffsetCommit]) -> String {
    let descriptions = commits.iter().map(|commit| {
        let by = commit.committer.as_ref().map_or_else(
            || "an operator".to_owned(),
            |by| {
                format!(
                    "{} at {} #{:?}",
                    by.member,
                    by.epoch,
                    by.sequence.map(|seq| seq.get())
                )
            },
        );

        let items = commit.offsets.iter();
        let offsets: String = items
            .map(|item| {
                format!(
                    " {} {:?}",
                    short_name(item.partition),
                    item.offset.map(committed_offset)
                )
            })
            .collect();
        format!("{}: {by} commits{offsets}", commit.group)
    });
    descriptions.collect::<Vec<_>>().join("; ")
}
