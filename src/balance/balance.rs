//! Spreads replicas over racks, empties full disks, and balances the load (OPS-15 to OPS-17). Each change moves one replica.

use std::collections::BTreeSet;

use quorate_metadata::MoveReason;

use crate::layout::{Amounts, BYTES, Layout, READS, dot, without};

/// Moves into one broker that are under way at a time.
const MAX_INCOMING: usize = 8;
/// Changes of one run.
const MAX_CHANGES: usize = 256;
/// Balancing begins when a broker is this far from the mean.
const STARTS_AT: f64 = 0.2;
/// It ends when all are this near.
const ENDS_AT: f64 = 0.1;
/// After half of a change, the broker that gives must still be this far above the one that takes. So noise moves nothing back.
const MIN_GAP: f64 = 0.05;
/// Only this many of the most loaded brokers are examined, and as many of the least loaded.
const EXAMINED: usize = 8;
/// What a copy costs besides its bytes.
const COPY_OVERHEAD_BYTES: f64 = 1e6;

/// A broker takes the place of another in a partition's target, or changes places with the preferred leader.
#[derive(Clone, Copy)]
struct Step {
    partition: usize,
    place: usize,
    to: usize,
    gain_per_byte: f64,
}

/// Why a run has stopped balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// All brokers are close enough to the mean.
    Balanced,
    /// No partition that may move would improve the balance.
    Stuck,
    /// Enough moves are planned or under way for now. The next run continues.
    Continues,
}

/// A layout, and which of its partitions may move.
pub(crate) struct Balancer<'a, 'b> {
    pub(crate) layout: &'b mut Layout<'a>,
    pub(crate) is_resting: Vec<bool>,
}

impl Balancer<'_, '_> {
    fn may_move(&self, number: usize) -> bool {
        !self.is_resting[number] && !self.layout.partitions[number].is_changed
    }

    fn has_planned_enough(&self) -> bool {
        self.layout.changes.len() >= MAX_CHANGES
    }

    /// Moves a replica to the best broker, if that shares no rack where `needs_rack`, and does not get too full.
    fn move_away(&mut self, number: usize, place: usize, needs_rack: bool, reason: MoveReason) {
        let layout = &mut *self.layout;
        let partition = &layout.partitions[number];
        let others = without(&partition.target, place);
        let is_better = |at: &usize| {
            let to = &layout.brokers[*at];
            to.incoming < MAX_INCOMING
                && !to.is_too_full(partition.amounts[BYTES])
                && !(needs_rack && layout.shares_rack(*at, &others))
        };
        if let Some(to) = layout.best_broker(number, &others).filter(is_better) {
            layout.replace(number, place, to, reason);
        }
    }

    pub(crate) fn spread_over_racks(&mut self) {
        let brokers = &self.layout.brokers;
        // A broker without a rack shares none.
        let rack = |at: usize| brokers[at].broker.rack.as_ref().ok_or(at);
        let open = (0..brokers.len()).filter(|at| brokers[*at].is_open());
        let racks: BTreeSet<_> = open.map(rack).collect();
        let crowded = self
            .layout
            .partitions
            .iter()
            .enumerate()
            .filter_map(|(number, it)| {
                let place = it
                    .target
                    .iter()
                    .rposition(|at| self.layout.shares_rack(*at, &it.target))?;
                let is_unused = |one| it.target.iter().all(|at| rack(*at) != one);
                (self.may_move(number) && racks.iter().copied().any(is_unused))
                    .then_some((number, place))
            });
        for (number, place) in crowded.take(MAX_CHANGES).collect::<Vec<_>>() {
            self.move_away(number, place, true, MoveReason::Racks);
        }
    }

    pub(crate) fn empty_full_disks(&mut self) {
        let has_space = |layout: &Layout<'_>| {
            let mut open = layout.brokers.iter().filter(|it| it.is_open());
            open.any(|it| it.incoming < MAX_INCOMING && !it.is_too_full(0.0))
        };
        for at in 0..self.layout.brokers.len() {
            let planned = &self.layout.brokers[at];
            if !planned.is_too_full(0.0) || !has_space(self.layout) {
                continue;
            }
            let (node, mut numbers) = (planned.broker.node, planned.partitions.clone());
            let size = |number: &usize| self.layout.partitions[*number].amounts[BYTES];
            numbers.retain(|number| self.may_move(*number) && size(number) > 0.0);
            numbers.sort_by(|a, b| size(b).total_cmp(&size(a)));
            for number in numbers.into_iter().take(MAX_CHANGES) {
                if self.has_planned_enough() || !self.layout.brokers[at].is_too_full(0.0) {
                    break;
                }
                let target = &self.layout.partitions[number].target;
                if let Some(place) = target.iter().position(|member| *member == at) {
                    let needs_rack = !self.layout.shares_rack(at, target);
                    self.move_away(number, place, needs_rack, MoveReason::Disk(node));
                }
            }
        }
    }

    /// Lowers the sum of the squared deviations (OPS-16). `has_begun` if the last run ended with [`Progress::Continues`].
    pub(crate) fn balance(&mut self, mut has_begun: bool) -> Progress {
        while !self.has_planned_enough() {
            let layout = &*self.layout;
            let open =
                (0..layout.brokers.len()).filter(|at| layout.brokers[*at].broker.takes_replicas());
            let deviations: Vec<_> = open.map(|at| (at, layout.deviations(at))).collect();
            let (loaded, highest) = extremes(&deviations, 1.0);
            let (idle, lowest) = extremes(&deviations, -1.0);
            if highest.max(lowest) <= if has_begun { ENDS_AT } else { STARTS_AT } {
                return Progress::Balanced;
            }
            let steps = loaded
                .iter()
                .filter_map(|from| self.best_step(*from, &idle));
            let Some(step) = steps.max_by(|a, b| a.gain_per_byte.total_cmp(&b.gain_per_byte))
            else {
                return Progress::Stuck;
            };
            has_begun = true;
            let mut target = layout.partitions[step.partition].target.clone();
            match target.iter().position(|member| *member == step.to) {
                Some(place) => target.swap(0, place),
                // The second best step would only need another one later.
                None if layout.brokers[step.to].incoming >= MAX_INCOMING => break,
                None => target[step.place] = step.to,
            }
            self.layout
                .set_target(step.partition, target, MoveReason::Balance);
        }
        Progress::Continues
    }

    /// The step with the most gain for each copied byte that takes load from one broker.
    fn best_step(&self, from: usize, idle: &[usize]) -> Option<Step> {
        let layout = &*self.layout;
        let gap_to = |to: usize| {
            let (high, low) = (layout.deviations(from), layout.deviations(to));
            std::array::from_fn(|at| high[at] - low[at])
        };
        let takers = idle.iter().filter(|at| layout.brokers[**at].is_open());
        let gaps: Vec<(usize, Amounts)> = takers.map(|to| (*to, gap_to(*to))).collect();
        let mut best: Option<Step> = None;
        for &number in layout.brokers[from]
            .partitions
            .iter()
            .filter(|it| self.may_move(**it))
        {
            let partition = &layout.partitions[number];
            let (target, bytes) = (&partition.target, partition.amounts[BYTES]);
            let place = target.iter().position(|member| *member == from)?;
            let mut consider = |to, gain: Option<f64>, copied: f64| {
                let per_byte = gain.map(|it| it / copied);
                if let Some(gain_per_byte) =
                    per_byte.filter(|it| best.is_none_or(|known| *it > known.gain_per_byte))
                {
                    best = Some(Step {
                        partition: number,
                        place,
                        to,
                        gain_per_byte,
                    });
                }
            };
            let weights = layout.relative(partition.amounts_at(place));
            if weights[READS] > 0.0 {
                let reads = [0.0, 0.0, 0.0, weights[READS]];
                for to in target[1..]
                    .iter()
                    .filter(|at| layout.brokers[**at].is_open())
                {
                    consider(*to, gain(gap_to(*to), reads), 1.0);
                }
            }
            for (to, gap) in gaps.iter().filter(|(to, _)| !target.contains(to)) {
                let taker = &layout.brokers[*to];
                let fits = !taker.is_too_full(bytes)
                    && taker.room().is_none_or(|room| room as f64 >= bytes);
                let keeps_racks = !layout.shares_rack(*to, &without(target, place));
                if fits && (keeps_racks || layout.shares_rack(from, target)) {
                    consider(*to, gain(*gap, weights), bytes + COPY_OVERHEAD_BYTES);
                }
            }
        }
        best
    }
}

/// Half of what the cost falls by if `weights` go from one broker to another that is `gap` lower. `None` if that is too little.
fn gain(gap: Amounts, weights: Amounts) -> Option<f64> {
    let gain = dot(gap, weights) - dot(weights, weights);
    let largest = weights.into_iter().fold(0.0, f64::max);
    (gain > largest * MIN_GAP).then_some(gain)
}

/// The brokers that are furthest above the mean in any amount, or below it with a `sign` of -1, and how far the first one is.
fn extremes(deviations: &[(usize, Amounts)], sign: f64) -> (Vec<usize>, f64) {
    let furthest = |amounts: &Amounts| amounts.iter().map(|it| it * sign).fold(0.0, f64::max);
    let mut ranked: Vec<_> = deviations
        .iter()
        .map(|(at, it)| (furthest(it), *at))
        .collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    let brokers = ranked.iter().take(EXAMINED).map(|(_, at)| *at).collect();
    (
        brokers,
        ranked.first().map_or(0.0, |(distance, _)| *distance),
    )
}
