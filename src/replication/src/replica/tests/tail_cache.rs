//! Which batches stay in memory (S10).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::TailBudget;
use quorate_types::Acks;

use crate::Timing;
use crate::test_cluster::{Cluster, batch};

fn with_budget(cluster: &Cluster, id: u32, bytes: usize) -> Arc<TailBudget> {
    let budget = TailBudget::new(bytes);
    cluster.replica(id).log().share_tail(Arc::clone(&budget));
    budget
}

#[test]
fn a_replica_wakes_up_to_empty_the_cache_of_an_idle_log() {
    let lifetime = Timing::default().tail_lifetime;
    let mut cluster = Cluster::new();
    let budgets = [1, 2].map(|id| with_budget(&cluster, id, 1 << 20));
    cluster.produce(1, 0, Acks::All, None);
    cluster.pass(lifetime / 2);
    cluster.produce(1, 1, Acks::All, None);
    let expires_at = cluster.now + lifetime;

    cluster.pass(lifetime - Duration::from_millis(50));
    assert!(budgets.iter().all(|budget| budget.used() > 0));
    assert_eq!(cluster.replica(1).next_deadline(), Some(expires_at));

    cluster.pass(Duration::from_millis(50));
    assert!(budgets.iter().all(|budget| budget.used() == 0));
    let deadline = cluster.replica(1).next_deadline();
    assert!(deadline.is_none_or(|at| at > expires_at));
}

#[test]
fn only_a_leader_keeps_a_batch_that_exceeds_its_share_and_only_until_it_is_committed() {
    let mut cluster = Cluster::new();
    // The batch and its overhead fit into the budget, but not into three quarters of it.
    let bytes = batch(0, None).size() + 140;
    let budgets = [1, 2].map(|id| with_budget(&cluster, id, bytes));

    cluster.node_mut(3).paused = true;
    cluster.produce(1, 0, Acks::All, None);
    assert!(budgets[0].used() > 0);
    assert_eq!(cluster.values(2), ["0"]);
    assert_eq!(budgets[1].used(), 0);

    cluster.fence(3);
    cluster.run();
    assert_eq!(cluster.replica(1).log().high_watermark().get(), 1);
    assert_eq!(budgets[0].used(), 0);
}

#[test]
fn a_leader_that_cannot_commit_gets_no_more_than_its_share() {
    let mut cluster = Cluster::new();
    let budget = with_budget(&cluster, 1, batch(0, None).size() + 140);
    cluster.fence(2);
    cluster.fence(3);
    cluster.run();

    cluster.produce(1, 0, Acks::Leader, None);
    assert_eq!(cluster.values(1), ["0"]);
    assert_eq!(cluster.replica(1).log().high_watermark().get(), 0);
    assert_eq!(budget.used(), 0);
}
