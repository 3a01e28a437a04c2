//! Passes produce requests and the messages of other replicas to the role, and handles its failures.

use quorate_log::Dir;
use quorate_types::{Bug, ErrorCode, NodeId, is_injected};
use tracing::error;

use crate::events::{Action, Context, Produce, ProduceError, StreamId};
use crate::follower::MessageOutcome;
use crate::leader_produce::AppendOutcome;
use crate::messages::{FollowerMessage, LeaderMessage, Subscribe, SubscriptionError};
use crate::replica::{Replica, Role};

/// The most subscriptions that [`Replica::parked`] keeps. No partition has this many followers.
const PARKED_MAX: usize = 64;

impl<D: Dir> Replica<D> {
    pub(crate) fn produce(&mut self, cx: &Context<'_>, produce: Produce, out: &mut Vec<Action<D>>) {
        let id = produce.id;
        let current = self
            .view
            .as_ref()
            .map(|view| view.registration.leader_epoch);
        let Role::Leader(leader) = &mut self.role else {
            let error = match (produce.current_epoch, current) {
                (Some(requested), Some(known)) if requested > known => {
                    ProduceError::UnknownEpoch { current: known }
                }
                _ => ProduceError::NotLeader,
            };
            out.push(Action::Answer {
                id,
                result: Err(error),
            });
            return;
        };
        match leader.produce(cx, &mut self.log, &self.timing, produce, out) {
            AppendOutcome::Accepted => {}
            AppendOutcome::Refused(error) => {
                let full = matches!(error, ProduceError::DiskFull { node, .. } if node == self.me);
                if full && leader.others_have_disk_space() {
                    self.resign_for_disk(cx.now, "the disk is full");
                }
                out.push(Action::Answer {
                    id,
                    result: Err(error),
                });
            }
            AppendOutcome::Failed(why) => {
                out.push(Action::Answer {
                    id,
                    result: Err(ProduceError::Storage(why.clone())),
                });
                self.on_disk_failure(cx, &why, out);
            }
        }
    }

    pub(crate) fn on_follower_message(
        &mut self,
        cx: &Context<'_>,
        stream: StreamId,
        from: NodeId,
        message: FollowerMessage,
        out: &mut Vec<Action<D>>,
    ) {
        match (message, &mut self.role) {
            (FollowerMessage::Subscribe(subscribe), _) => {
                self.on_subscribe(cx, stream, from, subscribe, out);
            }
            (FollowerMessage::Ack(ack), Role::Leader(leader)) => {
                leader.on_ack(&self.log, from, stream, &ack, cx.now);
            }
            (FollowerMessage::Unsubscribe(end), Role::Leader(leader)) => {
                leader.on_unsubscribe(cx, self.log.log_end(), from, end.subscription);
            }
            _ => {}
        }
    }

    fn on_subscribe(
        &mut self,
        cx: &Context<'_>,
        stream: StreamId,
        from: NodeId,
        subscribe: Subscribe,
        out: &mut Vec<Action<D>>,
    ) {
        let current = self
            .view
            .as_ref()
            .map(|view| view.registration.leader_epoch);
        let any = is_injected(Bug::AnySubscription) && matches!(self.role, Role::Leader(_));
        if !any && current.is_none_or(|epoch| subscribe.leader_epoch > epoch) {
            // This node's image is behind. Answer when the newer one arrives.
            if self.parked.len() < PARKED_MAX || self.parked.contains_key(&from) {
                self.parked.insert(from, (stream, subscribe));
            }
            return;
        }
        match &mut self.role {
            Role::Leader(leader) if any || leader.epoch == subscribe.leader_epoch => {
                leader.on_subscribe(cx, &self.log, stream, from, &subscribe, out);
            }
            _ => {
                let code = if current == Some(subscribe.leader_epoch) {
                    ErrorCode::NotLeaderOrFollower
                } else {
                    ErrorCode::FencedLeaderEpoch
                };
                let Subscribe {
                    partition,
                    subscription,
                    ..
                } = subscribe;
                let error = SubscriptionError {
                    partition,
                    subscription,
                    code,
                };
                out.push(Action::ToFollower {
                    stream,
                    message: LeaderMessage::Error(error),
                });
            }
        }
    }

    pub(crate) fn on_leader_message(
        &mut self,
        cx: &Context<'_>,
        from: NodeId,
        message: LeaderMessage,
        out: &mut Vec<Action<D>>,
    ) {
        let timing = self.timing;
        let Role::Follower(follower) = &mut self.role else {
            return;
        };
        if follower.leader != from {
            return;
        }
        let truncates = matches!(
            message,
            LeaderMessage::Diverged(_) | LeaderMessage::OutOfRange(_)
        );
        if let LeaderMessage::Batches(batches) = &message
            && follower.accepted() == Some(batches.subscription)
        {
            let (view, node) = (&follower.view, &self.counters);
            follower.pace.on_batches(view, node, batches, cx.now);
        }
        match follower.handle_message(cx, &mut self.log, &timing, message) {
            MessageOutcome::Done => {
                if truncates {
                    out.push(Action::PublishHistory);
                }
            }
            MessageOutcome::DiskFailed(why) => self.on_disk_failure(cx, &why, out),
            MessageOutcome::DataLoss(report) => self.report_loss(cx.now, *report),
            MessageOutcome::BeginCopy => self.report_copy(cx.now),
            MessageOutcome::Damaged(why) => {
                error!(
                    partition = %self.log.name(),
                    why, "replica is damaged and has stopped; restart the node to repair it"
                );
                self.role = Role::Damaged;
                self.report_damaged(cx.now, &why);
                out.push(Action::PublishHistory);
            }
        }
    }
}
