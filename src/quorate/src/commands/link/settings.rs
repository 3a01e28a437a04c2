//! `quorate link create` and `quorate link alter`.

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::format_bytes;

use crate::client::client_failure;
use crate::commands::link::args::{AlterLinkArgs, RateLimit, Selection, SettingsArgs};
use crate::commands::link::shared::read_link;
use crate::commands::link::to_json;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output;

/// The settings of a link for which no flag was given.
pub(super) fn defaults() -> v1::LinkSettings {
    v1::LinkSettings {
        topics: vec![".*".to_owned()],
        groups: vec![".*".to_owned()],
        ..v1::LinkSettings::default()
    }
}

/// Whether a regular expression was probably meant as a shell pattern, such as `orders-*`.
fn looks_like_glob(pattern: &str) -> bool {
    let repeats_one_character = |pair: &[u8]| {
        pair[1] == b'*' && (pair[0].is_ascii_alphanumeric() || b"-_".contains(&pair[0]))
    };
    pattern.starts_with('*')
        || !pattern.contains('\\') && pattern.as_bytes().windows(2).any(repeats_one_character)
}

/// Replaces each list for which there is a flag. An empty pattern stands for an empty list.
pub(super) fn select(settings: &mut v1::LinkSettings, selection: Selection) {
    let patterns = [&selection.topics, &selection.exclude, &selection.groups];
    for pattern in patterns.into_iter().flatten() {
        if looks_like_glob(pattern) {
            output::notice(format!(
                "warning: '{pattern}' is read as a regular expression; write .* to match any text"
            ));
        }
    }

    let replace = |list: &mut Vec<String>, values: Vec<String>| {
        if !values.is_empty() {
            *list = values;
            list.retain(|value| !value.is_empty());
        }
    };

    replace(
        &mut settings.bootstrap,
        selection.source.iter().map(ToString::to_string).collect(),
    );
    replace(&mut settings.topics, selection.topics);
    replace(&mut settings.exclude, selection.exclude);
    replace(&mut settings.groups, selection.groups);
    if let Some(url) = selection.registry {
        settings.registry = (url != "none").then_some(url);
    }
}

fn apply(settings: &mut v1::LinkSettings, args: SettingsArgs) {
    select(settings, args.selection);
    settings.topic_config.extend(args.config);
    if let Some(replication_factor) = args.replication_factor {
        settings.replication_factor = replication_factor;
    }
    if let Some(RateLimit(max_rate)) = args.max_rate {
        settings.max_rate = max_rate;
    }
}

/// Formats a link's settings, and then `more_rows`, with one label in each line.
pub(super) fn summary(link: &v1::LinkDescription, more_rows: Vec<(&str, String)>) -> String {
    let settings = link.settings.clone().unwrap_or_default();
    let patterns = |patterns: &[String]| match patterns {
        [] => "none".to_owned(),
        _ => format!("'{}'", patterns.join("', '")),
    };

    let mut topics = patterns(&settings.topics);
    if !settings.exclude.is_empty() {
        topics += &format!(", except {}", patterns(&settings.exclude));
    }
    let mut mirrors = vec![output::counted(
        settings.replication_factor.into(),
        "replica",
        "replicas",
    )];
    mirrors.extend(
        settings
            .topic_config
            .iter()
            .map(|(key, value)| format!("{key}={value}")),
    );
    mirrors[1..].sort();

    let source = format!(
        "{} (cluster {})",
        settings.bootstrap.join(","),
        settings.source_cluster_id
    );
    let mut rows = vec![
        ("source", source),
        ("topics", topics),
        ("groups", patterns(&settings.groups)),
        ("new mirrors", mirrors.join(", ")),
    ];
    rows.extend(settings.registry.map(|url| ("registry", url)));
    rows.extend(settings.max_rate.map(|rate| {
        (
            "max rate",
            format!("{}/s for each node", format_bytes(rate)),
        )
    }));
    rows.extend(more_rows);

    let width = rows
        .iter()
        .map(|(label, _)| label.len())
        .max()
        .unwrap_or_default();
    let lines: Vec<String> = rows
        .iter()
        .map(|(label, text)| format!("  {label:width$}  {text}"))
        .collect();
    lines.join("\n")
}

pub(super) async fn create(
    global: &Global,
    client: &Client,
    name: &str,
    args: SettingsArgs,
) -> Outcome {
    let mut settings = defaults();
    apply(&mut settings, args);
    let result = client.create_link(name, &settings).await;
    result.map_err(|error| client_failure(format!("cannot create link {name}"), &error))?;

    print_result(global, client, name, "created").await?;
    if global.output == OutputFormat::Text {
        output::line(format!(
            "\nFollow the copy with `quorate link describe {name} --watch`."
        ))?;
    }
    Ok(())
}

pub(super) async fn alter(global: &Global, client: &Client, args: AlterLinkArgs) -> Outcome {
    let name = args.link.name.as_str();
    let what = format!("cannot change link {name}");
    let (link, _) = read_link(client, name, &what).await?;

    let mut settings = link.settings.unwrap_or_default();
    for key in &args.unset {
        if settings.topic_config.remove(key).is_none() {
            let failure = Failure::new(what, format!("the link does not set {key}"));
            return Err(failure.hint(format!(
                "show its settings with `quorate link describe {name}`"
            )));
        }
    }
    apply(&mut settings, args.settings);
    if let Some(id) = args.source_cluster_id {
        settings.source_cluster_id = id;
    }

    let result = client.alter_link(name, &settings).await;
    result.map_err(|error| client_failure(what, &error))?;
    print_result(global, client, name, "changed").await
}

/// Prints the settings as the cluster has completed them.
async fn print_result(global: &Global, client: &Client, name: &str, verb: &str) -> Outcome {
    let what = format!("link {name} was {verb}, but cannot be described");
    let (link, _) = read_link(client, name, &what).await?;
    match global.output {
        OutputFormat::Json => output::json(&to_json::link(&link)),
        OutputFormat::Text => output::line(format!(
            "{verb} link {name}\n{}",
            summary(&link, Vec::new())
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_patterns_are_recognized() {
        assert!(
            ["*", "orders*", "orders-*"]
                .into_iter()
                .all(looks_like_glob)
        );
        assert!(
            ![".*", "orders.*", "[a-z]*", r"t\d*"]
                .into_iter()
                .any(looks_like_glob)
        );
    }

    #[test]
    fn a_flag_replaces_only_its_own_setting() {
        let before = v1::LinkSettings {
            bootstrap: vec!["a:9092".to_owned()],
            exclude: vec!["tmp.*".to_owned()],
            replication_factor: 2,
            max_rate: Some(100),
            ..defaults()
        };
        let mut settings = before.clone();
        apply(&mut settings, SettingsArgs::default());
        assert_eq!(settings, before);

        let args = SettingsArgs {
            selection: Selection {
                topics: vec!["orders".to_owned()],
                groups: vec![String::new()],
                ..Selection::default()
            },
            max_rate: Some(RateLimit(None)),
            ..SettingsArgs::default()
        };
        apply(&mut settings, args);
        let expected = v1::LinkSettings {
            topics: vec!["orders".to_owned()],
            groups: Vec::new(),
            max_rate: None,
            ..before
        };
        assert_eq!(settings, expected);
    }
}
