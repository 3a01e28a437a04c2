//! Classic generations: a generation has one leader, and all of its members hear assignments of the same plan,
//! whichever node answers them.
//!
//! Not verified: which members a generation has, and that a coordinator that fails over causes no new one.

use std::collections::BTreeMap;

use quorate_types::GroupEpoch;

const NAME: &str = "classic generations";

/// A group's number, and its generation.
type Generation = (usize, GroupEpoch);

/// What members have heard of their generations.
#[derive(Default)]
pub(crate) struct Generations {
    /// By seat: a static member may lead under one id after another.
    leaders: BTreeMap<Generation, usize>,
    plans: BTreeMap<Generation, u64>,
}

impl Generations {
    /// A member hears that it leads.
    ///
    /// # Errors
    /// Another one leads this generation.
    pub(crate) fn lead(&mut self, generation: Generation, seat: usize) -> Result<(), String> {
        let known = *self.leaders.entry(generation).or_insert(seat);
        agree(generation, "is led by members", known as u64, seat as u64)
    }

    /// A member hears its part of a plan.
    ///
    /// # Errors
    /// Another plan was assigned in this generation.
    pub(crate) fn assign(&mut self, generation: Generation, plan: u64) -> Result<(), String> {
        let known = *self.plans.entry(generation).or_insert(plan);
        agree(generation, "has the plans", known, plan)
    }
}

fn agree((group, epoch): Generation, what: &str, one: u64, other: u64) -> Result<(), String> {
    if one == other {
        Ok(())
    } else {
        Err(format!(
            "{NAME}: generation {epoch} of group {group} {what} {one} and {other}"
        ))
    }
}
