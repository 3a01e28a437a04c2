//! Plans the moves that are optional: spreading replicas over racks, relieving full disks, and balancing the load (OPS-15
//! to OPS-17). Each change moves one replica. A partition's *target* is the list of brokers that it will have once its move
//! has finished, with the preferred leader at position 0.

use std::collections::BTreeSet;

use quorate_metadata::MoveReason;

use crate::layout::{Amounts, BYTES, Layout, PlannedPartition, READS, dot, without};

/// The maximum number of concurrent moves to one broker.
const MAX_INCOMING: usize = 8;
/// The maximum number of changes that one run plans.
const MAX_CHANGES: usize = 256;
/// Balancing starts when a broker deviates from the mean by more than this fraction.
const START_THRESHOLD: f64 = 0.2;
/// Balancing stops when all brokers are within this fraction of the mean.
const STOP_THRESHOLD: f64 = 0.1;
/// A move must leave a margin: even after half of its load has been transferred, the source broker's deviation from the
/// mean must exceed the destination's by this much. That keeps noise in the measurements from moving the replica back.
const MIN_GAP: f64 = 0.05;
/// The number of most loaded brokers, and of least loaded brokers, that are examined for each step.
const EXAMINED_BROKERS: usize = 8;
/// The fixed cost of copying a replica, which is added to its size.
const COPY_OVERHEAD_BYTES: f64 = 1e6;

/// A candidate change. If the broker `to` is not in the partition's target, it replaces the broker at `position`. Otherwise
/// `to` swaps positions with the preferred leader.
#[derive(Clone, Copy)]
struct Step {
    partition: usize,
    position: usize,
    to: usize,
    gain_per_byte: f64,
}

/// The reason why a run has stopped balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// All brokers are close enough to the mean.
    Balanced,
    /// No partition that may move would improve the balance.
    Stuck,
    /// Enough moves are planned or in progress for now. The next run continues.
    Continues,
}

/// Adds balancing moves to a layout.
pub(crate) struct Balancer<'a, 'b> {
    pub(crate) layout: &'b mut Layout<'a>,
    /// For each partition of the layout, whether it must stay in place because it is moving or has moved recently.
    pub(crate) is_pinned: Vec<bool>,
}

impl Balancer<'_, '_> {
    fn may_move(&self, partition_index: usize) -> bool {
        !self.is_pinned[partition_index] && !self.layout.partitions[partition_index].is_changed
    }

    fn has_planned_enough(&self) -> bool {
        self.layout.changes.len() >= MAX_CHANGES
    }

    /// Moves the replica at `position` to the best broker. Does nothing if that broker has too many incoming moves or would
    /// get too full. It also does nothing if that broker shares a rack with another replica, unless the move is
    /// for disk space and this replica shares one already.
    fn move_away(&mut self, partition_index: usize, position: usize, reason: MoveReason) {
        let layout = &mut *self.layout;
        let partition = &layout.partitions[partition_index];
        let others = without(&partition.target, position);
        let Some(to) = layout.best_broker(partition_index, &others) else {
            return;
        };

        let from = partition.target[position];
        let needs_own_rack =
            reason == MoveReason::Racks || !layout.shares_rack(from, &partition.target);
        let destination = &layout.brokers[to];
        let is_acceptable = destination.incoming < MAX_INCOMING
            && !destination.is_too_full(partition.amounts[BYTES])
            && !(needs_own_rack && layout.shares_rack(to, &others));
        if is_acceptable {
            layout.replace(partition_index, position, to, reason);
        }
    }

    /// Moves replicas that share a rack to a rack in which their partition has none.
    pub(crate) fn spread_over_racks(&mut self) {
        let layout = &*self.layout;
        // A broker without a rack counts as a rack of its own: it is identified by `Err(index)` instead of `Ok(name)`.
        let rack_of = |index: usize| layout.brokers[index].broker.rack.as_ref().ok_or(index);
        let racks: BTreeSet<_> = (0..layout.brokers.len())
            .filter(|index| layout.brokers[*index].is_eligible())
            .map(rack_of)
            .collect();

        let replica_to_move = |(partition_index, partition): (usize, &PlannedPartition<'_>)| {
            let target = &partition.target;
            let position = target
                .iter()
                .rposition(|member| layout.shares_rack(*member, target))?;
            let is_unused = |rack| target.iter().all(|member| rack_of(*member) != rack);
            let can_spread = self.may_move(partition_index) && racks.iter().copied().any(is_unused);
            can_spread.then_some((partition_index, position))
        };
        let replicas: Vec<_> = layout
            .partitions
            .iter()
            .enumerate()
            .filter_map(replica_to_move)
            .take(MAX_CHANGES)
            .collect();

        for (partition_index, position) in replicas {
            self.move_away(partition_index, position, MoveReason::Racks);
        }
    }

    /// Moves replicas, the largest first, off each disk that is too full until it no longer is.
    pub(crate) fn relieve_full_disks(&mut self) {
        let has_destination = |layout: &Layout<'_>| {
            layout.brokers.iter().any(|broker| {
                broker.is_eligible() && broker.incoming < MAX_INCOMING && !broker.is_too_full(0.0)
            })
        };

        for from in 0..self.layout.brokers.len() {
            let source = &self.layout.brokers[from];
            if !source.is_too_full(0.0) || !has_destination(self.layout) {
                continue;
            }

            let node = source.broker.node;
            let size = |index: &usize| self.layout.partitions[*index].amounts[BYTES];
            let mut candidates = source.partitions.clone();
            candidates.retain(|index| self.may_move(*index) && size(index) > 0.0);
            candidates.sort_by(|a, b| size(b).total_cmp(&size(a)));

            for partition_index in candidates.into_iter().take(MAX_CHANGES) {
                if self.has_planned_enough() || !self.layout.brokers[from].is_too_full(0.0) {
                    break;
                }
                let target = &self.layout.partitions[partition_index].target;
                if let Some(position) = target.iter().position(|member| *member == from) {
                    self.move_away(partition_index, position, MoveReason::Disk(node));
                }
            }
        }
    }

    /// Greedily lowers the sum of the brokers' squared deviations from the mean (OPS-16). `has_started` is set if the
    /// previous run ended with [`Progress::Continues`], so that the lower threshold applies.
    pub(crate) fn balance(&mut self, mut has_started: bool) -> Progress {
        while !self.has_planned_enough() {
            let layout = &*self.layout;
            let deviations: Vec<_> = (0..layout.brokers.len())
                .filter(|index| layout.brokers[*index].broker.takes_replicas())
                .map(|index| (index, layout.deviations(index)))
                .collect();
            let above_mean = 1.0;
            let below_mean = -1.0;
            let (most_loaded, max_above) = extremes(&deviations, above_mean);
            let (least_loaded, max_below) = extremes(&deviations, below_mean);
            let threshold = if has_started {
                STOP_THRESHOLD
            } else {
                START_THRESHOLD
            };
            if max_above.max(max_below) <= threshold {
                return Progress::Balanced;
            }

            let best_step = most_loaded
                .iter()
                .filter_map(|from| self.best_step(*from, &least_loaded))
                .max_by(|a, b| a.gain_per_byte.total_cmp(&b.gain_per_byte));
            let Some(step) = best_step else {
                return Progress::Stuck;
            };
            has_started = true;

            let mut target = layout.partitions[step.partition].target.clone();
            match target.iter().position(|member| *member == step.to) {
                Some(position) => target.swap(0, position),
                // Wait for the best destination. A move to the second best would only require another move later.
                None if layout.brokers[step.to].incoming >= MAX_INCOMING => break,
                None => target[step.position] = step.to,
            }
            self.layout
                .set_target(step.partition, target, MoveReason::Balance);
        }
        Progress::Continues
    }

    /// Returns the step with the highest gain per copied byte among those that take load off the broker `from`.
    fn best_step(&self, from: usize, least_loaded: &[usize]) -> Option<Step> {
        let layout = &*self.layout;
        let gap_to = |to: usize| {
            let source = layout.deviations(from);
            let destination = layout.deviations(to);
            std::array::from_fn(|dimension| source[dimension] - destination[dimension])
        };
        let gaps: Vec<(usize, Amounts)> = least_loaded
            .iter()
            .filter(|to| layout.brokers[**to].is_eligible())
            .map(|to| (*to, gap_to(*to)))
            .collect();

        let mut best: Option<Step> = None;
        for &partition_index in &layout.brokers[from].partitions {
            if !self.may_move(partition_index) {
                continue;
            }

            let partition = &layout.partitions[partition_index];
            let target = &partition.target;
            let bytes = partition.amounts[BYTES];
            let position = target.iter().position(|member| *member == from)?;
            let weights = layout.relative_to_mean(partition.amounts_at(position));

            let mut consider = |to, gain: Option<f64>, cost: f64| {
                let Some(gain) = gain else { return };
                let gain_per_byte = gain / cost;
                if best.is_none_or(|step| gain_per_byte > step.gain_per_byte) {
                    best = Some(Step {
                        partition: partition_index,
                        position,
                        to,
                        gain_per_byte,
                    });
                }
            };

            // Making a follower the preferred leader transfers the reads and copies nothing.
            if weights[READS] > 0.0 {
                let reads = [0.0, 0.0, 0.0, weights[READS]];
                for &to in &target[1..] {
                    if layout.brokers[to].is_eligible() {
                        consider(to, gain(gap_to(to), reads), 1.0);
                    }
                }
            }

            // Moving the replica to another broker transfers its whole load.
            for (to, gap) in gaps.iter().filter(|(to, _)| !target.contains(to)) {
                let destination = &layout.brokers[*to];
                let fits = !destination.is_too_full(bytes) && destination.has_space_for(bytes);
                let has_own_rack = !layout.shares_rack(*to, &without(target, position));
                if fits && (has_own_rack || layout.shares_rack(from, target)) {
                    consider(*to, gain(*gap, weights), bytes + COPY_OVERHEAD_BYTES);
                }
            }
        }
        best
    }
}

/// Returns half of the amount by which the sum of squared deviations falls if the load `weights` moves to a broker whose
/// deviations are lower by `gap`. Returns `None` if the gain is within the margin of [`MIN_GAP`].
fn gain(gap: Amounts, weights: Amounts) -> Option<f64> {
    let gain = dot(gap, weights) - dot(weights, weights);
    let largest = weights.into_iter().fold(0.0, f64::max);
    (gain > largest * MIN_GAP).then_some(gain)
}

/// Returns the brokers that are furthest above the mean in any dimension, or furthest below it if `sign` is -1, together
/// with the largest such distance.
fn extremes(deviations: &[(usize, Amounts)], sign: f64) -> (Vec<usize>, f64) {
    let distance = |amounts: &Amounts| {
        amounts
            .iter()
            .map(|amount| amount * sign)
            .fold(0.0, f64::max)
    };
    let mut ranking: Vec<_> = deviations
        .iter()
        .map(|(index, amounts)| (distance(amounts), *index))
        .collect();
    ranking.sort_by(|a, b| b.0.total_cmp(&a.0));

    let brokers = ranking
        .iter()
        .take(EXAMINED_BROKERS)
        .map(|(_, index)| *index)
        .collect();
    let max_distance = ranking.first().map_or(0.0, |(distance, _)| *distance);
    (brokers, max_distance)
}
