//! Counts which records of `quorate produce` were acknowledged, and prints the result.

use std::time::Duration;

use quorate_client::{Acked, ClientError};
use serde_json::json;

use crate::commands::produce::args::{AcksArg, ProduceArgs};
use crate::failure::Outcome;
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted, with_commas};

/// The number of records with each outcome.
#[derive(Default)]
pub(crate) struct Tally {
    /// Records that were acknowledged, or with `acks=0`, sent.
    pub(crate) acknowledged: u64,
    pub(crate) failed: u64,
    /// Records whose outcome was unknown when the command ended.
    pub(crate) undecided: u64,
    /// Whether any undecided record was sent, and so may have been written.
    pub(crate) may_be_written: bool,
    /// The fewest replicas that had any acknowledged record, and the fewest that had one on disk.
    min_durability: Option<(u32, u32)>,
    /// The first failed record, counted from 1, and its error.
    pub(crate) first_error: Option<(u64, ClientError)>,
}

impl Tally {
    pub(crate) fn sent(&self) -> u64 {
        self.acknowledged + self.failed + self.undecided
    }

    /// Counts the next record. `result` is `None` if the command ended before the outcome was known.
    pub(crate) fn count(&mut self, result: Option<Result<Acked, ClientError>>) {
        match result {
            Some(Ok(acked)) => {
                self.acknowledged += 1;
                let (replicas, fsynced) = self.min_durability.unwrap_or((u32::MAX, u32::MAX));
                self.min_durability =
                    Some((replicas.min(acked.replicas), fsynced.min(acked.fsynced)));
            }
            Some(Err(error)) => {
                self.failed += 1;
                let number = self.sent();
                self.first_error.get_or_insert((number, error));
            }
            None => self.undecided += 1,
        }
    }

    /// Formats the tally, such as `10 records acknowledged in 0.10 s (100 records/s), each on 3 replicas, …`.
    fn in_words(&self, acks: AcksArg, elapsed: Duration) -> String {
        let seconds = elapsed.as_secs_f64();
        let rate = with_commas((self.acknowledged as f64 / seconds.max(1e-9)) as u64);
        let mut records = counted(self.sent(), "record", "records");
        if self.acknowledged < self.sent() {
            records = format!("{} of {records}", with_commas(self.acknowledged));
        }

        if acks == AcksArg::Zero {
            return format!(
                "{records} sent in {seconds:.2} s ({rate} records/s), none acknowledged, because \
                 --acks 0 does not wait for a response"
            );
        }

        let durability = match self.min_durability {
            Some((count, fsynced)) if count > 0 => {
                let replicas = counted(count.into(), "replica", "replicas");
                format!(", each on {replicas}, {fsynced} of them synced to disk")
            }
            _ => String::new(),
        };
        format!("{records} acknowledged in {seconds:.2} s ({rate} records/s){durability}")
    }

    pub(crate) fn report(&self, global: &Global, args: &ProduceArgs, elapsed: Duration) -> Outcome {
        if global.output == OutputFormat::Text {
            return output::line(self.in_words(args.acks, elapsed));
        }

        let acknowledged = match args.acks {
            AcksArg::Zero => 0,
            _ => self.acknowledged,
        };
        let seconds = elapsed.as_secs_f64();
        output::json(&json!({
            "topic": args.topic,
            "sent": self.sent(),
            "acknowledged": acknowledged,
            "failed": self.failed,
            "undecided": self.undecided,
            "seconds": seconds,
            "records_per_second": self.acknowledged as f64 / seconds.max(1e-9),
            "min_replicas": self.min_durability.map(|min_durability| min_durability.0),
            "min_fsynced": self.min_durability.map(|min_durability| min_durability.1),
        }))
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::PartitionId;

    use super::*;

    fn acked(replicas: u32, fsynced: u32) -> Option<Result<Acked, ClientError>> {
        Some(Ok(Acked {
            partition: PartitionId::ZERO,
            offset: Some(0),
            leader_epoch: 0,
            replicas,
            fsynced,
        }))
    }

    #[test]
    fn the_report_is_as_good_as_the_weakest_acknowledgement() {
        let mut tally = Tally::default();
        let mut report = |result| {
            tally.count(result);
            tally.in_words(AcksArg::All, Duration::from_secs(1))
        };
        assert_eq!(
            report(acked(3, 3)),
            "1 record acknowledged in 1.00 s (1 records/s), each on 3 replicas, 3 of them synced to disk"
        );
        report(acked(2, 3));
        assert!(report(acked(3, 1)).ends_with(", each on 2 replicas, 1 of them synced to disk"));
        report(Some(Err(ClientError::Closed)));
        assert!(report(None).starts_with("3 of 5 records acknowledged in 1.00 s"));
        assert_eq!(tally.first_error.map(|(number, _)| number), Some(4));
    }

    #[test]
    fn records_that_were_only_sent_are_not_called_acknowledged() {
        let mut tally = Tally::default();
        tally.count(acked(0, 0));
        let report = tally.in_words(AcksArg::Zero, Duration::from_secs(1));
        assert!(report.starts_with("1 record sent in 1.00 s"), "{report}");
        assert!(report.contains("none acknowledged"), "{report}");
    }
}
