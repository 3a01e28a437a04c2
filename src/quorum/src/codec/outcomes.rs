//! Encodes the outcomes of an entry. Raft returns them to the proposing leader, which sends them on
//! to the node that the proposal came from.

use prost::Message;
use quorate_metadata::Outcome;

#[derive(Clone, PartialEq, Message)]
struct OutcomeList {
    #[prost(bytes = "vec", repeated, tag = "1")]
    outcomes: Vec<Vec<u8>>,
}

#[derive(Debug, thiserror::Error)]
#[error("the outcomes of a proposal cannot be read: {0}")]
pub(crate) struct UnreadableOutcomes(String);

pub(crate) fn encode(outcomes: &[Outcome]) -> Vec<u8> {
    OutcomeList {
        outcomes: outcomes.iter().map(Outcome::encode).collect(),
    }
    .encode_to_vec()
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<Outcome>, UnreadableOutcomes> {
    let list = OutcomeList::decode(bytes).map_err(|error| UnreadableOutcomes(error.to_string()))?;
    let outcomes = list.outcomes.iter().map(|bytes| Outcome::decode(bytes));
    outcomes
        .collect::<Result<_, _>>()
        .map_err(|error| UnreadableOutcomes(error.to_string()))
}
