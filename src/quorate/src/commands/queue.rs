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

const DEFAULT_MAX_BACKOFF: Duration = Duration::from_secs(60);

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
    let letters = args
        .dead_letter_topic
        .unwrap_or_else(|| format!("{queue}-dead-letters"));
    if let Err(error) = TopicName::new(&letters) {
        let failure = Failure::usage(
            what,
            format!("{letters} cannot be its dead-letter topic: {error}"),
        );
        return Err(failure.hint("choose a name with --dead-letter-topic"));
    }
    let max_backoff = args
        .max_backoff
        .unwrap_or(args.backoff.max(DEFAULT_MAX_BACKOFF));
    if max_backoff < args.backoff {
        return Err(Failure::usage(
            what,
            "--max-backoff is shorter than --backoff",
        ));
    }

    let client = client(global)?;
    let not_created = |error: ClientError| client_failure(what.clone(), &error);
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
        ("share.delivery.count.limit", args.attempts.to_string()),
        ("share.release.backoff.mode", "exponential".to_owned()),
        (
            "share.release.backoff.ms",
            args.backoff.as_millis().to_string(),
        ),
        (
            "share.release.backoff.max.ms",
            max_backoff.as_millis().to_string(),
        ),
        ("errors.deadletterqueue.topic.name", letters.clone()),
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
        "created queue {queue} on {}: a record gets {}, with waits from {} to {}, and then a dead letter in {letters}",
        output::list(&args.topic),
        counted(args.attempts.into(), "attempt", "attempts"),
        format_duration(args.backoff),
        format_duration(max_backoff),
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
