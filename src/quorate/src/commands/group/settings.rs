//! `quorate group alter` and `quorate group settings`: change and show the settings of groups.

use quorate_proto::v1;
use serde_json::{Value, json};

use crate::client::{client, client_failure};
use crate::commands::group::args::AlterGroupArgs;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, Column};

pub(super) async fn alter(global: &Global, args: AlterGroupArgs) -> Outcome {
    let name = args.group;
    let what = format!("group {name} was not altered");
    if args.config.is_empty() && args.unset.is_empty() {
        let failure = Failure::usage(what, "no change was specified");
        return Err(failure.hint("add --config KEY=VALUE or --unset KEY"));
    }

    let group = client(global)?
        .alter_group_settings(&name, args.config.into_iter().collect(), args.unset)
        .await
        .map_err(|error| client_failure(what, &error))?;
    if global.output == OutputFormat::Text {
        output::line(format!("altered group {name}"))?;
    }
    print(global, &group)
}

pub(super) async fn show(global: &Global, name: &str) -> Outcome {
    let response = client(global)?.group_settings(name).await;
    let what = format!("cannot read the settings of group {name}");
    let group = response.map_err(|error| client_failure(what, &error))?;
    print(global, &group)
}

pub(super) async fn list(global: &Global) -> Outcome {
    let response = client(global)?.list_group_settings().await;
    let what = "cannot list the settings of groups";
    let groups = response.map_err(|error| client_failure(what, &error))?;

    if global.output == OutputFormat::Json {
        return output::json(&groups.iter().map(group_json).collect::<Vec<Value>>());
    }
    if groups.is_empty() {
        return output::line("no group has settings; use `quorate group alter` to set them");
    }

    let mut rows = Vec::new();
    for group in groups {
        let settings = group.settings.into_iter();
        rows.extend(settings.map(|setting| (group.group.clone(), setting)));
    }
    let columns: [Column<(String, v1::GroupSetting)>; 3] = [
        Column::name("GROUP", |(group, _)| group.clone()),
        Column::words("SETTING", |(_, setting)| setting.name.clone()),
        Column::words("VALUE", |(_, setting)| setting.value.clone()),
    ];
    output::line(output::table(&columns, &rows))
}

fn print(global: &Global, group: &v1::GroupSettings) -> Outcome {
    match global.output {
        OutputFormat::Json => output::json(&group_json(group)),
        OutputFormat::Text => output::line(table(&group.settings)),
    }
}

pub(super) fn table(settings: &[v1::GroupSetting]) -> String {
    let columns: [Column<v1::GroupSetting>; 3] = [
        Column::words("SETTING", |setting| setting.name.clone()),
        Column::words("VALUE", |setting| setting.value.clone()),
        Column::words("SOURCE", |setting| {
            if setting.is_set { "group" } else { "default" }.to_owned()
        }),
    ];
    output::table(&columns, settings)
}

fn group_json(group: &v1::GroupSettings) -> Value {
    json!({ "group": group.group, "settings": to_json(&group.settings) })
}

pub(super) fn to_json(settings: &[v1::GroupSetting]) -> Value {
    let objects = settings.iter().map(|setting| {
        json!({
            "name": setting.name,
            "value": setting.value,
            "is_set": setting.is_set,
        })
    });
    objects.collect()
}
