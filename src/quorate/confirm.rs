//! Asks before something is deleted, if a person sits at the terminal.

use std::io::{self, BufRead, IsTerminal, Write};

use quorate_client::Client;

use crate::failure::{Failure, Outcome};
use crate::output::{self, counted};

/// Asks a question, unless `yes` answers it already. Scripts are never asked.
///
/// # Errors
/// If the answer is no.
pub(crate) fn confirm(question: &str, yes: bool) -> Outcome {
    ask(question, yes, "nothing was deleted")
}

/// The same before a change that deletes nothing.
pub(crate) fn confirm_change(question: &str, yes: bool) -> Outcome {
    ask(question, yes, "nothing was changed")
}

fn ask(question: &str, yes: bool, after_no: &str) -> Outcome {
    if yes || !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    let mut stderr = io::stderr().lock();
    let _ = write!(stderr, "{question} [y/N] ").and_then(|()| stderr.flush());
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match (read, answer.trim().to_lowercase().as_str()) {
        (Ok(_), "y" | "yes") => Ok(()),
        _ => {
            output::notice(after_no);
            Err(Failure::Reported)
        }
    }
}

/// The number of records in a topic, in words. Vague if not every leader answers.
pub(crate) async fn records_of(client: &Client, topic: &str) -> String {
    let described = client.describe_topic(topic).await.ok();
    let answers = described.and_then(|topic| {
        let partitions = topic.partitions.into_iter();
        partitions
            .map(|partition| partition.log)
            .collect::<Option<Vec<_>>>()
    });
    let Some(logs) = answers else {
        return "all its records".to_owned();
    };
    let counts = logs
        .iter()
        .map(|log| log.high_watermark - log.log_start_offset);
    let records = u64::try_from(counts.sum::<i64>()).unwrap_or_default();
    counted(records, "record", "records")
}
