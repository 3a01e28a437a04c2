//! Confirmation prompts for destructive commands. They appear only in a terminal.

use std::io::{self, BufRead, IsTerminal, Write};

use quorate_client::Client;

use crate::failure::{Failure, Outcome};
use crate::output::{self, counted};

/// Asks the user to confirm a deletion, unless `yes` is set or the command runs in a script.
///
/// # Errors
/// Fails if the user declines.
pub(crate) fn confirm(question: &str, yes: bool) -> Outcome {
    ask(question, yes, "nothing was deleted")
}

/// Like [`confirm`], for a change that is not itself a deletion.
pub(crate) fn confirm_change(question: &str, yes: bool) -> Outcome {
    ask(question, yes, "nothing was changed")
}

/// Whether the user can be asked a question.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn ask(question: &str, yes: bool, declined_notice: &str) -> Outcome {
    if yes || !is_interactive() {
        return Ok(());
    }

    let mut stderr = io::stderr().lock();
    let _ = write!(stderr, "{question} [y/N] ").and_then(|()| stderr.flush());
    let mut answer = String::new();
    let result = io::stdin().lock().read_line(&mut answer);

    match (result, answer.trim().to_lowercase().as_str()) {
        (Ok(_), "y" | "yes") => Ok(()),
        _ => {
            output::notice(declined_notice);
            Err(Failure::Reported)
        }
    }
}

/// Describes the number of records in a topic. Says "all its records" unless every leader responds.
pub(crate) async fn records_of(client: &Client, topic: &str) -> String {
    let description = client.describe_topic(topic).await.ok();
    let logs = description.and_then(|topic| {
        let partitions = topic.partitions.into_iter();
        partitions
            .map(|partition| partition.log)
            .collect::<Option<Vec<_>>>()
    });
    let Some(logs) = logs else {
        return "all its records".to_owned();
    };

    let counts = logs
        .iter()
        .map(|log| log.high_watermark - log.log_start_offset);
    let records = u64::try_from(counts.sum::<i64>()).unwrap_or_default();
    counted(records, "record", "records")
}
