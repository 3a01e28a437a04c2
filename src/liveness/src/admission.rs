//! Decides whether a process may act as its node (M32).
//!
//! The lock on a data directory does not stop a second process that has the same node ID and an empty disk or a copy of
//! the directory. Every process therefore checks in with the other members of the quorum when it starts. Each member probes
//! the node's known addresses, and [`Claims::decide`] evaluates the results.
//!
//! A member that admits a process remembers it as a *claim* on the node ID, until the metadata shows a new registration.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{Broker, MetadataImage};
use quorate_types::{BrokerEpoch, Bug, DirectoryId, Incarnation, NodeId, is_injected};

/// The maximum number of remembered check-ins, which is far more than the nodes that start at the same time.
const MAX_CLAIMS: usize = 1_024;

/// The time for which a process waits before it replaces an unresponsive process at another address, which may only be
/// restarting or briefly frozen.
pub fn takeover_delay(session_timeout: Duration) -> Duration {
    session_timeout * 2
}

/// A process that wants to act as a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node ID that it was started with.
    pub node: NodeId,
    /// Its data directory.
    pub directory: DirectoryId,
    /// Identifies the process.
    pub incarnation: Incarnation,
    /// Its advertised internal address, `host:port`.
    pub address: String,
    /// Whether it has already passed its check-in, and is checking in again because one of its requests has failed.
    pub is_admitted: bool,
    /// Whether it has waited for the [`takeover_delay`].
    pub has_waited: bool,
    /// Whether its directory is known to be an outdated copy, such as a restored backup (M2).
    pub is_older_copy: bool,
}

/// An address at which a process of the node may be running.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// `host:port`.
    pub address: String,
    /// The data directory with which the node has run at this address. `None` if the address is only configured.
    pub directory: Option<DirectoryId>,
    /// Whether the address comes from a check-in, rather than from the metadata or the settings.
    pub is_from_check_in: bool,
}

/// The result of probing a [`Location`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sighting {
    /// The connection failed, or a different node responded.
    Absent,
    /// The connection was accepted, but there was no response. The process may be frozen.
    Hangs,
    /// A process of this node responded.
    Process {
        /// Identifies the process.
        incarnation: Incarnation,
        /// Its data directory.
        directory: DirectoryId,
        /// Whether it has passed its check-in.
        is_admitted: bool,
    },
}

/// One member's decision about a [`Candidate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// The candidate may act as the node.
    Granted,
    /// The candidate may act as the node, but under a new directory ID, because its directory is a copy of the one that a
    /// frozen process is still using.
    GrantedAsCopy {
        /// The address of the frozen process.
        original: String,
    },
    /// The candidate must ask again later, because another process of the node may still be running at this address.
    Postponed {
        /// `host:port`.
        address: String,
    },
    /// The candidate must stop, because another process of the node is running.
    Duplicate {
        /// The address of that process.
        address: String,
        /// The data directory of that process.
        directory: DirectoryId,
    },
}

/// The process that this member has most recently admitted for a node. The claim is valid until the node registers again.
#[derive(Debug, Clone)]
struct Claim {
    incarnation: Incarnation,
    directory: DirectoryId,
    address: String,
    /// The node's broker epoch at the time of the check-in.
    registration: Option<BrokerEpoch>,
}

/// The processes that a member has admitted and that the metadata does not show yet.
#[derive(Debug, Default)]
pub struct Claims(BTreeMap<NodeId, Claim>);

/// Returns the newer registration that has replaced the process that registered with `epoch`, if there is one (M14).
pub fn displaced_by(
    image: &MetadataImage,
    node: NodeId,
    epoch: Option<BrokerEpoch>,
) -> Option<&Broker> {
    let epoch = epoch?;
    image.broker(node).filter(|broker| broker.epoch > epoch)
}

fn registration(image: &MetadataImage, node: NodeId) -> Option<BrokerEpoch> {
    image.broker(node).map(|broker| broker.epoch)
}

impl Claims {
    fn current(&self, image: &MetadataImage, node: NodeId) -> Option<&Claim> {
        let claim = self.0.get(&node)?;
        (claim.registration == registration(image, node)).then_some(claim)
    }

    /// Whether this member has admitted another process for the node since the node last registered.
    pub fn is_taken(&self, image: &MetadataImage, node: NodeId, incarnation: Incarnation) -> bool {
        self.current(image, node)
            .is_some_and(|claim| claim.incarnation != incarnation)
    }

    /// Whether this member already knows the candidate as the node's current process, so that no probes are needed.
    pub fn is_established(&self, image: &MetadataImage, candidate: &Candidate) -> bool {
        let claim = self.current(image, candidate.node);
        let broker = image.broker(candidate.node);
        let holder = claim
            .map(|claim| claim.incarnation)
            .or(broker.map(|broker| broker.incarnation));
        candidate.is_admitted && holder == Some(candidate.incarnation)
    }

    /// Returns the addresses of the node's registered process, and of any process that has been admitted since.
    pub fn locations(&self, image: &MetadataImage, node: NodeId) -> Vec<Location> {
        let broker = image.broker(node).filter(|broker| broker.has_registered());
        let from_registration = broker.map(|broker| Location {
            address: broker.internal.to_string(),
            directory: Some(broker.directory),
            is_from_check_in: false,
        });
        let from_claim = self.current(image, node).map(|claim| Location {
            address: claim.address.clone(),
            directory: Some(claim.directory),
            is_from_check_in: true,
        });
        from_registration.into_iter().chain(from_claim).collect()
    }

    /// Decides whether to admit a candidate, given the results of probing its node's locations, and remembers it if it is
    /// admitted. `is_leader` says whether this member leads the quorum.
    pub fn decide(
        &mut self,
        image: &MetadataImage,
        candidate: &Candidate,
        sightings: &[(Location, Sighting)],
        is_leader: bool,
    ) -> Admission {
        // Another process may have been admitted while the probes were in progress.
        if let Some(claim) = self.current(image, candidate.node)
            && claim.incarnation != candidate.incarnation
            && sightings
                .iter()
                .all(|(location, _)| location.address != claim.address)
        {
            let address = claim.address.clone();
            return Admission::Postponed { address };
        }

        let admission = if is_injected(Bug::AdmitDuplicate) {
            Admission::Granted
        } else {
            judge(candidate, sightings, is_leader)
        };
        if matches!(
            admission,
            Admission::Granted | Admission::GrantedAsCopy { .. }
        ) {
            self.remember(image, candidate);
        }
        admission
    }

    fn remember(&mut self, image: &MetadataImage, candidate: &Candidate) {
        self.0
            .retain(|node, claim| claim.registration == registration(image, *node));
        if self.0.len() >= MAX_CLAIMS {
            self.0.pop_last();
        }

        let claim = Claim {
            incarnation: candidate.incarnation,
            directory: candidate.directory,
            address: candidate.address.clone(),
            registration: registration(image, candidate.node),
        };
        self.0.insert(candidate.node, claim);
    }
}

/// Decides about a candidate from the results of the probes. The README of `quorate-quorum` has the same rules (M32).
fn judge(candidate: &Candidate, sightings: &[(Location, Sighting)], is_leader: bool) -> Admission {
    // A restart with the node's own address and directory takes precedence over other processes that are still checking in.
    let is_ordinary_restart = sightings.iter().any(|(location, _)| {
        !location.is_from_check_in
            && location.address == candidate.address
            && location.directory == Some(candidate.directory)
    });

    for (location, sighting) in sightings {
        if let Sighting::Process {
            incarnation,
            directory,
            is_admitted,
        } = *sighting
            && incarnation != candidate.incarnation
        {
            let has_expected_directory = location
                .directory
                .is_none_or(|expected| expected == directory);
            let is_at_same_address = location.address == candidate.address;
            let other_has_precedence = has_expected_directory && !is_ordinary_restart;
            if is_admitted || is_at_same_address || other_has_precedence {
                let address = location.address.clone();
                return Admission::Duplicate { address, directory };
            }
        }
    }
    if candidate.is_admitted {
        return Admission::Granted;
    }

    let mut admission = Admission::Granted;
    for (location, sighting) in sightings {
        let is_same_directory = location.directory == Some(candidate.directory);
        let must_wait = match sighting {
            Sighting::Process { .. } => false,
            // Requests for the candidate would go to the frozen process at its address.
            _ if location.address == candidate.address => *sighting == Sighting::Hangs,
            _ if is_ordinary_restart || location.directory.is_none() => false,
            // The node has moved to a new address together with its current directory.
            Sighting::Absent if is_same_directory && !candidate.is_older_copy => false,
            // The candidate's directory is a copy of the frozen process's. Two processes must never vote under the same
            // directory ID, so the candidate needs a new one, which only the quorum's leader can add.
            Sighting::Hangs if is_same_directory => {
                let original = location.address.clone();
                admission = Admission::GrantedAsCopy { original };
                !(candidate.has_waited && is_leader)
            }
            Sighting::Absent | Sighting::Hangs => !candidate.has_waited,
        };
        if must_wait {
            let address = location.address.clone();
            return Admission::Postponed { address };
        }
    }
    admission
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: &str = "home:1";
    const ELSEWHERE: &str = "elsewhere:1";
    const ORIGINAL: DirectoryId = DirectoryId::from_bytes([1; 16]);
    const EMPTY: DirectoryId = DirectoryId::from_bytes([2; 16]);

    fn candidate(random: u64, directory: DirectoryId, address: &str) -> Candidate {
        Candidate {
            node: NodeId::new(1),
            directory,
            incarnation: Incarnation { start: 2, random },
            address: address.to_owned(),
            is_admitted: false,
            has_waited: false,
            is_older_copy: false,
        }
    }

    fn answer_of(process: &Candidate, is_admitted: bool) -> Sighting {
        Sighting::Process {
            incarnation: process.incarnation,
            directory: process.directory,
            is_admitted,
        }
    }

    fn at_home(sighting: Sighting) -> (Location, Sighting) {
        let location = Location {
            address: HOME.to_owned(),
            directory: Some(ORIGINAL),
            is_from_check_in: false,
        };
        (location, sighting)
    }

    fn postponed(address: &str) -> Admission {
        let address = address.to_owned();
        Admission::Postponed { address }
    }

    #[test]
    fn every_second_process_is_refused_while_the_first_one_runs_or_starts() {
        let original = candidate(1, ORIGINAL, HOME);
        let refusal = Admission::Duplicate {
            address: HOME.to_owned(),
            directory: ORIGINAL,
        };
        for directory in [ORIGINAL, EMPTY] {
            for address in [HOME, ELSEWHERE] {
                for is_admitted in [true, false] {
                    let mut second = candidate(2, directory, address);
                    second.has_waited = true;
                    let sightings = [at_home(answer_of(&original, is_admitted))];
                    assert_eq!(judge(&second, &sightings, true), refusal);
                }
            }
        }
    }

    #[test]
    fn a_restart_a_wiped_disk_and_a_move_do_not_wait() {
        for directory in [ORIGINAL, EMPTY] {
            let process = candidate(2, directory, HOME);
            let sightings = [at_home(answer_of(&process, false))];
            assert_eq!(judge(&process, &sightings, false), Admission::Granted);
        }

        let moved = candidate(2, ORIGINAL, ELSEWHERE);
        let sightings = [at_home(Sighting::Absent)];
        assert_eq!(judge(&moved, &sightings, false), Admission::Granted);
    }

    #[test]
    fn a_replacement_at_another_address_gives_the_node_time_to_return() {
        let mut backup = candidate(2, ORIGINAL, ELSEWHERE);
        backup.is_older_copy = true;
        let empty = candidate(2, EMPTY, ELSEWHERE);
        for (mut process, sighting) in [
            (backup, Sighting::Absent),
            (empty.clone(), Sighting::Absent),
            (empty, Sighting::Hangs),
        ] {
            let sightings = [at_home(sighting)];
            assert_eq!(judge(&process, &sightings, true), postponed(HOME));
            process.has_waited = true;
            assert_eq!(judge(&process, &sightings, true), Admission::Granted);
        }
    }

    #[test]
    fn a_copy_of_a_frozen_process_never_gets_its_directory_id_or_its_address() {
        let sightings = [at_home(Sighting::Hangs)];
        let mut copy = candidate(2, ORIGINAL, ELSEWHERE);
        assert_eq!(judge(&copy, &sightings, true), postponed(HOME));

        copy.has_waited = true;
        assert_eq!(judge(&copy, &sightings, false), postponed(HOME));
        let original = HOME.to_owned();
        let as_copy = Admission::GrantedAsCopy { original };
        assert_eq!(judge(&copy, &sightings, true), as_copy);

        copy.address = HOME.to_owned();
        assert_eq!(judge(&copy, &sightings, true), postponed(HOME));
    }

    #[test]
    fn of_two_new_processes_the_first_is_admitted_unless_the_node_returns_home() {
        let image = MetadataImage::new();
        let mut claims = Claims::default();
        let first = candidate(2, ORIGINAL, ELSEWHERE);
        let second = candidate(3, ORIGINAL, "third:1");
        let mut sightings = vec![at_home(Sighting::Absent)];
        let admission = claims.decide(&image, &first, &sightings, true);
        assert_eq!(admission, Admission::Granted);
        assert!(claims.is_taken(&image, second.node, second.incarnation));

        // The calls for the second process were made before the first one was admitted.
        let admission = claims.decide(&image, &second, &sightings, true);
        assert_eq!(admission, postponed(ELSEWHERE));
        let claimed = claims.locations(&image, first.node).remove(0);
        sightings.push((claimed, answer_of(&first, false)));
        let admission = claims.decide(&image, &second, &sightings, true);
        assert!(matches!(admission, Admission::Duplicate { .. }));

        let original = candidate(1, ORIGINAL, HOME);
        let admission = claims.decide(&image, &original, &sightings, true);
        assert_eq!(admission, Admission::Granted);
        assert!(claims.is_taken(&image, first.node, first.incarnation));
    }
}
