//! Random commands keep the rules for leaders, ISR and ELR, and give every node the same image.

use proptest::prelude::*;
use quorate_types::{NodeId, Offset, TopicId};

use crate::test_cluster::{Cluster, P0, TOPIC, create, node, register, settings};
use crate::{AlterPartition, BrokerState, Command, Delta, Envelope, MetadataImage, ReportDataLoss};

fn any_command() -> impl Strategy<Value = (u8, u32, u64, u8)> {
    (0_u8..12, 1_u32..5, 0_u64..4, 0_u8..8)
}

fn command(cluster: &Cluster, (what, id, life, pick): (u8, u32, u64, u8)) -> Command {
    let epoch = cluster.epoch(id);
    match what {
        0 | 1 => Command::RegisterBroker(register(id, life, id as u8 + pick / 7 * 10, pick % 2)),
        2 | 3 => Command::UnfenceBroker {
            node: node(id),
            epoch,
        },
        4 => Command::FenceBroker {
            node: node(id),
            epoch,
            cause: "c".into(),
        },
        5 => Command::BeginControlledShutdown {
            node: node(id),
            epoch,
        },
        6 if pick.is_multiple_of(3) => {
            let durability = if id == 1 { "fsync" } else { "page-cache" };
            settings(&[("durability", durability)], &[])
        }
        8 => settings(
            &[(
                "min.insync.replicas",
                ["1", "2", "3"][usize::from(pick % 3)],
            )],
            &[],
        ),
        9 => {
            let unclean = if pick % 2 == 0 { "true" } else { "false" };
            settings(&[("unclean.leader.election.enable", unclean)], &[])
        }
        10 => Command::ReportReplicaDamaged {
            partition: P0,
            node: node(id),
            broker_epoch: epoch,
            description: String::new(),
            previous_end: None,
        },
        11 => {
            let known = cluster.image.partition(&P0);
            let from = Offset::new(life);
            Command::ReportDataLoss(ReportDataLoss {
                partition: P0,
                node: node(id),
                broker_epoch: epoch,
                unclean_epoch: known
                    .and_then(|registration| registration.unclean_epoch)
                    .unwrap_or_default(),
                from,
                to: (pick > 3).then(|| Offset::new(u64::from(pick))),
            })
        }
        6 if id == 3 => create("t", TOPIC, 2, id),
        6 => create(&format!("t{pick}"), TopicId::from_bytes([pick; 16]), 2, id),
        _ => {
            let ids: Vec<_> = cluster.image.partitions().keys().copied().collect();
            if ids.is_empty() {
                return Command::AllocateProducerIds { count: id };
            }
            let partition = ids[usize::from(pick) % ids.len()];
            let now = cluster.image.partition(&partition).unwrap();
            let leader = now.leader.unwrap_or(node(1));
            let mut isr = vec![(leader, cluster.epoch(leader.get()))];
            if leader != node(id) {
                isr.push((node(id), epoch));
            }
            Command::AlterPartition(AlterPartition {
                partition,
                leader,
                leader_broker_epoch: cluster.epoch(leader.get()),
                leader_epoch: now.leader_epoch,
                partition_epoch: now.partition_epoch,
                isr,
                fsync_established: id == 1,
                tombstone_horizon: Offset::ZERO,
            })
        }
    }
}

/// Checks the rules for leaders, ISR and ELR after a command.
fn check(old: &MetadataImage, new: &MetadataImage, command: &Command) {
    // R13: this replica may have lost acknowledged records.
    let damaged = match command {
        Command::ReportReplicaDamaged { node, .. } => Some(*node),
        _ => None,
    };
    for (id, now) in new.partitions() {
        if let Some(leader) = now.leader {
            assert!(now.isr.contains(&leader), "the leader is in the ISR");
            assert!(new.is_active(leader), "the leader is active");
        }
        for member in &now.isr {
            assert!(now.has_replica(*member));
            let state = new.broker(*member).unwrap().state;
            assert!(
                state == BrokerState::Active || now.isr.len() == 1,
                "{member} is {state:?}"
            );
        }
        let settings = &new.topic(id.topic_id).unwrap().settings;
        assert!(now.elr.iter().all(|node| !now.isr.contains(node)), "R8");
        assert!(
            now.elr.is_empty() || now.isr.len() < now.effective_min_isr(settings),
            "R8: {now:?}"
        );
        assert!(now.unclean_epoch.is_none_or(|at| at <= now.leader_epoch));
        if let Some(before) = old.partition(id) {
            let elected = now.leader_epoch > before.leader_epoch;
            if elected && now.unclean_epoch == Some(now.leader_epoch) {
                assert_eq!(now.isr, [now.leader.unwrap()]);
                let mut complete = before.isr.iter().chain(&before.elr);
                let lives = |node: &&NodeId| {
                    let broker_in = |image: &MetadataImage| image.broker(**node).cloned();
                    broker_in(new).is_some_and(|broker| broker.state != BrokerState::Fenced)
                        && broker_in(old).is_some_and(|broker| broker.state != BrokerState::Fenced)
                };
                assert!(
                    complete.all(|node| {
                        !lives(&node) || now.leader == Some(*node) || damaged == Some(*node)
                    }),
                    "R7"
                );
            }
            assert!(now.leader_epoch >= before.leader_epoch);
            assert!(now == before || now.partition_epoch > before.partition_epoch);
            assert!(now.leader == before.leader || now.leader_epoch > before.leader_epoch);
        }
    }
}

#[test]
fn damage_to_the_last_complete_replica_causes_an_unclean_election_if_allowed() {
    let mut cluster = Cluster::of_three();
    cluster.run(create("t", TOPIC, 1, 3));
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    let steps = [(4, 2), (10, 1), (10, 3)];
    for (what, id) in steps {
        let command = command(&cluster, (what, id, 0, 0));
        let before = cluster.image.clone();
        cluster.run(command.clone());
        check(&before, &cluster.image, &command);
    }
    let now = cluster.image.partition(&P0).unwrap();
    assert_eq!((now.leader, &now.isr[..]), (Some(node(1)), &[node(1)][..]));
    assert_eq!(now.unclean_epoch, Some(now.leader_epoch));
}

proptest! {
    #[test]
    fn equal_commands_give_equal_images_across_a_snapshot_anywhere(
        steps in proptest::collection::vec(any_command(), 1..80), cut in 0_usize..80,
    ) {
        let mut cluster = Cluster::default();
        let mut other = MetadataImage::new();
        let start = MetadataImage::new();
        for (n, step) in steps.into_iter().enumerate() {
            let command = command(&cluster, step);
            let envelope = cluster.envelope(vec![command.clone()]);
            let at = cluster.at();
            let before = cluster.image.clone();
            cluster.image.apply(&envelope, at);
            check(&before, &cluster.image, &command);
            if n == cut {
                other = MetadataImage::decode(&other.encode()).unwrap();
            }
            other.apply(&Envelope::decode(&envelope.encode()).unwrap(), at);
        }
        prop_assert_eq!(cluster.image.encode(), other.encode());
        prop_assert_eq!(cluster.image.rolling_hash(), other.rolling_hash());
        let all = Delta::between(&start, &cluster.image);
        prop_assert_eq!(all.partitions.len(), cluster.image.partitions().len());
        prop_assert_eq!(Delta::between(&cluster.image, &other), Delta::default());
    }
}
