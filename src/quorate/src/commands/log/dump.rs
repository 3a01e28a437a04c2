//! `quorate log dump`: prints the files of partitions or an object, including the location of any damage. Only one batch
//! of a partition is held in memory at a time.

use std::ops::Range;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_log::{
    Offline, OfflinePartition, OfflineTarget, PartitionFiles, SegmentPart, SegmentWalk, segments,
    topic_in_path,
};
use quorate_record::put_record;
use quorate_record::{Batch, BatchHeader, Record};
use quorate_replication::ObjectIndex;
use serde_json::{Map, Value, json};

use crate::commands::log::args::DumpArgs;
use crate::commands::log::metadata;
use crate::commands::log::object::{ObjectDamage, ObjectFile};
use crate::commands::log::printer::Printer;
use crate::failure::{Failure, Outcome};
use crate::global_args::OutputFormat;
use crate::output::counted;

pub(crate) fn run(offline: &Offline, args: &DumpArgs, format: OutputFormat) -> Outcome {
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(format!("cannot print {}", args.path.display()), error)
    };

    let is_selected = |partition: &OfflinePartition| {
        args.partition.as_ref().is_none_or(|(topic, number)| {
            partition.id.as_ref().is_some_and(|(name, id)| {
                *name == topic_in_path(topic) && id.partition.get() == *number
            })
        })
    };
    let partitions: Vec<OfflinePartition> = offline
        .partitions()
        .map_err(|error| to_failure(&error))?
        .into_iter()
        .filter(is_selected)
        .collect();
    if partitions.is_empty()
        && let Some((topic, number)) = &args.partition
    {
        let reason = format!("the node has no directory for partition {topic}-{number}");
        return Err(to_failure(&reason).hint("list the node's partitions with `ls DATA-DIR/logs`"));
    }

    let mut printer = Printer::new(format);
    if *offline.target() == OfflineTarget::DataDirectory && args.partition.is_none() {
        metadata::print(offline, args.metadata, &mut printer)?;
    }

    let only_segment = match offline.target() {
        OfflineTarget::Segment(_, base) => Some(*base),
        _ => None,
    };
    for partition in &partitions {
        let mut dump = PartitionDump {
            offline,
            partition,
            out: LogPrinter::new(args, &mut printer, Some(partition)),
        };
        dump.run(only_segment)?;
    }
    printer.flush()
}

/// Prints the file of one object.
pub(super) fn run_on_object(object: &ObjectFile, args: &DumpArgs, format: OutputFormat) -> Outcome {
    let mut printer = Printer::new(format);
    LogPrinter::new(args, &mut printer, None).object(object)?;
    printer.flush()
}

/// Whether a batch's checksum is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Crc {
    Valid,
    Invalid,
}

/// The state of printing one partition.
struct PartitionDump<'a> {
    offline: &'a Offline,
    partition: &'a OfflinePartition,
    out: LogPrinter<'a>,
}

impl PartitionDump<'_> {
    fn failed(&self, error: impl std::fmt::Display) -> Failure {
        let path = self.offline.root().join(&self.partition.path);
        Failure::new(format!("cannot print {}", path.display()), error)
    }

    fn run(&mut self, only_segment: Option<quorate_types::Offset>) -> Outcome {
        let dir = self.offline.dir();
        let folder = self.partition.path.as_str();
        let base_offsets = segments(dir, folder).map_err(|error| self.failed(error))?;
        let files = PartitionFiles::read(dir, folder).map_err(|error| self.failed(error))?;

        let path = self.offline.root().join(folder).display().to_string();
        let id = self.partition.id.as_ref().map(|(_, id)| id.topic_id);
        let name = self.partition.id.as_ref().map_or_else(
            || "partition".to_owned(),
            |(topic, id)| {
                format!(
                    "partition {topic}-{}, topic id {}",
                    id.partition, id.topic_id
                )
            },
        );
        let object = json!({"path": path, "topic_id": id.map(|id| id.to_string())});
        self.out
            .put("partition", object, || format!("{name}: {path}"))?;

        if only_segment.is_none() {
            self.files(&files)?;
        }
        for (index, base) in base_offsets.iter().enumerate() {
            let next = base_offsets.get(index + 1);
            let is_before_start =
                next.is_some_and(|end| end.get() <= self.out.args.from_offset.unwrap_or(0));
            if only_segment.is_some_and(|only_base| only_base != *base)
                || is_before_start
                || self.out.remaining == 0
            {
                continue;
            }
            self.segment(folder, *base)?;
        }
        Ok(())
    }

    fn files(&mut self, files: &PartitionFiles) -> Outcome {
        // Only the last checkpoint is in effect.
        if let Some(last) = files.positions.last() {
            let object = json!({
                "position": last.position,
                "log_start": last.log_start.get(),
                "high_watermark": last.high_watermark.get(),
                "recovery_point": last.recovery_point.get(),
            });
            self.out.put("checkpoint", object, || {
                format!(
                    "  checkpoint at {}: log start {}, high watermark {}, recovery point {}",
                    last.position, last.log_start, last.high_watermark, last.recovery_point
                )
            })?;
        }

        for (epoch, first) in files.epochs.entries() {
            let object = json!({"leader_epoch": epoch.get(), "first_offset": first.get()});
            self.out.put("epoch", object, || {
                format!("  epoch {epoch} from offset {first}")
            })?;
        }

        for (snapshot_offset, states) in &files.snapshots {
            for producer in states.iter() {
                // The producer's last batches, which the log remembers in order to detect duplicates.
                let last: Vec<Value> = producer
                    .last
                    .iter()
                    .map(|(sequence, count, base)| {
                        json!({
                            "base_sequence": sequence.get(),
                            "records": count,
                            "base_offset": base.get(),
                        })
                    })
                    .collect();
                let object = json!({
                    "snapshot_offset": snapshot_offset.get(),
                    "producer_id": producer.id.get(),
                    "producer_epoch": producer.epoch.get(),
                    "last_batches": last,
                });
                self.out.put("producer", object, || {
                    let texts: Vec<String> = producer
                        .last
                        .iter()
                        .map(|(sequence, count, base)| {
                            format!("sequence {sequence} ({count} at offset {base})")
                        })
                        .collect();
                    let id = producer.id;
                    let epoch = producer.epoch;
                    let last = texts.join(", ");
                    format!("  producer {id} as of offset {snapshot_offset}: epoch {epoch}, {last}")
                })?;
            }
        }
        Ok(())
    }

    fn segment(&mut self, folder: &str, base: quorate_types::Offset) -> Outcome {
        let walk = SegmentWalk::open(self.offline.dir(), folder, base);
        let mut walk = walk.map_err(|error| self.failed(error))?;
        let file = Path::new(walk.path())
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        let length = walk.length();
        let object = json!({"file": file, "base_offset": base.get(), "bytes": length});
        self.out.put("segment", object, || {
            format!("  segment {file}: {length} bytes")
        })?;

        while self.out.remaining > 0 {
            let part = walk.next_part().map_err(|error| self.failed(error))?;
            match part {
                None => break,
                Some(SegmentPart::Batch { position, batch }) => {
                    if batch.end_offset().get() > self.out.args.from_offset.unwrap_or(0) {
                        self.out.batch(position, &batch)?;
                    }
                }
                Some(SegmentPart::Damage {
                    position,
                    until,
                    error,
                    header,
                }) => {
                    if let Some(header) = &header {
                        self.out.header(position, header, Crc::Invalid)?;
                    }
                    let object = json!({
                        "position": position,
                        "end": until,
                        "description": error.to_string(),
                    });
                    self.out.put("damage", object, || {
                        format!("    damaged from position {position} to {until}: {error}")
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// Prints the lines of one partition or object.
struct LogPrinter<'a> {
    args: &'a DumpArgs,
    printer: &'a mut Printer,
    /// The JSON fields that name the partition, if it is known.
    partition_fields: Map<String, Value>,
    /// The number of batches, or of records with --records, that may still be printed.
    remaining: u64,
}

impl<'a> LogPrinter<'a> {
    fn new(
        args: &'a DumpArgs,
        printer: &'a mut Printer,
        partition: Option<&OfflinePartition>,
    ) -> Self {
        let mut partition_fields = Map::new();
        if let Some((topic, id)) = partition.and_then(|partition| partition.id.as_ref()) {
            partition_fields.insert("topic".to_owned(), topic.as_str().into());
            partition_fields.insert("partition".to_owned(), id.partition.get().into());
        }

        Self {
            args,
            printer,
            partition_fields,
            remaining: args.max.unwrap_or(u64::MAX),
        }
    }

    fn put(&mut self, kind: &str, fields: Value, text: impl FnOnce() -> String) -> Outcome {
        let mut object = self.partition_fields.clone();
        if let Value::Object(fields) = fields {
            object.extend(fields);
        }
        self.printer.put(kind, Value::Object(object), text)
    }

    fn object(&mut self, file: &ObjectFile) -> Outcome {
        let index = match file.index() {
            Ok(index) => index,
            Err(damage) => return self.object_damage(&damage),
        };
        self.object_index(&index, file.size())?;

        let from = self.args.from_offset.unwrap_or(0);
        for block in &index.blocks {
            if block.offsets.end.get() <= from || self.remaining == 0 {
                continue;
            }
            let batches = match file.batches(block) {
                Ok(batches) => batches,
                Err(damage) => {
                    self.object_damage(&damage)?;
                    continue;
                }
            };

            let mut position = block.bytes.start;
            for batch in batches {
                if batch.end_offset().get() > from && self.remaining > 0 {
                    self.batch(position, &batch)?;
                }
                position += batch.size() as u64;
            }
        }
        file.surplus(&index)
            .map_or(Ok(()), |damage| self.object_damage(&damage))
    }

    fn object_index(&mut self, index: &ObjectIndex, size: u64) -> Outcome {
        let path = self.args.path.display().to_string();
        let number = index.head.plan.number;
        let offsets = index.head.plan.range();
        let last = offsets.end.get().saturating_sub(1);
        let object = json!({
            "path": path,
            "number": number,
            "base_offset": offsets.start.get(),
            "last_offset": last,
            "blocks": index.blocks.len(),
            "bytes": size,
        });
        self.put("object", object, || {
            let blocks = counted(index.blocks.len() as u64, "block", "blocks");
            format!(
                "object {number}, offsets {}-{last}, {blocks}, {size} bytes: {path}",
                offsets.start
            )
        })?;

        for transaction in &index.aborted {
            let object = json!({
                "producer_id": transaction.producer.get(),
                "first_offset": transaction.first_offset.get(),
                "marker_offset": transaction.marker_offset.get(),
            });
            self.put("aborted", object, || {
                format!(
                    "  aborted transaction of producer {}: offsets {}-{}",
                    transaction.producer, transaction.first_offset, transaction.marker_offset
                )
            })?;
        }
        Ok(())
    }

    fn object_damage(&mut self, damage: &ObjectDamage) -> Outcome {
        let Range { start, end } = damage.bytes;
        let object = json!({"position": start, "end": end, "description": damage.what});
        self.put("damage", object, || {
            format!(
                "    damaged from position {start} to {end}: {}",
                damage.what
            )
        })
    }

    fn batch(&mut self, position: u64, batch: &Batch) -> Outcome {
        self.header(position, batch.header(), Crc::Valid)?;
        if !self.args.records {
            self.remaining -= 1;
            return Ok(());
        }

        let records = match batch.records() {
            Ok(records) => records,
            Err(error) => {
                let object = json!({"position": position, "description": error.to_string()});
                return self.put("damage", object, || format!("      records: {error}"));
            }
        };

        let from = self.args.from_offset.unwrap_or(0);
        for record in records.iter().filter(|record| record.offset.get() >= from) {
            if self.remaining == 0 {
                break;
            }
            self.remaining -= 1;
            let mut object = Map::new();
            put_record(&mut object, record);
            self.put("record", Value::Object(object), || record_text(record))?;
        }
        Ok(())
    }

    fn header(&mut self, position: u64, header: &BatchHeader, crc: Crc) -> Outcome {
        let crc_ok = crc == Crc::Valid;
        let producer = header.producer;
        let transaction = match header.marker {
            Some(marker) if marker.commits => Some("commit marker"),
            Some(_) => Some("abort marker"),
            None => header.is_transactional.then_some("records"),
        };
        let object = json!({
            "position": position,
            "base_offset": header.base_offset.get(),
            "last_offset": header.end_offset().get() - 1,
            "records": header.record_count,
            "leader_epoch": header.leader_epoch.get(),
            "producer_id": producer.map(|tag| tag.id.get()),
            "producer_epoch": producer.map(|tag| tag.epoch.get()),
            "base_sequence": producer.map(|tag| tag.base_sequence.get()),
            "transaction": transaction,
            "compression": header.compression.name(),
            "base_timestamp_ms": header.base_timestamp.millis(),
            "max_timestamp_ms": header.max_timestamp.millis(),
            "bytes": header.size,
            "crc": format!("{:08x}", header.crc),
            "crc_ok": crc_ok,
        });

        self.put("batch", object, || {
            let sender = producer.map_or_else(
                || "no producer".to_owned(),
                |tag| {
                    format!(
                        "producer {} epoch {} sequence {}",
                        tag.id, tag.epoch, tag.base_sequence
                    )
                },
            );
            let part = transaction
                .map(|what| format!(", {what} of a transaction"))
                .unwrap_or_default();
            format!(
                "    batch at {position}: offsets {}-{} ({}), epoch {}, {sender}{part}, \
                 compression {}, {} to {}, {} bytes, crc {:08x} {}",
                header.base_offset,
                header.end_offset().get() - 1,
                header.record_count,
                header.leader_epoch,
                header.compression,
                header.base_timestamp.to_rfc3339(),
                header.max_timestamp.to_rfc3339(),
                header.size,
                header.crc,
                if crc_ok { "ok" } else { "WRONG" },
            )
        })
    }
}

fn record_text(record: &Record) -> String {
    let time = record.timestamp.to_rfc3339();
    let key = bytes_text(record.key.as_deref());
    let value = bytes_text(record.value.as_deref());
    let mut line = format!(
        "      record {} {time}: key {key}, value {value}",
        record.offset
    );
    for header in record.headers.iter() {
        let value = bytes_text(header.value.as_deref());
        line.push_str(&format!(", header {:?} {value}", header.key));
    }
    line
}

/// Formats bytes as quoted text with control characters escaped, or as base64 if they are not UTF-8.
fn bytes_text(bytes: Option<&[u8]>) -> String {
    match bytes.map(|raw| (raw, std::str::from_utf8(raw))) {
        None => "none".to_owned(),
        Some((_, Ok(text))) => format!("{text:?}"),
        Some((raw, Err(_))) => format!("base64 {}", STANDARD.encode(raw)),
    }
}
