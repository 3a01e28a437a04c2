//! The broker's end of a connection.

use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{
    ApiVersionsRequest, ApiVersionsResponse, MetadataResponse, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use quorate_link::SourcePartition;
use quorate_net::SharedLimit;
use quorate_types::{LeaderEpoch, LinkName, PartitionId, TopicId, TopicName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::link::connection::BrokerConnection;
use crate::link::socket::{Socket, Stream};
use crate::versions::{APIS, ApiKey};

/// Which versions a broker offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    /// The oldest that links support.
    Old,
    Current,
}

pub(super) struct FakeBroker {
    pub(super) stream: Box<dyn Stream>,
}

pub(super) fn link() -> LinkName {
    LinkName::new("old").unwrap()
}

/// A partition in leader epoch 7. All bytes of its topic's ID are the first letter of the name.
pub(super) fn partition(topic: &str, index: u32) -> SourcePartition {
    SourcePartition {
        topic: TopicName::new(topic).unwrap(),
        topic_id: Some(TopicId::from_bytes([topic.as_bytes()[0]; 16])),
        partition: PartitionId::new(index),
        leader_epoch: Some(LeaderEpoch::new(7)),
    }
}

pub(super) fn empty_cluster() -> MetadataResponse {
    MetadataResponse::default().with_cluster_id(Some("source".into()))
}

pub(super) async fn connect(age: Age) -> (BrokerConnection, FakeBroker) {
    connect_with(age, link(), SharedLimit::new(256 << 20)).await
}

pub(super) async fn connect_with(
    age: Age,
    link: LinkName,
    budget: SharedLimit,
) -> (BrokerConnection, FakeBroker) {
    let (near, far) = tokio::io::duplex(64 << 10);
    let socket = Socket::new(near, &"kafka:9092".parse().unwrap(), &link, budget);
    let mut broker = FakeBroker {
        stream: Box::new(far),
    };

    let (connection, ()) = tokio::join!(BrokerConnection::open(socket), broker.greet(age));
    (connection.unwrap(), broker)
}

impl FakeBroker {
    pub(super) async fn greet(&mut self, age: Age) {
        let versions = APIS.iter().map(|api| {
            let newest = match (age, api.key) {
                (Age::Old, ApiKey::Fetch) => 11,
                (Age::Old, ApiKey::Metadata) => 8,
                (Age::Old, ApiKey::OffsetFetch) => 5,
                (Age::Old, ApiKey::ListGroups) => 2,
                (Age::Old, ApiKey::DescribeShareGroupOffsets) => -1,
                _ => *api.versions.end(),
            };
            ApiVersion::default()
                .with_api_key(api.key as i16)
                .with_max_version(newest)
        });
        self.serve::<ApiVersionsRequest>(
            ApiVersionsResponse::default().with_api_keys(versions.collect()),
        )
        .await;
    }

    /// Reads a request, which must have no bytes left over.
    pub(super) async fn receive<R: Request>(&mut self) -> (RequestHeader, R) {
        let mut bytes = vec![0; self.stream.read_u32().await.unwrap() as usize];
        self.stream.read_exact(&mut bytes).await.unwrap();
        let mut bytes = Bytes::from(bytes);

        let version = (&bytes[2..]).get_i16();
        let header = RequestHeader::decode(&mut bytes, R::header_version(version)).unwrap();
        assert_eq!(header.request_api_key, R::KEY);
        assert!(
            header
                .client_id
                .as_ref()
                .unwrap()
                .starts_with("quorate-link-")
        );

        let request = R::decode(&mut bytes, version).unwrap();
        assert!(bytes.is_empty());
        (header, request)
    }

    pub(super) async fn respond<R: Encodable + HeaderVersion>(
        &mut self,
        request: &RequestHeader,
        response: R,
    ) {
        let version = request.request_api_version;
        let mut bytes = Vec::new();
        let header = ResponseHeader::default().with_correlation_id(request.correlation_id);
        header
            .encode(&mut bytes, R::header_version(version))
            .unwrap();
        response.encode(&mut bytes, version).unwrap();

        let mut frame = Vec::new();
        frame.put_u32(bytes.len() as u32);
        frame.extend(bytes);
        self.stream.write_all(&frame).await.unwrap();
    }

    /// Answers the next request, and returns it.
    pub(super) async fn serve<R: Request>(&mut self, response: R::Response) -> R {
        let (header, request) = self.receive().await;
        self.respond(&header, response).await;
        request
    }
}
