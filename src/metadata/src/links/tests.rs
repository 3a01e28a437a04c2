//! The commands of operators, coordinators and leaders, and what clients may do to a mirror.

use std::collections::BTreeMap;

use quorate_auth::Tenant;
use quorate_types::{
    Endpoint, ErrorCode, LeaderEpoch, LinkName, Offset, PartitionId, RaftIndex, Timestamp, TopicId,
    TopicName, TopicPartition,
};

use crate::apply::tests::groups::{alter, commit, group, joins};
use crate::apply::tests::recovery::recovery;
use crate::test_cluster::{Cluster, P0, TOPIC, code};
use crate::{
    AddPartitions, AlterTopic, Command, CopiedGroup, CopiedOffset, EventKind, Handover,
    LeaderChange, LinkChange, LinkSettings, MAX_LINKS, MetadataImage, MirrorPartition, MirrorState,
    MirrorVersion, Outcome, ResumedMirror, RoundChange, RoundId,
};

pub(crate) const MIRROR: TopicId = TopicId::from_bytes([40; 16]);
pub(crate) const M0: TopicPartition = TopicPartition::new(MIRROR, PartitionId::new(0));
pub(crate) const SOURCE_TOPIC: TopicId = TopicId::from_bytes([41; 16]);

pub(crate) fn link() -> LinkName {
    LinkName::new("old").unwrap()
}

pub(crate) fn config(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

pub(crate) fn link_settings() -> LinkSettings {
    LinkSettings {
        bootstrap: vec![Endpoint {
            host: "kafka1".into(),
            port: 9092,
        }],
        source_cluster_id: "source".to_owned(),
        requires_tls: false,
        topics: vec![".*".to_owned()],
        exclude: Vec::new(),
        groups: vec![".*".to_owned()],
        replication_factor: 3,
        topic_config: BTreeMap::new(),
        max_rate: None,
        registry: None,
    }
}

pub(crate) fn command(change: LinkChange) -> Command {
    Command::AlterLinks(Box::new(change))
}

pub(crate) fn create_link(link: LinkName) -> Command {
    let settings = link_settings();
    command(LinkChange::Create { link, settings })
}

pub(crate) fn version(image: &MetadataImage, topic_id: TopicId) -> MirrorVersion {
    MirrorVersion {
        topic_id,
        state_index: image.links().mirror(topic_id).unwrap().state_index,
    }
}

/// A change by the link's current coordinator, in a step after all earlier ones.
pub(crate) fn in_round(image: &MetadataImage, change: RoundChange) -> Command {
    command(LinkChange::Round {
        link: link(),
        created_index: image.links().get(&link()).unwrap().created_index,
        round: RoundId {
            coordinator_epoch: image.link_coordinator(&link()).epoch,
            step: image.applied().index.get(),
        },
        change,
    })
}

/// A change by a partition's current leader.
pub(crate) fn as_leader(
    image: &MetadataImage,
    id: TopicPartition,
    change: LeaderChange,
) -> Command {
    let leader_epoch = image.partition(&id).unwrap().leader_epoch;
    let state_index = version(image, id.topic_id).state_index;
    let changes = vec![(id, leader_epoch, state_index, change)];
    command(LinkChange::Leader { changes })
}

fn epoch_version(image: &MetadataImage) -> u64 {
    image.links().partition(&M0).unwrap().epoch_version
}

pub(crate) fn raise_epoch(image: &MetadataImage, epoch: u32) -> Command {
    let change = LeaderChange::RaiseSourceEpoch {
        epoch: LeaderEpoch::new(epoch),
        version: epoch_version(image),
    };
    as_leader(image, M0, change)
}

pub(crate) fn skip(image: &MetadataImage, from: u64, to: u64) -> Command {
    let change = LeaderChange::Skip {
        offsets: Offset::new(from)..Offset::new(to),
        version: epoch_version(image),
    };
    as_leader(image, M0, change)
}

pub(crate) fn create_mirror(cleanup_policy: &str) -> RoundChange {
    RoundChange::CreateMirror {
        name: TopicName::new("orders").unwrap(),
        topic_id: MIRROR,
        source_topic_id: Some(SOURCE_TOPIC),
        partitions: 1,
        config: config(&[
            ("cleanup.policy", cleanup_policy),
            ("delete.retention.ms", "1000"),
            ("retention.ms", "-1"),
        ]),
        time: Timestamp::from_millis(0),
    }
}

pub(crate) fn copy_offset(offset: u64) -> RoundChange {
    let offset = CopiedOffset {
        partition: M0,
        offset: Offset::new(offset),
        metadata: "note".to_owned(),
    };
    RoundChange::CopyOffsets {
        groups: vec![CopiedGroup {
            group: group(),
            is_queue: false,
            offsets: vec![offset],
        }],
        max_groups: 100,
    }
}

pub(crate) fn complete_round(started_ms: i64, ended_ms: i64) -> RoundChange {
    RoundChange::Complete {
        started_at: Timestamp::from_millis(started_ms),
        ended_at: Timestamp::from_millis(ended_ms),
        left_out: Vec::new(),
        caught_up: vec![M0],
    }
}

pub(crate) fn handover(end: u64) -> Handover {
    Handover {
        end: Offset::new(end),
        last_epoch: Some(LeaderEpoch::new(7)),
    }
}

/// The error of a command, or of its first refused item.
fn error(outcome: Outcome) -> Option<ErrorCode> {
    match outcome {
        Outcome::ItemResults { refused } => refused.first().map(|item| item.code),
        outcome => code(outcome),
    }
}

impl Cluster {
    /// Three brokers, an ordinary topic, and a link with a mirror of one partition.
    fn with_mirror(cleanup_policy: &str) -> Self {
        let mut cluster = Self::of_three();
        assert_eq!(cluster.run(create_link(link())), Outcome::Done);
        assert_eq!(cluster.round(create_mirror(cleanup_policy)), None);
        cluster
    }

    fn change_link(&mut self, change: LinkChange) -> Option<ErrorCode> {
        error(self.run(command(change)))
    }

    fn round(&mut self, change: RoundChange) -> Option<ErrorCode> {
        error(self.run(in_round(&self.image, change)))
    }

    fn lead(&mut self, id: TopicPartition, change: LeaderChange) -> Option<ErrorCode> {
        error(self.run(as_leader(&self.image, id, change)))
    }

    fn promote_mirror(&mut self) -> Option<ErrorCode> {
        let mirrors = vec![version(&self.image, MIRROR)];
        self.round(RoundChange::Promote { mirrors })
    }

    fn force_promotion(&mut self) -> Option<ErrorCode> {
        let mirrors = vec![version(&self.image, MIRROR)];
        self.change_link(LinkChange::ForcePromotion { mirrors })
    }

    fn m0(&self) -> &MirrorPartition {
        self.image.links().partition(&M0).unwrap()
    }

    fn assert_group_offset(&self, offset: u64) {
        let offsets = self.image.offsets(&group());
        assert_eq!(offsets.get(&M0).unwrap().offset, Offset::new(offset).into());
    }
}

#[test]
fn links_are_limited_and_have_valid_settings() {
    let mut cluster = Cluster::of_three();
    for topic_config in [[("retention.ms", "5")], [("durability", "none")]] {
        let settings = LinkSettings {
            topic_config: config(&topic_config),
            ..link_settings()
        };
        let link = link();
        let result = cluster.change_link(LinkChange::Create { link, settings });
        assert_eq!(result, Some(ErrorCode::InvalidConfig));
    }

    for number in 0..MAX_LINKS {
        let name = LinkName::new(&format!("link-{number}")).unwrap();
        assert_eq!(cluster.run(create_link(name.clone())), Outcome::Done);
        let result = code(cluster.run(create_link(name)));
        assert_eq!(result, Some(ErrorCode::InvalidRequest));
    }
    let result = code(cluster.run(create_link(link())));
    assert_eq!(result, Some(ErrorCode::PolicyViolation));
}

#[test]
fn clients_change_only_the_local_settings_of_a_mirror() {
    let mut cluster = Cluster::with_mirror("delete");
    let set = |key, value| {
        Command::AlterTopic(AlterTopic {
            topic_id: MIRROR,
            set: config(&[(key, value)]),
            unset: Vec::new(),
            tenant: Tenant::Privileged,
        })
    };
    let add_partition = Command::AddPartitions(AddPartitions {
        topic_id: MIRROR,
        partitions: 2,
        seed: 0,
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    });
    let protected = [set("retention.ms", "5000"), add_partition];

    assert_eq!(code(cluster.run(set("durability", "page-cache"))), None);
    for command in protected.clone() {
        assert_eq!(code(cluster.run(command)), Some(ErrorCode::PolicyViolation));
    }

    cluster.promote_mirror();
    for command in protected {
        assert_eq!(code(cluster.run(command)), None);
    }
    assert_eq!(cluster.image.links().partitions_of(MIRROR).count(), 2);
}

#[test]
fn a_delayed_command_of_a_round_changes_nothing() {
    let mut cluster = Cluster::with_mirror("delete");
    let delayed = in_round(&cluster.image, copy_offset(3));
    cluster.round(complete_round(1, 2));
    cluster.round(copy_offset(8));
    assert_eq!(error(cluster.run(delayed)), Some(ErrorCode::NotCoordinator));

    let delayed = in_round(&cluster.image, copy_offset(3));
    let coordinator = cluster.image.link_coordinator(&link()).coordinator;
    cluster.fence(coordinator.unwrap().get());
    assert_eq!(error(cluster.run(delayed)), Some(ErrorCode::NotCoordinator));
    cluster.assert_group_offset(8);
}

#[test]
fn a_group_that_has_moved_is_not_rewound() {
    for has_member in [false, true] {
        let mut cluster = Cluster::with_mirror("delete");
        assert_eq!(cluster.round(copy_offset(5)), None);

        let first_use = if has_member {
            let changes = vec![alter(&cluster.image, vec![joins("a", &[M0])], &[])];
            Command::AlterGroups { changes }
        } else {
            let commits = vec![commit(&cluster.image, None, M0, 5)];
            Command::CommitOffsets { commits }
        };
        assert_eq!(error(cluster.run(first_use)), None);
        assert_eq!(
            cluster.round(copy_offset(2)),
            Some(ErrorCode::NonEmptyGroup)
        );
        cluster.assert_group_offset(5);

        // A reversal hands only idle groups back to a link.
        cluster.change_link(LinkChange::AdoptGroups {
            link: link(),
            groups: vec![group()],
        });
        assert_eq!(cluster.round(copy_offset(9)).is_some(), has_member);
    }
}

#[test]
fn offsets_end_at_the_handover_and_stop_after_a_forced_promotion() {
    let mut cluster = Cluster::with_mirror("delete");
    cluster.promote_mirror();
    cluster.lead(M0, LeaderChange::HandOver(handover(10)));
    cluster.round(copy_offset(15));
    cluster.assert_group_offset(10);

    let mut cluster = Cluster::with_mirror("delete");
    cluster.round(copy_offset(4));
    cluster.force_promotion();
    cluster.round(copy_offset(6));
    cluster.assert_group_offset(4);
}

#[test]
fn a_topic_that_is_promoted_by_force_keeps_its_recovery_point() {
    let mut cluster = Cluster::with_mirror("delete");
    let covering_round = |millis| RoundChange::Complete {
        started_at: Timestamp::from_millis(millis),
        ended_at: Timestamp::from_millis(millis),
        left_out: Vec::new(),
        caught_up: vec![M0],
    };
    cluster.round(covering_round(5_000));
    cluster.force_promotion();
    assert_eq!(cluster.round(covering_round(9_000)), None);
    assert_eq!(
        cluster.m0().behind_since,
        Some(Timestamp::from_millis(5_000))
    );
}

#[test]
fn only_the_first_handover_of_the_current_leader_counts() {
    let mut cluster = Cluster::with_mirror("delete");
    let result = cluster.lead(M0, LeaderChange::HandOver(handover(1)));
    assert_eq!(result, Some(ErrorCode::InvalidRequest));

    cluster.promote_mirror();
    let delayed = as_leader(&cluster.image, M0, LeaderChange::HandOver(handover(2)));
    let leader = cluster.image.partition(&M0).unwrap().leader.unwrap();
    cluster.fence(leader.get());
    let result = error(cluster.run(delayed));
    assert_eq!(result, Some(ErrorCode::FencedLeaderEpoch));

    for end in [3, 4] {
        cluster.lead(M0, LeaderChange::HandOver(handover(end)));
    }
    assert_eq!(cluster.m0().handover, Some(handover(3)));
}

#[test]
fn a_failed_partition_needs_a_retry_or_force() {
    let mut cluster = Cluster::with_mirror("delete");
    let failure = as_leader(&cluster.image, M0, LeaderChange::Fail("gone".to_owned()));
    cluster.run(failure.clone());
    assert_eq!(cluster.promote_mirror(), Some(ErrorCode::InvalidRequest));

    let mirrors = vec![version(&cluster.image, MIRROR)];
    assert_eq!(cluster.change_link(LinkChange::Retry { mirrors }), None);
    assert_eq!(error(cluster.run(failure)), Some(ErrorCode::StaleProposal));
    assert_eq!(cluster.m0().failure, None);

    cluster.lead(M0, LeaderChange::Fail("gone again".to_owned()));
    assert_eq!(cluster.force_promotion(), None);
}

#[test]
fn a_refused_command_promotes_none_of_its_mirrors() {
    let mut cluster = Cluster::with_mirror("delete");
    let ordinary = MirrorVersion {
        topic_id: TOPIC,
        state_index: RaftIndex::new(1),
    };
    let mirrors = vec![version(&cluster.image, MIRROR), ordinary];
    assert!(cluster.round(RoundChange::Promote { mirrors }).is_some());

    let mirror = cluster.image.links().mirror(MIRROR).unwrap();
    assert_eq!(mirror.state, MirrorState::Copying);
}

#[test]
fn only_a_skip_in_a_mirror_with_records_is_a_loss() {
    let mut cluster = Cluster::with_mirror("delete");
    let mut events_of_skip = |from, to| {
        cluster.run(raise_epoch(&cluster.image, 3));
        let events = cluster.events(skip(&cluster.image, from, to));
        assert_eq!(cluster.m0().source_epoch, None);
        Vec::from_iter(events.into_iter().map(|event| event.kind))
    };

    assert_eq!(events_of_skip(0, 50), []);
    let loss = EventKind::RecordsNotCopied(Offset::new(60), Offset::new(70));
    assert_eq!(events_of_skip(60, 70), [loss]);
    assert_eq!(events_of_skip(60, 70), []);
}

#[test]
fn a_link_is_deleted_only_after_all_handovers() {
    let mut cluster = Cluster::with_mirror("delete");
    let delete = || LinkChange::Delete { link: link() };
    assert!(cluster.change_link(delete()).is_some());
    cluster.promote_mirror();
    assert!(cluster.change_link(delete()).is_some());

    cluster.lead(M0, LeaderChange::HandOver(handover(3)));
    assert_eq!(cluster.change_link(delete()), None);
    assert_eq!(*cluster.image.links(), Default::default());
    assert!(cluster.image.topic(MIRROR).is_some());
}

#[test]
fn a_deleted_topic_is_copied_again_unless_it_was_promoted() {
    let mut cluster = Cluster::with_mirror("delete");
    cluster.run(Command::DeleteTopic { topic_id: MIRROR });
    assert_eq!(cluster.round(create_mirror("delete")), None);

    cluster.promote_mirror();
    cluster.run(Command::DeleteTopic { topic_id: MIRROR });
    let result = cluster.round(create_mirror("delete"));
    assert_eq!(result, Some(ErrorCode::InvalidRequest));
}

#[test]
fn a_compacted_mirror_remembers_that_it_may_have_missed_tombstones() {
    let may_have_deleted_keys = |cleanup_policy, first_round_end_ms| {
        let mut cluster = Cluster::with_mirror(cleanup_policy);
        cluster.round(complete_round(900, first_round_end_ms));
        cluster.round(complete_round(1_500, 1_600));

        let topic = cluster.image.topic(MIRROR).unwrap();
        let now = Timestamp::from_millis(1_700);
        cluster.image.links().may_have_deleted_keys(topic, now)
    };

    assert!(!may_have_deleted_keys("compact", 1_000));
    assert!(may_have_deleted_keys("compact", 1_001));
    assert!(!may_have_deleted_keys("delete", 1_001));
}

#[test]
fn a_closed_topic_resumes_only_at_the_same_ends() {
    let mut cluster = Cluster::with_mirror("delete");
    cluster.change_link(LinkChange::Close {
        link: link(),
        topics: vec![(TOPIC, SOURCE_TOPIC)],
    });
    let resume = |cluster: &mut Cluster, ends: &[u64]| {
        let mirrors = vec![ResumedMirror {
            mirror: version(&cluster.image, TOPIC),
            handovers: ends.iter().copied().map(handover).collect(),
        }];
        cluster.change_link(LinkChange::Resume { mirrors })
    };
    assert!(resume(&mut cluster, &[5, 5, 5]).is_some());

    for partition in 0..3 {
        let id = TopicPartition::new(TOPIC, PartitionId::new(partition));
        let report = Handover {
            last_epoch: None,
            ..handover(5)
        };
        cluster.lead(id, LeaderChange::HandOver(report));
    }
    assert!(resume(&mut cluster, &[5, 5]).is_some());
    assert!(resume(&mut cluster, &[5, 6, 5]).is_some());
    assert_eq!(resume(&mut cluster, &[5, 5, 5]), None);

    let partition = cluster.image.links().partition(&P0).unwrap();
    assert_eq!(partition.source_epoch, handover(5).last_epoch);
    assert_eq!(partition.handover, None);
}

#[test]
fn a_recovery_of_the_quorum_fails_all_mirrors() {
    let mut cluster = Cluster::with_mirror("delete");
    cluster.run(Command::BootstrapCluster {
        cluster_id: quorate_types::ClusterId::from_bytes([1; 16]),
        level: 1,
    });
    cluster.run(raise_epoch(&cluster.image, 3));

    cluster.image = cluster.image.recover(&recovery(2, &[])).unwrap();
    assert!(cluster.m0().failure.is_some());
    assert_eq!(cluster.m0().source_epoch, None);
}

#[test]
fn a_delayed_skip_does_not_clear_a_later_source_epoch() {
    let mut cluster = Cluster::with_mirror("delete");
    let delayed = skip(&cluster.image, 0, 5);
    cluster.run(skip(&cluster.image, 0, 9));
    cluster.run(raise_epoch(&cluster.image, 6));

    assert_eq!(error(cluster.run(delayed)), Some(ErrorCode::StaleProposal));
    assert_eq!(cluster.m0().source_epoch, Some(LeaderEpoch::new(6)));
}
