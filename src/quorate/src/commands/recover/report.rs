//! The messages that all kinds of recovery share.

use std::path::PathBuf;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_quorum::{Backup, RecoverError, RecoveredNode};
use quorate_types::words::duration;
use quorate_types::{ClusterId, NodeId, Timestamp};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output;

pub(super) fn failure(node: NodeId, error: &RecoverError) -> Failure {
    let what = match error {
        RecoverError::Write(_) => format!("the recovery of node {node} is incomplete"),
        _ => format!("cannot recover node {node}; nothing was changed"),
    };
    Failure::new(what, error).hint(error.advice())
}

pub(super) fn cluster_of(image: &MetadataImage) -> String {
    output::or_dash::<ClusterId>(image.cluster_id())
}

pub(super) fn describe_age(backup: &Backup) -> String {
    let millis = Timestamp::now().millis() - backup.taken_at.millis();
    let age = Duration::from_millis(u64::try_from(millis).unwrap_or_default());
    format!(
        "The backup is from {} ({} old). All later changes to topics, offsets, users, ACLs and revocations are undone: \
         deleted users and ACLs are back, and revoked certificates are valid again. Repeat those changes.",
        backup.taken_at.to_rfc3339(),
        duration(age)
    )
}

/// The result of a step. `recovered` is `None` if there was nothing to do.
pub(super) fn as_json(node: NodeId, recovered: Option<&RecoveredNode>) -> Value {
    let Some(recovered) = recovered else {
        return json!({ "node_id": node.get(), "changed": false });
    };

    let text = |path: &PathBuf| path.display().to_string();
    json!({
        "node_id": node.get(),
        "changed": true,
        "cluster_id": cluster_of(&recovered.image),
        "former_metadata": recovered.former_metadata.as_ref().map(text),
        "set_aside_logs": recovered.set_aside_logs.iter().map(text).collect::<Vec<_>>(),
    })
}
