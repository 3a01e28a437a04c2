//! Handles the forms that reset a group's offsets and delete records.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_gateway::{Caller, Deletion, MAX_OFFSETS, NamedOffset, TopicKey, with_retries};
use quorate_types::{GroupId, RequestError};

use super::{
    ACTION_TIMEOUT, CHANGED, check_confirmation, group, retry_deadline, topic, topic_path,
};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::form::FormError;
use crate::offset_target::{committed_offsets, offset_changes, parse_target, selected_partitions};

/// The maximum number of partitions whose records are deleted concurrently.
const MAX_CONCURRENT_DELETIONS: usize = 32;

pub(super) async fn reset_offsets(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let caller = console.caller();
    let topic = topic(console, form).await?;
    let id = group(form)?;
    let image = caller.newest_metadata().await;
    // The group epoch changes when members join or leave, so it shows whether the group has changed since the preview.
    let epoch = image.group(&id).map(|group| group.epoch.get().to_string());
    if epoch.as_deref() != form.get("epoch") {
        return Err(CHANGED.into());
    }

    let committed = committed_offsets(&image, &id, &topic);
    let target = parse_target(form)?;
    let partitions = selected_partitions(form, &topic)?;
    let changes = offset_changes(caller, &topic, target, partitions, &committed).await?;

    let offsets: Vec<_> = changes
        .into_iter()
        .map(|change| NamedOffset {
            topic: TopicKey::Both(topic.name.as_str(), topic.id),
            partition: change.partition,
            offset: Some(change.to.into()),
            leader_epoch: None,
            metadata: "",
        })
        .collect();
    for offsets in offsets.chunks(MAX_OFFSETS) {
        with_retries(retry_deadline(), || commit(caller, &id, offsets)).await?;
    }
    Ok(format!("/groups/{}", segment(id.as_str())))
}

/// Commits offsets for a group without members. If some are refused, the others are still committed.
async fn commit(
    caller: &Caller,
    group: &GroupId,
    offsets: &[NamedOffset<'_>],
) -> Result<(), RequestError> {
    let refusals = caller
        .groups()
        .commit(group, None, offsets, ACTION_TIMEOUT)
        .await?;
    let Some(&(index, code)) = refusals.first() else {
        return Ok(());
    };
    let message = format!("not committed: {}: {code}", offsets[index].partition_name());
    Err(RequestError::new(code, message))
}

pub(super) async fn delete_records(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let topic = topic(console, form).await?;
    check_confirmation(form, topic.name.as_str())?;

    let target = parse_target(form)?;
    let partitions = selected_partitions(form, &topic)?;
    let changes = offset_changes(
        console.caller(),
        &topic,
        target,
        partitions,
        &BTreeMap::new(),
    )
    .await?;

    let caller = console.caller();
    let key = TopicKey::Both(topic.name.as_str(), topic.id);
    let deletions = changes
        .into_iter()
        .filter(|change| change.to > change.from)
        .map(|change| {
            let deletion = Deletion::Before(Some(change.to));
            let number = change.partition;
            with_retries(retry_deadline(), move || async move {
                let partition = caller.topics().find_partition(key, number).await?;
                let deletion = caller
                    .logs()
                    .delete_records(&partition, deletion, ACTION_TIMEOUT);
                deletion.await.map(drop)
            })
        });
    stream::iter(deletions)
        .buffer_unordered(MAX_CONCURRENT_DELETIONS)
        .try_collect::<()>()
        .await?;
    Ok(topic_path(topic.name.as_str()))
}
