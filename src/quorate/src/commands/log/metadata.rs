//! Prints the identity and the metadata of a data directory for `quorate log dump`.

use quorate_log::{Findings, Offline, verify_directory};
use quorate_metadata::{BrokerState, LogId, MetadataImage};
use quorate_quorum::{MetadataCopy, MetadataSummary};
use serde_json::{Value, json};

use crate::commands::log::printer::Printer;
use crate::failure::{Failure, Outcome};
use crate::output::or_dash;

fn log_id_text(log_id: Option<LogId>) -> String {
    log_id.map_or_else(
        || "-".to_owned(),
        |id| format!("{} (term {})", id.index, id.term),
    )
}

fn log_id_json(log_id: Option<LogId>) -> Value {
    log_id.map_or(
        Value::Null,
        |id| json!({"index": id.index.get(), "term": id.term.get()}),
    )
}

/// Prints the directory's identity and metadata. With `entries`, also prints each entry of the metadata log.
pub(crate) fn print(offline: &Offline, entries: bool, printer: &mut Printer) -> Outcome {
    let root = offline.root().display().to_string();
    let mut findings = Findings::new(offline.root());
    let facts = verify_directory(offline.dir(), &mut findings)
        .map_err(|error| Failure::new(format!("cannot print {root}"), error))?;

    let object = json!({
        "path": root,
        "node_id": facts.node.map(|node| node.get()),
        "directory_id": facts.directory.map(|id| id.to_string()),
        "cluster_id": facts.cluster.map(|id| id.to_string()),
        "starts": facts.starts,
        "clean_broker_epoch": facts.clean_epoch.map(|epoch| epoch.get()),
        "seen_index": facts.seen.map(|index| index.get()),
        "boot_id": facts.boot.map(|id| id.to_string()),
    });
    printer.put("directory", object, || {
        let last_stop = facts.clean_epoch.map_or_else(
            || "not stopped cleanly".to_owned(),
            |epoch| format!("stopped cleanly with broker epoch {epoch}"),
        );
        format!(
            "data directory {root}: node {}, directory {}, cluster {}, started {} times, {last_stop}",
            or_dash(facts.node),
            or_dash(facts.directory),
            or_dash(facts.cluster),
            or_dash(facts.starts),
        )
    })?;

    if offline.root().join("metadata").is_dir() {
        let copy = MetadataCopy::open(offline.root(), &mut findings)
            .map_err(|error| Failure::new("cannot print the metadata", error))?;
        print_summary(copy.summary(), printer)?;
        if entries {
            for entry in copy.entries() {
                let object = json!({
                    "index": entry.index,
                    "term": entry.term,
                    "bytes": entry.bytes,
                    "entry": entry.kind,
                    "description": entry.what,
                });
                printer.put("entry", object, || {
                    format!(
                        "  entry {} term {} {} bytes {}: {}",
                        entry.index,
                        or_dash(entry.term),
                        entry.bytes,
                        entry.kind,
                        entry.what
                    )
                })?;
            }
        }
    }

    if !findings.is_clean() {
        let what = format!("some files are damaged: `quorate log verify {root}` names them");
        printer.put("damage", json!({"description": what}), || what.clone())?;
    }
    Ok(())
}

fn print_summary(summary: &MetadataSummary, printer: &mut Printer) -> Outcome {
    let snapshot = summary.snapshot.as_ref().map(
        |(file, last_included, bytes)| json!({"file": file, "last": log_id_json(*last_included), "bytes": bytes}),
    );
    let object = json!({
        "vote": summary.vote,
        "committed": log_id_json(summary.committed),
        "purged": log_id_json(summary.purged),
        "first_index": summary.first,
        "last": log_id_json(summary.last),
        "entries": summary.entries,
        "bytes": summary.bytes,
        "snapshot": snapshot,
    });
    printer.put("metadata", object, || {
        let snapshot = summary.snapshot.as_ref().map_or_else(
            || "no snapshot".to_owned(),
            |(file, last_included, bytes)| format!("{file} up to {}, {bytes} bytes", log_id_text(*last_included)),
        );
        format!(
            "metadata: vote {}, entries {} to {} ({}, {} bytes), committed {}, purged {}, {snapshot}",
            or_dash(summary.vote.as_ref()),
            or_dash(summary.first),
            log_id_text(summary.last),
            summary.entries,
            summary.bytes,
            log_id_text(summary.committed),
            log_id_text(summary.purged),
        )
    })?;

    for member in &summary.members {
        let object = json!({
            "node_id": member.id.node.get(),
            "directory_id": member.id.directory.to_string(),
            "address": member.address,
            "voter": member.voter,
        });
        printer.put("member", object, || {
            let role = if member.voter { "voter" } else { "observer" };
            format!("  {role} {} at {}", member.id, member.address)
        })?;
    }

    print_image(&summary.image, printer)
}

fn print_image(image: &MetadataImage, printer: &mut Printer) -> Outcome {
    for broker in image.brokers().values() {
        let state = match broker.state {
            BrokerState::Fenced => "fenced",
            BrokerState::Active => "active",
            BrokerState::ShuttingDown => "shutting down",
        };
        let object = json!({
            "node_id": broker.node.get(),
            "state": state,
            "broker_epoch": broker.epoch.get(),
            "address": broker.client.to_string(),
            "internal_address": broker.internal.to_string(),
        });
        printer.put("broker", object, || {
            format!(
                "  node {}: {state}, epoch {}, client address {}, internal address {}",
                broker.node, broker.epoch, broker.client, broker.internal
            )
        })?;
    }

    for topic in image.topics().values() {
        let object = json!({
            "name": topic.name.as_str(),
            "topic_id": topic.id.to_string(),
            "partitions": topic.partitions,
            "config": topic.config,
        });
        printer.put("topic", object, || {
            format!(
                "  topic {}: id {}, {} partitions, config {:?}",
                topic.name, topic.id, topic.partitions, topic.config
            )
        })?;
    }
    Ok(())
}
