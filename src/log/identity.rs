//! The small files of a data directory: its identity, the start count, the clean-shutdown mark, and
//! the list of partitions with a log in it.

use std::collections::BTreeSet;
use std::io;

use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, NodeId, PartitionId, RaftIndex, TopicId,
    TopicPartition,
};

use crate::checkpoint::{crc, frame, unframe};
use crate::dir::{Dir, read_file, replace_file};

pub(crate) const META: &str = "meta.properties";
pub(crate) const STARTS: &str = "start-count";
pub(crate) const CLEAN: &str = "clean-shutdown";
/// The version of the data directory's format. It covers the logs and the files of the metadata quorum.
const FORMAT: u32 = 3;
const CRC_KEY: &str = "crc=";

/// The content of `meta.properties`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) node: NodeId,
    pub(crate) directory: DirectoryId,
    pub(crate) cluster: Option<ClusterId>,
}

impl Meta {
    pub(crate) fn to_text(self) -> String {
        let mut text = format!(
            "version={FORMAT}\nnode.id={}\ndirectory.id={}\n",
            self.node, self.directory
        );
        if let Some(cluster) = self.cluster {
            text.push_str(&format!("cluster.id={cluster}\n"));
        }
        let crc = crc(text.as_bytes());
        text.push_str(&format!("{CRC_KEY}{crc:08x}\n"));
        text
    }

    /// Parses the file; the error names the wrong line. The last line is the CRC-32C of the lines
    /// before it. Without it, an id with one changed digit would be accepted, and the node would
    /// run under a wrong identity.
    pub(crate) fn from_text(text: &str) -> Result<Self, String> {
        let value = |key: &str| {
            text.lines()
                .filter_map(|line| line.split_once('='))
                .find(|(found, _)| found.trim() == key)
                .map(|(_, value)| value.trim())
        };
        let needed = |key: &str| value(key).ok_or_else(|| format!("{key} is missing"));
        let wrong = |key: &str| format!("{key} cannot be read");
        let version: u32 = needed("version")?.parse().map_err(|_| wrong("version"))?;
        if version < FORMAT {
            return Err(format!(
                "format version {version} was written by an older build of Quorate and cannot be upgraded; run that \
                 build, or start all nodes with empty data directories"
            ));
        }
        if version > FORMAT {
            return Err(format!(
                "this version of Quorate does not support format version {version}; upgrade it"
            ));
        }
        let changed = || {
            "the crc in the last line is wrong, so the file was edited or damaged; restore it, or empty the \
             whole data directory so that the node joins as a new member"
                .to_owned()
        };
        let body = text.find(CRC_KEY).map_or(text, |at| &text[..at]);
        if text[body.len()..] != format!("{CRC_KEY}{:08x}\n", crc(body.as_bytes())) {
            return Err(changed());
        }
        Ok(Self {
            node: needed("node.id")?.parse().map_err(|_| wrong("node.id"))?,
            directory: needed("directory.id")?
                .parse()
                .map_err(|_| wrong("directory.id"))?,
            cluster: match value("cluster.id") {
                Some(text) => Some(text.parse().map_err(|_| wrong("cluster.id"))?),
                None => None,
            },
        })
    }
}

/// The error for an unreadable state file, with the way out.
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

/// Durably adds `starts` to the start count and returns the new count. The count must never go
/// back: the quorum refuses every proposal of a start that is not the latest.
pub(crate) fn count_start<D: Dir>(dir: &D, starts: u64) -> io::Result<u64> {
    let file = read_file(dir, STARTS)?.ok_or_else(|| unusable(STARTS, "is missing"))?;
    let before = unframe(&file)
        .and_then(|body| body.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| unusable(STARTS, "is damaged: its checksum or its length is wrong"))?;
    let now = before.saturating_add(starts);
    replace_file(dir, ".", STARTS, &frame(&now.to_be_bytes()))?;
    Ok(now)
}

pub(crate) const SEEN: &str = "seen-index";

/// How far this directory has seen the metadata log. `None` if the file is missing: an operator
/// removes it to use an older copy after the newer directory is lost.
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

/// The partitions whose logs were created here. A listed partition without a directory is lost.
/// `None` if there is no list.
pub(crate) fn read_hosted<D: Dir>(dir: &D) -> io::Result<Option<BTreeSet<TopicPartition>>> {
    let Some(file) = read_file(dir, HOSTED)? else {
        return Ok(None);
    };
    let ids = unframe(&file)
        .and_then(hosted_of)
        .ok_or_else(|| unusable(HOSTED, "is damaged: its checksum or its length is wrong"))?;
    Ok(Some(ids))
}

/// Parses the list of partitions; `None` if it is malformed.
pub(crate) fn hosted_of(body: &[u8]) -> Option<BTreeSet<TopicPartition>> {
    let (ids, []) = body.as_chunks::<HOSTED_LEN>() else {
        return None;
    };
    Some(ids.iter().filter_map(|id| partition_of(id)).collect())
}

/// Parses what [`encode_partition`] has written.
pub(crate) fn partition_of(id: &[u8]) -> Option<TopicPartition> {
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

/// The last noted boot of the machine.
pub(crate) fn read_boot<D: Dir>(dir: &D) -> io::Result<Option<BootId>> {
    let file = read_file(dir, BOOT)?;
    Ok(file
        .as_deref()
        .and_then(unframe)
        .and_then(BootId::from_slice))
}

/// Durably notes the current boot of the machine.
pub(crate) fn note_boot<D: Dir>(dir: &D, boot: BootId) -> io::Result<()> {
    replace_file(dir, ".", BOOT, &frame(boot.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_is_never_read_from_a_changed_file() {
        let meta = Meta {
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
