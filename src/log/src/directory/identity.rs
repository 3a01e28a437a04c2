//! The small files of a data directory: its identity, the number of times that a node has started on it, the mark (a
//! file) that a clean shutdown leaves, and the list of partitions with a log in it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, NodeId, PartitionId, RaftIndex, StoredFormat,
    TopicId, TopicPartition, UnsupportedFormat,
};

use crate::fs::{Dir, read_file, replace_file};
use crate::partition::checkpoint::{crc, frame, unframe};

pub(crate) const META: &str = "meta.properties";
pub(crate) const STARTS: &str = "start-count";
pub(crate) const CLEAN: &str = "clean-shutdown";
/// The format of a data directory. It covers every file in it, including those of the metadata quorum.
pub(crate) const FORMAT: StoredFormat = StoredFormat {
    name: "directory",
    oldest: 5,
    newest: 6,
};
const CRC_KEY: &str = "crc=";

/// The content of `meta.properties`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The version of [`FORMAT`].
    pub(crate) version: u32,
    pub(crate) node: NodeId,
    pub(crate) directory: DirectoryId,
    pub(crate) cluster: Option<ClusterId>,
}

/// Why a data directory's [`Meta`] cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MetaError {
    #[error(transparent)]
    Encoding(#[from] std::str::Utf8Error),
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{0} cannot be read")]
    Invalid(&'static str),
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    #[error(
        "the crc in the last line is wrong, so the file was edited or damaged; restore it, or empty the \
         whole data directory so that the node joins as a new member"
    )]
    Checksum,
}

impl Meta {
    pub(crate) fn to_text(self) -> String {
        let mut text = format!(
            "version={}\nnode.id={}\ndirectory.id={}\n",
            self.version, self.node, self.directory
        );
        if let Some(cluster) = self.cluster {
            text.push_str(&format!("cluster.id={cluster}\n"));
        }
        let crc = crc(text.as_bytes());
        text.push_str(&format!("{CRC_KEY}{crc:08x}\n"));
        text
    }

    /// Atomically and durably replaces the file.
    pub(crate) fn write<D: Dir>(self, dir: &D) -> io::Result<()> {
        replace_file(dir, ".", META, self.to_text().as_bytes())
    }

    /// Parses the file.
    ///
    /// The last line is the CRC-32C of the lines before it. Without it, an ID with one changed digit would be accepted,
    /// and the node would run under the wrong identity. Every version has that line, so that damage is not mistaken
    /// for another version.
    pub(crate) fn from_text(text: &str) -> Result<Self, MetaError> {
        let value = |key: &str| {
            text.lines()
                .filter_map(|line| line.split_once('='))
                .find(|(name, _)| name.trim() == key)
                .map(|(_, value)| value.trim())
        };
        let required = |key| value(key).ok_or(MetaError::Missing(key));
        let parse_error = MetaError::Invalid;

        let version: u32 = required("version")?
            .parse()
            .map_err(|_| parse_error("version"))?;

        let body = text.find(CRC_KEY).map_or(text, |at| &text[..at]);
        if text[body.len()..] != format!("{CRC_KEY}{:08x}\n", crc(body.as_bytes())) {
            return Err(MetaError::Checksum);
        }

        FORMAT.check(version)?;

        Ok(Self {
            version,
            node: required("node.id")?
                .parse()
                .map_err(|_| parse_error("node.id"))?,
            directory: required("directory.id")?
                .parse()
                .map_err(|_| parse_error("directory.id"))?,
            cluster: match value("cluster.id") {
                Some(text) => Some(text.parse().map_err(|_| parse_error("cluster.id"))?),
                None => None,
            },
        })
    }
}

/// The error for an unusable state file, with advice for the operator.
fn unusable(name: &str, why: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!(
            "{name} {why}: restore it, or empty the whole data directory so that the node joins \
             as a new member"
        ),
    )
}

/// Creates the counters and lists, before the directory gets its identity. A directory with an
/// identity must have these files.
pub(crate) fn begin_directory<D: Dir>(dir: &D) -> io::Result<()> {
    replace_file(dir, ".", STARTS, &frame(&0_u64.to_be_bytes()))?;
    write_seen(dir, RaftIndex::ZERO)?;
    write_hosted(dir, &BTreeSet::new())
}

/// Durably adds `increment` to the start count, and returns the new count. The count must never decrease, because the
/// metadata quorum accepts a node's proposals only from the process with the highest start count.
pub(crate) fn increase_start_count<D: Dir>(dir: &D, increment: u64) -> io::Result<u64> {
    let file = read_file(dir, STARTS)?.ok_or_else(|| unusable(STARTS, "is missing"))?;
    let previous = unframe(&file)
        .and_then(|body| body.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| unusable(STARTS, "is damaged: its checksum or its length is wrong"))?;

    let count = previous.saturating_add(increment);
    replace_file(dir, ".", STARTS, &frame(&count.to_be_bytes()))?;
    Ok(count)
}

pub(crate) const SEEN: &str = "seen-index";

/// The last metadata log position that was recorded in this directory, which reveals a restore from a backup. `None` if
/// the file is missing. An operator deletes it to have the cluster accept a backup after the original directory is
/// lost.
pub(crate) fn read_seen<D: Dir>(dir: &D) -> io::Result<Option<RaftIndex>> {
    let Some(file) = read_file(dir, SEEN)? else {
        return Ok(None);
    };
    let index = unframe(&file)
        .and_then(|body| body.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| unusable(SEEN, "is damaged: its checksum or its length is wrong"))?;
    Ok(Some(RaftIndex::new(index)))
}

pub(crate) fn write_seen<D: Dir>(dir: &D, index: RaftIndex) -> io::Result<()> {
    replace_file(dir, ".", SEEN, &frame(&index.get().to_be_bytes()))
}

pub(crate) const HOSTED: &str = "hosted";
const HOSTED_LEN: usize = 20;

/// The partitions whose logs were created here, or `None` if there is no list. A listed partition without a directory
/// has been lost.
pub(crate) fn read_hosted<D: Dir>(dir: &D) -> io::Result<Option<BTreeSet<TopicPartition>>> {
    let Some(file) = read_file(dir, HOSTED)? else {
        return Ok(None);
    };
    let ids = unframe(&file)
        .and_then(decode_hosted)
        .ok_or_else(|| unusable(HOSTED, "is damaged: its checksum or its length is wrong"))?;
    Ok(Some(ids))
}

/// Parses the list of partitions; `None` if it is malformed.
pub(crate) fn decode_hosted(body: &[u8]) -> Option<BTreeSet<TopicPartition>> {
    let (ids, []) = body.as_chunks::<HOSTED_LEN>() else {
        return None;
    };
    Some(ids.iter().filter_map(|id| decode_partition(id)).collect())
}

/// Parses what [`encode_partition`] has written.
pub(crate) fn decode_partition(id: &[u8]) -> Option<TopicPartition> {
    let (topic, partition) = id.split_first_chunk::<16>()?;
    let number = u32::from_be_bytes(partition.try_into().ok()?);
    let topic_id = TopicId::from_bytes(*topic);
    Some(TopicPartition::new(topic_id, PartitionId::new(number)))
}

pub(crate) fn encode_partition(id: &TopicPartition, out: &mut Vec<u8>) {
    out.extend_from_slice(id.topic_id.as_bytes());
    out.extend_from_slice(&id.partition.get().to_be_bytes());
}

pub(crate) fn write_hosted<D: Dir>(dir: &D, ids: &BTreeSet<TopicPartition>) -> io::Result<()> {
    let mut body = Vec::with_capacity(ids.len() * HOSTED_LEN);
    for id in ids {
        encode_partition(id, &mut body);
    }
    replace_file(dir, ".", HOSTED, &frame(&body))
}

/// The broker epoch in the clean-shutdown mark.
pub(crate) fn read_clean_mark<D: Dir>(dir: &D) -> io::Result<Option<BrokerEpoch>> {
    let file = read_file(dir, CLEAN)?;
    let epoch = file
        .as_deref()
        .and_then(unframe)
        .and_then(|body| body.get(..8)?.try_into().ok());
    Ok(epoch.map(|bytes| BrokerEpoch::new(u64::from_be_bytes(bytes))))
}

/// Durably removes the clean-shutdown mark.
pub(crate) fn remove_clean_mark<D: Dir>(dir: &D) -> io::Result<()> {
    match dir.remove_file(CLEAN) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => dir.sync_dir("."),
    }
}

pub(crate) fn write_clean_mark<D: Dir>(dir: &D, epoch: BrokerEpoch) -> io::Result<()> {
    replace_file(dir, ".", CLEAN, &frame(&epoch.get().to_be_bytes()))
}

pub(crate) const BOOT: &str = "boot-id";

/// The logs that a start could not read, each with whether the page cache has survived since the log was last open.
pub(crate) type UnreadLogs = BTreeMap<TopicPartition, bool>;

/// The boot ID that was last recorded, and the logs that were not opened then.
pub(crate) fn read_boot<D: Dir>(dir: &D) -> io::Result<Option<(BootId, UnreadLogs)>> {
    let file = read_file(dir, BOOT)?;
    Ok(file.as_deref().and_then(unframe).and_then(decode_boot))
}

/// Parses what [`write_boot`] has written; `None` if it is malformed.
pub(crate) fn decode_boot(body: &[u8]) -> Option<(BootId, UnreadLogs)> {
    let (boot, entries) = body.split_first_chunk::<16>()?;
    let mut unread = UnreadLogs::new();
    for entry in entries.chunks(HOSTED_LEN + 1) {
        let (same_boot, id) = entry.split_last()?;
        unread.insert(decode_partition(id)?, *same_boot != 0);
    }
    Some((BootId::from_bytes(*boot), unread))
}

/// Durably records the current boot ID, and the logs that have not been opened.
pub(crate) fn write_boot<D: Dir>(dir: &D, boot: BootId, unread: &UnreadLogs) -> io::Result<()> {
    let mut body = boot.as_bytes().to_vec();
    for (id, same_boot) in unread {
        encode_partition(id, &mut body);
        body.push(u8::from(*same_boot));
    }
    replace_file(dir, ".", BOOT, &frame(&body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_is_never_read_from_a_changed_file() {
        let meta = Meta {
            version: FORMAT.oldest,
            node: NodeId::new(3),
            directory: DirectoryId::from_bytes([7; 16]),
            cluster: Some(ClusterId::from_bytes([9; 16])),
        };
        let text = meta.to_text();
        assert_eq!(Meta::from_text(&text), Ok(meta));
        for at in 0..text.len() {
            for bit in 0..7 {
                let mut bytes = text.clone().into_bytes();
                bytes[at] ^= 1 << bit;
                let changed = String::from_utf8(bytes).unwrap();
                assert!(Meta::from_text(&changed).is_err(), "{changed}");
            }
            assert!(Meta::from_text(&text[..at]).is_err(), "cut at {at}");
        }
    }
}
