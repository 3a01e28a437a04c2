//! The streams to the leaders of the partitions that this node follows, one per leader node. A stream is opened when a
//! follower first sends a message, and reopened by the next message after it ends; the followers' own backoff limits how
//! often that happens. The streams' tasks run on the replica loop's thread (S25).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use quorate_replication::ToLeader;
use quorate_types::{Endpoint, NodeId};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info_span};

use crate::replicas::mailbox::{LinkId, Mail, Mailbox};
use crate::streams::lost_leaders::LostLeaders;
use crate::transport::ReplicationTransport;

/// One stream to a leader, from the attempt to open it until it ends.
struct Link {
    id: LinkId,
    /// `None` while connecting.
    outgoing: Option<mpsc::Sender<ToLeader>>,
    /// Ends the link's task when the link is dropped.
    _cancel: tokio_util::sync::DropGuard,
}

pub(crate) struct LeaderLinks {
    transport: Arc<dyn ReplicationTransport>,
    mailbox: Mailbox,
    /// Leaders whose stream has broken.
    pub(crate) lost: LostLeaders,
    cancel: CancellationToken,
    links: BTreeMap<NodeId, Link>,
    next: u64,
}

/// The result of sending a message to a leader.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SendResult {
    Queued,
    /// The stream is not open yet. The message is dropped.
    Opening,
    /// There is no working stream. The message is dropped.
    Broken,
}

impl LeaderLinks {
    pub(crate) fn new(
        transport: Arc<dyn ReplicationTransport>,
        mailbox: Mailbox,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            transport,
            mailbox,
            lost: LostLeaders::default(),
            cancel,
            links: BTreeMap::new(),
            next: 0,
        }
    }

    pub(crate) fn transport(&self) -> Arc<dyn ReplicationTransport> {
        Arc::clone(&self.transport)
    }

    pub(crate) fn send(
        &mut self,
        leader: NodeId,
        endpoint: Option<&Endpoint>,
        message: ToLeader,
    ) -> SendResult {
        match self.links.get(&leader) {
            Some(Link {
                outgoing: Some(outgoing),
                ..
            }) => match outgoing.try_send(message) {
                Ok(()) => SendResult::Queued,
                Err(_full_or_closed) => {
                    self.links.remove(&leader);
                    SendResult::Broken
                }
            },
            Some(Link { outgoing: None, .. }) => SendResult::Opening,
            None => match endpoint {
                Some(address) => {
                    self.open(leader, address.clone());
                    SendResult::Opening
                }
                None => SendResult::Broken,
            },
        }
    }

    fn open(&mut self, leader: NodeId, endpoint: Endpoint) {
        self.next += 1;
        let id = LinkId(self.next);
        let cancel = self.cancel.child_token();
        let task = run_link(
            id,
            leader,
            endpoint,
            Arc::clone(&self.transport),
            self.mailbox.clone(),
            self.lost.clone(),
            cancel.clone(),
        );

        // The task always reports its own end. The guard below stops it when the link is dropped.
        tokio::spawn(task.instrument(info_span!("leader-link", %leader)));
        self.links.insert(
            leader,
            Link {
                id,
                outgoing: None,
                _cancel: cancel.drop_guard(),
            },
        );
    }

    /// Starts using a stream that has opened. Returns `false` if a newer link has replaced it.
    pub(crate) fn on_opened(
        &mut self,
        leader: NodeId,
        id: LinkId,
        outgoing: mpsc::Sender<ToLeader>,
    ) -> bool {
        match self.links.get_mut(&leader) {
            Some(link) if link.id == id => {
                link.outgoing = Some(outgoing);
                true
            }
            _ => false,
        }
    }

    /// Drops a link that has ended. Returns `false` if a newer link has replaced it.
    pub(crate) fn on_closed(&mut self, leader: NodeId, id: LinkId) -> bool {
        let is_current = self.links.get(&leader).is_some_and(|link| link.id == id);
        if is_current {
            self.links.remove(&leader);
        }
        is_current
    }

    pub(crate) fn is_current(&self, leader: NodeId, id: LinkId) -> bool {
        self.links.get(&leader).is_some_and(|link| link.id == id)
    }
}

async fn run_link(
    id: LinkId,
    leader: NodeId,
    endpoint: Endpoint,
    transport: Arc<dyn ReplicationTransport>,
    mailbox: Mailbox,
    lost: LostLeaders,
    cancel: CancellationToken,
) {
    let forward_messages = async {
        let mut stream = transport.open(leader, &endpoint).await?;
        mailbox.notify(Mail::LeaderStreamOpened {
            leader,
            link: id,
            outgoing: stream.outgoing,
        });

        while let Some(message) = stream.incoming.next().await {
            let mail = Mail::FromLeader {
                from: leader,
                link: id,
                message,
            };
            if !mailbox.send(mail).await {
                return Ok(());
            }
        }
        lost.on_lost(leader);
        Ok::<_, crate::transport::TransportError>(())
    };

    if let Some(Err(error)) = cancel.run_until_cancelled(forward_messages).await {
        debug!(%leader, %error, "could not open a replication stream to the leader");
    }
    mailbox.notify(Mail::LeaderStreamClosed { leader, link: id });
}
