//! Which replicas a node hosts: the logs to open, create and delete as the metadata image says, and what the quorum must
//! know about those that cannot be opened. The broker and the simulator carry out the same decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Command, Delta, MetadataImage, Registration};
use quorate_types::{BrokerEpoch, Bug, NodeId, ProducerId, TopicName, TopicPartition, is_injected};

use crate::events::{ProposalId, ProposalResult};
use crate::offline_replicas::OfflineReplicas;
use crate::turns::CopyTurns;
use crate::view::PartitionView;

/// What the caller must do, in this order.
pub enum HostingAction {
    /// Open the logs of these new replicas, list them durably, and report it with [`Hosting::on_opened`].
    Open(Vec<(TopicPartition, TopicName)>),
    /// Remove these replicas, if they are hosted, for this reason. Mark their logs as deleted, and report it with
    /// [`Hosting::on_deleted`].
    Delete(BTreeSet<TopicPartition>, &'static str),
    /// Pass [`Hosting::view_of`] to the replica with [`Event::View`](crate::Event::View), before its next event.
    View(TopicPartition),
    /// Pass [`Event::ProducerChanged`](crate::Event::ProducerChanged) to the replica.
    ProducerChanged(TopicPartition, ProducerId),
    /// Propose a command about a replica that is not hosted, and report its outcome with
    /// [`Hosting::on_proposal_ended`].
    Propose {
        /// The replica's partition.
        partition: TopicPartition,
        /// The id of the proposal. No replica uses the same one.
        id: ProposalId,
        /// The command.
        command: Box<Command>,
    },
}

/// Why a log could not be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenFailure {
    /// `false` if only a restart of the process can help.
    pub can_retry: bool,
    /// For people.
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogPhase {
    Opening,
    Open,
    Deleting,
}

/// The replicas of a node, as far as their logs are concerned.
pub struct Hosting {
    me: NodeId,
    my_epoch: Option<BrokerEpoch>,
    image: Arc<MetadataImage>,
    replicas: BTreeMap<TopicPartition, LogPhase>,
    /// Replicas whose logs are opened next, when those before are open.
    to_open: BTreeSet<TopicPartition>,
    is_opening: bool,
    offline: OfflineReplicas,
    /// Replicas whose logs could not be opened. The directory may list them, or have files of them.
    lost: BTreeSet<TopicPartition>,
    /// Whether [`Self::delete_strays`] has run. After that, each image deletes the replicas that it takes away (OPS-14).
    strays_deleted: bool,
    /// The partitions whose leaders wait for the next change of a transactional producer.
    watchers: BTreeMap<ProducerId, BTreeSet<TopicPartition>>,
    turns: CopyTurns,
}

impl Hosting {
    /// A node that hosts nothing yet. It waits `retry` before it tries to open a log again, and twice as long after
    /// each further failure.
    pub fn new(me: NodeId, retry: Duration) -> Self {
        Self {
            me,
            my_epoch: None,
            image: Arc::new(MetadataImage::new()),
            replicas: BTreeMap::new(),
            to_open: BTreeSet::new(),
            is_opening: false,
            offline: OfflineReplicas::new(retry),
            lost: BTreeSet::new(),
            strays_deleted: false,
            watchers: BTreeMap::new(),
            turns: CopyTurns::default(),
        }
    }

    /// The newest metadata image.
    pub fn image(&self) -> &Arc<MetadataImage> {
        &self.image
    }

    /// The start has opened this log.
    pub fn add_open(&mut self, id: TopicPartition) {
        self.replicas.insert(id, LogPhase::Open);
    }

    /// The directory lists this replica, but the log is gone. If the replica is still assigned to this node, it gets a
    /// new one.
    pub fn add_lost(&mut self, id: TopicPartition) {
        self.lost.insert(id);
    }

    /// The start could not read this log. The registration reports the replica. Another try would read the whole log
    /// again.
    pub fn add_unreadable(&mut self, id: TopicPartition, now: Duration, reason: String) {
        self.lost.insert(id);
        self.offline.on_failure(id, now, false, reason);
        self.offline.set_reported(&id);
    }

    /// Whether the replica's log is being opened or deleted.
    pub fn is_changing(&self, id: &TopicPartition) -> bool {
        !matches!(self.replicas.get(id), None | Some(LogPhase::Open))
    }

    /// This process is registered as a broker, at this epoch.
    pub fn on_registered(
        &mut self,
        epoch: BrokerEpoch,
        now: Duration,
        out: &mut Vec<HostingAction>,
    ) {
        self.my_epoch = Some(epoch);
        // The image may have shown the registration before.
        let partitions = self.image.partitions().keys();
        let assigned = partitions.filter(|id| is_assigned(&self.image, id, self.me));
        let all: BTreeSet<_> = self.replicas.keys().chain(assigned).copied().collect();
        self.update(&all.into_iter().collect::<Vec<_>>(), now, out);
        self.delete_strays(out);
    }

    /// Applies the changes since the last image.
    pub fn on_image(
        &mut self,
        image: Arc<MetadataImage>,
        now: Duration,
        out: &mut Vec<HostingAction>,
    ) {
        let old = std::mem::replace(&mut self.image, image);
        let delta = Delta::between(&old, &self.image);
        delta.deleted.iter().for_each(|id| self.turns.remove(id));
        self.delete(delta.deleted, "the topic was deleted", out);
        let mut changed = delta.partitions;
        if !delta.brokers.is_empty() {
            // A partition's view includes the state of the brokers that have its replicas.
            let is_concerned = |registration: &Registration| {
                let mut replicas = registration.replicas.iter();
                registration.has_replica(self.me)
                    && replicas.any(|replica| delta.brokers.contains(&replica.node))
            };
            let partitions = self.image.partitions().iter();
            let concerned = partitions.filter(|(_, registration)| is_concerned(registration));
            changed.extend(concerned.map(|(id, _)| *id));
            changed.sort_unstable();
            changed.dedup();
        }
        self.update(&changed, now, out);
        self.delete_strays(out);
        if !self.watchers.is_empty() {
            for id in self.image.transactions().changed_since(old.transactions()) {
                let partitions = self.watchers.remove(&id).into_iter().flatten();
                out.extend(
                    partitions.map(|partition| HostingAction::ProducerChanged(partition, id)),
                );
            }
        }
    }

    /// The partitions that may have open transactions.
    pub fn watched_partitions(&self) -> BTreeSet<TopicPartition> {
        self.watchers.values().flatten().copied().collect()
    }

    /// Carries out [`Action::WatchProducer`](crate::Action::WatchProducer).
    pub fn watch(&mut self, partition: TopicPartition, producer: ProducerId) {
        self.watchers.entry(producer).or_default().insert(partition);
    }

    /// The logs of an [`HostingAction::Open`] are open, or could not be opened.
    pub fn on_opened(
        &mut self,
        results: Vec<(TopicPartition, Result<(), OpenFailure>)>,
        now: Duration,
        out: &mut Vec<HostingAction>,
    ) {
        self.is_opening = false;
        let ids: Vec<_> = results.iter().map(|(id, _)| *id).collect();
        for (id, result) in results {
            match result {
                Ok(()) => {
                    self.offline.remove(&id);
                    self.lost.remove(&id);
                    self.replicas.insert(id, LogPhase::Open);
                }
                Err(OpenFailure { can_retry, reason }) => {
                    self.replicas.remove(&id);
                    self.lost.insert(id);
                    self.offline.on_failure(id, now, can_retry, reason);
                    self.report_offline(id, out);
                }
            }
        }
        self.update(&ids, now, out);
    }

    /// The logs of an [`HostingAction::Delete`] are marked as deleted. Creates new ones if the partitions are assigned
    /// to this node again.
    pub fn on_deleted(
        &mut self,
        ids: &[TopicPartition],
        now: Duration,
        out: &mut Vec<HostingAction>,
    ) {
        for id in ids {
            self.replicas.remove(id);
        }
        self.update(ids, now, out);
    }

    /// The quorum has decided on a proposal, or did not answer in time. Ignores the proposals of replicas.
    pub fn on_proposal_ended(
        &mut self,
        partition: &TopicPartition,
        id: ProposalId,
        result: &ProposalResult,
    ) {
        self.offline.on_proposal_result(partition, id, result);
    }

    /// Tries to open the logs again that could not be opened, reports them, and begins copies, if it is time.
    pub fn tick(&mut self, now: Duration, out: &mut Vec<HostingAction>) {
        let due = self.offline.due(now);
        if due.is_empty() && self.turns.next_at.is_none_or(|at| at > now) {
            return;
        }
        self.update(&due, now, out);
        for id in due {
            self.offline.postpone(&id, now);
            self.report_offline(id, out);
        }
    }

    /// What the newest image says about a partition; `None` if it has no such partition.
    pub fn view_of(&self, id: &TopicPartition) -> Option<PartitionView> {
        PartitionView::of(&self.image, id, self.me, self.my_epoch)
    }

    /// Passes replicas their current registrations, has the logs of missing ones created, and deletes those that have left.
    fn update(&mut self, ids: &[TopicPartition], now: Duration, out: &mut Vec<HostingAction>) {
        if self.knows_strays() {
            self.delete_unassigned(ids, out);
        }
        for id in ids {
            let registration = self.image.partition(id);
            let copy = registration.filter(|it| it.is_added_copy(self.me));
            match copy {
                Some(added) => {
                    let has_log = self.replicas.get(id) == Some(&LogPhase::Open);
                    self.turns.update(*id, added, has_log, now);
                }
                None => self.turns.remove(id),
            }
            let waits = copy.is_some() && !self.turns.has_begun(id);
            match self.replicas.get(id) {
                Some(LogPhase::Open) => out.push(HostingAction::View(*id)),
                None if !waits && is_assigned(&self.image, id, self.me) => {
                    self.add_missing(*id, now, out);
                }
                None | Some(LogPhase::Opening | LogPhase::Deleting) => {}
            }
        }
        // An older image may show moves that have ended long ago.
        if self.knows_strays() {
            for id in self.turns.begin(now) {
                if !self.replicas.contains_key(&id) {
                    self.add_missing(id, now, out);
                }
            }
        }
        if self.is_opening || self.to_open.is_empty() {
            return;
        }
        let ids = std::mem::take(&mut self.to_open).into_iter();
        let named = ids.filter_map(|id| Some((id, self.image.topic(id.topic_id)?.name.clone())));
        self.is_opening = true;
        out.push(HostingAction::Open(named.collect()));
    }

    /// Has the log of a new replica opened, once the image shows this process as registered.
    fn add_missing(&mut self, id: TopicPartition, now: Duration, out: &mut Vec<HostingAction>) {
        let Some(view) = self.view_of(&id) else {
            return;
        };
        if self.offline.must_wait(&id, now) {
            let registration = &view.registration;
            if registration.leader == Some(self.me)
                && self.offline.on_elected(&id, registration.leader_epoch)
            {
                self.report_offline(id, out);
            }
        } else if view.serving {
            self.replicas.insert(id, LogPhase::Opening);
            self.to_open.insert(id);
        }
    }

    /// Reports an offline replica to the quorum, if a report is due: another in-sync replica then leads. The
    /// only in-sync replica is not reported, because no other one could take over (R13).
    fn report_offline(&mut self, id: TopicPartition, out: &mut Vec<HostingAction>) {
        let served = self.view_of(&id).filter(|view| view.serving);
        let Some(view) = served.filter(|_| self.offline.is_report_due(&id)) else {
            return;
        };
        let registration = &view.registration;
        // A leader that only a restart helps is reported in any case: it would keep the leadership from
        // every replica that can still serve.
        let blocks_others = registration.leader == Some(self.me) && self.offline.needs_restart(&id);
        if !blocks_others && registration.isr.iter().all(|member| *member == self.me) {
            return;
        }
        out.push(HostingAction::Propose {
            partition: id,
            command: Box::new(Command::ReportReplicaDamaged {
                partition: id,
                node: self.me,
                broker_epoch: view.my_epoch,
                found: self.offline.reason(&id).to_owned(),
                had: None,
            }),
            id: self.offline.begin_report(&id),
        });
    }

    /// Deletes those of these replicas that are hosted, wait for their logs, or have lost them.
    fn delete(
        &mut self,
        ids: impl IntoIterator<Item = TopicPartition>,
        why: &'static str,
        out: &mut Vec<HostingAction>,
    ) {
        let is_here = |id: &TopicPartition| match self.replicas.get(id) {
            Some(phase) => self.to_open.remove(id) || *phase == LogPhase::Open,
            None => self.lost.contains(id),
        };
        let here: BTreeSet<_> = ids.into_iter().filter(is_here).collect();
        for id in &here {
            self.lost.remove(id);
            self.offline.remove(id);
            self.replicas.insert(*id, LogPhase::Deleting);
        }
        if !here.is_empty() {
            out.push(HostingAction::Delete(here, why));
        }
    }

    fn delete_unassigned(&mut self, ids: &[TopicPartition], out: &mut Vec<HostingAction>) {
        let (image, me) = (Arc::clone(&self.image), self.me);
        let strays = ids.iter().filter(|id| !is_assigned(&image, id, me));
        self.delete(strays.copied(), "this node is not one of its replicas", out);
    }

    /// Only an image that includes this broker's registration can tell that a replica is not assigned to it (R14).
    fn knows_strays(&self) -> bool {
        let applied = self.image.applied().index.get();
        self.my_epoch.is_some_and(|epoch| applied >= epoch.get())
            || is_injected(Bug::DeleteByOldImage)
    }

    /// Deletes the replicas that the start has found and that are not assigned to this node.
    fn delete_strays(&mut self, out: &mut Vec<HostingAction>) {
        if self.knows_strays() && !std::mem::replace(&mut self.strays_deleted, true) {
            let all: Vec<_> = self.replicas.keys().chain(&self.lost).copied().collect();
            self.delete_unassigned(&all, out);
        }
    }
}

fn is_assigned(image: &MetadataImage, id: &TopicPartition, me: NodeId) -> bool {
    image
        .partition(id)
        .is_some_and(|registration| registration.has_replica(me))
}
