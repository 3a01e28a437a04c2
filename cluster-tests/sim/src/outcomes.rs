//! Reads the outcomes of metadata commands that consist of several independently validated parts.

use quorate_metadata::Outcome;
use quorate_types::ErrorCode;

/// Returns the index and error code of each refused item in part `number` of a command. If the whole command was
/// refused, item 0 carries its error code.
pub(crate) fn refused_items(
    outcome: &Outcome,
    number: u32,
) -> impl Iterator<Item = (usize, ErrorCode)> + '_ {
    let (command_refusal, item_refusals) = match outcome {
        Outcome::Refused(refusal) => (Some((0, refusal.code)), &[][..]),
        Outcome::ItemResults { refused } => (None, &refused[..]),
        _ => (None, &[][..]),
    };
    let items = item_refusals
        .iter()
        .filter(move |item| item.group == number);
    command_refusal
        .into_iter()
        .chain(items.map(|item| (item.item as usize, item.code)))
}
