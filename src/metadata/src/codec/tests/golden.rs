//! Applies the recorded metadata logs in `golden` and compares every image with the recorded one, byte for byte. A
//! snapshot at any entry must not make a difference. Each line of a `log.jsonl` is an entry with its log id, its
//! envelope, its outcomes, and the rolling hash and the XXH3-64 of the encoded image after it. `image.json` is the
//! last image.
//!
//! These tests fail if a change of the code changes what a recorded entry does, or how an entry or the image is written.
//! Nodes of two versions would then have different images. The log of a released level is never recorded again. If
//! only that of the unreleased level differs, and that is intended, record it and review the difference:
//! `cargo test --lib -- --ignored record_the_golden_log`.
//!
//! Not covered: commands in another order than in the script ([`crate::codec::tests::golden_script`]).

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::tests::golden_script::{Step, script};
use crate::{Command, Envelope, LogId, MetadataImage, Outcome};

/// The folder of the log that [`script`] writes, which raises the level to the highest one.
const NEWEST_LOG: &str = "golden/level-2";
/// The folder of each level's log.
const LOGS: [&str; 2] = ["golden", NEWEST_LOG];
/// The number of commands. Each must be in the newest log.
const COMMANDS: usize = 46;

fn number(command: &Command) -> usize {
    match command {
        Command::BootstrapCluster { .. } => 0,
        Command::RegisterBroker(_) => 1,
        Command::UnfenceBroker { .. } => 2,
        Command::FenceBroker { .. } => 3,
        Command::BeginControlledShutdown { .. } => 4,
        Command::CreateTopic(_) => 5,
        Command::AlterTopic(_) => 6,
        Command::DeleteTopic { .. } => 7,
        Command::AlterPartition(_) => 8,
        Command::ReportReplicaDamaged { .. } => 9,
        Command::ReportDataLoss(_) => 10,
        Command::ResignLeadership { .. } => 11,
        Command::ElectPreferredLeaders { .. } => 12,
        Command::AllocateProducerIds { .. } => 13,
        Command::SetFeature { .. } => 14,
        Command::AlterGroups { .. } => 15,
        Command::CommitOffsets { .. } => 16,
        Command::BumpProducerEpoch { .. } => 17,
        Command::AdvanceUptime => 18,
        Command::ReportSeenIndex { .. } => 19,
        Command::AddPartitions(_) => 20,
        Command::AlterPartitions { .. } => 21,
        Command::ReportDisk { .. } => 22,
        Command::AlterSecurity { .. } => 23,
        Command::RequestedBy { .. } => 24,
        Command::AlterTransactions { .. } => 25,
        Command::ReportSettledIndex { .. } => 26,
        Command::AlterReplicas { .. } => 27,
        Command::BeginCopy { .. } => 28,
        Command::ElectUncleanLeader { .. } => 29,
        Command::ReportLogEnd(_) => 33,
        Command::RecoverPartition { .. } => 34,
        Command::MarkBroker { .. } => 30,
        Command::UnregisterBroker { .. } => 31,
        Command::AlterCluster { .. } => 32,
        Command::AlterGroupSettings(_) => 35,
        Command::UpdateQueues { .. } => 36,
        Command::AlterRemoteLogs { .. } => 37,
        Command::AlterStore(_) => 38,
        Command::RestoreTopic(_) => 39,
        Command::ReportExpiries { .. } => 40,
        Command::StartQueue(_) => 41,
        Command::AlterLinks(_) => 42,
        Command::AlterSchemas(_) => 43,
        Command::ReportVoters { .. } => 44,
        Command::RetryDeadLetters(_) => 45,
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    at: LogId,
    /// `None` for an entry that Raft writes for itself.
    envelope: Option<Box<RawValue>>,
    outcomes: Vec<Outcome>,
    hash: u64,
    image: u64,
}

fn file(folder: &str, name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), folder, name].iter().collect()
}

fn text(encoded: &[u8]) -> &str {
    std::str::from_utf8(&encoded[1..]).expect("JSON is text")
}

/// Decodes the envelope of a line, and checks that it is encoded in the same way again.
fn entry(line: &Line) -> Option<Envelope> {
    let envelope = line.envelope.as_ref()?;
    let mut bytes = vec![crate::codec::VERSION];
    bytes.extend(envelope.get().as_bytes());
    let read = Envelope::decode(&bytes).expect("a recorded entry is readable");
    assert_eq!(text(&read.encode()), envelope.get(), "encoded as recorded");
    Some(read)
}

fn apply(image: &mut MetadataImage, at: LogId, entry: Option<&Envelope>) -> Vec<Outcome> {
    match entry {
        Some(envelope) => image.apply(envelope, at).outcomes,
        None => {
            image.apply_blank(at);
            Vec::new()
        }
    }
}

fn recorded(folder: &str) -> Vec<(Line, Option<Envelope>)> {
    let log = std::fs::read_to_string(file(folder, "log.jsonl")).expect("the golden log");
    let lines = log.lines().map(|json| {
        let line: Line = serde_json::from_str(json).expect("a line of the golden log");
        let entry = entry(&line);
        (line, entry)
    });
    lines.collect()
}

fn check(image: &mut MetadataImage, line: &Line, entry: Option<&Envelope>) {
    let outcomes = apply(image, line.at, entry);
    assert_eq!(outcomes, line.outcomes, "{:?} {entry:?}", line.at);
    assert_eq!(image.rolling_hash(), line.hash, "{:?} {entry:?}", line.at);
    let encoded = image.encode();
    assert_eq!(xxh3_64(&encoded), line.image, "{:?} {entry:?}", line.at);
}

fn check_last(folder: &str, image: &MetadataImage) {
    let golden = std::fs::read_to_string(file(folder, "image.json")).expect("the golden image");
    assert_eq!(text(&image.encode()), golden.trim_end());
}

#[test]
fn the_golden_log_gives_the_golden_image() {
    for (level, folder) in (1..).zip(LOGS) {
        let mut image = MetadataImage::new();
        for (line, entry) in recorded(folder) {
            check(&mut image, &line, entry.as_ref());
        }
        check_last(folder, &image);
        assert_eq!(image.feature_level(), level);
    }
}

#[test]
fn a_snapshot_at_any_entry_changes_nothing() {
    LOGS.into_iter().for_each(check_snapshots);
}

fn check_snapshots(folder: &str) {
    let log = recorded(folder);
    let mut before = MetadataImage::new();
    for taken in 0..=log.len() {
        let mut image = MetadataImage::decode(&before.encode()).expect("a snapshot is readable");
        assert_eq!(image, before, "a snapshot after {taken} entries");
        for (line, entry) in &log[taken..] {
            apply(&mut image, line.at, entry.as_ref());
            assert_eq!(image.rolling_hash(), line.hash, "snapshot after {taken}");
        }
        check_last(folder, &image);
        if let Some((line, entry)) = log.get(taken) {
            apply(&mut before, line.at, entry.as_ref());
        }
    }
}

#[test]
fn the_golden_log_has_every_command_done_and_refused() {
    let (mut done, mut refused) = ([false; COMMANDS], [false; COMMANDS]);
    for (line, entry) in recorded(NEWEST_LOG) {
        let commands = entry.map(|envelope| envelope.commands).unwrap_or_default();
        for (command, outcome) in commands.iter().zip(&line.outcomes) {
            match outcome {
                Outcome::Refused(_) => refused[number(command)] = true,
                Outcome::ItemResults { refused: some } if !some.is_empty() => {
                    refused[number(command)] = true;
                }
                _ => done[number(command)] = true,
            }
        }
    }
    assert_eq!(done, [true; COMMANDS], "done, by number()");
    // `ElectPreferredLeaders`, `AdvanceUptime`, `RequestedBy`, `AlterTransactions`, `ReportExpiries` and `ReportVoters` are
    // never refused as a whole.
    let refusable = (0..COMMANDS).map(|n| ![12, 18, 24, 25, 40, 44].contains(&n));
    assert!(refusable.eq(refused), "refused, by number(): {refused:?}");
}

#[test]
#[ignore = "records the golden files"]
fn record_the_golden_log() {
    let mut image = MetadataImage::new();
    let mut log = String::new();
    script(|step, at| {
        let (envelope, outcomes) = match step {
            Step::Blank => (None, apply(&mut image, at, None)),
            Step::Entry(envelope) => {
                let raw = RawValue::from_string(text(&envelope.encode()).to_owned());
                let outcomes = apply(&mut image, at, Some(&envelope));
                (Some(raw.expect("an envelope is JSON")), outcomes)
            }
        };
        let line = Line {
            at,
            envelope,
            outcomes,
            hash: image.rolling_hash(),
            image: xxh3_64(&image.encode()),
        };
        log.push_str(&serde_json::to_string(&line).expect("a line is JSON"));
        log.push('\n');
        image.clone()
    });
    std::fs::write(file(NEWEST_LOG, "log.jsonl"), log).expect("the golden log can be written");
    let last = format!("{}\n", text(&image.encode()));
    std::fs::write(file(NEWEST_LOG, "image.json"), last).expect("the golden image can be written");
}
