//! `quorate link check`: lists what would not carry over from a source.

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::{ByteSize, LinkName};
use serde_json::{Value, json};

use crate::client::client_failure;
use crate::commands::link::args::Selection;
use crate::commands::link::settings;
use crate::commands::link::shared::{print_paragraphs, read_link};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted, with_commas};

/// The link whose credentials are used if the command names none.
const DEFAULT_NAME: &str = "check";

pub(super) async fn run(
    global: &Global,
    client: &Client,
    name: Option<LinkName>,
    selection: Selection,
) -> Outcome {
    let what = "cannot check the source";
    let name = name.as_ref().map_or(DEFAULT_NAME, LinkName::as_str);
    let mut settings = if selection.source.is_empty() {
        let (link, _) = read_link(client, name, what).await?;
        link.settings.unwrap_or_default()
    } else {
        settings::defaults()
    };
    settings::select(&mut settings, selection);

    let result = client.check_source(name, &settings).await;
    let report = result.map_err(|error| {
        let failure = client_failure(what, &error);
        if name == DEFAULT_NAME && error.to_string().contains("link-credentials") {
            return failure.hint("if the source requires credentials, name the link that has them: `quorate link check NAME --source ...`");
        }
        failure
    })?;

    match global.output {
        OutputFormat::Json => output::json(&as_json(&report))?,
        OutputFormat::Text => print(&report, &settings)?,
    }
    match count(&report, v1::SourceFindingSeverity::Blocker) {
        0 => Ok(()),
        _ => Err(Failure::Reported),
    }
}

fn count(report: &v1::CheckSourceResponse, severity: v1::SourceFindingSeverity) -> u64 {
    report
        .findings
        .iter()
        .filter(|finding| finding.severity() == severity)
        .count() as u64
}

fn severity(finding: &v1::SourceFinding) -> &'static str {
    match finding.severity() {
        v1::SourceFindingSeverity::Blocker => "blocker",
        v1::SourceFindingSeverity::Warning => "warning",
        v1::SourceFindingSeverity::Note | v1::SourceFindingSeverity::Unspecified => "note",
    }
}

fn format_finding(finding: &v1::SourceFinding) -> String {
    let mut lines = vec![format!("{}: {}", severity(finding), finding.summary)];
    lines.extend(
        finding
            .subjects
            .iter()
            .map(|subject| format!("  - {subject}")),
    );

    let others = u64::from(finding.count).saturating_sub(finding.subjects.len() as u64);
    if others > 0 {
        lines.push(format!("  - and {} more", with_commas(others)));
    }
    if !finding.remedy.is_empty() {
        lines.push(format!("  try: {}", finding.remedy));
    }
    lines.join("\n")
}

fn print(report: &v1::CheckSourceResponse, settings: &v1::LinkSettings) -> Outcome {
    let size = report.bytes.map(|bytes| format!(", {}", ByteSize(bytes)));
    let overview = format!(
        "The source is cluster {}, with {}.\nA link would copy {} ({}{}) and the offsets of {}.",
        report.source_cluster_id,
        counted(report.brokers.into(), "broker", "brokers"),
        counted(report.topics.into(), "topic", "topics"),
        counted(report.partitions, "partition", "partitions"),
        size.unwrap_or_default(),
        counted(report.groups.into(), "group", "groups"),
    );

    let blockers = count(report, v1::SourceFindingSeverity::Blocker);
    let warnings = count(report, v1::SourceFindingSeverity::Warning);
    let verdict = match (blockers, warnings) {
        (0, 0) => "Nothing stands in the way of a link.".to_owned(),
        _ => format!(
            "Found {} and {}.",
            counted(blockers, "blocker", "blockers"),
            counted(warnings, "warning", "warnings")
        ),
    };

    let mut paragraphs = vec![overview];
    paragraphs.extend(report.findings.iter().map(format_finding));
    if settings.registry.is_none() {
        let advice = "If your applications use a schema registry, add `--registry URL`, so that the link copies its schemas too.";
        paragraphs.push(advice.to_owned());
    }
    paragraphs.push(verdict);
    print_paragraphs(paragraphs.into_iter().map(Some))
}

fn as_json(report: &v1::CheckSourceResponse) -> Value {
    let findings = report.findings.iter().map(|finding| {
        json!({
            "severity": severity(finding),
            "summary": finding.summary,
            "remedy": finding.remedy,
            "subjects": finding.subjects,
            "count": finding.count,
        })
    });
    json!({
        "source_cluster_id": report.source_cluster_id,
        "brokers": report.brokers,
        "topics": report.topics,
        "partitions": report.partitions,
        "groups": report.groups,
        "bytes": report.bytes,
        "findings": Value::from_iter(findings),
    })
}
