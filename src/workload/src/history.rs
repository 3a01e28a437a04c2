//! Compares what was sent and acknowledged with what the log holds, like Jepsen's `kafka` workload.
//! An unacknowledged record is *unknown*: it may be in the log once, or not at all.
//!
//! This does not verify what consumers see while faults happen; only the final log is read.

use std::collections::BTreeMap;

/// A record that was sent. The records of one key have increasing numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentRecord {
    /// Its key.
    pub key: String,
    /// Its unique number.
    pub number: u64,
    /// The partition and offset of its acknowledgment, if it was acknowledged.
    pub acknowledged: Option<(u32, i64)>,
}

/// A record found in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: i64,
    /// Its key.
    pub key: String,
    /// Its number.
    pub number: u64,
}

/// All records that were sent.
pub type History = Vec<SentRecord>;

/// An error in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// An acknowledged record is not in the log.
    Lost(SentRecord),
    /// A record is at another partition or offset than was acknowledged.
    Moved(SentRecord, StoredRecord),
    /// A record is in the log more than once.
    Duplicate(StoredRecord),
    /// A record in the log was never sent.
    Invented(StoredRecord),
    /// A record comes after a later one of the same key.
    OutOfOrder(StoredRecord),
}

/// Compares what was sent with what is stored. `stored` must be in offset order within each
/// partition.
pub fn check(history: &[SentRecord], stored: &[StoredRecord]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let sent_by_number: BTreeMap<u64, &SentRecord> = history
        .iter()
        .map(|record| (record.number, record))
        .collect();
    let mut stored_by_number: BTreeMap<u64, &StoredRecord> = BTreeMap::new();
    let mut last_by_key: BTreeMap<&str, u64> = BTreeMap::new();
    for record in stored {
        if !sent_by_number.contains_key(&record.number) {
            violations.push(Violation::Invented(record.clone()));
        }
        if stored_by_number.insert(record.number, record).is_some() {
            violations.push(Violation::Duplicate(record.clone()));
        }
        let previous = last_by_key.insert(&record.key, record.number);
        if previous.is_some_and(|number| number > record.number) {
            violations.push(Violation::OutOfOrder(record.clone()));
        }
    }

    for record in history {
        let Some(position) = record.acknowledged else {
            continue;
        };
        match stored_by_number.get(&record.number) {
            None => violations.push(Violation::Lost(record.clone())),
            Some(stored) if (stored.partition, stored.offset) != position => {
                violations.push(Violation::Moved(record.clone(), (*stored).clone()));
            }
            Some(_) => {}
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(number: u64, acknowledged: Option<(u32, i64)>) -> SentRecord {
        SentRecord {
            key: "k".into(),
            number,
            acknowledged,
        }
    }

    fn stored(number: u64, offset: i64) -> StoredRecord {
        StoredRecord {
            partition: 0,
            offset,
            key: "k".into(),
            number,
        }
    }

    #[test]
    fn unacknowledged_records_may_be_missing_or_stored() {
        let history = [
            sent(1, Some((0, 0))),
            sent(2, None),
            sent(3, Some((0, 1))),
            sent(4, None),
        ];
        let log = [stored(1, 0), stored(3, 1), stored(4, 2)];
        assert_eq!(check(&history, &log), []);
    }

    #[test]
    fn every_kind_of_violation_is_found() {
        let history = [
            sent(1, Some((0, 0))),
            sent(2, Some((0, 1))),
            sent(3, Some((0, 2))),
        ];
        let log = [stored(2, 0), stored(1, 1), stored(1, 2), stored(9, 3)];
        let found = check(&history, &log);
        let has = |check: fn(&Violation) -> bool| found.iter().any(check);
        assert!(has(|v| matches!(v, Violation::Lost(_))));
        assert!(has(|v| matches!(v, Violation::Moved(..))));
        assert!(has(|v| matches!(v, Violation::Duplicate(_))));
        assert!(has(|v| matches!(v, Violation::Invented(_))));
        assert!(has(|v| matches!(v, Violation::OutOfOrder(_))));
    }
}
