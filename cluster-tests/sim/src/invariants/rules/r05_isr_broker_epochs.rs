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
        "R5 ISR members have their current broker epochs"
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
        for (number, change) in (0..).zip(changes) {
            if refused_items(entry.outcome, number).next().is_some() {
                continue;
            }
            for (node, epoch) in &change.isr {
                let broker = entry.before.broker(*node);
                let is_current = broker.is_some_and(|broker| {
                    broker.epoch == *epoch
                        && (broker.state == BrokerState::Active || change.leader == *node)
                });
                if !is_current {
                    let message = format!("node {node} at broker epoch {epoch}: {broker:?}");
                    return Err((Some(change.partition), message));
                }
            }
        }
        Ok(())
    }
}
