//! R5, KIP-903: a member that joins an ISR is active, and still has the broker epoch under which the
//! leader saw it catch up.
//!
//! Not verified: that it has caught up (see I8).

use std::slice;

use quorate_metadata::{BrokerState, Command};

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};
use crate::outcomes::refused_items;

pub(crate) struct IsrBrokerEpochs;

impl EntryChecker for IsrBrokerEpochs {
    fn name(&self) -> &'static str {
        "R5 members of an ISR are current"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        if entry.repeat {
            return Ok(());
        }
        let changes = match &entry.envelope.commands[..] {
            [Command::AlterPartition(change)] => slice::from_ref(change),
            [Command::AlterPartitions { changes }] => changes,
            _ => return Ok(()),
        };
        for (number, alter) in (0..).zip(changes) {
            if refused_items(entry.outcome, number).next().is_some() {
                continue;
            }
            for (node, epoch) in &alter.isr {
                let broker = entry.before.broker(*node);
                let current = broker.is_some_and(|known| {
                    known.epoch == *epoch
                        && (known.state == BrokerState::Active || alter.leader == *node)
                });
                if !current {
                    let what = format!("node {node} at broker epoch {epoch}: {broker:?}");
                    return Err((Some(alter.partition), what));
                }
            }
        }
        Ok(())
    }
}
