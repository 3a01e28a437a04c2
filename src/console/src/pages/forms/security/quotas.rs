//! The forms that set and remove quotas. Their fields have the names of the flags of `quorate quota`.

use std::collections::BTreeMap;

use maud::{Html, html};
use quorate_auth::{QuotaEntity, QuotaKind, QuotaName, Rate};
use quorate_types::{format_bytes, parse_bytes};

use super::{ask_or_preview, carried, checkbox, question, text_field};
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::format::setting_size;
use crate::pages::NotFound;
use crate::pages::forms::command::CommandLine;
use crate::pages::forms::{Change, hidden, post};

/// The quotas of one entity.
pub(crate) type Rates = BTreeMap<QuotaKind, Rate>;

/// The quotas that the form sets, each with the name and the label of its field.
const LIMITS: [(QuotaKind, &str, &str); 3] = [
    (
        QuotaKind::ProducerByteRate,
        "producer-byte-rate",
        "Bytes produced per second, such as 10MiB",
    ),
    (
        QuotaKind::ConsumerByteRate,
        "consumer-byte-rate",
        "Bytes fetched per second, such as 50MiB",
    ),
    (
        QuotaKind::RequestPercentage,
        "request-percentage",
        "Request processing time, in percent of one thread",
    ),
];

/// The components of an entity, each with the name of its field. The field `each-NAME` selects the default.
fn components(entity: &QuotaEntity) -> [(&'static str, &QuotaName); 3] {
    [
        ("user", &entity.user),
        ("client-id", &entity.client_id),
        ("ip", &entity.ip),
    ]
}

/// Parses the user, client ID or address whose quotas a form changes.
pub(crate) fn entity(form: &PageUrl) -> Result<QuotaEntity, FormError> {
    let component =
        |field: &'static str| match (form.get(field), form.get(&format!("each-{field}"))) {
            (None, None) => Ok(QuotaName::Absent),
            (None, Some(_)) => Ok(QuotaName::Default),
            (Some(name), None) => Ok(QuotaName::Named(name.into())),
            (Some(_), Some(_)) => Err(FormError::at(
                field,
                "enter a name or choose the default, but not both",
            )),
        };

    let entity = QuotaEntity {
        user: component("user")?,
        client_id: component("client-id")?,
        ip: component("ip")?,
    };
    entity.check()?;
    Ok(entity)
}

/// The fields from which [`entity`] parses an entity.
fn entity_fields(entity: &QuotaEntity) -> impl Iterator<Item = (String, String)> {
    let components = components(entity).into_iter();
    components.filter_map(|(field, name)| match name {
        QuotaName::Absent => None,
        QuotaName::Default => Some((format!("each-{field}"), "on".to_owned())),
        QuotaName::Named(name) => Some((field.to_owned(), name.to_string())),
    })
}

/// The URL of the form of `action` for an entity, with `rates` filled in.
pub(crate) fn url(action: &str, entity: &QuotaEntity, rates: &Rates) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(entity_fields(entity));
    query.extend_pairs(rate_fields(rates));
    format!("/security/{action}?{}", query.finish())
}

fn is_byte_rate(kind: QuotaKind) -> bool {
    matches!(
        kind,
        QuotaKind::ProducerByteRate | QuotaKind::ConsumerByteRate
    )
}

/// Parses the quotas that a form sets. Those with an empty field stay as they are.
pub(crate) fn submitted_rates(form: &PageUrl) -> Result<Rates, FormError> {
    let mut rates = Rates::new();
    for (kind, field, _) in LIMITS {
        let Some(text) = form.get(field) else {
            continue;
        };

        let text: String = text.split_whitespace().collect();
        let value = if is_byte_rate(kind) {
            let bytes = parse_bytes(&text);
            bytes.map_err(|error| FormError::at(field, format!("this {error}")))? as f64
        } else {
            let percent = text.parse::<f64>();
            percent.map_err(|_| FormError::at(field, "enter a number"))?
        };
        let rate = Rate::new(value).map_err(|error| FormError::at(field, error.message))?;
        rates.insert(kind, rate);
    }

    if rates.is_empty() {
        return Err("enter at least one quota".into());
    }
    Ok(rates)
}

/// The fields from which [`submitted_rates`] parses the rates.
fn rate_fields(rates: &Rates) -> impl Iterator<Item = (&'static str, String)> {
    LIMITS.into_iter().filter_map(|(kind, field, _)| {
        let value = rates.get(&kind)?.get();
        if is_byte_rate(kind) {
            Some((field, format_bytes(value as u64)))
        } else {
            Some((field, value.to_string()))
        }
    })
}

/// Formats the value of a quota with its unit.
pub(crate) fn format_rate(kind: QuotaKind, rate: Rate) -> String {
    match kind {
        _ if is_byte_rate(kind) => format!("{}/s", setting_size(rate.get() as u64)),
        QuotaKind::RequestPercentage => format!("{}%", rate.get()),
        _ => format!("{}/s", rate.get()),
    }
}

pub(crate) fn current_rates(console: &Console, entity: &QuotaEntity) -> Rates {
    let security = console.gateway().security_settings();
    security
        .quotas
        .all()
        .get(entity)
        .cloned()
        .unwrap_or_default()
}

/// The value of the field `from`, which holds the quotas that a preview displayed (console U5).
pub(crate) fn displayed_state(rates: &Rates) -> String {
    let pairs = rates
        .iter()
        .map(|(kind, rate)| format!("{}={}", kind.name(), rate.get()));
    pairs.collect::<Vec<_>>().join(",")
}

fn state_fields(entity: &QuotaEntity, current: &Rates) -> Html {
    html! {
        @for (field, value) in entity_fields(entity) { (hidden(&field, &value)) }
        (hidden("from", &displayed_state(current)))
    }
}

/// The command that changes an entity's quotas and sets `rates`. It is empty for an address, which has no flag.
fn command(verb: &str, entity: &QuotaEntity, rates: &Rates) -> String {
    if entity.ip != QuotaName::Absent {
        return String::new();
    }

    let mut command = CommandLine::new(&format!("quota {verb}"));
    for (flag, name) in components(entity) {
        command = match name {
            QuotaName::Absent => command,
            QuotaName::Default => command.option(flag, ""),
            QuotaName::Named(name) => command.option(flag, name),
        };
    }
    for (flag, value) in rate_fields(rates) {
        command = command.option(flag, &value);
    }
    command.finish()
}

fn ask(form: &Form) -> Html {
    let fields = html! {
        (text_field(form, "user", "User", "Any"))
        (checkbox(form, "each-user", "Set the default for each user that has no quota of its own"))
        (text_field(form, "client-id", "Client ID", "Any"))
        (checkbox(form, "each-client-id", "Set the default for each client ID that has no quota of its own"))
        @for (_, field, label) in LIMITS { (text_field(form, field, label, "Unchanged")) }
    };

    let example = "quorate quota set --user NAME --producer-byte-rate SIZE";
    question(form, "set-quota", example, &fields)
}

pub(super) fn set(console: &Console, url: &PageUrl, form: &Form) -> Html {
    ask_or_preview(url, form, ask, || preview_setting(console, form))
}

fn preview_setting(console: &Console, form: &Form) -> Result<Html, FormError> {
    let entity = entity(form.values())?;
    let rates = submitted_rates(form.values())?;
    let current = current_rates(console, &entity);

    let fields = html! {
        (state_fields(&entity, &current))
        (carried(form, &LIMITS.map(|(_, field, _)| field)))
        p { "Each node delays the requests of " b { (entity) } " that exceed these quotas." }
        @for (kind, rate) in &rates { div {
            h2.m { (kind.name()) }
            dl {
                dt { "Current" } dd { (current.get(kind).map_or_else(|| "not set".to_owned(), |rate| format_rate(*kind, *rate))) }
                dt { "New" } dd { b { (format_rate(*kind, *rate)) } }
            }
        } }
    };

    let change = Change {
        action: "set-quota",
        button: "Set the quota",
        is_dangerous: false,
        command: &command("set", &entity, &rates),
    };
    Ok(post(form, &change, &fields))
}

pub(super) fn remove(console: &Console, form: &Form) -> Result<Html, NotFound> {
    let entity = entity(form.values()).map_err(|error| NotFound(error.reason))?;
    let current = current_rates(console, &entity);
    if current.is_empty() {
        return Err(NotFound(format!("There is no quota for {entity}.")));
    }

    let fields = html! {
        (state_fields(&entity, &current))
        p { "This removes the quotas of " b { (entity) } ". A less specific quota applies instead, if there is one." }
        ul { @for (kind, rate) in &current { li { span.m { (kind.name()) } " " b { (format_rate(*kind, *rate)) } } } }
    };

    let change = Change {
        action: "remove-quota",
        button: "Remove the quotas",
        is_dangerous: true,
        command: &command("remove", &entity, &Rates::new()),
    };
    Ok(post(form, &change, &fields))
}
