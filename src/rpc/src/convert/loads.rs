//! Requests the load of other brokers for the balance planner, and converts it to gRPC messages and back (OPS-4).

use quorate_auth::Login;
use quorate_balance::{BrokerLoad, DiskUse, ReplicaLoad};
use quorate_controller::LoadSource;
use quorate_macros::boxed_methods;
use quorate_proto::v1;
use quorate_types::{Endpoint, LeaderEpoch, Offset, PartitionId, TopicId, TopicPartition};

use crate::forwarding::peers::{NETWORK_TIMEOUT, Peers};

const DESCRIBE_LOAD: &str = "/quorate.v1.Replicas/DescribeLoad";

pub(crate) fn load_to_proto(load: BrokerLoad) -> v1::DescribeLoadResponse {
    let replicas = load.replicas.iter().map(|(id, replica)| v1::ReplicaLoad {
        topic_id: id.topic_id.as_bytes().to_vec().into(),
        partition: id.partition.get(),
        bytes: replica.bytes,
        log_end_offset: replica.log_end.get(),
        last_epoch: replica.last_epoch.map(LeaderEpoch::to_signed),
        written_bytes: replica.written,
        read_bytes: replica.read,
    });

    let disk = load.disk.map(|disk| (disk.size, disk.free, disk.reserve));
    let (disk_size, disk_free, disk_reserve) = disk.unwrap_or_default();
    v1::DescribeLoadResponse {
        disk_size,
        disk_free,
        disk_reserve,
        replicas: replicas.collect(),
    }
}

fn load_from_proto(load: &v1::DescribeLoadResponse) -> BrokerLoad {
    let replicas = load.replicas.iter().filter_map(|replica| {
        let topic = TopicId::from_bytes(replica.topic_id[..].try_into().ok()?);
        let replica_load = ReplicaLoad {
            bytes: replica.bytes,
            log_end: Offset::new(replica.log_end_offset),
            last_epoch: replica
                .last_epoch
                .and_then(|epoch| LeaderEpoch::from_signed(epoch).ok()),
            written: replica.written_bytes,
            read: replica.read_bytes,
        };
        Some((
            TopicPartition::new(topic, PartitionId::new(replica.partition)),
            replica_load,
        ))
    });

    let disk = DiskUse {
        size: load.disk_size,
        free: load.disk_free,
        reserve: load.disk_reserve,
    };
    BrokerLoad {
        disk: (disk.size > 0).then_some(disk),
        replicas: replicas.collect(),
    }
}

#[boxed_methods]
impl LoadSource for Peers {
    async fn load(&self, endpoint: &Endpoint) -> Option<BrokerLoad> {
        let message = v1::DescribeLoadRequest {};
        let login = Login::node();
        let result = self
            .call(endpoint, DESCRIBE_LOAD, message, NETWORK_TIMEOUT, &login)
            .await;
        Some(load_from_proto(&result.ok()?))
    }
}
