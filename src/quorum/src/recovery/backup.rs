//! The backup file of `quorate cluster backup` (OPS-32). It has the format of [`image_file`].

use quorate_metadata::{CodecError, ImageError, MetadataImage, WriterId};
use quorate_types::{ClusterId, RaftIndex, Timestamp};
use serde::{Deserialize, Serialize};

use crate::recovery::error::RecoverError;
use crate::store::image_file::{self, ImageFileError};

#[derive(Serialize, Deserialize)]
struct BackupHeader {
    taken_at_ms: i64,
}

/// A backup of a cluster's metadata.
#[derive(Debug, Clone)]
pub struct Backup {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// When the backup was taken, according to the node that took it.
    pub taken_at: Timestamp,
    /// The metadata, without the cluster's secret key.
    pub image: MetadataImage,
}

impl Backup {
    /// The first bytes of a backup file of any version.
    pub const PREFIX: &[u8] = b"QRBACK\0";

    /// The folder of a cluster's backups in the object store.
    pub fn folder(cluster: ClusterId) -> String {
        format!("{cluster}/images")
    }

    /// The path of the backup of the image at `index`. The backups of one cluster are sorted by age (TS-26).
    pub fn path(cluster: ClusterId, writer: WriterId, index: RaftIndex) -> String {
        let WriterId { number, token } = writer;
        let folder = Self::folder(cluster);
        format!("{folder}/{number:010}-{:020}-{token:016x}", index.get())
    }

    /// The writer of the backup with this path. `None` if that is not the path of a backup.
    pub fn writer_of(path: &str) -> Option<WriterId> {
        let mut parts = path.rsplit('/').next()?.split('-');
        Some(WriterId {
            number: parts.next()?.parse().ok()?,
            token: u64::from_str_radix(parts.nth(1)?, 16).ok()?,
        })
    }

    /// Returns the content of a backup file. It omits the cluster's secret key, with which a reader of the file could
    /// forge console cookies. The time and memory that this takes grow with the size of the image.
    pub fn encode(image: &MetadataImage, taken_at: Timestamp) -> Vec<u8> {
        let header = BackupHeader {
            taken_at_ms: taken_at.millis(),
        };
        let mut file = Vec::new();
        image_file::write(
            &mut file,
            Self::PREFIX,
            &header,
            &image.for_backup().encode(),
        )
        .expect("writing to memory cannot fail");
        file
    }

    /// Verifies and parses the content of a backup file.
    ///
    /// # Errors
    /// [`RecoverError::Backup`] if the file is damaged or is not a backup, and [`RecoverError::BackupFormat`] if it
    /// belongs to another build.
    pub fn decode(file: &[u8]) -> Result<Self, RecoverError> {
        let unusable = |why: &dyn std::fmt::Display| RecoverError::Backup(why.to_string());
        if !file.starts_with(Self::PREFIX) {
            return Err(unusable(&"it does not begin like a backup of Quorate"));
        }

        let (header, image): (BackupHeader, _) =
            image_file::parse(file, Self::PREFIX).map_err(|error| match error {
                ImageFileError::Format(format) => RecoverError::BackupFormat(format),
                error => unusable(&error),
            })?;
        let image = MetadataImage::decode(image).map_err(|error| match error {
            ImageError::Codec(CodecError::Format(format)) => RecoverError::BackupFormat(format),
            error => unusable(&error),
        })?;
        let cluster = image.cluster_id();
        Ok(Self {
            cluster: cluster.ok_or_else(|| unusable(&"it names no cluster"))?,
            taken_at: Timestamp::from_millis(header.taken_at_ms),
            image,
        })
    }
}
