//! Follows the mirrors through the entries of the metadata log, and checks that a partition fails only if the source has
//! given it a reason (LK-9, LK-10).

use quorate_metadata::{
    Command, LeaderChange, LinkChange, MirrorState, Outcome, RoundChange, Topic,
};
use quorate_types::{Timestamp, TopicPartition};

use crate::environment::clock::true_time;
use crate::invariants::links::oracle::{Writer, lacks_nodes};
use crate::invariants::{AppliedEntry, Violation};
use crate::links::plan::SourceFault;
use crate::links::source::history::PartitionKey;
use crate::workload::clients::Load;
use crate::world::World;

/// How long a first copy may hold up a round, by the link's clock, less the drift of a node's clock.
const ROUND_LIMIT_MS: i64 = 56_000;

impl World {
    pub(crate) fn check_link_entry(&mut self, entry: &AppliedEntry<'_>) {
        if self.link.is_none() || entry.repeat || matches!(entry.outcome, Outcome::Refused(_)) {
            return;
        }

        let mut topics = entry.after.topics().values();
        let result = topics.try_for_each(|topic| self.follow_topic(entry, topic));
        self.excuse_topics(entry);
        if let Err((id, reason)) = result.and_then(|()| self.follow_command(entry)) {
            self.report_violation(id, reason);
        }
    }

    fn follow_command(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let now = true_time(self.now);
        let oracle = &mut self.link_run().oracle;
        match &entry.envelope.commands[0] {
            Command::DeleteTopic { topic_id } => {
                oracle.partitions.retain(|id, _| id.topic_id != *topic_id);
                let topic = entry.before.topic(*topic_id);
                oracle
                    .excused_topics
                    .extend(topic.map(|topic| topic.name.clone()));
            }
            Command::CommitOffsets { commits } => {
                let group = &commits[0].group;
                if entry.before.group(group) != entry.after.group(group) {
                    oracle.moved_groups.insert(group.clone());
                    let is_first = oracle.once_moved_groups.insert(group.clone());
                    self.counts.link.moved_groups += u64::from(is_first);
                }
            }
            Command::AlterLinks(change) => match &**change {
                LinkChange::Create { .. } => oracle.last_round_start = now,
                LinkChange::AdoptGroups { groups, .. } => {
                    oracle.moved_groups.retain(|group| !groups.contains(group));
                }
                LinkChange::Round {
                    change: RoundChange::Complete { started_at, .. },
                    ..
                } => self.on_round_completed(entry, *started_at),
                LinkChange::Round {
                    change: RoundChange::CopyOffsets { .. },
                    ..
                } => return self.check_copied_offsets(entry),
                LinkChange::Leader { changes } => {
                    let skips = changes
                        .iter()
                        .filter(|(.., change)| matches!(change, LeaderChange::Skip { .. }));
                    self.counts.link.skips += skips.count() as u64;
                }
                _ => {}
            },
            _ => {}
        }
        Ok(())
    }

    fn follow_topic(&mut self, entry: &AppliedEntry<'_>, topic: &Topic) -> Result<(), Violation> {
        let before = entry.before.links();
        let after = entry.after.links();
        let run = self.link_run();
        let Some(mirror) = after.mirror(topic.id) else {
            for id in topic.partition_ids() {
                run.oracle.partitions.entry(id).or_default().has_had_clients = true;
            }
            return Ok(());
        };
        let Some(origin) = run.source.origin_of(topic, mirror) else {
            return Err((
                None,
                format!("LK-12 the source has never had the topic of {mirror:?}"),
            ));
        };

        let old_state = before.mirror(topic.id).map(|mirror| mirror.state);
        match (old_state, mirror.state) {
            (Some(MirrorState::Copying), MirrorState::Promoted) => {
                self.counts.link.planned_promotions += 1;
                self.check_planned_promotion(topic.id, origin)?;
            }
            (Some(MirrorState::Copying), MirrorState::Forced) => {
                self.counts.link.forced_promotions += 1
            }
            (Some(MirrorState::Closed), MirrorState::Copying) => self.counts.link.reversals += 1,
            _ => {}
        }

        for (id, new) in after.partitions_of(topic.id) {
            let key = (origin, id.partition.get() as usize);
            let old = before.partition(&id);
            if mirror.state == MirrorState::Copying
                && (old.is_none() || old_state != Some(mirror.state))
            {
                self.on_copying_begins(id, key);
            }
            if let Some(failure) = &new.failure
                && old.is_none_or(|old| old.failure.is_none())
            {
                self.check_failure(id, key, failure)?;
            }
            if let Some(handover) = new.handover
                && old.is_none_or(|old| old.handover.is_none())
            {
                self.on_handover(id, mirror.state, handover)?;
                self.add_producers(id, Load::Light);
            }
        }
        Ok(())
    }

    /// Also starts a producer, which must not succeed before a promotion.
    fn on_copying_begins(&mut self, id: TopicPartition, origin: PartitionKey) {
        let monitor = self.link_run().oracle.partitions.entry(id).or_default();
        monitor.origins.push(origin);
        monitor.writer = Writer::Link;
        monitor.copied_end = None;
        self.add_producers(id, Load::Light);
    }

    fn check_failure(
        &mut self,
        id: TopicPartition,
        origin: PartitionKey,
        failure: &str,
    ) -> Result<(), Violation> {
        self.counts.link.failures += 1;
        let source = &self.link_run().source;
        let has_reason = source.partition(origin).is_some_and(|partition| {
            !source.is_live(origin.0)
                || !partition.lost_logs.is_empty()
                || partition.corrupt_responses >= 3
        });
        // A replica that is elected uncleanly may have copies that the stored source epoch does not cover.
        let is_unclean = self
            .partitions
            .get(&id)
            .is_some_and(|it| it.unclean.is_some());
        // Without a source epoch, as after a skip, a replaced leader's shorter log looks like a loss. A retry repairs that.
        let state = self.quorum.latest().links().partition(&id);
        let has_no_epoch = state.is_some_and(|it| it.source_epoch.is_none());
        let faults = &self.link_run().plan.source_faults;
        let may_be_misled = has_no_epoch && faults.contains(&SourceFault::Isolate);
        if has_reason || is_unclean || may_be_misled {
            return Ok(());
        }
        Err((
            Some(id),
            format!("LK-10 a partition fails only for a reason: {failure}"),
        ))
    }

    /// Notes the topics that the current round may leave out.
    fn excuse_topics(&mut self, entry: &AppliedEntry<'_>) {
        let now = true_time(self.now);
        let run = self.link_run();
        let age_ms = now.millis() - run.oracle.last_round_start.millis();
        let is_slow = age_ms * i64::from(run.plan.speedup) >= ROUND_LIMIT_MS;
        let links = entry.after.links();
        run.oracle.has_lacked_nodes |= lacks_nodes(entry.after);

        for topic in entry.after.topics().values() {
            let is_excused = links
                .mirror(topic.id)
                .is_none_or(|it| it.state != MirrorState::Copying)
                || links.partitions_of(topic.id).any(|(_, partition)| {
                    partition.failure.is_some() || is_slow && partition.behind_since.is_some()
                });
            if is_excused {
                run.oracle.excused_topics.insert(topic.name.clone());
            }
        }
    }

    /// Ends the excuses of the topics that the recovery point now covers.
    fn on_round_completed(&mut self, entry: &AppliedEntry<'_>, started_at: Timestamp) {
        let links = entry.after.links();
        self.counts.link.rounds += 1;
        let oracle = &mut self.link_run().oracle;
        oracle.last_round_start = started_at;
        oracle.has_lacked_nodes = false;

        for topic in entry.after.topics().values() {
            if links
                .partitions_of(topic.id)
                .all(|(_, it)| it.behind_since.is_none())
            {
                oracle.excused_topics.remove(&topic.name);
            }
        }
        self.excuse_topics(entry);
    }
}
