//! The streams to the leaders of the partitions that a replica loop follows, one per [`LeaderLink`]. A stream is opened
//! when a follower first sends a message, and reopened by the next message after it ends; the followers' own backoff
//! limits how often that happens. The streams' tasks run on the loop's thread (S25).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use quorate_replication::{LeaderLink, ToLeader};
use quorate_types::Endpoint;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, info_span};

use crate::replicas::mailbox::{LinkId, Mail, Mailbox};
use crate::streams::lost_leaders::LostLeaders;
use crate::transport::ReplicationTransport;

/// One stream to a leader, from the attempt to open it until it ends.
struct Connection {
    id: LinkId,
    /// `None` while connecting.
    outgoing: Option<mpsc::Sender<ToLeader>>,
    /// Ends the link's task when the link is dropped.
    _cancel: tokio_util::sync::DropGuard,
}

/// What the streams of all loops share.
#[derive(Clone)]
pub(crate) struct LinkParts {
    pub(crate) transport: Arc<dyn ReplicationTransport>,
    /// Leaders whose stream has broken.
    pub(crate) lost: LostLeaders,
    pub(crate) cancel: CancellationToken,
}

pub(crate) struct LeaderLinks {
    parts: LinkParts,
    mailbox: Mailbox,
    links: BTreeMap<LeaderLink, Connection>,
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
    pub(crate) fn new(parts: LinkParts, mailbox: Mailbox) -> Self {
        Self {
            parts,
            mailbox,
            links: BTreeMap::new(),
            next: 0,
        }
    }

    pub(crate) fn send(
        &mut self,
        link: LeaderLink,
        endpoint: Option<&Endpoint>,
        message: ToLeader,
    ) -> SendResult {
        match self.links.get(&link) {
            Some(Connection {
                outgoing: Some(outgoing),
                ..
            }) => match outgoing.try_send(message) {
                Ok(()) => SendResult::Queued,
                Err(_full_or_closed) => {
                    self.links.remove(&link);
                    SendResult::Broken
                }
            },
            Some(Connection { outgoing: None, .. }) => SendResult::Opening,
            None => match endpoint {
                Some(address) => {
                    self.open(link, address.clone());
                    SendResult::Opening
                }
                None => SendResult::Broken,
            },
        }
    }

    fn open(&mut self, link: LeaderLink, endpoint: Endpoint) {
        self.next += 1;
        let id = LinkId(self.next);
        let cancel = self.parts.cancel.child_token();
        let parts = LinkParts {
            cancel: cancel.clone(),
            ..self.parts.clone()
        };
        let task = run_link(link, id, endpoint, parts, self.mailbox.clone());

        // The task always reports its own end. The guard below stops it when the link is dropped.
        tokio::spawn(
            task.instrument(info_span!("leader-link", leader = %link.leader, lanes = %link.lanes)),
        );
        self.links.insert(
            link,
            Connection {
                id,
                outgoing: None,
                _cancel: cancel.drop_guard(),
            },
        );
    }

    /// Starts using a stream that has opened. Returns `false` if a newer link has replaced it.
    pub(crate) fn on_opened(
        &mut self,
        link: LeaderLink,
        id: LinkId,
        outgoing: mpsc::Sender<ToLeader>,
    ) -> bool {
        match self.links.get_mut(&link) {
            Some(connection) if connection.id == id => {
                connection.outgoing = Some(outgoing);
                true
            }
            _ => false,
        }
    }

    /// Drops a link that has ended. Returns `false` if a newer link has replaced it.
    pub(crate) fn on_closed(&mut self, link: LeaderLink, id: LinkId) -> bool {
        let is_current = self.is_current(link, id);
        if is_current {
            self.links.remove(&link);
        }
        is_current
    }

    pub(crate) fn is_current(&self, link: LeaderLink, id: LinkId) -> bool {
        self.links
            .get(&link)
            .is_some_and(|connection| connection.id == id)
    }
}

async fn run_link(
    link: LeaderLink,
    id: LinkId,
    endpoint: Endpoint,
    parts: LinkParts,
    mailbox: Mailbox,
) {
    let leader = link.leader;
    let forward_messages = async {
        let mut stream = parts.transport.open(link, &endpoint).await?;
        mailbox.notify(Mail::LeaderStreamOpened {
            link,
            id,
            outgoing: stream.outgoing,
        });

        while let Some(message) = stream.incoming.next().await {
            let mail = Mail::FromLeader { link, id, message };
            if !mailbox.send(mail).await {
                return Ok(());
            }
        }
        parts.lost.on_lost(leader);
        Ok::<_, crate::transport::TransportError>(())
    };

    if let Some(Err(error)) = parts.cancel.run_until_cancelled(forward_messages).await {
        debug!(%leader, %error, "could not open a replication stream to the leader");
    }
    mailbox.notify(Mail::LeaderStreamClosed { link, id });
}
