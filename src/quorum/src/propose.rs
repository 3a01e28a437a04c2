//! Sends this node's proposals and reads to the metadata leader.
//!
//! Each proposal gets a sequence number, which its retries reuse. The image stores outcomes by sequence number, so a
//! proposal is applied at most once (M5).

use std::time::Duration;

use bytes::Bytes;
use quorate_metadata::{Command, Envelope, Origin, Outcome};
use quorate_proto::internal as proto;
use quorate_proto::internal::propose_reply;
use quorate_types::{RaftIndex, Term, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status};

use crate::codec::outcomes;
use crate::core::{Core, Leader, WriteResult};
use crate::in_flight::ReservedSequence;
use crate::network::peers::{had_no_effect, raft_id, to_proto};

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Redirects are followed immediately, but with a pause after this many attempts, because nodes may redirect to each
/// other in a cycle.
const ATTEMPTS_WITHOUT_PAUSE: u32 = 3;

/// Why a proposal has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// The commands are not committed, and never will be.
    #[error("the metadata was not changed: {0}")]
    NotCommitted(String),
    /// The commands are not committed, because this node is no longer the leader.
    #[error("the metadata was not changed: this node is no longer the metadata leader")]
    NotLeader,
    /// The commands may have been committed, or may still be committed later.
    #[error("it is unknown whether the metadata was changed: {0}")]
    Unknown(String),
}

/// No metadata leader confirmed a read index in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the metadata quorum did not confirm a read: {0}")]
pub struct ReadIndexError(pub(crate) String);

/// The combined result of all attempts so far.
struct Progress {
    may_be_committed: bool,
    reason: String,
}

impl Progress {
    fn into_error(self) -> ProposeError {
        if self.may_be_committed {
            ProposeError::Unknown(self.reason)
        } else {
            ProposeError::NotCommitted(self.reason)
        }
    }
}

impl Core {
    fn envelope(&self, sequence: u64, term: Option<Term>, commands: Vec<Command>) -> Bytes {
        let envelope = Envelope {
            origin: Origin {
                node: self.config.node,
                directory: self.config.directory,
                incarnation: self.config.incarnation,
            },
            sequence,
            required_term: term,
            time: Timestamp::now(),
            commands,
        };
        Bytes::from(envelope.encode())
    }

    /// The outcomes of commands that must not reach the log, because the feature level lacks a part of them (M7). The level
    /// never falls, so an image that is out of date can only refuse too much.
    fn refuse_above_level(&self, commands: &[Command]) -> Option<Vec<Outcome>> {
        let refusal = self.view.image().check_level_of(commands).err()?;
        Some(vec![Outcome::Refused(refusal); commands.len()])
    }

    /// See [`QuorumHandle::propose`](crate::QuorumHandle::propose).
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, ProposeError> {
        if let Some(refusals) = self.refuse_above_level(&commands) {
            return Ok(refusals);
        }

        let deadline = Instant::now() + timeout;
        let reservation = self.reserve_sequence(deadline).await?;
        let envelope = self.envelope(reservation.sequence, None, commands);

        let mut progress = Progress {
            may_be_committed: false,
            reason: "no leader is known".to_owned(),
        };
        let mut leaders = self.leader.subscribe();
        let mut redirect = None;
        let mut attempts = 0;
        loop {
            let leader = leaders.borrow_and_update().clone();
            if let Some(target) = redirect.take().or(leader) {
                let attempt = tokio::select! {
                    attempt = self.try_propose_at(&target, envelope.clone()) => attempt,
                    () = wait_for_other_leader(&mut leaders, &target) => {
                        WriteResult::Unknown(format!("node {} is no longer the leader", target.id.node))
                    }
                    () = sleep_until(deadline) => {
                        WriteResult::Unknown(format!("no response from node {}", target.id.node))
                    }
                };
                match attempt {
                    WriteResult::Applied { outcomes, .. } => return decode(&outcomes),
                    WriteResult::NotLeader(leader) => {
                        progress.reason = format!("node {} is not the leader", target.id.node);
                        redirect = leader.filter(|leader| leader.id != target.id);
                    }
                    WriteResult::NotWritten(reason) => progress.reason = reason,
                    WriteResult::Unknown(reason) => {
                        progress.may_be_committed = true;
                        progress.reason = reason;
                    }
                }
            }

            if Instant::now() >= deadline {
                return Err(progress.into_error());
            }
            if self.cancel.is_cancelled() {
                progress.reason = "this node is stopping".to_owned();
                return Err(progress.into_error());
            }

            attempts += 1;
            if redirect.is_some() && attempts % ATTEMPTS_WITHOUT_PAUSE != 0 {
                continue;
            }
            tokio::select! {
                _ = leaders.changed() => {}
                () = sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)) => {}
            }
        }
    }

    /// See [`QuorumHandle::propose_in_term`](crate::QuorumHandle::propose_in_term). Makes one
    /// attempt.
    pub(crate) async fn propose_in_term(
        &self,
        term: Term,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let deadline = Instant::now() + timeout;
        let leadership = *self.leadership.borrow();
        if !leadership.is_self || leadership.term != term {
            return Err(ProposeError::NotCommitted(format!(
                "this node is not the leader in term {term}"
            )));
        }
        if let Some(refusals) = self.refuse_above_level(&commands) {
            return Ok(refusals);
        }

        let reservation = self.reserve_sequence(deadline).await?;
        let envelope = self.envelope(reservation.sequence, Some(term), commands);
        match timeout_at(deadline, self.write(envelope)).await {
            Ok(WriteResult::Applied { outcomes, .. }) => decode(&outcomes),
            Ok(WriteResult::NotLeader(_)) => Err(ProposeError::NotLeader),
            Ok(WriteResult::NotWritten(reason)) => Err(ProposeError::NotCommitted(reason)),
            Ok(WriteResult::Unknown(reason)) => Err(ProposeError::Unknown(reason)),
            Err(_) => Err(ProposeError::Unknown(
                "no quorum confirmed it in time".to_owned(),
            )),
        }
    }

    async fn reserve_sequence(
        &self,
        deadline: Instant,
    ) -> Result<ReservedSequence<'_>, ProposeError> {
        let busy = |_| ProposeError::NotCommitted("too many proposals are in flight".to_owned());
        let reservation = timeout_at(deadline, self.in_flight.reserve_sequence()).await;
        reservation.map_err(busy)
    }

    async fn try_propose_at(&self, target: &Leader, envelope: Bytes) -> WriteResult {
        // A second process on a copy of the data directory must not propose before it has been admitted. The image would
        // take it for a restart of the original process, and refuse all later proposals of the original as stale (M5).
        if let Err(status) = self.peers.admission.wait_until_admitted().await {
            return WriteResult::NotWritten(status.message().to_owned());
        }

        if target.id == self.me() {
            return self.write(envelope).await;
        }
        match self.forward(target, envelope).await {
            Ok(attempt) => attempt,
            Err(status) if had_no_effect(&status) => WriteResult::NotWritten(status.to_string()),
            Err(status) => WriteResult::Unknown(status.to_string()),
        }
    }

    async fn forward(&self, target: &Leader, envelope: Bytes) -> Result<WriteResult, Status> {
        let request = proto::ProposeRequest {
            sender: Some(to_proto(self.me())),
            cluster_id: self.peers.cluster_bytes(),
            envelope,
            sender_process: Some(self.peers.process()),
        };

        let mut client = self.peers.client(Some(target.id.node), &target.address)?;
        let reply = client.propose(request).await?.into_inner();
        Ok(match reply.result {
            Some(propose_reply::Result::Outcomes(outcomes)) => WriteResult::Applied {
                outcomes,
                index: RaftIndex::new(reply.index),
            },
            Some(propose_reply::Result::NotLeader(hint)) => {
                let leader = hint.leader.map(|id| raft_id(Some(id))).transpose()?;
                let address = hint.address;
                WriteResult::NotLeader(leader.map(|id| Leader { id, address }))
            }
            None => WriteResult::Unknown("the response has no result".to_owned()),
        })
    }

    /// See [`QuorumHandle::read_index`](crate::QuorumHandle::read_index).
    pub(crate) async fn read_index(&self, timeout: Duration) -> Result<RaftIndex, ReadIndexError> {
        let deadline = Instant::now() + timeout;
        let mut reason = "no leader is known".to_owned();
        let mut leaders = self.leader.subscribe();
        loop {
            let leader = leaders.borrow_and_update().clone();
            if let Some(target) = leader {
                tokio::select! {
                    result = self.read_index_at(&target) => match result {
                        Ok(index) => return Ok(index),
                        Err(error) => reason = error.0,
                    },
                    () = wait_for_other_leader(&mut leaders, &target) => continue,
                    () = sleep_until(deadline) => reason = "no response in time".to_owned(),
                }
            }

            if Instant::now() >= deadline || self.cancel.is_cancelled() {
                return Err(ReadIndexError(reason));
            }
            tokio::select! {
                _ = leaders.changed() => {}
                () = sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)) => {}
            }
        }
    }

    /// Whether a quorum confirms that the leader known to this node still leads.
    pub(crate) async fn has_confirmed_leader(&self) -> bool {
        let leader = self.leader.borrow().clone();
        match leader {
            Some(target) => self.read_index_at(&target).await.is_ok(),
            None => false,
        }
    }

    pub(crate) fn read_index_request(&self) -> proto::ReadIndexRequest {
        proto::ReadIndexRequest {
            sender: Some(to_proto(self.me())),
            cluster_id: self.peers.cluster_bytes(),
            sender_process: Some(self.peers.process()),
        }
    }

    async fn read_index_at(&self, target: &Leader) -> Result<RaftIndex, ReadIndexError> {
        if target.id == self.me() {
            return self
                .confirm_read_index()
                .await
                .map_err(|error| ReadIndexError(error.to_string()));
        }

        let request = self.read_index_request();
        let describe = |status: Status| {
            ReadIndexError(match status.code() {
                Code::FailedPrecondition => {
                    format!("node {}: {}", target.id.node, status.message())
                }
                _ => status.to_string(),
            })
        };

        let mut client = self
            .peers
            .client(Some(target.id.node), &target.address)
            .map_err(describe)?;
        let reply = client.read_index(request).await.map_err(describe)?;
        Ok(RaftIndex::new(reply.into_inner().index))
    }
}

/// Returns when a node other than `target` is the leader.
async fn wait_for_other_leader(leaders: &mut watch::Receiver<Option<Leader>>, target: &Leader) {
    while leaders.changed().await.is_ok() {
        let leader = leaders.borrow_and_update();
        if leader.as_ref().is_some_and(|leader| leader.id != target.id) {
            return;
        }
    }
    // The sender was dropped, so leave it to the attempt or the deadline to end the wait.
    std::future::pending().await
}

fn decode(outcomes: &[u8]) -> Result<Vec<Outcome>, ProposeError> {
    outcomes::decode(outcomes).map_err(|error| ProposeError::Unknown(error.to_string()))
}
