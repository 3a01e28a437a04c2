//! The responses of `Cluster/Backup` (OPS-32) and `Replicas/RecoverPartition` (OPS-34).

use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use quorate_gateway::{PartitionRecovery, serve_on_task};
use quorate_metadata::MetadataImage;
use quorate_proto::v1;
use quorate_quorum::Backup;
use quorate_types::{LeaderEpoch, NodeId, Timestamp};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::services::GrpcServices;

/// Well below the 4 MiB that gRPC clients accept by default.
const CHUNK_BYTES: usize = 1 << 20;

impl GrpcServices {
    /// Encodes a backup of `image` and streams it. A node serves one backup at a time.
    pub(crate) fn stream_backup(
        &self,
        image: Arc<MetadataImage>,
    ) -> impl Stream<Item = Result<v1::BackupChunk, Status>> + Send + use<> {
        let services = self.clone();
        let taken_at = Timestamp::now();
        let unread_chunks = 1;

        serve_on_task(unread_chunks, move |sender| async move {
            let _turn = tokio::select! {
                turn = services.backup_turn().lock() => turn,
                () = sender.closed() => return Ok(()),
            };
            let result = spawn_blocking(move || Backup::encode(&image, taken_at)).await;
            let mut rest =
                Bytes::from(result.map_err(|error| Status::internal(error.to_string()))?);

            while !rest.is_empty() {
                let data = rest.split_to(rest.len().min(CHUNK_BYTES));
                let limit = services.config().client_read_timeout;
                let result = sender.send_timeout(v1::BackupChunk { data }, limit).await;
                result.map_err(|_| Status::cancelled("the client stopped reading the backup"))?;
            }
            Ok(())
        })
    }
}

pub(crate) fn recovery_to_proto(recovery: &PartitionRecovery) -> v1::RecoverPartitionResponse {
    let replicas = recovery.log_ends.iter().map(|(node, end)| v1::ReplicaEnd {
        node_id: node.get(),
        log_end_offset: end.map(|end| end.offset.to_signed()),
        last_epoch: end
            .and_then(|end| end.last_epoch)
            .map(LeaderEpoch::to_signed),
    });
    v1::RecoverPartitionResponse {
        replicas: replicas.collect(),
        leader: recovery.leader.map(NodeId::get),
    }
}
