//! A topic's settings change while a replica is away, has an old image, or is compacting (R20, R21).

use std::time::Duration;

use quorate_types::{Acks, ClusterTime, Offset, Timestamp};

use crate::cleanup::tests::compaction::{compacted, end, half_copied, restart, write};
use crate::test_cluster::{Cluster, node};
use crate::{Event, Timing};

const SECOND: Duration = Duration::from_secs(1);

/// Two changes that each protect new records from compaction.
const PROTECTIONS: [(&str, &str); 2] = [
    ("cleanup.policy", "delete"),
    ("min.compaction.lag.ms", "3600000"),
];

fn write_all(cluster: &mut Cluster, key: &str, values: &[&str]) {
    for value in values {
        write(cluster, key, Some(value));
    }
}

#[test]
fn a_replica_that_catches_up_compacts_only_up_to_the_horizon() {
    for (setting, value) in PROTECTIONS {
        let mut cluster = compacted(Timing::default());
        // Node 3 has all records but compacts none, so the horizon passes its clean end while it is down.
        cluster.node_mut(3).kept_passes = Some(Vec::new());
        write_all(&mut cluster, "old", &["a", "b", "c"]);
        end(&mut cluster, 3);
        cluster.pass(SECOND);
        assert_eq!(cluster.partition().tombstone_horizon, Offset::new(2));

        cluster.set_topic(setting, value);
        write_all(&mut cluster, "new", &["1", "2"]);
        let leader = cluster.leader();
        cluster.produce(leader, 3, Acks::All, None);

        // It copies these records into its active segment, and restarts before its pass has run.
        cluster.start(3, 2);
        cluster.node_mut(3).kept_passes = Some(Vec::new());
        cluster.pass(SECOND);
        write_all(&mut cluster, "new", &["4", "5"]);
        let replica = cluster.node_mut(3).replica.as_mut().unwrap();
        replica.log.close_segment().unwrap();
        end(&mut cluster, 3);
        cluster.start(3, 3);
        cluster.pass(SECOND);

        assert_eq!(cluster.isr(), [1, 2, 3]);
        let values = ["b", "c", "1", "2", "3", "4", "5"];
        assert_eq!(cluster.values(3), values, "{setting}");
    }
}

#[test]
fn replicas_with_an_old_image_do_not_compact() {
    for (setting, value) in PROTECTIONS {
        let mut cluster = compacted(Timing::default());
        for id in [1, 2] {
            cluster.node_mut(id).has_old_image = true;
        }
        cluster.set_topic(setting, value);

        write_all(&mut cluster, "key", &["1", "2", "3"]);
        cluster.pass(SECOND);
        for id in 1..=3 {
            assert_eq!(cluster.values(id), ["1", "2", "3"], "{setting}, node {id}");
        }
    }
}

#[test]
fn only_an_agreed_time_ends_the_compaction_lag() {
    let mut cluster = compacted(Timing::default());
    cluster.set_topic("min.compaction.lag.ms", "3600000");
    cluster.wall = Timestamp::from_millis(30 * 86_400_000);
    cluster.cluster_time = ClusterTime::Disputed(cluster.wall);
    write_all(&mut cluster, "key", &["1", "2", "3"]);
    cluster.pass(SECOND);
    assert_eq!(cluster.values(1), ["1", "2", "3"]);

    cluster.cluster_time = ClusterTime::exactly(cluster.wall);
    cluster.pass(SECOND * 301);
    assert_eq!(cluster.values(1), ["2", "3"]);
}

#[test]
fn a_leader_with_an_old_image_deletes_nothing() {
    let mut cluster = compacted(Timing::default());
    cluster.set_topic("cleanup.policy", "delete");
    cluster.set_topic("retention.bytes", "0");
    cluster.node_mut(1).has_old_image = true;
    cluster.set_topic("cleanup.policy", "compact");

    for key in ["1", "2", "3"] {
        write(&mut cluster, key, Some(key));
    }
    cluster.pass(SECOND * 6);
    assert_eq!(cluster.replica(1).log().log_start(), Offset::ZERO);

    cluster.node_mut(1).has_old_image = false;
    cluster.set_topic("cleanup.policy", "delete");
    cluster.pass(SECOND * 6);
    assert_eq!(cluster.replica(1).log().log_start(), Offset::new(2));
}

#[test]
fn retention_by_size_needs_recent_contact_but_waits_for_no_heartbeat() {
    let mut cluster = compacted(Timing::default());
    cluster.set_topic("cleanup.policy", "delete");
    cluster.set_topic("retention.bytes", "0");
    cluster.controller_silent = true;

    cluster.pass(SECOND);
    write_all(&mut cluster, "key", &["1", "2"]);
    assert_eq!(cluster.replica(1).log().log_start(), Offset::new(1));

    cluster.pass(SECOND * 3);
    write_all(&mut cluster, "key", &["3", "4"]);
    assert_eq!(cluster.replica(1).log().log_end(), Offset::new(4));
    assert_eq!(cluster.replica(1).log().log_start(), Offset::new(1));
}

#[test]
fn a_pass_that_the_new_settings_forbid_is_canceled() {
    for (setting, value) in PROTECTIONS {
        let mut cluster = compacted(Timing::default());
        cluster.set_topic("cleanup.policy", "delete");
        write_all(&mut cluster, "key", &["1", "2", "3"]);
        cluster.node_mut(1).kept_passes = Some(Vec::new());
        cluster.set_topic("cleanup.policy", "compact");
        let ticket = cluster.node_mut(1).kept_passes.take().unwrap().remove(0);

        cluster.set_topic(setting, value);
        cluster.compact(1, ticket);
        cluster.pass(SECOND);
        assert_eq!(cluster.values(1), ["1", "2", "3"], "{setting}");
    }
}

#[test]
fn the_result_of_compacting_an_earlier_log_starts_no_second_pass() {
    let mut cluster = compacted(Timing::default());
    cluster.node_mut(1).kept_passes = Some(Vec::new());
    write_all(&mut cluster, "key", &["1", "2", "3"]);
    cluster.pass(SECOND);

    let log = cluster.replica(2).log().instance();
    let result = Ok(false);
    cluster.step(node(1), Event::Compacted { log, result });
    cluster.pass(SECOND * 10);
    assert_eq!(cluster.node_mut(1).kept_passes.take().unwrap().len(), 1);
}

#[test]
fn a_shorter_lag_applies_to_an_idle_log() {
    let mut cluster = compacted(Timing::default());
    cluster.set_topic("min.compaction.lag.ms", "3600000");
    write_all(&mut cluster, "key", &["1", "2", "3"]);
    cluster.pass(SECOND);
    assert_eq!(cluster.values(1), ["1", "2", "3"]);

    cluster.set_topic("min.compaction.lag.ms", "0");
    cluster.pass(SECOND);
    assert_eq!(cluster.values(1), ["2", "3"]);
}

#[test]
fn a_second_unclean_election_compacts_no_records_of_the_new_history() {
    let mut cluster = half_copied();
    cluster.set_topic("cleanup.policy", "delete");
    let mut values = cluster.values(3);
    write_all(&mut cluster, "key", &["a", "b", "c", "d"]);
    values.extend(["a", "b", "c", "d"].map(str::to_owned));
    restart(&mut cluster, 2);

    let first_election = cluster.unclean_epoch();
    end(&mut cluster, 2);
    end(&mut cluster, 3);
    restart(&mut cluster, 2);
    assert!(cluster.unclean_epoch() > first_election);
    assert_eq!(cluster.values(2), values);
}
