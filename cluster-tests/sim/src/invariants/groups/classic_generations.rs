//! A generation of a classic group has one leader, and all its members receive parts of the same assignment, whichever
//! node answers them.
//!
//! Not verified: which members a generation has, and that a coordinator that fails over causes no new one.

use std::collections::BTreeMap;

use quorate_types::GroupEpoch;

const NAME: &str = "classic generations";

/// A group's number, and its generation.
type Generation = (usize, GroupEpoch);

/// What the members have learned about their generations.
#[derive(Default)]
pub(crate) struct Generations {
    /// The slot of each leader. A static member may lead under several IDs in turn.
    leaders: BTreeMap<Generation, usize>,
    plans: BTreeMap<Generation, u64>,
}

impl Generations {
    /// Records that a member was told that it leads a generation.
    ///
    /// # Errors
    /// Another member leads this generation.
    pub(crate) fn on_leader(&mut self, generation: Generation, slot: usize) -> Result<(), String> {
        let first = *self.leaders.entry(generation).or_insert(slot);
        ensure_equal(generation, "is led by members", first as u64, slot as u64)
    }

    /// Records that a member has received its part of an assignment plan.
    ///
    /// # Errors
    /// Another plan was assigned in this generation.
    pub(crate) fn on_assignment(
        &mut self,
        generation: Generation,
        plan: u64,
    ) -> Result<(), String> {
        let first = *self.plans.entry(generation).or_insert(plan);
        ensure_equal(generation, "has the plans", first, plan)
    }
}

fn ensure_equal(
    generation: Generation,
    description: &str,
    one: u64,
    other: u64,
) -> Result<(), String> {
    let (group, epoch) = generation;
    if one == other {
        Ok(())
    } else {
        Err(format!(
            "{NAME}: generation {epoch} of group {group} {description} {one} and {other}"
        ))
    }
}
