//! What the forms do. A form carries what its page showed, and is refused if that has changed meanwhile (console U5).

mod offsets;

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::extract::{Extension, Path};
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Redirect, Response};
use maud::html;
use quorate_client::ProducerRecord;
use quorate_config::TopicSettings;
use quorate_gateway::{NewTopic, TopicKey};
use quorate_metadata::Topic;
use quorate_record::RecordHeader;
use quorate_types::{ErrorCode, GroupId, PartitionId, ProducerEpoch, ProducerId, TransactionKey};

use crate::address::{PageAddress, segment};
use crate::console::Console;
use crate::form::{Form, Refused};
use crate::format::{error_sentence, with_code};
use crate::layout::{Page, Regions, Tab, document, heading};
use crate::pages::{forms, is_unclean};

pub(crate) use self::offsets::committed;

const CHANGED: &str =
    "the state has changed since the page was loaded. Review the current values and try again";

/// A number that may be missing.
fn number(form: &PageAddress, name: &'static str) -> Result<Option<u32>, Refused> {
    let parse = |text: &str| {
        let number = text.trim().parse();
        number.map_err(|_| Refused::at(name, "enter a whole number"))
    };
    form.get(name).map(parse).transpose()
}

/// The topic of a form, if it is still the same one.
async fn topic(console: &Console, form: &PageAddress) -> Result<Topic, Refused> {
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

async fn create_topic(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let new = NewTopic {
        name: form.get("name").unwrap_or_default().to_owned(),
        partitions: number(form, "partitions")?,
        replication_factor: number(form, "replicas")?,
        ..NewTopic::default()
    };
    let path = topic_path(&new.name);
    let created = console.caller().topics().create(new, false).await;
    created.map_err(|error| Refused {
        field: match error.code {
            ErrorCode::InvalidTopic | ErrorCode::TopicAlreadyExists => Some("name"),
            ErrorCode::InvalidPartitions => Some("partitions"),
            ErrorCode::InvalidReplicationFactor => Some("replicas"),
            _ => None,
        },
        why: error_sentence(error.code, &error.message),
    })?;
    Ok(path)
}

async fn produce(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let topic = topic(console, form).await?;
    let lines = form
        .get("headers")
        .unwrap_or_default()
        .lines()
        .filter(|line| !line.trim().is_empty());
    let parsed = lines.map(|line| {
        let (name, value) = line
            .split_once(':')
            .ok_or(Refused::at("headers", "enter each header as name: value"))?;
        Ok(RecordHeader {
            key: name.trim().to_owned(),
            value: Some(value.trim().to_owned().into()),
        })
    });
    let headers = parsed.collect::<Result<Vec<_>, Refused>>()?;
    let key = form.get("key").map(str::as_bytes);
    // Browsers end the lines of a form in their own way.
    let text = form.get("value").unwrap_or_default().replace("\r\n", "\n");
    let value = form.get("deletes").is_none().then_some(text.as_bytes());
    let named = number(form, "partition")?.map(PartitionId::new);
    if let Some(partition) = named {
        let found = console
            .caller()
            .topics()
            .known_partition(topic.clone(), partition);
        found.map_err(|error| Refused::from(error).at_field("partition"))?;
    }
    let record = ProducerRecord {
        key,
        value,
        headers: &headers,
        partition: named,
        timestamp: None,
    };
    let (client, name) = (console.client()?, topic.name.as_str());
    let producing = client.produce_record(name, Some(topic.id), &record);
    let acked = producing.await?;
    let (path, partition) = (topic_path(name), acked.partition);
    let offset = acked.base_offset.unwrap_or_default();
    Ok(format!("{path}/messages?record={partition}-{offset}"))
}

async fn alter_topic(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let topic = topic(console, form).await?;
    let name = form.get("setting").unwrap_or_default();
    let mut settings = TopicSettings::effective(&topic.config);
    let now = settings
        .find(|(setting, ..)| setting.name == name)
        .map(|(_, value, _)| value);
    if now.unwrap_or_default() != form.get("from").unwrap_or_default() {
        return Err(CHANGED.into());
    }
    let value = form.get("to").unwrap_or_default().to_owned();
    if is_unclean(name, &value) {
        check_typed(form, topic.name.as_str())?;
    }
    let set = BTreeMap::from([(name.to_owned(), value)]);
    let topics = console.caller().topics();
    let altered = topics.alter(topic.name.as_str(), set, Vec::new(), false);
    altered
        .await
        .map_err(|error| Refused::from(error).at_field("to"))?;
    Ok(topic_path(topic.name.as_str()) + "/settings")
}

async fn add_partitions(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let topic = topic(console, form).await?;
    if number(form, "from")? != Some(topic.partitions) {
        return Err(CHANGED.into());
    }
    let count = number(form, "to")?.unwrap_or_default();
    let topics = console.caller().topics();
    let added = topics.add_partitions(topic.name.as_str(), count, Vec::new(), false);
    added
        .await
        .map_err(|error| Refused::from(error).at_field("to"))?;
    Ok(topic_path(topic.name.as_str()))
}

/// # Errors
/// Unless the name was typed.
fn check_typed(form: &PageAddress, name: &str) -> Result<(), Refused> {
    if form.get("confirm") == Some(name) {
        Ok(())
    } else {
        Err(Refused::at("confirm", format!("type {name} to confirm")))
    }
}

async fn delete_topic(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let topic = topic(console, form).await?;
    check_typed(form, topic.name.as_str())?;
    let key = TopicKey::Both(topic.name.as_str(), topic.id);
    console.caller().topics().delete(key).await?;
    Ok("/topics".to_owned())
}

fn group(form: &PageAddress) -> Result<GroupId, Refused> {
    let id = GroupId::new(form.get("group").unwrap_or_default());
    id.map_err(|error| (&*error.to_string()).into())
}

async fn delete_group(console: &Console, form: &PageAddress) -> Result<String, Refused> {
    let id = group(form)?;
    check_typed(form, id.as_str())?;
    console.client()?.delete_group(id.as_str()).await?;
    Ok("/groups".to_owned())
}

async fn abort_transaction(console: &Console, form: &PageAddress) -> Result<(), Refused> {
    let id = form
        .get("producer")
        .and_then(|text| text.parse().ok())
        .map(ProducerId::new);
    let epoch = form
        .get("epoch")
        .and_then(|text| text.parse().ok())
        .map(ProducerEpoch::new);
    let (producer, at) = id
        .zip(epoch)
        .ok_or("the form does not specify a transaction")?;
    Ok(console
        .caller()
        .transactions()
        .abort(TransactionKey::new(producer, at))
        .await?)
}

/// A page that says why something was not done. `why` is a complete sentence.
pub(crate) fn refusal(console: &Console, why: &str, back: &str) -> Response {
    let below = html! { (with_code(why)) " " a href=(back) { "Back" } };
    let body = heading(&html! { "The request failed" }, &below, None);
    let page = Page {
        tab: None,
        ..Page::new("Request failed", Tab::Overview, Regions::default(), body)
    };
    let html = document(console, &PageAddress::parse(back), &page);
    (StatusCode::CONFLICT, Html(html.0)).into_response()
}

/// The address of the page with an action's form.
fn page_of(action: &str, form: &PageAddress, refused: &Refused) -> String {
    let topic = topic_path(form.get("topic").unwrap_or_default());
    let group = format!("/groups/{}", segment(form.get("group").unwrap_or_default()));
    match action {
        "create-topic" => "/create-topic".to_owned(),
        "produce" => topic + "/produce",
        "add-partitions" => topic + "/partitions",
        "delete-topic" => topic + "/delete",
        "delete-records" => topic + "/records",
        "delete-group" => group + "/delete",
        "reset-offsets" => {
            let page = PageAddress::parse(&(group + "/reset"));
            page.with("topic", form.get("topic"))
        }
        "alter-topic" => {
            let page = PageAddress::parse(&(topic + "/settings"));
            let changed = page.with("change", form.get("setting"));
            // Only the preview asks for the topic's name.
            let to = form.get("to").filter(|_| refused.field == Some("confirm"));
            PageAddress::parse(&changed).with("to", to)
        }
        _ => "/topics".to_owned(),
    }
}

/// `POST /do/ACTION`. A form that is refused comes back as it was sent.
pub(crate) async fn act(
    Extension(console): Extension<Console>,
    Path(action): Path<String>,
    body: Bytes,
) -> Response {
    let form = PageAddress::parse(&format!("?{}", String::from_utf8_lossy(&body)));
    let done = match action.as_str() {
        "create-topic" => create_topic(&console, &form).await,
        "produce" => produce(&console, &form).await,
        "alter-topic" => alter_topic(&console, &form).await,
        "add-partitions" => add_partitions(&console, &form).await,
        "delete-topic" => delete_topic(&console, &form).await,
        "delete-records" => offsets::delete_records(&console, &form).await,
        "reset-offsets" => offsets::reset_offsets(&console, &form).await,
        "delete-group" => delete_group(&console, &form).await,
        "abort-transaction" => match abort_transaction(&console, &form).await {
            Ok(()) => Ok("/".to_owned()),
            Err(refused) => return refusal(&console, &refused.why, "/"),
        },
        _ => Err("there is no such action".into()),
    };
    let refused = match done {
        Ok(next) => return Redirect::to(&next).into_response(),
        Err(refused) => refused,
    };
    let address = PageAddress::parse(&page_of(&action, &form, &refused));
    let why = refused.why.clone();
    match forms::page(&console, &address, &Form::refused(form, refused)).await {
        Ok(page) => {
            let html = document(&console, &address, &page);
            (StatusCode::CONFLICT, Html(html.0)).into_response()
        }
        // For instance, the topic is gone.
        Err(_missing) => refusal(&console, &why, "/topics"),
    }
}
