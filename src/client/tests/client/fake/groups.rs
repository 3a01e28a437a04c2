//! A fake coordinator of a group with one member. It runs on one of several nodes and behaves as
//! the test says.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::groups_server::{Groups, GroupsServer};
use quorate_types::ErrorCode;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::work::FakeWorkCalls;
use super::{Answers, TOPIC_ID, refused, unimplemented};

/// The calls that the coordinator has received, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    Heartbeat {
        port: u16,
        member: String,
        epoch: u32,
        owned: Vec<i32>,
        in_use: Vec<i32>,
        /// The subscription, if the heartbeat has one.
        topics: Option<Vec<String>>,
    },
    Commit {
        port: u16,
        member: String,
        epoch: u32,
        seq: u64,
        /// Partitions with their offsets and leader epochs.
        offsets: Vec<(i32, i64, Option<i32>)>,
    },
    Leave(v1::Leave),
}

/// How many groups or offsets one answer has.
const PAGE: usize = 2;

/// The outcome of a commit or a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It is accepted, but the answer is lost.
    AnswerLost,
    /// This partition is refused for now, the others are accepted.
    Refuse(i32),
    /// This partition's topic is deleted, the others are accepted.
    Deleted(i32),
}

#[derive(Default)]
pub struct GroupState {
    /// The coordinator's port.
    pub coordinator: u16,
    /// The member's id and epoch.
    pub member: Option<(String, u32)>,
    /// Its assignment: partitions of the topic `t`.
    pub assigned: BTreeSet<i32>,
    pub calls: Vec<Call>,
    /// Committed offsets, each with the number of its commit.
    pub offsets: BTreeMap<i32, (i64, u64)>,
    /// Whether the topic was created after the member subscribed to it.
    pub is_new_topic: bool,
    /// Whether heartbeats are left unanswered.
    pub is_silent: bool,
    /// Whether heartbeats are refused, as without a metadata quorum.
    pub is_cut_off: bool,
    /// The error for members that join.
    pub refuse_joins: Option<ErrorCode>,
    /// The outcomes of the next commits and deletions; after them all are accepted.
    pub outcomes: VecDeque<Outcome>,
    /// The names of all groups.
    pub groups: BTreeSet<String>,
}

/// The group, shared by its nodes.
#[derive(Clone)]
pub struct FakeGroup {
    state: Arc<watch::Sender<GroupState>>,
    interval: Duration,
    session: Duration,
    pub work_calls: FakeWorkCalls,
}

impl FakeGroup {
    pub fn new(interval: Duration, session: Duration) -> Self {
        Self {
            state: Arc::new(watch::Sender::new(GroupState::default())),
            interval,
            session,
            work_calls: FakeWorkCalls::new(),
        }
    }

    pub fn service(&self, port: u16) -> GroupsServer<GroupNode> {
        GroupsServer::new(GroupNode {
            port,
            group: self.clone(),
        })
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut GroupState) -> T) -> T {
        let mut result = None;
        self.state.send_modify(|state| result = Some(change(state)));
        result.unwrap()
    }

    /// Changes the member's assignment.
    pub fn assign(&self, partitions: impl IntoIterator<Item = i32>) {
        self.change(|state| {
            state.assigned = partitions.into_iter().collect();
            if let Some((_, epoch)) = &mut state.member {
                *epoch += 1;
            }
        });
    }

    pub fn calls(&self) -> Vec<Call> {
        self.state.borrow().calls.clone()
    }

    /// Waits until the state meets the condition.
    pub async fn wait_until(&self, what: &str, condition: impl Fn(&GroupState) -> bool) {
        let mut state = self.state.subscribe();
        let seen = timeout(super::DEADLINE, state.wait_for(|now| condition(now))).await;
        seen.unwrap_or_else(|_| panic!("not in time: {what}"))
            .unwrap();
    }

    fn answer(&self) -> Result<Response<v1::HeartbeatResponse>, Status> {
        let state = self.state.borrow();
        let epoch = state.member.as_ref().map_or(0, |(_, epoch)| *epoch);
        Ok(Response::new(v1::HeartbeatResponse {
            member_epoch: epoch,
            assigned: vec![v1::TopicPartitions {
                topic: "t".into(),
                topic_id: TOPIC_ID.to_vec().into(),
                partitions: state.assigned.iter().copied().collect(),
            }],
            heartbeat_interval_ms: self.interval.as_millis() as u32,
            session_timeout_ms: self.session.as_millis() as u32,
        }))
    }
}

#[derive(Clone)]
pub struct GroupNode {
    port: u16,
    group: FakeGroup,
}

impl GroupNode {
    /// Refuses marked requests if another node is the coordinator.
    fn check<T>(&self, request: Request<T>) -> Result<T, Status> {
        let marked = request.metadata().contains_key("quorate-no-forward");
        let coordinator = self.group.state.borrow().coordinator;
        if marked && coordinator != self.port {
            let at = [
                ("coordinator_id", "9".to_owned()),
                ("coordinator_host", "127.0.0.1".to_owned()),
                ("coordinator_port", coordinator.to_string()),
            ];
            return Err(refused(ErrorCode::NotCoordinator, &at));
        }
        Ok(request.into_inner())
    }
}

fn numbers(topics: &[v1::TopicPartitions]) -> Vec<i32> {
    let each = topics.iter().flat_map(|topic| &topic.partitions);
    each.copied().collect()
}

#[tonic::async_trait]
impl Groups for GroupNode {
    async fn heartbeat(
        &self,
        request: Request<v1::HeartbeatRequest>,
    ) -> Result<Response<v1::HeartbeatResponse>, Status> {
        let heartbeat = self.check(request)?;
        let mut news = self.group.state.subscribe();
        let leave = heartbeat.leave();
        let refusal = self.group.change(|state| {
            if leave != v1::Leave::None {
                state.calls.push(Call::Leave(leave));
                if state.is_cut_off {
                    return Some(ErrorCode::CoordinatorNotAvailable);
                }
                let left = state.member.take_if(|(id, _)| *id == heartbeat.member_id);
                return left.is_none().then_some(ErrorCode::UnknownMemberId);
            }
            state.calls.push(Call::Heartbeat {
                port: self.port,
                member: heartbeat.member_id.clone(),
                epoch: heartbeat.member_epoch,
                owned: numbers(&heartbeat.owned),
                in_use: numbers(&heartbeat.in_use),
                topics: heartbeat.profile.as_ref().map(|sent| sent.topics.clone()),
            });
            if state.is_cut_off {
                return Some(ErrorCode::CoordinatorNotAvailable);
            }
            if state.is_silent {
                return None;
            }
            match &state.member {
                Some((id, _)) if *id == heartbeat.member_id => None,
                _ if heartbeat.member_epoch > 0 => Some(ErrorCode::UnknownMemberId),
                _ if heartbeat.profile.is_none() => Some(ErrorCode::InvalidRequest),
                _ if state.refuse_joins.is_some() => state.refuse_joins,
                _ => {
                    state.member = Some((heartbeat.member_id.clone(), 1));
                    None
                }
            }
        });
        if let Some(code) = refusal {
            return Err(refused(code, &[]));
        }
        if leave != v1::Leave::None {
            return self.group.answer();
        }
        let _heard = news.wait_for(|state| !state.is_silent).await.is_ok();
        let is_news = |state: &GroupState| {
            let known = Some((heartbeat.member_id.clone(), heartbeat.member_epoch));
            state.member != known || state.coordinator != self.port
        };
        let wait = Duration::from_millis(heartbeat.max_wait_ms.into());
        let _news = timeout(wait, news.wait_for(is_news)).await.is_ok();
        let (coordinator, member) = {
            let state = self.group.state.borrow();
            (state.coordinator, state.member.clone())
        };
        if coordinator != self.port {
            return Err(refused(ErrorCode::CoordinatorNotAvailable, &[]));
        }
        match member {
            Some((id, _)) if id != heartbeat.member_id => {
                Err(refused(ErrorCode::UnknownMemberId, &[]))
            }
            None => Err(refused(ErrorCode::UnknownMemberId, &[])),
            _ => self.group.answer(),
        }
    }

    async fn commit_offsets(
        &self,
        request: Request<v1::CommitOffsetsRequest>,
    ) -> Result<Response<v1::CommitOffsetsResponse>, Status> {
        let commit = self.check(request)?;
        let seq = commit.commit_seq.unwrap_or(0);
        let mut answer = v1::CommitOffsetsResponse::default();
        let outcome = self.group.change(|state| {
            let outcome = state.outcomes.pop_front();
            let each = commit.offsets.iter();
            let offsets = each.map(|o| (o.partition, o.offset.unwrap(), o.leader_epoch));
            state.calls.push(Call::Commit {
                port: self.port,
                member: commit.member_id.clone().unwrap_or_default(),
                epoch: commit.member_epoch,
                seq,
                offsets: offsets.collect(),
            });
            for offset in &commit.offsets {
                let refused = match outcome {
                    Some(Outcome::Refuse(number)) if number == offset.partition => {
                        Some(ErrorCode::StaleMemberEpoch)
                    }
                    Some(Outcome::Deleted(number)) if number == offset.partition => {
                        Some(ErrorCode::UnknownTopicId)
                    }
                    _ => None,
                };
                if let Some(code) = refused {
                    answer.refused.push(v1::RefusedOffset {
                        topic: offset.topic.clone(),
                        partition: offset.partition,
                        reason: code.name().to_owned(),
                        retriable: true,
                    });
                    continue;
                }
                let known = state.offsets.entry(offset.partition).or_insert((0, 0));
                if seq > known.1 {
                    *known = (offset.offset.unwrap(), seq);
                }
            }
            outcome
        });
        match outcome {
            Some(Outcome::AnswerLost) => Err(Status::unavailable("the connection broke")),
            _ => Ok(Response::new(answer)),
        }
    }

    async fn fetch_offsets(
        &self,
        request: Request<v1::FetchOffsetsRequest>,
    ) -> Result<Response<v1::FetchOffsetsResponse>, Status> {
        let after = self.check(request)?.after.map(|after| after.partition);
        let state = self.group.state.borrow();
        let mut offsets = state.offsets.range(after.map_or(0, |number| number + 1)..);
        let next = offsets.by_ref().take(PAGE);
        let page = next.map(|(partition, (offset, _))| v1::CommittedOffset {
            topic: "t".into(),
            topic_id: TOPIC_ID.to_vec().into(),
            partition: *partition,
            offset: *offset,
            ..v1::CommittedOffset::default()
        });
        Ok(Response::new(v1::FetchOffsetsResponse {
            offsets: page.collect(),
            has_more: offsets.next().is_some(),
            new_topic_ids: (state.is_new_topic.then(|| TOPIC_ID.to_vec().into()))
                .into_iter()
                .collect(),
        }))
    }

    type SubscribeStream = Answers<v1::SubscribeResponse>;

    async fn subscribe(
        &self,
        _: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        unimplemented()
    }

    type WorkStream = Answers<v1::WorkResponse>;

    async fn work(
        &self,
        request: Request<Streaming<v1::WorkRequest>>,
    ) -> Result<Response<Self::WorkStream>, Status> {
        let calls = &self.group.work_calls;
        Ok(Response::new(
            calls.add(self.port, request.into_inner()).await,
        ))
    }

    async fn list(
        &self,
        request: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        let after = request.into_inner().after.unwrap_or_default();
        let state = self.group.state.borrow();
        let mut groups = state.groups.iter().filter(|group| **group > after);
        let page = groups.by_ref().take(PAGE).map(|group| v1::GroupSummary {
            group: group.clone(),
            ..v1::GroupSummary::default()
        });
        Ok(Response::new(v1::ListGroupsResponse {
            groups: page.collect(),
            has_more: groups.next().is_some(),
        }))
    }

    async fn describe(
        &self,
        _: Request<v1::DescribeGroupRequest>,
    ) -> Result<Response<v1::DescribeGroupResponse>, Status> {
        unimplemented()
    }

    async fn describe_settings(
        &self,
        _: Request<v1::DescribeGroupSettingsRequest>,
    ) -> Result<Response<v1::GroupSettings>, Status> {
        unimplemented()
    }

    async fn alter_settings(
        &self,
        _: Request<v1::AlterGroupSettingsRequest>,
    ) -> Result<Response<v1::GroupSettings>, Status> {
        unimplemented()
    }

    async fn create_queue(
        &self,
        _: Request<v1::CreateQueueRequest>,
    ) -> Result<Response<v1::CreateQueueResponse>, Status> {
        unimplemented()
    }

    async fn retry_dead_letters(
        &self,
        _: Request<v1::RetryDeadLettersRequest>,
    ) -> Result<Response<v1::RetryDeadLettersResponse>, Status> {
        unimplemented()
    }

    async fn list_settings(
        &self,
        _: Request<v1::ListGroupSettingsRequest>,
    ) -> Result<Response<v1::ListGroupSettingsResponse>, Status> {
        unimplemented()
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        let group = self.check(request)?.group;
        let (was, outcome) = self
            .group
            .change(|state| (state.groups.remove(&group), state.outcomes.pop_front()));
        match outcome {
            Some(Outcome::AnswerLost) => Err(Status::unavailable("the connection broke")),
            _ if !was => Err(refused(ErrorCode::GroupIdNotFound, &[])),
            _ => Ok(Response::new(v1::DeleteGroupResponse {})),
        }
    }
}
