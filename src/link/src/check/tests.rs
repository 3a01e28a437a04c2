//! Tests of the rules of `quorate link check`.

use std::collections::BTreeMap;

use quorate_auth::Security;
use quorate_metadata::MetadataImage;
use quorate_types::{LeaderEpoch, LinkName, NodeId, TopicId, TopicName};

use crate::check::report::CheckSeverity::{Blocker, Note, Warning};
use crate::check::report::{CheckReport, CheckSeverity};
use crate::source::{PartitionLeader, SourceError, SourceErrorKind, SourceFeatures, SourceTopic};
use crate::source_acl::SourceAcl;

fn orders() -> TopicName {
    TopicName::new("orders").unwrap()
}

fn settings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect()
}

/// Asserts that `rule` produces exactly these findings, each given by its severity and a part of its summary.
#[track_caller]
fn assert_findings(rule: impl FnOnce(&mut CheckReport), expected: &[(CheckSeverity, &str)]) {
    let mut report = CheckReport::default();
    rule(&mut report);

    assert_eq!(report.findings.len(), expected.len(), "{report:#?}");
    for (finding, (severity, text)) in report.findings.iter().zip(expected) {
        assert!(
            finding.severity == *severity && finding.summary.contains(text),
            "{report:#?}"
        );
    }
}

#[test]
fn a_copied_setting_blocks_only_if_the_mirror_could_not_be_created() {
    let required = [
        ("cleanup.policy", "delete"),
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
    ];
    let check = |other: (&str, &str)| {
        let settings = settings(&[&required[..], &[other]].concat());
        move |report: &mut CheckReport| report.check_copied_settings(&orders(), settings)
    };

    assert_findings(check(("max.message.bytes", "67108864")), &[]);
    assert_findings(
        check(("max.message.bytes", "67108865")),
        &[(Warning, "above 64 MiB")],
    );
    assert_findings(
        check(("compression.type", "brotli")),
        &[(Blocker, "compression.type=brotli")],
    );
    assert_findings(
        |report| report.check_copied_settings(&orders(), settings(&required[..2])),
        &[(Blocker, "retention.bytes")],
    );
}

#[test]
fn other_settings_are_unknown_rejected_without_effect_or_local() {
    let overrides = settings(&[
        ("confluent.placement.constraints", "{}"),
        ("flush.ms", "1000"),
        ("min.insync.replicas", "2"),
        ("retention.ms", "1000"),
        ("segment.ms", "never"),
    ]);
    assert_findings(
        |report| report.check_overrides(&orders(), &overrides),
        &[
            (
                Warning,
                "confluent.placement.constraints, which does not exist",
            ),
            (Warning, "segment.ms=never"),
            (Note, "flush.ms, which has no effect"),
            (Note, "min.insync.replicas, which is not copied"),
        ],
    );
}

#[test]
fn topics_need_ids_epochs_and_room() {
    let check = |id, epoch, partitions| {
        let broker = Some(NodeId::new(1));
        let topic = SourceTopic {
            id,
            is_internal: false,
            partitions: vec![PartitionLeader { broker, epoch }; partitions],
        };
        let features = SourceFeatures {
            fetches_by_id: true,
            ..SourceFeatures::default()
        };
        let link = LinkName::new("old").unwrap();
        move |report: &mut CheckReport| {
            report.check_topics(
                &[(&orders(), &topic)],
                features,
                &link,
                &MetadataImage::new(),
            )
        }
    };
    let id = Some(TopicId::from_bytes([1; 16]));
    let epoch = Some(LeaderEpoch::ZERO);

    assert_findings(check(id, epoch, 10_000), &[]);
    assert_findings(
        check(None, None, 1),
        &[(Warning, "recreated"), (Warning, "truncated")],
    );
    assert_findings(
        check(id, epoch, 100_001),
        &[(Blocker, "more than 10,000"), (Blocker, "limit is 100,000")],
    );
}

#[test]
fn only_the_message_formats_before_2_are_blockers() {
    for magic in [0, 1] {
        assert_findings(
            |report| report.check_format(&orders(), Some(magic)),
            &[(Blocker, "format 0 or 1")],
        );
    }
    for magic in [Some(2), None] {
        assert_findings(|report| report.check_format(&orders(), magic), &[]);
    }
}

#[test]
fn broker_settings_reveal_features_that_are_missing_here() {
    let overrides = settings(&[
        (
            "authorizer.class.name",
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        ),
        ("create.topic.policy.class.name", "com.example.Policy"),
        (
            "listener.name.internal.sasl.enabled.mechanisms",
            "PLAIN,GSSAPI",
        ),
        ("sasl.enabled.mechanisms", "SCRAM-SHA-512"),
        ("transaction.two.phase.commit.enable", "false"),
    ]);
    assert_findings(
        |report| report.check_broker_settings(&overrides),
        &[(Warning, "Kerberos"), (Warning, "creating topics")],
    );
}

#[test]
fn acls_that_cannot_be_read_or_copied_are_reported() {
    let check = |acls| {
        move |report: &mut CheckReport| {
            report.check_security(acls, Vec::new(), &Security::default())
        }
    };
    let error = |kind| Err(SourceError::new(kind, "reason"));
    assert_findings(check(error(SourceErrorKind::Unsupported)), &[]);
    assert_findings(
        check(error(SourceErrorKind::NotAuthorized)),
        &[(Warning, "could not be checked")],
    );

    let from_host_name = |permission| SourceAcl {
        resource_type: 2,
        name: "orders",
        pattern: 3,
        principal: "User:alice",
        host: "laptop.example",
        operation: 3,
        permission,
    };
    assert_findings(
        check(Ok(vec![
            from_host_name(2).convert(),
            from_host_name(3).convert(),
        ])),
        &[
            (Blocker, "deny"),
            (Warning, "not match"),
            (Warning, "users"),
            (Note, "ACLs"),
        ],
    );
}

#[test]
fn a_flood_of_findings_cannot_hide_a_blocker() {
    let mut report = CheckReport::default();
    for number in 0..1_000 {
        report.add(Note, &number.to_string(), "");
    }
    for number in 0..1_000 {
        report.add_about(number, Blocker, "blocker", "");
    }

    assert_eq!(report.findings.len(), 200);
    let first = &report.findings[0];
    assert_eq!(
        (first.severity, first.count, first.subjects.len()),
        (Blocker, 1_000, 20)
    );
}
