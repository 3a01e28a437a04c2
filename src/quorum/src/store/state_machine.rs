//! The metadata image as Raft's state machine: applies committed entries, takes and installs
//! snapshots.
//!
//! Invariant: an entry that this version cannot read, or a feature level that it does not support, stops the node.
//! Otherwise its image would diverge from those of the other nodes (M7).
//!
//! Invariant: the data directory has the format of an image's level before that image is published or saved (OPS-24).

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use quorate_log::DataDirectory;
use quorate_metadata::{ClusterEvent, LogId, MIN_LEVEL, MetadataImage, check_level};
use quorate_types::{RaftIndex, Term};

use crate::codec::outcomes;
use crate::ids::{RaftLogId, Reply, SnapshotMeta, StoredMembership, TypeConfig};
use crate::store::snapshot_policy::LogGrowth;
use crate::store::snapshots::{Snapshots, StoredSnapshot};
use crate::view::{View, hash_of};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Bytes>;

pub(crate) struct StateMachine {
    image: MetadataImage,
    applied: Option<RaftLogId>,
    membership: StoredMembership,
    snapshots: Snapshots,
    view: Arc<View>,
    /// Dangling while a tool applies a copy of the log.
    data_directory: Weak<DataDirectory>,
    /// The highest feature level for which this process has migrated the directory.
    migrated_level: u32,
}

pub(crate) fn to_log_id(id: &RaftLogId) -> LogId {
    LogId {
        term: Term::new(id.committed_leader_id().term),
        index: RaftIndex::new(id.index),
    }
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

fn decode_image(bytes: &[u8]) -> io::Result<MetadataImage> {
    MetadataImage::decode(bytes).map_err(invalid)
}

impl StateMachine {
    /// Starts from the newest intact snapshot, or with an empty image.
    pub(crate) fn open(snapshots: Snapshots) -> io::Result<(Self, Arc<View>)> {
        let newest = snapshots.load()?;
        let snapshot_bytes = newest.as_ref().map_or(0, |snapshot| snapshot.image.len());
        let (image, meta) = match newest {
            Some(snapshot) => (decode_image(&snapshot.image)?, snapshot.meta),
            None => (MetadataImage::new(), SnapshotMeta::default()),
        };

        let view = Arc::new(View::new(&image));
        view.snapshot_bytes.store(snapshot_bytes as u64, Relaxed);
        let machine = Self {
            image,
            applied: meta.last_log_id,
            membership: meta.last_membership,
            snapshots,
            view: view.clone(),
            data_directory: Weak::new(),
            migrated_level: MIN_LEVEL,
        };
        Ok((machine, view))
    }

    /// Keeps the format of a data directory in step with the feature level from now on. A recovery may have left the
    /// directory behind the level of its snapshot.
    pub(crate) async fn start_migrating(
        &mut self,
        data_directory: Weak<DataDirectory>,
    ) -> io::Result<()> {
        self.data_directory = data_directory;
        self.migrate_directory(self.image.feature_level()).await
    }

    async fn migrate_directory(&mut self, level: u32) -> io::Result<()> {
        if level > self.migrated_level
            && let Some(directory) = self.data_directory.upgrade()
        {
            tokio::task::spawn_blocking(move || directory.migrate(level))
                .await?
                .map_err(io::Error::other)
                .inspect_err(|error| self.report(error))?;
            self.migrated_level = level;
        }
        Ok(())
    }

    /// The last entry in the image.
    pub(crate) fn applied(&self) -> Option<RaftLogId> {
        self.applied
    }

    /// Applies an entry that Raft wrote itself. The entry that creates the quorum is skipped, because it has index 0,
    /// which is already the index of an empty image.
    fn apply_raft_entry(&mut self, id: &RaftLogId) {
        if id.index > 0 {
            self.image.apply_blank(to_log_id(id));
        }
    }

    /// Keeps the error that stops the state machine, so that the node can name it when it exits.
    fn report(&self, error: &io::Error) {
        *self.view.error.lock() = Some(error.to_string());
    }

    pub(crate) fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// The membership as of the last applied entry.
    pub(crate) fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    pub(crate) fn apply_entry(
        &mut self,
        id: RaftLogId,
        payload: EntryPayload<crate::ids::Proposal, crate::ids::Membership>,
        events: &mut Vec<ClusterEvent>,
    ) -> io::Result<Reply> {
        let mut reply = Reply::default();
        match payload {
            EntryPayload::Blank => self.apply_raft_entry(&id),
            EntryPayload::Membership(membership) => {
                self.apply_raft_entry(&id);
                self.membership = StoredMembership::new(Some(id), membership);
            }
            EntryPayload::Normal(proposal) => {
                let applied = self
                    .image
                    .apply_entry(&proposal.0, to_log_id(&id))
                    .map_err(invalid)?;
                check_level(self.image.feature_level()).map_err(invalid)?;
                events.extend(applied.events);
                reply = Reply(outcomes::encode(&applied.outcomes));
                self.view.since_snapshot.lock().bytes += proposal.0.len() as u64;
            }
        }

        self.view.since_snapshot.lock().entries += 1;
        self.applied = Some(id);
        Ok(reply)
    }
}

/// If the state machine panics, openraft's core keeps running without it. This signal lets
/// [`crate::core::follow_raft`] stop the node.
impl Drop for StateMachine {
    fn drop(&mut self) {
        self.view.ended.cancel();
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut events = Vec::new();
        let mut hashes = Vec::new();
        let mut responses = Vec::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next.inspect_err(|error| self.report(error))?;
            let reply = self
                .apply_entry(entry.log_id, entry.payload, &mut events)
                .inspect_err(|error| self.report(error))?;
            hashes.push(hash_of(&self.image));
            responses.extend(responder.map(|caller| (caller, reply)));
        }

        self.migrate_directory(self.image.feature_level()).await?;

        // Publish before responding, so that a proposer finds its change in the image.
        self.view.publish(&self.image, events, hashes);
        for (responder, reply) in responses {
            responder.send(reply);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        *self.view.since_snapshot.lock() = LogGrowth::default();
        SnapshotBuilder {
            image: self.image.clone(),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            snapshots: self.snapshots.clone(),
            view: self.view.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Bytes,
    ) -> Result<(), io::Error> {
        // Decoding can take seconds, and a small node has only two threads for all its tasks.
        let encoded = snapshot.clone();
        let image = tokio::task::spawn_blocking(move || decode_image(&encoded))
            .await
            .map_err(io::Error::other)?
            .inspect_err(|error| self.report(error))?;
        self.migrate_directory(image.feature_level()).await?;
        self.view
            .snapshot_bytes
            .store(snapshot.len() as u64, Relaxed);
        *self.view.since_snapshot.lock() = LogGrowth::default();
        save(self.snapshots.clone(), meta.clone(), snapshot)
            .await
            .inspect_err(|error| self.report(error))?;

        self.image = image;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let hash = hash_of(&self.image);
        self.view.publish(&self.image, Vec::new(), vec![hash]);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let snapshots = self.snapshots.clone();
        let snapshot = tokio::task::spawn_blocking(move || snapshots.load())
            .await
            .map_err(io::Error::other)?
            .inspect_err(|error| self.report(error))?;
        Ok(snapshot.map(|snapshot| Snapshot {
            meta: snapshot.meta,
            snapshot: snapshot.image,
        }))
    }
}

async fn save(snapshots: Snapshots, meta: SnapshotMeta, image: Bytes) -> io::Result<()> {
    let snapshot = StoredSnapshot { meta, image };
    tokio::task::spawn_blocking(move || snapshots.save(&snapshot))
        .await
        .map_err(io::Error::other)?
}

/// Writes a snapshot of a copy of the image, while newer entries are applied to the original.
pub(crate) struct SnapshotBuilder {
    image: MetadataImage,
    meta: SnapshotMeta,
    snapshots: Snapshots,
    view: Arc<View>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let image = self.image.clone();
        let encoded = tokio::task::spawn_blocking(move || Bytes::from(image.encode()))
            .await
            .map_err(io::Error::other)?;
        self.view
            .snapshot_bytes
            .store(encoded.len() as u64, Relaxed);
        save(self.snapshots.clone(), self.meta.clone(), encoded.clone()).await?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: encoded,
        })
    }
}
