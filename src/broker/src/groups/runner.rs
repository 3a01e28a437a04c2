//! The task that owns this node's group coordinator. It passes heartbeats, metadata images, the time and proposal outcomes
//! to the coordinator, and carries out its actions. When the broker stops, waiting callers get an error.
//!
//! The inbox, the number of proposals in flight and the size of each ([`Accumulator`]) are bounded here. The number of
//! heartbeats that await a response is bounded by the gRPC server's request limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, counter, gauge};
use quorate_group::{
    Action, Answer, ClassicAnswer, ClassicRequest, CommitPacing, Context, Coordinator, GroupError,
    GroupTiming, Heartbeat, MANY_GROUPS_PERCENT, ProposalId, ProposalResult, RebalancingMembers,
    RequestId,
};
use quorate_metadata::{
    AlterGroup, ClassicChange, Command, GROUP_SHARDS, MemberChange, MetadataImage, Outcome,
    RefusedItem, Shard, Tenant,
};
use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use quorate_types::{GroupId, GroupShard, MemberId, NodeId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::clock::{Clock, ControllerContact};
use crate::groups::offset_commits::{self, AcceptedPart, CommitOutcome, CommitPart};
use crate::quorum::accumulator::{Accumulator, MAX_IN_FLIGHT, Size};

/// The maximum number of requests that wait for the runner.
pub(crate) const CAPACITY: usize = 4_096;
/// The maximum number of requests per iteration of the loop. Deadlines and outcomes are checked between iterations.
const MAX_BATCH: usize = 256;
/// The longest pause between two ticks of the coordinator.
const TICK: Duration = Duration::from_millis(100);
/// The timeout for proposing group changes. After it, the outcome is unknown and the coordinator decides what to do.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long commits may wait for others to share their proposal (M25).
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) enum GroupMail {
    Heartbeat {
        heartbeat: Heartbeat,
        reply_tx: oneshot::Sender<Result<Answer, GroupError>>,
    },
    Delete {
        group: GroupId,
        reply_tx: oneshot::Sender<Result<Answer, GroupError>>,
    },
    Classic {
        request: ClassicRequest,
        reply_tx: oneshot::Sender<ClassicResult>,
    },
    Commit(CommitPart),
    Rebalancing(oneshot::Sender<BTreeSet<GroupId>>),
    RebalancingMembers {
        groups: Vec<GroupId>,
        reply_tx: oneshot::Sender<BTreeMap<GroupId, RebalancingMembers>>,
    },
}

/// The response to a member of a classic group.
pub(crate) type ClassicResult = Result<ClassicAnswer, GroupError>;

/// The coordinator of each group shard, by the shard's number.
pub type Coordinators = Arc<Vec<Shard>>;

pub(crate) struct GroupRunner {
    pub(crate) quorum: QuorumHandle,
    pub(crate) clock: Clock,
    pub(crate) contact: ControllerContact,
    pub(crate) timing: GroupTiming,
    pub(crate) coordinators: watch::Sender<Coordinators>,
}

/// The outcome of a proposal.
enum ProposalOutcome {
    Changes {
        ids: Vec<ProposalId>,
        /// `None` if the outcome is unknown.
        refused: Option<Vec<RefusedItem>>,
    },
    Commits(CommitOutcome),
}

struct RunnerState {
    core: Coordinator,
    image: Arc<MetadataImage>,
    quorum: QuorumHandle,
    timing: GroupTiming,
    reply_senders: BTreeMap<RequestId, oneshot::Sender<Result<Answer, GroupError>>>,
    classic_reply_senders: BTreeMap<RequestId, oneshot::Sender<ClassicResult>>,
    next_request: RequestId,
    changes: Accumulator<(ProposalId, AlterGroup)>,
    /// A proposal that has timed out may be applied after the next one. That is safe, because each commit has a sequence
    /// number: either its client's, or its arrival number at this coordinator.
    commits: Accumulator<AcceptedPart>,
    commit_pacing: CommitPacing,
    /// The arrival number of the latest commit. It is used only for commits that have no sequence number from the client.
    last_arrival: u64,
    proposals: JoinSet<ProposalOutcome>,
    /// Whether the warning about approaching `max-groups` has been logged.
    has_warned: bool,
    metrics: GroupMetrics,
}

struct GroupMetrics {
    heartbeats: Counter,
    items: Counter,
    commit_proposals: Counter,
    changes: Counter,
    proposals: Counter,
    groups: Gauge,
}

impl GroupRunner {
    pub(crate) async fn run(self, inbox: mpsc::Receiver<GroupMail>, cancel: CancellationToken) {
        // Callers that are still waiting get an error, because their channels close.
        cancel.run_until_cancelled(self.run_loop(inbox)).await;
    }

    async fn run_loop(self, mut inbox: mpsc::Receiver<GroupMail>) {
        let mut images = self.quorum.images();
        let mut runner = RunnerState {
            core: Coordinator::new(self.quorum.node(), self.timing, self.clock.now()),
            image: images.borrow_and_update().clone(),
            quorum: self.quorum.clone(),
            timing: self.timing,
            reply_senders: BTreeMap::new(),
            classic_reply_senders: BTreeMap::new(),
            next_request: RequestId(0),
            changes: Accumulator::new(MAX_IN_FLIGHT),
            commits: Accumulator::new(1),
            commit_pacing: CommitPacing::new(COMMIT_INTERVAL),
            last_arrival: 0,
            proposals: JoinSet::new(),
            has_warned: false,
            metrics: GroupMetrics::new(),
        };

        let mut mail = Vec::with_capacity(MAX_BATCH);
        let mut last_tick = self.clock.now();
        let mut ticks = aligned_interval(TICK);
        self.on_image(&mut runner);

        loop {
            let deadline = runner.core.next_deadline();
            let mut tick_at = deadline.unwrap_or(Duration::MAX).min(last_tick + TICK);
            let pause = tick_at.saturating_sub(self.clock.now());
            let commit_at = runner.commit_pacing.next_proposal_at();
            let commit_pause = commit_at.saturating_sub(self.clock.now());
            tokio::select! {
                count = inbox.recv_many(&mut mail, MAX_BATCH) => if count == 0 { return },
                changed = images.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    runner.image = images.borrow_and_update().clone();
                    self.on_image(&mut runner);
                }
                Some(outcome) = runner.proposals.join_next() => match outcome {
                    Ok(outcome) => self.step(&mut runner, |state, cx, out| {
                        state.on_outcome(outcome, cx, out);
                    }),
                    // The panic has been logged, and the callers get an error when their channels close.
                    Err(_panicked) => return,
                },
                _ = ticks.tick() => tick_at = Duration::ZERO,
                () = async { sleep(pause).await }, if deadline == Some(tick_at) => {}
                () = async { sleep(commit_pause).await }, if runner.commits.is_ready() => {}
            }

            for mail in mail.drain(..) {
                self.step(&mut runner, |state, cx, out| state.on_mail(mail, cx, out));
            }
            // Check in every iteration, so that sessions expire on time even under constant load.
            if self.clock.now() >= tick_at {
                last_tick = self.clock.now();
                self.step(&mut runner, |state, cx, out| state.core.tick(cx, out));
                let groups = runner.core.active_groups();
                runner.metrics.groups.set(groups as f64);
            }

            runner.propose_changes();
            runner.propose_commits(self.clock.now());
        }
    }

    /// Passes the newest metadata image to the coordinator, and publishes who coordinates each shard.
    fn on_image(&self, runner: &mut RunnerState) {
        self.step(runner, |state, cx, out| state.core.take_image(cx, out));
        runner.warn_of_many_groups();

        let image = &runner.image;
        self.coordinators.send_if_modified(|coordinators| {
            let shards = (0..GROUP_SHARDS).map(|shard| image.shard(GroupShard::new(shard)));
            let has_changed = !shards.clone().eq(coordinators.iter().copied());
            if has_changed {
                *coordinators = Arc::new(shards.collect());
            }
            has_changed
        });
    }

    /// Runs `event` with the current time and image, then carries out the actions that result.
    fn step(
        &self,
        state: &mut RunnerState,
        event: impl FnOnce(&mut RunnerState, &Context<'_>, &mut Vec<Action>),
    ) {
        let image = Arc::clone(&state.image);
        let cx = Context {
            now: self.clock.now(),
            controller_contact: self.contact.last(),
            image: &image,
        };
        let mut out = Vec::new();
        event(state, &cx, &mut out);
        out.into_iter().for_each(|action| state.carry_out(action));
    }
}

impl RunnerState {
    fn warn_of_many_groups(&mut self) {
        let groups = self.image.groups().len();
        let limit = self.timing.max_groups;
        let percent = self.timing.groups_percent(groups);
        if percent >= MANY_GROUPS_PERCENT && !self.has_warned {
            self.has_warned = true;
            tracing::warn!(
                groups,
                limit,
                "the number of groups is close to `max-groups`; at the limit, creating a group deletes an \
                 empty group of the same user or of the user with the most groups, along with its committed offsets"
            );
        }
        // Warn again only after the count has dropped well below the threshold.
        self.has_warned &= percent > MANY_GROUPS_PERCENT * 9 / 10;
    }

    fn on_mail(&mut self, mail: GroupMail, cx: &Context<'_>, out: &mut Vec<Action>) {
        match mail {
            GroupMail::Heartbeat {
                heartbeat,
                reply_tx,
            } => {
                self.metrics.heartbeats.increment(1);
                let request = self.add_request(reply_tx);
                self.core.heartbeat(cx, request, heartbeat, out);
            }
            GroupMail::Delete { group, reply_tx } => {
                let request = self.add_request(reply_tx);
                self.core.delete(cx, request, &group, out);
            }
            GroupMail::Classic { request, reply_tx } => {
                self.metrics.heartbeats.increment(1);
                self.next_request.0 += 1;
                self.classic_reply_senders
                    .insert(self.next_request, reply_tx);
                self.core
                    .handle_classic_request(cx, self.next_request, request, out);
            }
            GroupMail::RebalancingMembers { groups, reply_tx } => {
                let groups = groups.into_iter().filter_map(|id| {
                    let members = self.core.rebalancing_members(cx, &id)?;
                    Some((id, members))
                });
                let _gone = reply_tx.send(groups.collect());
            }
            GroupMail::Rebalancing(reply_tx) => {
                let _gone = reply_tx.send(self.core.rebalancing_groups(cx));
            }
            GroupMail::Commit(part) => {
                match self.core.commit(
                    cx,
                    &part.group,
                    part.committer.as_ref(),
                    part.memory.tenant(),
                ) {
                    Ok((epoch, claim)) => {
                        let size = offset_commits::commit_size(
                            &part.group,
                            part.committer.as_ref(),
                            &part.offsets,
                        );
                        let has_client_seq = part
                            .committer
                            .as_ref()
                            .is_some_and(|committer| committer.sequence.is_some());
                        self.last_arrival += 1;
                        let arrival_order = (!has_client_seq).then_some(self.last_arrival);
                        let accepted = AcceptedPart {
                            part,
                            epoch,
                            claim,
                            arrival_order,
                        };
                        let tenant = accepted.part.memory.tenant().clone();
                        self.commit_pacing.on_commit(&accepted.part.sender());
                        self.commits.push_for(tenant, accepted, size);
                    }
                    Err(error) => {
                        let _gone = part.reply_tx.send(Err(error));
                    }
                }
            }
        }
    }

    fn add_request(&mut self, reply_tx: oneshot::Sender<Result<Answer, GroupError>>) -> RequestId {
        self.next_request.0 += 1;
        self.reply_senders.insert(self.next_request, reply_tx);
        self.next_request
    }

    fn carry_out(&mut self, action: Action) {
        match action {
            Action::Propose { id, change } => {
                log_change(&change);
                let size = change_size(&change);
                let tenant = match (&change.claim, self.image.group(&change.group)) {
                    (Some(claim), _) => claim.tenant.clone(),
                    (None, Some(group)) => group.tenant.clone(),
                    (None, None) => Tenant::Privileged,
                };
                self.changes.push_for(tenant, (id, change), size);
            }
            Action::Answer { request, result } => {
                if let Some(reply_tx) = self.reply_senders.remove(&request) {
                    let _gone = reply_tx.send(result);
                }
            }
            Action::AnswerClassic { request, result } => {
                if let Some(reply_tx) = self.classic_reply_senders.remove(&request) {
                    let _gone = reply_tx.send(result);
                }
            }
        }
    }

    /// Starts as many proposals of group changes as the accumulator allows.
    fn propose_changes(&mut self) {
        while let Some(changes) = self.changes.next_batch(|_| true) {
            self.metrics.proposals.increment(1);
            self.metrics.changes.increment(changes.len() as u64);
            let quorum = self.quorum.clone();
            self.proposals.spawn(propose_changes(quorum, changes));
        }
    }

    fn propose_commits(&mut self, now: Duration) {
        let is_wanted = |accepted: &AcceptedPart| !accepted.part.reply_tx.is_closed();
        if now >= self.commit_pacing.next_proposal_at()
            && let Some(commits) = self.commits.next_batch(is_wanted)
        {
            let senders = commits.iter().map(|accepted| accepted.part.sender());
            self.commit_pacing.on_proposal(senders, now);

            self.metrics.commit_proposals.increment(1);
            let items = commits.iter().map(|accepted| accepted.part.offsets.len());
            self.metrics.items.increment(items.sum::<usize>() as u64);
            let proposal = offset_commits::propose(self.quorum.clone(), commits);
            self.proposals
                .spawn(async move { ProposalOutcome::Commits(proposal.await) });
        }
    }

    fn on_outcome(&mut self, outcome: ProposalOutcome, cx: &Context<'_>, out: &mut Vec<Action>) {
        match outcome {
            ProposalOutcome::Changes { ids, refused } => {
                self.changes.on_outcome();
                // `RefusedItem::group` is the index of the change in the command.
                for (index, id) in (0..).zip(ids) {
                    let result = match &refused {
                        None => ProposalResult::Unknown,
                        Some(items) => {
                            let refusal = items.iter().find(|item| item.group == index);
                            refusal.map_or(ProposalResult::Applied, |item| {
                                ProposalResult::Refused(item.code)
                            })
                        }
                    };
                    self.core.on_proposal_result(cx, id, result, out);
                }
            }
            ProposalOutcome::Commits(outcome) => {
                self.commits.on_outcome();
                outcome.send_replies(|group| not_coordinator(cx.image, self.quorum.node(), group));
            }
        }
    }
}

/// The error for a group that another node coordinates. It names that node, unless the image still shows this one, in
/// which case the new coordinator is not known yet.
pub(crate) fn not_coordinator(image: &MetadataImage, me: NodeId, group: &GroupId) -> GroupError {
    let coordinator = image.coordinator(group).coordinator;
    GroupError::NotCoordinator {
        coordinator: coordinator.filter(|node| *node != me),
    }
}

/// Proposes changes of several groups as one command.
async fn propose_changes(
    quorum: QuorumHandle,
    proposals: Vec<(ProposalId, AlterGroup)>,
) -> ProposalOutcome {
    let (ids, changes): (Vec<_>, Vec<_>) = proposals.into_iter().unzip();
    let command = Command::AlterGroups { changes };
    let outcome = quorum
        .propose(vec![command], PROPOSE_TIMEOUT)
        .await
        .map(|outcomes| outcomes.into_iter().next());

    let refusals = match outcome {
        Ok(Some(Outcome::ItemResults { refused })) => Some(refused),
        // The whole command was refused, and so was every change in it.
        Ok(Some(Outcome::Refused(refusal))) => {
            let code = refusal.code;
            let items = (0..).take(ids.len()).map(|group| RefusedItem {
                group,
                item: 0,
                code,
            });
            Some(items.collect())
        }
        Ok(_) | Err(_) => None,
    };
    ProposalOutcome::Changes {
        ids,
        refused: refusals,
    }
}

/// Logs the members that join and leave. Only the first few are named.
fn log_change(change: &AlterGroup) {
    const MAX_NAMES: usize = 4;
    let group = &change.group;
    if change.delete {
        tracing::info!(%group, "deleting the group");
        return;
    }
    if matches!(change.classic, Some(ClassicChange::Conversion(_))) {
        tracing::info!(%group, "converting the classic group, because a member with the consumer protocol is joining");
        return;
    }

    let names = |members: Vec<&MemberId>| {
        let first_names = members.iter().take(MAX_NAMES).map(ToString::to_string);
        let mut names: Vec<String> = first_names.collect();
        if members.len() > MAX_NAMES {
            names.push(format!("{} more", members.len() - MAX_NAMES));
        }
        names.join(", ")
    };

    let has_profile = |member: &&MemberChange| member.profile.is_some();
    let joiners = change.members.iter().filter(has_profile);
    let joining = names(joiners.map(|change| &change.member).collect());
    let leaving = names(change.removed_members.iter().collect());
    if !joining.is_empty() {
        tracing::info!(%group, members = joining, "members joined the group, changed their subscription or stopped temporarily");
    }
    if !leaving.is_empty() {
        tracing::info!(%group, members = leaving, "members left the group or their sessions expired");
    }
}

/// Approximate size of a change in the metadata log.
fn change_size(change: &AlterGroup) -> Size {
    const MEMBER_BYTES: usize = 320;
    let members = change.members.iter().map(MemberChange::size);

    Size {
        items: change.removed_members.len() + change.members.len().max(1),
        bytes: MEMBER_BYTES * (1 + change.removed_members.len())
            + change.group.as_str().len()
            + members.sum::<usize>()
            + change.classic.as_ref().map_or(0, ClassicChange::size),
    }
}

impl GroupMetrics {
    fn new() -> Self {
        Self {
            heartbeats: counter!("quorate_group_heartbeats_total"),
            items: counter!("quorate_group_commit_items_total"),
            commit_proposals: counter!("quorate_group_commit_proposals_total"),
            changes: counter!("quorate_group_changes_total"),
            proposals: counter!("quorate_group_change_proposals_total"),
            groups: gauge!("quorate_groups_coordinated"),
        }
    }
}
