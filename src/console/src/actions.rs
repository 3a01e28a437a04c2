//! Handles submitted forms.
//!
//! A form includes the state that its page displayed, and is refused if that state has changed since (console U5).
//! A form's fields are encoded like a URL query, so they are parsed into a [`PageUrl`].

mod offsets;
mod security;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Extension, Path};
use axum::http::StatusCode;
use axum::response::{Html as HtmlResponse, IntoResponse, Redirect, Response};
use maud::html;
use percent_encoding::percent_decode;
use quorate_broker::ProduceCall;
use quorate_config::convert_units;
use quorate_gateway::{ChangeMode, NewTopic, Retries, Spread, TopicKey, with_retries};
use quorate_metadata::Topic;
use quorate_types::{ErrorCode, GroupId, PartitionId, ProducerEpoch, ProducerId, TransactionKey};
use tokio::time::Instant;

use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::format::{error_sentence, with_code};
use crate::layout::{Page, Regions, Tab, document, heading};
use crate::pages::{enables_unclean_election, forms};

const CHANGED: &str =
    "the state has changed since the page was loaded. Review the current values and try again";

/// How long an action may take at a leader or coordinator, and how long it is repeated while that fails over.
const ACTION_TIMEOUT: Duration = Duration::from_secs(10);

fn retry_deadline() -> Option<Instant> {
    Some(Instant::now() + ACTION_TIMEOUT)
}

/// Parses an optional numeric field.
fn number(form: &PageUrl, name: &'static str) -> Result<Option<u32>, FormError> {
    let parse = |text: &str| {
        let number = text.trim().parse();
        number.map_err(|_| FormError::at(name, "enter a whole number"))
    };
    form.get(name).map(parse).transpose()
}

/// Looks up the topic that a form names. Fails if the topic was deleted and created again after the page was loaded.
async fn topic(console: &Console, form: &PageUrl) -> Result<Topic, FormError> {
    let name = form.get("topic").unwrap_or_default();
    let topic = console.caller().topics().find(TopicKey::Name(name)).await?;
    if form.get("id") == Some(&topic.id.to_string()) {
        Ok(topic)
    } else {
        Err(CHANGED.into())
    }
}

fn topic_path(name: &str) -> String {
    format!("/topics/{}", segment(name))
}

/// Parses the settings of a new topic. As on the command line, durations and sizes may have units.
fn topic_settings(form: &PageUrl) -> Result<BTreeMap<String, String>, FormError> {
    let lines = form.get("settings").unwrap_or_default().lines();
    let mut settings = BTreeMap::new();
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let Some((name, value)) = line.split_once('=') else {
            let reason = "each line must have the form KEY=VALUE, such as retention.ms=3d";
            return Err(FormError::at("settings", reason));
        };
        let name = name.trim();
        settings.insert(
            name.to_owned(),
            convert_units(name, value.trim().to_owned()),
        );
    }
    Ok(settings)
}

async fn create_topic(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let new_topic = NewTopic {
        name: form.get("name").unwrap_or_default().to_owned(),
        partitions: number(form, "partitions")?,
        replication_factor: number(form, "replicas")?,
        config: topic_settings(form)?,
        ..NewTopic::default()
    };
    let path = topic_path(&new_topic.name);

    let topics = console.caller().topics();
    let result = topics.create(new_topic, ChangeMode::Apply).await;
    result.map_err(|error| FormError {
        field: match error.code {
            ErrorCode::InvalidTopic | ErrorCode::TopicAlreadyExists => Some("name"),
            ErrorCode::InvalidPartitions => Some("partitions"),
            ErrorCode::InvalidReplicationFactor => Some("replicas"),
            ErrorCode::InvalidConfig => Some("settings"),
            _ => None,
        },
        reason: error_sentence(error.code, &error.message),
    })?;
    Ok(path)
}

async fn produce(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let topic = topic(console, form).await?;
    let mut record = forms::submitted_record(console.caller(), form).await?;

    let partition = number(form, "partition")?.map(PartitionId::new);
    record.partition = partition.or(record.partition);
    if let Some(partition) = record.partition {
        let topics = console.caller().topics();
        topics
            .find_cached_partition(topic.clone(), partition)
            .map_err(|error| FormError::from(error).at_field("partition"))?;
    }

    let writes = console.caller().writes();
    let (mut batches, _) = writes.split(&topic, vec![record], Spread::Any).await?;
    let (id, batch) = batches.pop().expect("one record makes one batch");
    let call = ProduceCall::new(id, batch, ACTION_TIMEOUT);
    // The console's limit on requests bounds the writes that wait.
    let retries = Retries::DuringFailover(&|| true);
    let produced = writes.write(&topic, call, retries).await?;

    let path = topic_path(topic.name.as_str());
    let offset = produced.base_offset.unwrap_or_default();
    Ok(format!("{path}/messages?record={}-{offset}", id.partition))
}

async fn alter_topic(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let topic = topic(console, form).await?;
    let name = form.get("setting").unwrap_or_default();
    let settings = console
        .caller()
        .metadata()
        .topic_defaults()
        .effective(&topic.config);
    let current_value = settings
        .iter()
        .find(|(setting, ..)| setting.name == name)
        .map(|(_, value, _)| value.as_str());
    if current_value.unwrap_or_default() != form.get("from").unwrap_or_default() {
        return Err(CHANGED.into());
    }

    let value = form.get("to").unwrap_or_default().to_owned();
    if enables_unclean_election(name, &value) {
        check_confirmation(form, topic.name.as_str())?;
    }

    let changes = BTreeMap::from([(name.to_owned(), value)]);
    let topics = console.caller().topics();
    topics
        .alter(topic.name.as_str(), changes, Vec::new(), ChangeMode::Apply)
        .await
        .map_err(|error| FormError::from(error).at_field("to"))?;
    Ok(topic_path(topic.name.as_str()) + "/settings")
}

async fn add_partitions(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let topic = topic(console, form).await?;
    if number(form, "from")? != Some(topic.partitions) {
        return Err(CHANGED.into());
    }

    let count = number(form, "to")?.unwrap_or_default();
    let topics = console.caller().topics();
    topics
        .add_partitions(topic.name.as_str(), count, Vec::new(), ChangeMode::Apply)
        .await
        .map_err(|error| FormError::from(error).at_field("to"))?;
    Ok(topic_path(topic.name.as_str()))
}

/// Checks that the user has confirmed a destructive change by typing `name`.
fn check_confirmation(form: &PageUrl, name: &str) -> Result<(), FormError> {
    if form.get("confirm") == Some(name) {
        Ok(())
    } else {
        Err(FormError::at("confirm", format!("type {name} to confirm")))
    }
}

async fn delete_topic(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let topic = topic(console, form).await?;
    check_confirmation(form, topic.name.as_str())?;
    let key = TopicKey::Both(topic.name.as_str(), topic.id);
    console.caller().topics().delete(key).await?;
    Ok("/topics".to_owned())
}

fn group(form: &PageUrl) -> Result<GroupId, FormError> {
    let id = GroupId::new(form.get("group").unwrap_or_default());
    id.map_err(|error| (&*error.to_string()).into())
}

async fn alter_group(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let id = group(form)?;
    let groups = console.caller().groups();
    let name = form.get("setting").unwrap_or_default();
    let settings = groups.settings(&id).await?;
    let current_value = settings
        .iter()
        .find(|(setting, ..)| setting.name == name)
        .map(|(_, value, _)| value.as_str());
    if current_value != Some(form.get("from").unwrap_or_default()) {
        return Err(CHANGED.into());
    }

    let value = form.get("to").unwrap_or_default().to_owned();
    let changes = BTreeMap::from([(name.to_owned(), value)]);
    groups
        .alter_settings(&id, changes, Vec::new(), ChangeMode::Apply)
        .await
        .map_err(|error| FormError::from(error).at_field("to"))?;
    Ok(format!("/groups/{}/settings", segment(id.as_str())))
}

async fn delete_group(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let id = group(form)?;
    check_confirmation(form, id.as_str())?;

    let groups = console.caller().groups();
    let mut attempts = 0;
    let deletion = with_retries(retry_deadline(), || {
        attempts += 1;
        groups.delete(&id)
    });
    match deletion.await {
        // An earlier attempt may have deleted the group even though its response was lost.
        Err(error) if attempts > 1 && error.code == ErrorCode::GroupIdNotFound => {}
        result => result?,
    }
    Ok("/groups".to_owned())
}

async fn retry_dead_letters(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let id = group(form)?;
    let result = console.caller().groups().retry_dead_letters(&id).await?;
    Ok(format!(
        "/groups/{}?retried={}&skipped={}&more={}",
        segment(id.as_str()),
        result.retried,
        result.skipped,
        result.has_more
    ))
}

async fn abort_transaction(console: &Console, form: &PageUrl) -> Result<(), FormError> {
    let id = form
        .get("producer")
        .and_then(|text| text.parse().ok())
        .map(ProducerId::new);
    let epoch = form
        .get("epoch")
        .and_then(|text| text.parse().ok())
        .map(ProducerEpoch::new);
    let (Some(producer), Some(epoch)) = (id, epoch) else {
        return Err("the form does not specify a transaction".into());
    };

    Ok(console
        .caller()
        .transactions()
        .abort(TransactionKey::new(producer, epoch))
        .await?)
}

/// Renders a page that explains why a request failed. `reason` must be a complete sentence.
pub(crate) fn refusal(console: &Console, reason: &str, back: &str) -> Response {
    let below = html! { (with_code(reason)) " " a href=(back) { "Back" } };
    let body = heading(&html! { "The request failed" }, &below, None);
    let page = Page {
        tab: None,
        ..Page::new("Request failed", Tab::Overview, Regions::default(), body)
    };

    let html = document(console, &PageUrl::parse(back), &page);
    (StatusCode::CONFLICT, HtmlResponse(html.into_string())).into_response()
}

/// Returns the URL of the page that contains an action's form.
fn page_of(action: &str, form: &PageUrl, error: &FormError) -> String {
    let topic = topic_path(form.get("topic").unwrap_or_default());
    let group = format!("/groups/{}", segment(form.get("group").unwrap_or_default()));

    match action {
        "create-topic" => "/create-topic".to_owned(),
        "produce" => topic + "/produce",
        "add-partitions" => topic + "/partitions",
        "delete-topic" => topic + "/delete",
        "delete-records" => topic + "/records",
        "delete-group" => group + "/delete",
        "alter-group" => {
            let page = PageUrl::parse(&(group + "/settings"));
            page.with("change", form.get("setting"))
        }
        "reset-offsets" => {
            let page = PageUrl::parse(&(group + "/reset"));
            page.with("topic", form.get("topic"))
        }
        "alter-topic" => {
            let page = PageUrl::parse(&(topic + "/settings"));
            let page = page.with("change", form.get("setting"));
            // The confirmation field appears only in the preview, which the `to` parameter selects.
            let to = if error.field == Some("confirm") {
                form.get("to")
            } else {
                None
            };
            PageUrl::parse(&page).with("to", to)
        }
        "create-user" | "set-password" | "delete-user" | "add-acl" | "remove-acl" | "set-quota"
        | "remove-quota" => forms::security::preview_url(action, form),
        _ => "/topics".to_owned(),
    }
}

/// Handles `POST /do/ACTION`. A refused form is shown again with the submitted values.
pub(crate) async fn act(
    Extension(console): Extension<Console>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let form = PageUrl::parse(&format!("?{}", String::from_utf8_lossy(&body)));
    let result = match action.as_str() {
        _ if percent_decode(&body).decode_utf8().is_err() => {
            Err("the form is not UTF-8 text".into())
        }
        "create-topic" => create_topic(&console, &form).await,
        "produce" => produce(&console, &form).await,
        "alter-topic" => alter_topic(&console, &form).await,
        "add-partitions" => add_partitions(&console, &form).await,
        "delete-topic" => delete_topic(&console, &form).await,
        "delete-records" => offsets::delete_records(&console, &form).await,
        "reset-offsets" => offsets::reset_offsets(&console, &form).await,
        "alter-group" => alter_group(&console, &form).await,
        "delete-group" => delete_group(&console, &form).await,
        "create-user" => security::create_user(&console, &form).await,
        "set-password" => security::set_password(&console, &form).await,
        "delete-user" => security::delete_user(&console, &form).await,
        "add-acl" => security::add_acl(&console, &form).await,
        "remove-acl" => security::remove_acl(&console, &form).await,
        "set-quota" => security::set_quota(&console, &form).await,
        "remove-quota" => security::remove_quota(&console, &form).await,
        "retry-dead-letters" => match retry_dead_letters(&console, &form).await {
            Ok(next) => Ok(next),
            Err(error) => {
                let back = format!("/groups/{}", segment(form.get("group").unwrap_or_default()));
                return refusal(&console, &error.reason, &back);
            }
        },
        "abort-transaction" => match abort_transaction(&console, &form).await {
            Ok(()) => Ok("/".to_owned()),
            Err(error) => return refusal(&console, &error.reason, "/"),
        },
        _ => Err("there is no such action".into()),
    };

    let error = match result {
        Ok(next) => return Redirect::to(&next).into_response(),
        Err(error) => error,
    };

    let url = PageUrl::parse(&page_of(&action, &form, &error));
    let reason = error.reason.clone();
    match forms::page(&console, &url, &Form::refused(form, error)).await {
        Ok(page) => {
            let html = document(&console, &url, &page);
            (StatusCode::CONFLICT, HtmlResponse(html.into_string())).into_response()
        }
        // The form's page no longer exists, for example because the topic was deleted.
        Err(_not_found) if url.path().starts_with("/security/") => {
            refusal(&console, &reason, "/security")
        }
        Err(_not_found) => refusal(&console, &reason, "/topics"),
    }
}
