//! Handles the forms that reset a group's offsets and delete records.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::OffsetToCommit;

use super::{CHANGED, check_confirmation, group, topic, topic_path};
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
        .map(|change| OffsetToCommit::new(topic.name.as_str(), change.partition, change.to))
        .collect();
    console
        .client()?
        .alter_offsets(id.as_str(), &offsets)
        .await?;
    Ok(format!("/groups/{}", segment(id.as_str())))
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

    let client = &console.client()?;
    let name = topic.name.as_str();
    let id = Some(topic.id);
    let deletions = changes
        .into_iter()
        .filter(|change| change.to > change.from)
        .map(|change| async move {
            let deletion = client.delete_records_of(name, id, change.partition, Some(change.to));
            deletion.await.map(|_start| ())
        });
    stream::iter(deletions)
        .buffer_unordered(MAX_CONCURRENT_DELETIONS)
        .try_collect::<()>()
        .await?;
    Ok(topic_path(topic.name.as_str()))
}
