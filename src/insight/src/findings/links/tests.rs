use quorate_link::{PartitionStatus, Wait};
use quorate_metadata::{EventSubject, Handover, Link, Mirror, MirrorPartition};
use quorate_types::{
    GroupId, LinkName, NodeId, Offset, PartitionId, RaftIndex, TopicId, TopicName,
};

use super::*;

const NOW_SECONDS: i64 = 1_000_000;

fn seconds_ago(seconds: i64) -> Timestamp {
    Timestamp::from_millis((NOW_SECONDS - seconds) * 1_000)
}

/// The link `old`, which has caught up with the two partitions of `orders`.
fn healthy_link() -> LinkDescription {
    let link = r#"{
        "name": "old", "created_index": 1, "recovery_point": null, "retired_topics": [],
        "last_round": { "coordinator_epoch": 0, "step": 0 },
        "settings": {
            "bootstrap": [], "source_cluster_id": "a", "requires_tls": false, "topics": [], "exclude": [], "groups": [],
            "replication_factor": 1, "topic_config": {}, "max_rate": null
        }
    }"#;
    let mut link: Link = serde_json::from_str(link).unwrap();
    link.recovery_point = Some(seconds_ago(3));

    let topic_id = TopicId::from_bytes([1; 16]);
    let partition = |number| PartitionDescription {
        id: TopicPartition::new(topic_id, PartitionId::new(number)),
        leader: Some(NodeId::new(1)),
        state: MirrorPartition::default(),
        status: Some(PartitionStatus {
            high_watermark: Offset::new(10),
            source_range: Some(Offset::ZERO..Offset::new(10)),
            ..PartitionStatus::default()
        }),
    };
    let mirror = MirrorDescription {
        name: TopicName::new("orders").unwrap(),
        id: topic_id,
        mirror: Mirror {
            link: LinkName::new("old").unwrap(),
            source_topic_id: None,
            state: MirrorState::Copying,
            state_index: RaftIndex::new(2),
            has_fallen_behind: false,
        },
        may_have_deleted_keys: false,
        partitions: vec![partition(0), partition(1)],
    };
    LinkDescription {
        link,
        time: seconds_ago(0),
        coordinator: Some(NodeId::new(1)),
        rounds: Some(RoundStatus::default()),
        mirrors: vec![mirror],
        node_problems: Vec::new(),
        bytes_per_second: 0,
        time_left: Some(Duration::ZERO),
    }
}

fn partition(link: &mut LinkDescription, number: usize) -> &mut PartitionDescription {
    &mut link.mirrors[0].partitions[number]
}

fn rounds(link: &mut LinkDescription) -> &mut RoundStatus {
    link.rounds.as_mut().unwrap()
}

fn problem(kind: SourceErrorKind, seconds: u64) -> Problem {
    Problem {
        kind,
        message: format!("error of {seconds} s"),
        duration: Duration::from_secs(seconds),
    }
}

fn hand_over(link: &mut LinkDescription, number: usize) {
    partition(link, number).state.handover = Some(Handover {
        end: Offset::new(10),
        last_epoch: None,
    });
}

/// The findings of a link whose partitions have one event, which is `age_seconds` old.
fn findings_after(link: &LinkDescription, kind: &EventKind, age_seconds: i64) -> Vec<Finding> {
    findings(link, &|_| {
        vec![ClusterEvent {
            index: RaftIndex::new(2),
            time: seconds_ago(age_seconds),
            subject: EventSubject::Cluster,
            kind: kind.clone(),
            cause: String::new(),
            broker_change: None,
        }]
    })
}

fn findings_of(link: &LinkDescription) -> Vec<Finding> {
    findings(link, &|_| Vec::new())
}

#[track_caller]
fn assert_one(findings: &[Finding], severity: Severity, summary: &str, details: &str) {
    let [finding] = findings else {
        panic!("{findings:#?}");
    };
    assert_eq!(
        (finding.severity, finding.summary.as_str()),
        (severity, summary)
    );
    assert!(finding.details.starts_with(details), "{}", finding.details);
}

#[test]
fn a_failure_names_the_partition_or_the_whole_topic() {
    let mut link = healthy_link();
    assert_eq!(findings_of(&link), []);

    partition(&mut link, 1).state.failure = Some("it was truncated".into());
    partition(&mut link, 1).state.behind_since = Some(seconds_ago(600));
    let summary = "Link old has stopped copying 1 partition";
    assert_one(
        &findings_of(&link),
        Severity::Critical,
        summary,
        "Partition orders-1: It was truncated.",
    );

    partition(&mut link, 0).state.failure = Some("it was truncated".into());
    let summary = "Link old has stopped copying 2 partitions";
    assert_one(
        &findings_of(&link),
        Severity::Critical,
        summary,
        "Topic orders: It was truncated. The records",
    );
}

#[test]
fn an_error_is_reported_once_it_lasts() {
    for (kind, seconds, summary) in [
        (
            SourceErrorKind::Unreachable,
            60,
            "Link old cannot reach its source",
        ),
        (
            SourceErrorKind::Transient,
            60,
            "Link old keeps failing to copy",
        ),
        (
            SourceErrorKind::Login,
            10,
            "Link old cannot log in to its source",
        ),
        (
            SourceErrorKind::NotAuthorized,
            10,
            "Link old lacks a permission at its source",
        ),
        (
            SourceErrorKind::WrongCluster,
            10,
            "Link old has reached another cluster than its source",
        ),
        (
            SourceErrorKind::Malformed,
            10,
            "Link old cannot use the responses of its source",
        ),
    ] {
        let mut link = healthy_link();
        rounds(&mut link).problem = Some(problem(kind, seconds - 1));
        assert_eq!(findings_of(&link), [], "{kind:?}");

        rounds(&mut link).problem = Some(problem(kind, seconds));
        let details = format!("The last error was: error of {seconds} s.");
        assert_one(&findings_of(&link), Severity::Critical, summary, &details);
    }
}

#[test]
fn an_outage_of_the_source_is_one_finding() {
    let mut link = healthy_link();
    let unreachable = |seconds| problem(SourceErrorKind::Unreachable, seconds);
    let id = partition(&mut link, 0).id;
    rounds(&mut link).problem = Some(unreachable(70));
    rounds(&mut link).wait = Some(Wait {
        duration: Duration::from_secs(75),
        partitions: vec![(id, None)],
    });
    link.node_problems = vec![
        (NodeId::new(2), unreachable(90)),
        (NodeId::new(3), unreachable(5)),
    ];
    partition(&mut link, 1).status.as_mut().unwrap().problem = Some(unreachable(80));

    let findings = findings_of(&link);

    let details = "The last error was: error of 90 s. It occurs on node 2. No records arrive in orders-1. Topics and";
    assert_one(
        &findings,
        Severity::Critical,
        "Link old cannot reach its source",
        details,
    );
    assert_eq!(findings[0].since, Some(seconds_ago(90)));
}

#[test]
fn the_last_error_before_an_outage_is_not_reported() {
    let mut link = healthy_link();
    let status = partition(&mut link, 0).status.as_mut().unwrap();
    status.problem = Some(problem(SourceErrorKind::Transient, 61));
    link.node_problems = vec![(NodeId::new(1), problem(SourceErrorKind::Unreachable, 60))];

    assert_one(
        &findings_of(&link),
        Severity::Critical,
        "Link old cannot reach its source",
        "",
    );
}

#[test]
fn a_source_that_is_no_longer_needed_is_only_a_warning() {
    let mut link = healthy_link();
    link.mirrors[0].mirror.state = MirrorState::Promoted;
    hand_over(&mut link, 0);
    hand_over(&mut link, 1);
    rounds(&mut link).problem = Some(problem(SourceErrorKind::Unreachable, 60));

    let findings = findings_of(&link);

    assert_one(
        &findings,
        Severity::Warning,
        "Link old cannot reach its source",
        "",
    );
    assert!(findings[0].advice.contains("`quorate link delete old`"));
}

#[test]
fn a_long_wait_names_the_open_transaction() {
    let mut link = healthy_link();
    partition(&mut link, 0)
        .status
        .as_mut()
        .unwrap()
        .open_transaction = Some(Offset::new(10));
    // This transaction began after the round, which therefore does not wait for it.
    partition(&mut link, 1)
        .status
        .as_mut()
        .unwrap()
        .open_transaction = Some(Offset::new(20));
    let partitions = [0, 1].map(|number| (partition(&mut link, number).id, Some(Offset::new(20))));
    let wait = |seconds| Wait {
        duration: Duration::from_secs(seconds),
        partitions: partitions.to_vec(),
    };

    rounds(&mut link).wait = Some(wait(59));
    assert_eq!(findings_of(&link), []);

    rounds(&mut link).wait = Some(wait(60));
    let details = "Partition orders-0 has an open transaction at the source, which begins at offset 10. Partition \
                   orders-1 is at offset 10 and must reach 20.";
    let summary = "Link old has been waiting for records for 1 min";
    assert_one(&findings_of(&link), Severity::Warning, summary, details);
}

#[test]
fn a_first_copy_is_reported_after_a_minute() {
    let mut link = healthy_link();
    partition(&mut link, 0).state.behind_since = Some(seconds_ago(59));
    partition(&mut link, 1).state.behind_since = Some(seconds_ago(60));

    let summary = "The recovery point of link old leaves out 1 partition";
    assert_one(
        &findings_of(&link),
        Severity::Warning,
        summary,
        "The first copy of orders-1 is",
    );
}

#[test]
fn a_handover_is_stuck_after_a_minute() {
    let mut link = healthy_link();
    link.mirrors[0].mirror.state = MirrorState::Closed;
    hand_over(&mut link, 0);
    partition(&mut link, 1).leader = None;
    let event = EventKind::MirrorAltered("was closed".into());
    assert_eq!(findings_after(&link, &event, 59), []);

    let summary = "The handover of 1 partition of link old is stuck";
    assert_one(
        &findings_after(&link, &event, 60),
        Severity::Critical,
        summary,
        "Partition orders-1 has no leader.",
    );

    hand_over(&mut link, 1);
    assert_eq!(findings_after(&link, &event, 59), []);
    let summary = "The reversal to link old was not completed";
    assert_one(
        &findings_after(&link, &event, 60),
        Severity::Warning,
        summary,
        "Clients cannot write to topic orders",
    );
}

#[test]
fn missed_records_are_reported_for_a_day() {
    let mut link = healthy_link();
    partition(&mut link, 0).state.missed = Some(Offset::new(3)..Offset::new(7));
    let event = EventKind::RecordsNotCopied(Offset::new(3), Offset::new(7));

    let summary = "The source of link old deleted records before they were copied";
    let details = "Partition orders-0 lacks the offsets 3 to 6.";
    assert_one(
        &findings_after(&link, &event, 86_399),
        Severity::Warning,
        summary,
        details,
    );
    assert_eq!(findings_after(&link, &event, 86_400), []);
}

#[test]
fn records_after_the_handover_are_critical() {
    let mut link = healthy_link();
    let id = partition(&mut link, 1).id;
    rounds(&mut link).late_records = vec![(id, Offset::new(10)..Offset::new(15))];

    let summary = "The source of link old has records that are missing from promoted topics";
    let details = "In orders-1, the source has the offsets 10 to 14.";
    assert_one(&findings_of(&link), Severity::Critical, summary, details);
}

#[test]
fn a_compacted_mirror_that_was_far_behind_is_reported() {
    let mut link = healthy_link();
    link.mirrors[0].may_have_deleted_keys = true;

    let details = "The link was more than delete.retention.ms behind in topic orders.";
    assert_one(
        &findings_of(&link),
        Severity::Warning,
        "Link old may have missed tombstones",
        details,
    );
}

#[test]
fn only_a_moved_group_that_commits_at_the_source_is_reported() {
    let mut link = healthy_link();
    let group = |name: &str, commits_at_source| {
        (
            GroupId::new(name).unwrap(),
            GroupState::UsedHere { commits_at_source },
        )
    };
    rounds(&mut link).groups = vec![group("moved", false), group("split", true)];

    let summary = "1 group is used both here and at the source of link old";
    assert_one(
        &findings_of(&link),
        Severity::Warning,
        summary,
        "Group split has committed",
    );
}

#[test]
fn many_skipped_topics_are_one_short_finding() {
    let mut link = healthy_link();
    let skipped = |number| {
        (
            TopicName::new(&format!("t{number}")).unwrap(),
            "it exists".to_owned(),
        )
    };
    rounds(&mut link).skipped_topics = (0..1_000).map(skipped).collect();

    let details = "Topic t0: It exists. Topic t1: It exists. Topic t2: It exists. The list continues with 997 more.";
    assert_one(
        &findings_of(&link),
        Severity::Warning,
        "Link old cannot create or update 1,000 topics",
        details,
    );
}
