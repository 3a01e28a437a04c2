//! `quorate queue`: creates and lists queues, and retries their dead letters. A queue is a group, so `quorate group` does
//! the rest.

pub(crate) mod args;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, ClientError, QueueStart};
use quorate_config::ACCEPTS_DEAD_LETTERS;
use quorate_types::{ErrorCode, TopicName, format_duration};
use serde_json::json;

use crate::client::{client, client_failure};
use crate::commands::group::args::GroupCommand;
use crate::commands::group::{self, ListedGroups};
use crate::commands::queue::args::{CreateQueueArgs, QueueCommand, QueueStartArg};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted};

const DEFAULT_ATTEMPTS: u32 = 5;
const DEFAULT_BACKOFF: Duration = Duration::from_secs(2);
const DEFAULT_MAX_BACKOFF: Duration = Duration::from_secs(60);

const ATTEMPTS: &str = "share.delivery.count.limit";
const BACKOFF: &str = "share.release.backoff.ms";
const MAX_BACKOFF: &str = "share.release.backoff.max.ms";
const LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

pub(crate) async fn run(global: &Global, command: QueueCommand) -> Outcome {
    match command {
        QueueCommand::Create(args) => create(global, args).await,
        QueueCommand::List => group::list(global, ListedGroups::Queues).await,
        QueueCommand::Describe { queue } => {
            group::run(global, GroupCommand::Describe { group: queue }).await
        }
        QueueCommand::Retry { queue } => retry(global, &queue).await,
    }
}

/// Every step can be repeated, so running the command again completes it after a failure.
async fn create(global: &Global, args: CreateQueueArgs) -> Outcome {
    let queue = &args.queue;
    let what = format!("queue {queue} was not created");
    let client = client(global)?;
    let not_created = |error: ClientError| client_failure(what.clone(), &error);

    // An existing queue keeps what no flag changes. With another dead-letter topic, its letters could no longer be retried.
    let current = client.group_settings(queue).await.map_err(not_created)?;
    let own_settings = current.settings.into_iter().filter(|it| it.is_set);
    let current: BTreeMap<_, _> = own_settings.map(|it| (it.name, it.value)).collect();
    let duration = |name: &str| current.get(name)?.parse().ok().map(Duration::from_millis);
    let attempts = args
        .attempts
        .or_else(|| current.get(ATTEMPTS)?.parse().ok());
    let attempts = attempts.unwrap_or(DEFAULT_ATTEMPTS);
    let backoff = args.backoff.or_else(|| duration(BACKOFF));
    let backoff = backoff.unwrap_or(DEFAULT_BACKOFF);
    let max_backoff = args
        .max_backoff
        .unwrap_or_else(|| backoff.max(duration(MAX_BACKOFF).unwrap_or(DEFAULT_MAX_BACKOFF)));
    let letters = match (args.dead_letter_topic, current.get(LETTER_TOPIC)) {
        (Some(topic), _) => topic,
        (None, Some(topic)) if !topic.is_empty() => topic.clone(),
        (None, _) => format!("{queue}-dead-letters"),
    };

    if args.topic.contains(&letters) {
        let why = format!("{letters} cannot be both its topic and its dead-letter topic");
        return Err(Failure::usage(what, why));
    }
    if let Err(error) = TopicName::new(&letters) {
        let failure = Failure::usage(
            what,
            format!("{letters} cannot be its dead-letter topic: {error}"),
        );
        return Err(failure.hint("choose a name with --dead-letter-topic"));
    }
    if max_backoff < backoff {
        return Err(Failure::usage(
            what,
            "--max-backoff is shorter than --backoff",
        ));
    }

    for topic in &args.topic {
        client.topic(topic).await.map_err(not_created)?;
    }
    let start = args.from.map(|start| match start {
        QueueStartArg::Beginning => QueueStart::Earliest,
        QueueStartArg::End => QueueStart::Latest,
    });
    // This comes first, because it fails if the name belongs to a running consumer group.
    let creation = client.create_queue(queue, args.topic.clone(), start);
    creation.await.map_err(not_created)?;

    let incomplete = |error: ClientError| {
        let what = format!("queue {queue} exists, but did not get its retries and dead letters");
        client_failure(what, &error)
    };
    ensure_dead_letter_topic(&client, &letters)
        .await
        .map_err(incomplete)?;
    let settings = [
        (ATTEMPTS, attempts.to_string()),
        ("share.release.backoff.mode", "exponential".to_owned()),
        (BACKOFF, backoff.as_millis().to_string()),
        (MAX_BACKOFF, max_backoff.as_millis().to_string()),
        (LETTER_TOPIC, letters.clone()),
        (
            "errors.deadletterqueue.copy.record.enable",
            "true".to_owned(),
        ),
    ];
    let mut settings = BTreeMap::from(settings.map(|(name, value)| (name.to_owned(), value)));
    if args.key_order {
        settings.insert("share.key.order".to_owned(), "true".to_owned());
    }
    let change = client.alter_group_settings(queue, settings.clone(), Vec::new());
    change.await.map_err(incomplete)?;

    if global.output == OutputFormat::Json {
        return output::json(
            &json!({ "queue": queue, "topics": args.topic, "settings": settings }),
        );
    }
    output::line(format!(
        "set up queue {queue} on {}: a record gets {}, with waits from {} to {}, and then a dead letter in {letters}",
        output::list(&args.topic),
        counted(attempts.into(), "attempt", "attempts"),
        format_duration(backoff),
        format_duration(max_backoff),
    ))?;
    let start = match args.from {
        Some(QueueStartArg::Beginning) => "at the first record",
        Some(QueueStartArg::End) => "after the last record",
        None => "at share.auto.offset.reset, by default after the last record",
    };
    output::line(format!(
        "A new queue starts {start}. An existing one keeps its positions, which `quorate group reset-offsets` changes."
    ))
}

/// Leaves an existing topic as it is. The cluster refuses the queue's settings unless that accepts dead letters.
async fn ensure_dead_letter_topic(client: &Client, name: &str) -> Result<(), ClientError> {
    // Look first, because the user of a shared topic may lack the permission to create it.
    match client.describe_topic(name).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopicOrPartition) => {}
        result => return result.map(drop),
    }

    let config = BTreeMap::from([(ACCEPTS_DEAD_LETTERS.to_owned(), "true".to_owned())]);
    match client.create_topic(name, 1, 0, config).await {
        Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => Ok(()),
        result => result.map(drop),
    }
}

async fn retry(global: &Global, queue: &str) -> Outcome {
    let response = client(global)?.retry_dead_letters(queue).await;
    let what = format!("cannot retry the dead letters of queue {queue}");
    let result = response.map_err(|error| client_failure(what, &error))?;

    if global.output == OutputFormat::Json {
        output::json(&json!({
            "queue": queue,
            "retried": result.retried,
            "skipped": result.skipped,
            "has_more": result.has_more,
        }))?;
    } else {
        let letters = |count| counted(count, "dead letter", "dead letters");
        output::line(format!(
            "retried {} of queue {queue}",
            letters(result.retried)
        ))?;
        if result.skipped > 0 {
            output::line(format!(
                "skipped {}, because the queue's topics no longer have their records",
                letters(result.skipped)
            ))?;
        }
    }

    if result.has_more {
        let what = format!("queue {queue} may have more dead letters");
        let failure = Failure::new(
            what,
            "the time was up, or the queue has too many unfinished records",
        );
        return Err(failure.hint("run the command again when the workers have caught up"));
    }
    Ok(())
}
