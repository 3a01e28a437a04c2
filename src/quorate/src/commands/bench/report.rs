//! Prints the result of `quorate bench`, and its progress while it runs.

use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use quorate_workload::{FailoverReport, LoadFailed, Monitor, Percentiles, QueueReport, Report};
use serde_json::{Value, json};
use tokio::time::interval;

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::global_args::OutputFormat;
use crate::output::{self, counted, with_commas};

/// Time between updates of the progress line.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// If the generator fell this far behind its schedule, the report says that the requested rate was not reached.
const TOO_FAR_BEHIND_MS: f64 = 100.0;

/// The report of a load, and the settings that it ran with.
pub(crate) type BenchResult = Result<(Report, Value), Failure>;

/// Describes why a load could not run.
pub(crate) fn load_failure(error: LoadFailed) -> Failure {
    match &error {
        LoadFailed::Client { what, source } => client_failure(*what, source),
        _ => Failure::new("the benchmark could not run", error),
    }
}

pub(crate) fn in_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Shows the progress of a load on a terminal. Runs until it is dropped.
pub(crate) async fn show_progress(monitor: Arc<Monitor>, bar: ProgressBar) {
    let _clear_on_drop = ClearOnDrop(bar.clone());
    let mut ticker = interval(REFRESH_INTERVAL);
    loop {
        ticker.tick().await;
        bar.set_position(monitor.done());
        let failures = monitor.failed();
        if failures > 0 {
            bar.set_message(format!(", {} failed", with_commas(failures)));
        }
        bar.tick();
    }
}

/// Removes the progress line when the load ends.
struct ClearOnDrop(ProgressBar);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Prints a result. Fails if a record failed, or if the load did less than was requested.
pub(crate) fn print(
    format: OutputFormat,
    bench: &str,
    settings: Value,
    report: &Report,
) -> Outcome {
    match format {
        OutputFormat::Json => output::json(&as_json(bench, settings, report)?)?,
        OutputFormat::Text => print_text(bench, &settings, report)?,
    }
    check_complete(report)
}

/// Fails unless the load did everything that was requested, without failures.
fn check_complete(report: &Report) -> Outcome {
    let failover = report.failover.as_ref();
    let violations = failover.map_or(0, |failover| failover.violations);
    if violations > 0 {
        let what = "the log does not match the acknowledged records";
        return Err(Failure::new(what, format!("{violations} violations")));
    }

    if let Some(violations) = report.queue.as_ref().and_then(queue_violations) {
        let what = "the queue did not deliver the records correctly";
        return Err(Failure::new(what, violations));
    }

    if report.failed > 0 {
        let reason = report.first_error.clone();
        return Err(Failure::new(
            format!("{} records failed", with_commas(report.failed)),
            reason.unwrap_or_else(|| "the reason is unknown".to_owned()),
        ));
    }

    let what = "the benchmark ended early";
    if report.stopped_early {
        return Err(Failure::new(what, "it was interrupted"));
    }
    match failover.map_or(0, |failover| failover.kills_missing) {
        0 => Ok(()),
        missing => {
            let reason = format!(
                "the time ran out with {} remaining",
                counted(missing, "kill", "kills")
            );
            Err(Failure::new(what, reason).hint("use a longer --duration"))
        }
    }
}

/// Describes the checks of a queue that failed, if any.
fn queue_violations(queue: &QueueReport) -> Option<String> {
    let checks = [
        (queue.missing, "missing"),
        (
            queue.delivered_after_accept,
            "delivered again after being accepted",
        ),
        (queue.out_of_order, "delivered out of key order"),
    ];
    let violations: Vec<String> = checks
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, problem)| format!("{} {problem}", counted(count, "record", "records")))
        .collect();
    (!violations.is_empty()).then(|| violations.join(", "))
}

fn as_json(bench: &str, settings: Value, report: &Report) -> Result<Value, Failure> {
    let mut value = serde_json::to_value(report)
        .map_err(|error| Failure::new("could not write JSON", error))?;
    value["bench"] = json!(bench);
    value["settings"] = settings;
    Ok(value)
}

fn print_text(bench: &str, settings: &Value, report: &Report) -> Outcome {
    let row = |name: &str, text: String| output::line(format!("{name:<11} {text}"));
    let early = if report.stopped_early {
        ", stopped early"
    } else {
        ""
    };
    row("bench", format!("{bench}{early}"))?;
    row("settings", pairs(settings))?;

    let warm_up = match report.warm_up_records {
        0 => "no warm-up".to_owned(),
        records => format!("{} more during warm-up, not counted", with_commas(records)),
    };
    let is_transactions = bench == "transactions";
    let unit = if is_transactions { bench } else { "records" };
    row(
        unit,
        format!("{} measured; {warm_up}", with_commas(report.records)),
    )?;

    let rate = with_commas(report.records_per_second as u64);
    let seconds = report.seconds;
    let bytes = if is_transactions {
        String::new()
    } else {
        format!(" {:.2} MB/s,", report.mb_per_second)
    };
    row(
        "throughput",
        format!("{rate} {unit}/s,{bytes} over {seconds:.2} s"),
    )?;
    print_latencies(bench, report, row)?;

    if let Some(behind) = report.behind_ms {
        let waited_ms = report.buffer_wait_ms;
        let mut text = format!("up to {behind:.1} ms behind schedule");
        if waited_ms > 0.0 {
            text += &format!(", {waited_ms:.0} ms spent waiting for buffer space");
        }
        if behind > TOO_FAR_BEHIND_MS {
            text += "; the requested --rate was not reached";
        }
        row("generator", text)?;
    }

    let cpu = |seconds: f64, per_gb: Option<f64>| match per_gb {
        Some(_) if is_transactions => format!(
            "{seconds:.2} s ({:.0} µs each)",
            seconds * 1e6 / report.records as f64
        ),
        Some(seconds_per_gb) => format!("{seconds:.2} s ({seconds_per_gb:.2} s/GB)"),
        None => format!("{seconds:.2} s"),
    };
    let nodes = report
        .nodes_cpu_seconds
        .map_or("unknown".to_owned(), |seconds| {
            cpu(seconds, report.nodes_cpu_seconds_per_gb)
        });
    let own = cpu(report.cpu_seconds, report.cpu_seconds_per_gb);
    if report.failover.is_none() {
        row("CPU", format!("this process {own}, nodes {nodes}"))?;
    }

    if let Some(failover) = &report.failover {
        print_failover(failover, row)?;
    }
    if let Some(queue) = &report.queue {
        let [accepted, written] = [queue.accepted, queue.written].map(with_commas);
        let verdict = queue_violations(queue).unwrap_or_else(|| "none is missing".to_owned());
        row(
            "check",
            format!("{accepted} of {written} records were accepted; {verdict}"),
        )?;
    }
    row("failed", with_commas(report.failed))
}

fn print_latencies(bench: &str, report: &Report, row: impl Fn(&str, String) -> Outcome) -> Outcome {
    let ms = |value: Option<f64>| value.map_or("-".to_owned(), |time| format!("{time:.2}"));
    let reference = match (bench, report.behind_ms) {
        ("consume", _) => "per fetch",
        ("queue", _) => "measured from sending an accept to its answer",
        (_, Some(_)) => "measured from each record's scheduled send time",
        (_, None) => "measured from the send time",
    };
    let format_percentiles = |times: &Percentiles| {
        let [p50, p99, p999, max] =
            [times.p50_ms, times.p99_ms, times.p999_ms, times.max_ms].map(ms);
        format!("p50 {p50}  p99 {p99}  p99.9 {p999}  max {max} ms")
    };

    row(
        "latency",
        format!("{}, {reference}", format_percentiles(&report.latency)),
    )?;
    if let Some(readable) = &report.readable {
        row(
            "readable",
            format!(
                "{}, measured from the commit response",
                format_percentiles(readable)
            ),
        )?;
    }
    Ok(())
}

fn print_failover(failover: &FailoverReport, row: impl Fn(&str, String) -> Outcome) -> Outcome {
    for gap in &failover.gaps {
        let cause = match (gap.killed, gap.controller) {
            (Some(node), Some(true)) => format!("kill of node {node}, the active controller"),
            (Some(node), _) => format!("kill of node {node}"),
            (None, _) if gap.open => "still ongoing when the run ended".to_owned(),
            (None, _) => "leader change".to_owned(),
        };
        let partitions = output::list(&gap.partitions);
        row(
            "gap",
            format!(
                "{:.0} ms: {cause}; new leaders for partitions {partitions}",
                gap.gap_ms
            ),
        )?;
    }
    if failover.gaps.is_empty() {
        row("gaps", "none, because no leader changed".to_owned())?;
    }

    let checked = with_commas(failover.checked);
    let verdict = match failover.violations {
        0 => {
            format!("all {checked} acknowledged records are in the log, exactly once and in order")
        }
        violations => format!(
            "{} VIOLATIONS in {checked} acknowledged records",
            with_commas(violations)
        ),
    };
    row("check", verdict)?;
    for violation in &failover.first_violations {
        row("", violation.clone())?;
    }
    Ok(())
}

/// Formats settings as `key=value`, without those that are null.
fn pairs(settings: &Value) -> String {
    let entries = settings.as_object().into_iter().flatten();
    let non_null = entries.filter(|(_, value)| !value.is_null());
    let pairs = non_null.map(|(key, value)| match value {
        Value::String(text) => format!("{key}={text}"),
        other => format!("{key}={other}"),
    });
    pairs.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_the_report_with_its_settings() {
        let report = Report {
            records: 5,
            ..Report::default()
        };
        let value = as_json("produce", json!({"producers": 2}), &report).unwrap();
        assert_eq!(value["bench"], "produce");
        assert_eq!(value["records"], 5);
        assert_eq!(value["settings"]["producers"], 2);
        assert!(value["p50_ms"].is_null() && value.get("gaps_ms").is_none());
    }

    #[test]
    fn a_load_that_did_less_than_requested_fails() {
        assert!(check_complete(&Report::default()).is_ok());
        let seen = |kills_missing| {
            Some(FailoverReport {
                kills_missing,
                ..FailoverReport::default()
            })
        };
        let short = [
            Report {
                failed: 1,
                ..Report::default()
            },
            Report {
                stopped_early: true,
                ..Report::default()
            },
            Report {
                failover: seen(1),
                ..Report::default()
            },
            Report {
                queue: Some(QueueReport {
                    missing: 1,
                    ..QueueReport::default()
                }),
                ..Report::default()
            },
        ];
        for report in short {
            assert_eq!(
                check_complete(&report).unwrap_err().exit_code(),
                1,
                "{report:?}"
            );
        }
        let report = Report {
            failover: seen(0),
            ..Report::default()
        };
        assert!(check_complete(&report).is_ok());
    }

    #[test]
    fn settings_are_printed_on_one_line() {
        let settings = json!({"acks": "all", "rate": null, "producers": 2});
        assert_eq!(pairs(&settings), "acks=all producers=2");
    }
}
