//! The cluster's defaults for topics, and those in the configuration files of the nodes (M34, M35).

use std::collections::BTreeMap;

use quorate_config::TopicSettings;
use quorate_types::{ErrorCode, TopicId, TopicName};

use crate::apply::tests::remote_logs::{restore, with_objects};
use crate::test_cluster::{Cluster, P0, TOPIC, code, create, node, register, settings};
use crate::{BrokerMark, Command, Delta, MetadataImage, Outcome, RegisterBroker};

const RETENTION: &str = "retention.ms";
const REMOTE: &str = "remote.storage.enable";
pub(crate) const FOREVER: (&str, &str) = (RETENTION, "-1");
const SECOND: (&str, &str) = (RETENTION, "1000");
pub(crate) const WEEK_MS: Option<u64> = Some(604_800_000);

fn to_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

pub(crate) fn defaults(set: &[(&str, &str)], unset: &[&str]) -> Command {
    Command::AlterCluster {
        set: to_map(set),
        unset: unset.iter().map(|name| (*name).to_owned()).collect(),
    }
}

/// Applies a command that must succeed, and checks that a snapshot restores the resulting image.
fn apply(cluster: &mut Cluster, command: Command) {
    let outcome = cluster.run(command);
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    let decoded = MetadataImage::decode(&cluster.image.encode()).unwrap();
    assert_eq!(decoded.topics, cluster.image.topics);
    assert_eq!(decoded.store, cluster.image.store);
    assert_eq!(decoded.topic_defaults, cluster.image.topic_defaults);
}

/// Starts or restarts a node whose configuration file has these defaults.
pub(crate) fn start(cluster: &mut Cluster, id: u32, file: &[(&str, &str)]) {
    let registration = RegisterBroker {
        topic_defaults: to_map(file),
        ..register(id, cluster.index + 2, id as u8, 1)
    };
    apply(cluster, Command::RegisterBroker(registration));
    cluster.unfence(id);
}

fn restart_all(cluster: &mut Cluster, file: &[(&str, &str)]) {
    for node in cluster.image.brokers().clone().keys() {
        start(cluster, node.get(), file);
    }
}

/// A new cluster with one node for each of `files`, and a topic without overrides.
pub(crate) fn cluster_of(files: &[&[(&str, &str)]]) -> Cluster {
    let mut cluster = Cluster::default();
    for (id, file) in (1..).zip(files) {
        start(&mut cluster, id, file);
    }
    apply(&mut cluster, create("t", TOPIC, 1, 1));
    cluster
}

pub(crate) fn effective(cluster: &Cluster) -> &TopicSettings {
    &cluster.image.topic(TOPIC).unwrap().settings
}

#[test]
fn a_topic_falls_back_to_the_dynamic_and_then_to_the_configured_default() {
    let mut cluster = cluster_of(&[&[FOREVER]]);
    assert!(cluster.image.topic(TOPIC).unwrap().config.is_empty());

    for (command, expected, is_changed) in [
        (defaults(&[(RETENTION, "5")], &[]), Some(5), true),
        (settings(&[(RETENTION, "7")], &[]), Some(7), true),
        (defaults(&[(RETENTION, "6")], &[]), Some(7), false),
        (settings(&[], &[RETENTION]), Some(6), true),
        (defaults(&[], &[RETENTION]), None, true),
    ] {
        let old = cluster.image.clone();
        apply(&mut cluster, command);
        assert_eq!(effective(&cluster).retention_ms, expected);
        let delta = Delta::between(&old, &cluster.image);
        assert_eq!(delta.partitions.contains(&P0), is_changed, "{expected:?}");
    }
}

#[test]
fn a_default_changes_the_partitions_as_an_override_does() {
    for change in [
        ("min.insync.replicas", "1"),
        ("durability", "page-cache"),
        ("delete.retention.ms", "99999999999"),
    ] {
        let [by_default, by_override] = [defaults, settings].map(|command| {
            let mut cluster = Cluster::of_three();
            cluster.fence(2);
            cluster.fence(3);
            let before = cluster.p0();
            apply(&mut cluster, command(&[change], &[]));
            assert_ne!(cluster.p0(), before, "{change:?}");
            cluster.p0()
        });
        assert_eq!(by_default, by_override, "{change:?}");
    }
}

#[test]
fn an_invalid_or_contradictory_default_changes_nothing() {
    let mut cluster = Cluster::of_three();
    apply(&mut cluster, settings(&[("flush.messages", "1")], &[]));
    let long_number = format!("{:0>33}", 1);
    for change in [
        (RETENTION, "soon"),
        (RETENTION, &long_number),
        ("durability", "page-cache"),
        ("errors.deadletterqueue.group.enable", "true"),
        // The cluster has no store.
        (REMOTE, "true"),
    ] {
        let outcome = cluster.run(defaults(&[change, ("segment.ms", "5")], &[]));
        assert_eq!(code(outcome), Some(ErrorCode::InvalidConfig), "{change:?}");
    }
    assert!(cluster.image.topic_defaults().dynamic.is_empty());

    // Nor does a contradiction keep a node from registering.
    apply(
        &mut cluster,
        settings(&[("durability", "page-cache")], &["flush.messages"]),
    );
    restart_all(&mut cluster, &[("flush.messages", "1")]);
    assert!(cluster.image.topic_defaults().configured.is_empty());
}

#[test]
fn a_new_cluster_takes_the_safest_value_in_whatever_order_its_nodes_start() {
    for position in 0..3 {
        let mut files: [&[(&str, &str)]; 3] = [&[], &[], &[]];
        files[position] = &[SECOND, ("segment.ms", "5")];
        assert_eq!(*effective(&cluster_of(&files)), TopicSettings::default());

        files = [&[FOREVER], &[FOREVER], &[FOREVER]];
        files[position] = &[];
        assert_eq!(effective(&cluster_of(&files)).retention_ms, None);
    }
}

#[test]
fn a_safe_change_of_the_files_applies_once_all_nodes_have_it() {
    let mut cluster = cluster_of(&[&[], &[], &[], &[]]);
    for id in 1..=3 {
        start(&mut cluster, id, &[FOREVER]);
        assert_eq!(effective(&cluster).retention_ms, WEEK_MS);
    }

    let mark = BrokerMark::Leaving;
    apply(
        &mut cluster,
        Command::MarkBroker {
            node: node(4),
            mark,
        },
    );
    let epoch = cluster.epoch(4);
    apply(
        &mut cluster,
        Command::UnregisterBroker {
            node: node(4),
            epoch,
        },
    );
    assert_eq!(effective(&cluster).retention_ms, None);

    restart_all(&mut cluster, &[FOREVER, ("segment.ms", "5")]);
    assert_eq!(effective(&cluster).segment_ms, 5);
}

#[test]
fn from_level_2_a_value_that_keeps_more_records_does_not_wait_for_the_other_nodes() {
    for (name, old, new, is_adopted) in [
        (RETENTION, "1000", "-1", true),
        (RETENTION, "1000", "2000", true),
        ("retention.bytes", "1000", "2000", true),
        ("min.compaction.lag.ms", "1000", "2000", true),
        ("delete.retention.ms", "1000", "2000", true),
        ("cleanup.policy", "compact,delete", "delete", false),
        (RETENTION, "2000", "1000", false),
        ("cleanup.policy", "delete", "compact", false),
        ("min.insync.replicas", "1", "2", false),
        ("segment.ms", "1000", "2000", false),
    ] {
        let file = [(name, old)];
        let mut cluster = cluster_of(&[&file, &file, &file]);
        apply(&mut cluster, Command::SetFeature { level: 2 });
        cluster.fence(3);

        start(&mut cluster, 1, &[(name, new)]);

        let expected = if is_adopted { new } else { old };
        let configured = &cluster.image.topic_defaults().configured;
        assert_eq!(configured[name], expected, "{name} from {old} to {new}");
    }
}

#[test]
fn a_size_limit_is_lifted_by_omission_only_on_a_majority_of_the_nodes() {
    let file = [("retention.bytes", "1000")];
    let mut cluster = cluster_of(&[&file, &file, &file]);
    apply(&mut cluster, Command::SetFeature { level: 2 });

    start(&mut cluster, 1, &[]);
    assert_eq!(effective(&cluster).retention_bytes, Some(1_000));

    start(&mut cluster, 2, &[]);
    assert_eq!(effective(&cluster).retention_bytes, None);
}

#[test]
fn no_restart_shortens_retention() {
    for node_count in [1, 3] {
        for file in [
            &[][..],
            &[SECOND],
            &[FOREVER, ("cleanup.policy", "compact")],
        ] {
            let mut cluster = cluster_of(&vec![&[FOREVER][..]; node_count]);
            let before = effective(&cluster).clone();
            restart_all(&mut cluster, file);
            assert_eq!(*effective(&cluster), before, "{file:?}");

            // Not later either, when an override or a dynamic default that has hidden the restart is removed.
            for command in [settings, defaults] {
                apply(&mut cluster, command(&[(RETENTION, "77")], &[]));
                restart_all(&mut cluster, file);
                apply(&mut cluster, command(&[], &[RETENTION]));
                assert_eq!(*effective(&cluster), before, "{file:?}");
            }
        }
    }
}

#[test]
fn setting_the_same_value_confirms_the_files() {
    let mut cluster = cluster_of(&[&[FOREVER], &[FOREVER]]);
    restart_all(&mut cluster, &[SECOND]);
    apply(&mut cluster, defaults(&[SECOND], &[]));
    apply(&mut cluster, defaults(&[], &[RETENTION]));
    assert_eq!(effective(&cluster).retention_ms, Some(1_000));
}

#[test]
fn no_default_deletes_a_remote_log() {
    let mut cluster = with_objects();
    let log = cluster.image.remote_log(&P0).cloned();
    let may_delete = ("remote.log.delete.on.disable", "true");
    apply(&mut cluster, defaults(&[(REMOTE, "true"), may_delete], &[]));
    apply(&mut cluster, settings(&[], &[REMOTE]));

    let compact = [("cleanup.policy", "compact")];
    for command in [settings(&compact, &[]), defaults(&compact, &[])] {
        assert_eq!(code(cluster.run(command)), Some(ErrorCode::InvalidConfig));
    }

    apply(&mut cluster, defaults(&[], &[REMOTE]));
    assert_eq!(cluster.image.topic(TOPIC).unwrap().config[REMOTE], "true");
    let outcome = cluster.run(settings(&[], &[REMOTE]));
    assert_eq!(code(outcome), Some(ErrorCode::InvalidConfig));
    assert_eq!(cluster.image.remote_log(&P0).cloned(), log);

    apply(&mut cluster, settings(&[(REMOTE, "false")], &[]));
    assert_eq!(cluster.image.remote_log(&P0), None);
}

#[test]
fn a_default_enables_remote_storage_for_existing_topics_unless_they_are_compacted() {
    let mut cluster = with_objects();
    let other = TopicId::from_bytes([1; 16]);
    apply(&mut cluster, create("other", other, 2, 1));
    let changes = [
        ("cleanup.policy", "compact"),
        ("remote.log.delete.on.disable", "true"),
    ];
    apply(&mut cluster, settings(&changes, &[REMOTE]));

    restart_all(&mut cluster, &[(REMOTE, "true")]);
    assert!(cluster.image.store().logs.is_empty());

    apply(&mut cluster, defaults(&[(REMOTE, "true")], &[]));
    let topics = cluster.image.store().logs.keys().map(|id| id.topic_id);
    assert_eq!(topics.collect::<Vec<_>>(), [other, other]);
}

#[test]
fn a_restored_topic_keeps_its_records_although_the_defaults_have_changed() {
    let mut cluster = with_objects();
    apply(&mut cluster, defaults(&[(REMOTE, "true"), FOREVER], &[]));
    apply(&mut cluster, settings(&[], &[REMOTE]));
    apply(&mut cluster, Command::DeleteTopic { topic_id: TOPIC });
    apply(
        &mut cluster,
        defaults(&[SECOND, ("segment.ms", "5")], &[REMOTE]),
    );

    let deletion = cluster.image.store().deleted.get_max().unwrap().0;
    apply(&mut cluster, restore(deletion, "t"));
    let topic = cluster.image.topic_by_name(&TopicName::new("t").unwrap());
    let topic = topic.unwrap();
    assert_eq!(*topic.config, to_map(&[(REMOTE, "true"), FOREVER]));
    assert_eq!(topic.settings.segment_ms, 5);
}
