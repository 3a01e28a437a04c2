//! The flags of `quorate log`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_types::InvalidValue;

use crate::parse::no_directory_flag;

/// `quorate log`.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Print the contents of a data directory, a partition directory, a segment or an object
    Dump(DumpArgs),
    /// Check all files and report any corruption by file, position and offset
    Verify(VerifyArgs),
}

/// `quorate log dump`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    quorate log dump /var/lib/quorate --partition orders-0 --records --max 10\n  \
    quorate log dump /var/lib/quorate --metadata\n  \
    quorate log dump data/logs/orders-0.…/00000000000000000000.log --output json\n\n\
    Stop the node first. This command does not modify the node's files; it reads the metadata \
    from a temporary copy in TMPDIR.\n\
    With --output json, each line is a JSON object whose `kind` field identifies its type.")]
pub struct DumpArgs {
    /// A node's data directory, a partition directory under `logs`, a segment file (.log), or the file
    /// of an object from the object store
    pub path: PathBuf,

    /// Never set: the parser refuses every value.
    #[arg(long, hide = true, value_parser = no_directory_flag)]
    pub data_dir: Option<String>,

    /// Print only this partition, such as orders-0
    #[arg(short = 'p', long, value_parser = partition, value_name = "TOPIC-N")]
    pub partition: Option<(String, u32)>,

    /// Also print the records in each batch; keys and values that are not valid UTF-8 are printed
    /// as base64
    #[arg(long)]
    pub records: bool,

    /// Also print every entry of the metadata log
    #[arg(long)]
    pub metadata: bool,

    /// Skip batches that end before this offset; with --records, also skip earlier records
    #[arg(long, value_name = "OFFSET")]
    pub from_offset: Option<u64>,

    /// Print at most N batches per partition, or N records with --records
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub max: Option<u64>,
}

/// `quorate log verify`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    quorate log verify /var/lib/quorate && echo no corruption found\n\n\
    Stop the node first. This command does not modify the node's files; it reads the metadata \
    from a temporary copy in TMPDIR.\n\
    The exit code is 1 if any file is damaged, including by an incomplete write at its end (a \
    torn tail). Notes are informational and do not affect the exit code.")]
pub struct VerifyArgs {
    /// A node's data directory, a partition directory under `logs`, a segment file (.log), or the file
    /// of an object from the object store
    pub path: PathBuf,

    /// Never set: the parser refuses every value.
    #[arg(long, hide = true, value_parser = no_directory_flag)]
    pub data_dir: Option<String>,
}

/// Parses `topic-3`.
fn partition(text: &str) -> Result<(String, u32), InvalidValue> {
    let parts = text
        .rsplit_once('-')
        .and_then(|(topic, number)| Some((topic.to_owned(), number.parse().ok()?)));
    parts
        .filter(|(topic, _)| !topic.is_empty())
        .ok_or_else(|| "must be a topic name and a partition number, such as orders-0".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_a_topic_and_a_number() {
        assert_eq!(partition("a-b-3"), Ok(("a-b".to_owned(), 3)));
        for wrong in ["orders", "-1", "orders-", "orders-x"] {
            assert!(partition(wrong).is_err(), "{wrong}");
        }
    }
}
