//! Tells a consumer that names its rack which node to read each partition from (OPS-44, KIP-392).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_broker::{FetchPosition, Fetched};
use quorate_gateway::{Caller, PartitionMetadata, RackView};
use quorate_types::{ErrorCode, NodeId, RequestError, TopicPartition};
use tokio::time::Instant;

use crate::session::fetches::Watermarks;
use crate::session::{Session, address_of};

/// How long a follower that still seems to be in sync refuses a client, before it names the leader as the preferred
/// replica. If the leader has failed, it has been replaced by then.
const FAILOVER_TIME: Duration = Duration::from_secs(1);

/// The node from which the client should read a partition. The response has no records for that partition.
#[derive(Clone, Copy)]
pub(super) struct Redirect {
    pub(super) node: NodeId,
    /// `None` if this node is not the leader.
    pub(super) watermarks: Option<Watermarks>,
}

/// The routing of one request. It does nothing if the request names no rack.
pub(super) struct Routes<'a> {
    view: Option<RackView<'a>>,
    /// The redirects to followers whose partitions have no result yet.
    pending: BTreeMap<TopicPartition, Redirect>,
    /// The partitions that this leader serves for a limited time, because a redirect has failed.
    temporary: BTreeSet<TopicPartition>,
}

impl<'a> Routes<'a> {
    /// Lets this node's followers serve the request if the node is in `rack`.
    pub(super) fn begin(session: &mut Session, caller: &'a Caller, rack: &'a str) -> Self {
        let view = (!rack.is_empty()).then(|| caller.logs().rack_view(rack));
        if view.is_some() {
            session.redirects.forget_old(Instant::now());
        }

        session.fetch_set.set_rack(view.as_ref());
        Self {
            view,
            pending: BTreeMap::new(),
            temporary: BTreeSet::new(),
        }
    }

    /// The unreachable nodes that the routes take into account.
    pub(super) fn silent_nodes(&self) -> &[NodeId] {
        self.view.as_ref().map_or(&[], RackView::silent_nodes)
    }

    /// Whether the partition's route expires, so that the next request must choose it again.
    pub(super) fn is_temporary(&self, id: &TopicPartition) -> bool {
        self.temporary.contains(id)
    }

    /// Whether to try to read the partition on this node. If not, its result must be `NOT_LEADER_OR_FOLLOWER`, which
    /// [`Self::on_result`] may replace with a redirect.
    pub(super) fn reads_here(
        &mut self,
        session: &mut Session,
        partition: &PartitionMetadata,
        position: &FetchPosition,
    ) -> bool {
        let Some(view) = &self.view else {
            return true;
        };
        if !view.leads(partition) {
            return view.has_live_leader(partition);
        }

        let now = Instant::now();
        if session
            .redirects
            .stays_at_leader(partition.id, position.offset, now)
        {
            self.temporary.insert(partition.id);
            return true;
        }
        let follower = view.preferred_follower(partition, position, |broker| {
            address_of(broker, &session.listener).is_some()
        });
        let Some((node, fetched)) = follower else {
            return true;
        };

        session
            .redirects
            .on_redirected(partition.id, position.offset, now);
        let watermarks = Some(Watermarks::from(&fetched));
        self.pending
            .insert(partition.id, Redirect { node, watermarks });
        false
    }

    /// Notes the result for a partition. Returns the redirect that replaces it, if any.
    pub(super) fn on_result(
        &mut self,
        session: &mut Session,
        partition: &PartitionMetadata,
        result: &Result<Fetched, RequestError>,
    ) -> Option<Redirect> {
        let leads = self.view.as_ref()?.leads(partition);
        let is_refused = result
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::NotLeaderOrFollower);

        match (leads, is_refused) {
            (true, true) => self.pending.remove(&partition.id),
            (true, false) => None,
            (false, true) => redirect_to_leader(session, partition),
            (false, false) => {
                session.redirects.forget(&partition.id);
                None
            }
        }
    }
}

/// Records that this node refuses a partition, and redirects a client that keeps asking for it. franz-go, KafkaJS and
/// kafka-python keep their preferred replica for minutes despite the error, but they accept another one from any node.
fn redirect_to_leader(session: &mut Session, partition: &PartitionMetadata) -> Option<Redirect> {
    let refused_for = session.redirects.on_refused(partition.id, Instant::now())?;
    let registration = &partition.registration;
    if registration.isr.contains(&session.gateway().me()) && refused_for < FAILOVER_TIME {
        return None;
    }

    let node = registration.leader?;
    session.active_address(&session.caller.metadata(), node)?;
    Some(Redirect {
        node,
        watermarks: None,
    })
}
