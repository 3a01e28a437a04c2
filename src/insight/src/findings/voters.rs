//! Findings about the voters of the metadata quorum: too few of them are up, most of them share a rack, or `--controllers`
//! lists are outdated.

use std::collections::BTreeSet;

use quorate_balance::vote_candidates;
use quorate_metadata::{BrokerMark, BrokerState, MetadataImage};
use quorate_types::NodeId;
use quorate_types::words::{node_list, nodes, sentence};

use super::{Evidence, Severity};
use crate::incidents::Subject;

/// The smallest number of voters that tolerates a failure.
const TOLERANT_VOTERS: usize = 3;

/// Describes the problem and its remedy if one rack has a majority of the `voters`, although they could be spread so that
/// none has (OPS-51).
pub fn voter_rack_warning(image: &MetadataImage, voters: &BTreeSet<NodeId>) -> Option<String> {
    let rack_of = |node: NodeId| image.broker(node)?.rack.as_deref();
    let members = |nodes: &BTreeSet<NodeId>, rack: &str| -> Vec<NodeId> {
        let nodes = nodes.iter().copied();
        nodes.filter(|node| rack_of(*node) == Some(rack)).collect()
    };
    let tolerated = voters.len() / 2;
    let mut racks = voters.iter().filter_map(|node| rack_of(*node));
    let rack = racks.find(|rack| members(voters, rack).len() > tolerated)?;
    let neighbors = members(voters, rack);

    let mut proposal = voters.clone();
    for voter in &neighbors[tolerated..] {
        let has_room = |node: &NodeId| {
            rack_of(*node).is_some_and(|rack| members(&proposal, rack).len() < tolerated)
        };
        let successor = vote_candidates(image, &proposal)
            .into_iter()
            .find(has_room)?;
        proposal.remove(voter);
        proposal.insert(successor);
    }

    Some(format!(
        "the metadata quorum stops if rack {rack} fails, because {} are a majority of the voters; spread them with \
         `quorate cluster voters {}`",
        nodes(neighbors, "and"),
        node_list(&proposal)
    ))
}

impl Evidence<'_> {
    pub(super) fn check_voters(&mut self) {
        if let Some(warning) = &self.quorum.controller_list_mismatch {
            let what = "Some nodes have an outdated list of controllers".to_owned();
            let why = sentence(warning);
            self.add(Severity::Warning, Subject::Cluster, what, why, "");
        }

        // `check_quorum` reports a quorum that has already failed.
        if self.quorum.outage.is_some() {
            return;
        }
        let voters = self.quorum.voting_nodes();
        if let Some(warning) = voter_rack_warning(self.image, &voters) {
            let what = "Most controllers are in the same rack".to_owned();
            self.add(
                Severity::Warning,
                Subject::Cluster,
                what,
                sentence(&warning),
                "",
            );
        }
        match voters.len() {
            1 => self.check_single_voter(&voters),
            _ => self.check_spare_voters(&voters),
        }
    }

    /// Reports a cluster that has one voter although it has enough nodes for three.
    fn check_single_voter(&mut self, voters: &BTreeSet<NodeId>) {
        let brokers = self.image.brokers().values();
        let staying = brokers.filter(|broker| broker.mark != BrokerMark::Leaving);
        if staying.count() < TOLERANT_VOTERS {
            return;
        }

        let what = "The metadata quorum cannot survive a failure".to_owned();
        let why = format!(
            "The only controller is {}. While it is down, partitions cannot fail over, topics cannot be changed, \
             and consumer groups cannot commit offsets.",
            nodes(voters.iter().copied(), "and")
        );
        let advice = match self.propose_voters(voters, TOLERANT_VOTERS) {
            Some(command) => format!("Choose three controllers, for example with {command}."),
            None => "Choose three controllers with `quorate cluster voters`.".to_owned(),
        };
        self.add(Severity::Warning, Subject::Cluster, what, why, &advice);
    }

    /// Reports that the voters that are up are exactly a majority.
    fn check_spare_voters(&mut self, voters: &BTreeSet<NodeId>) {
        // A node takes part in the quorum while it starts, but only with the directory that holds its vote.
        let can_vote = |node: NodeId| {
            self.image.broker(node).is_some_and(|broker| {
                let mut members = self.quorum.voters.iter();
                !broker.is_gone()
                    && broker.state != BrokerState::ShuttingDown
                    && members.any(|voter| voter.id.directory == broker.directory)
            })
        };
        let mut down = voters.clone();
        down.retain(|node| !can_vote(*node));
        let up = voters.len() - down.len();
        if down.is_empty() || up != voters.len() / 2 + 1 {
            return;
        }

        let what = "The metadata quorum cannot survive another failure".to_owned();
        let why = format!(
            "Only {up} of the {} controllers can vote. If one more fails, partitions cannot fail over, topics \
             cannot be changed, and consumer groups cannot commit offsets.",
            voters.len()
        );
        let down = nodes(down, "or");
        let advice = match self.propose_voters(voters, voters.len()) {
            Some(command) => format!("Start {down}, or choose other controllers with {command}."),
            None => format!("Start or replace {down} before you stop another controller."),
        };
        self.add(Severity::Warning, Subject::Cluster, what, why, &advice);
    }

    /// The command that makes `count` nodes the voters and keeps as many of the present ones as possible. `None` if too
    /// few nodes are eligible.
    fn propose_voters(&self, voters: &BTreeSet<NodeId>, count: usize) -> Option<String> {
        let mut proposal = voters.clone();
        proposal.retain(|node| {
            let broker = self.image.broker(*node);
            broker.is_some_and(|broker| broker.takes_replicas())
        });
        while proposal.len() < count {
            proposal.insert(*vote_candidates(self.image, &proposal).first()?);
        }
        Some(format!("`quorate cluster voters {}`", node_list(&proposal)))
    }
}
