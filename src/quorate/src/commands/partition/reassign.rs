//! `quorate partition reassign`, and `quorate topic alter --replication-factor`.

use std::collections::BTreeSet;
use std::path::Path;

use futures::FutureExt;
use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::ErrorCode;
use serde::Deserialize;
use serde_json::json;

use crate::client::{client, client_failure, learn_nodes};
use crate::commands::partition::args::{MoveOptions, ReassignArgs};
use crate::commands::partition::moves;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted, with_commas};
use crate::stop::Stop;

/// The maximum number of targets in one request.
const TARGETS_PER_REQUEST: usize = 1_000;
const UNCHANGED: &str = "no partition was moved";

/// A plan in the file format of `kafka-reassign-partitions`.
#[derive(Deserialize)]
struct PlanFile {
    partitions: Vec<PlannedTarget>,
}

#[derive(Deserialize)]
struct PlannedTarget {
    topic: String,
    partition: i32,
    replicas: Vec<u32>,
}

fn read_plan(path: &Path, cancel: bool) -> Result<Vec<v1::PartitionTarget>, Failure> {
    let what = format!("cannot use the plan {}", path.display());
    let text = std::fs::read(path).map_err(|error| Failure::new(&what, error))?;
    let plan: PlanFile = serde_json::from_slice(&text).map_err(|error| {
        Failure::usage(&what, error)
            .hint(r#"write {"partitions":[{"topic":"orders","partition":0,"replicas":[2,3,4]}]}"#)
    })?;

    let mut partitions = BTreeSet::new();
    if let Some(duplicate) = plan
        .partitions
        .iter()
        .find(|target| !partitions.insert((&target.topic, target.partition)))
    {
        return Err(Failure::usage(
            what,
            format!(
                "the plan lists {}-{} twice",
                duplicate.topic, duplicate.partition
            ),
        ));
    }

    let targets = plan
        .partitions
        .into_iter()
        .map(|target| v1::PartitionTarget {
            topic: target.topic,
            partition: target.partition,
            replicas: target.replicas,
            cancel,
        });
    Ok(targets.collect())
}

async fn targets(
    client: &Client,
    args: &ReassignArgs,
) -> Result<Vec<v1::PartitionTarget>, Failure> {
    if let Some(path) = &args.plan {
        return read_plan(path, args.cancel);
    }

    let topic = args.topic.clone().unwrap_or_default();
    let numbers = match args.partition {
        Some(number) => vec![number],
        None => {
            let response = client.describe_topic(&topic).await;
            let description = response.map_err(|error| client_failure(UNCHANGED, &error))?;
            description
                .partitions
                .iter()
                .map(|partition| partition.partition)
                .collect()
        }
    };

    let targets = numbers.into_iter().enumerate().map(|(index, partition)| {
        let mut replicas = args.to.clone();
        replicas.rotate_left(index % args.to.len().max(1));
        v1::PartitionTarget {
            topic: topic.clone(),
            partition,
            replicas,
            cancel: args.cancel,
        }
    });
    Ok(targets.collect())
}

pub(crate) async fn run(global: &Global, args: ReassignArgs) -> Outcome {
    let client = client(global)?;
    let targets = targets(&client, &args).await?;
    let mut stop = Stop::new()?;

    let mut results = Vec::new();
    let mut failure = None;
    for chunk in targets.chunks(TARGETS_PER_REQUEST) {
        let request = v1::ReassignRequest {
            targets: chunk.to_vec(),
            force: args.force,
            dry_run: args.options.dry_run,
        };
        // Check for a signal only between requests, so that the outcome of every submitted target is known.
        if stop.wait().now_or_never().is_some() {
            failure = Some(Failure::new(
                unsubmitted_message(&targets, results.len(), "were not submitted"),
                "interrupted",
            ));
            break;
        }
        match client.reassign(&request).await {
            Ok(response) => results.extend(response.results),
            Err(error) => {
                failure = Some(client_failure(
                    unsubmitted_message(&targets, results.len(), "may not have been submitted"),
                    &error,
                ));
                break;
            }
        }
    }

    // When several moves are canceled at once, omit the partitions that were not moving, unless that omits all of them.
    let had_no_move = |result: &v1::Reassignment| {
        result.error.as_deref() == Some(ErrorCode::NoReassignmentInProgress.name())
    };
    if args.partition.is_none() && !results.iter().all(had_no_move) {
        results.retain(|result| !had_no_move(result));
    }

    let options = MoveOptions {
        wait: args.options.wait && failure.is_none(),
        ..args.options
    };
    let outcome = tokio::select! {
        biased;
        outcome = report(global, &client, &results, options) => outcome,
        () = stop.wait() => Err(Failure::new("stopped waiting", "interrupted").hint("the moves continue in the background")),
    };
    failure.map_or(outcome, |failure| {
        Err(failure.hint(
            "run the command again; reassignments that were already submitted are not affected",
        ))
    })
}

/// Describes the targets that remain after the first `submitted_count` were submitted.
fn unsubmitted_message(
    targets: &[v1::PartitionTarget],
    submitted_count: usize,
    verdict: &str,
) -> String {
    let next = &targets[submitted_count];
    let remaining = with_commas((targets.len() - submitted_count) as u64);
    format!(
        "{remaining} of {} reassignments {verdict}, starting with {}-{}",
        with_commas(targets.len() as u64),
        next.topic,
        next.partition
    )
}

pub(crate) async fn set_factor(
    global: &Global,
    topic: String,
    replication_factor: u32,
    options: MoveOptions,
) -> Outcome {
    let client = client(global)?;
    let what = format!("topic {topic} was not altered");
    let request = v1::SetReplicationFactorRequest {
        topic,
        replication_factor,
        dry_run: options.dry_run,
    };
    let response = client.set_replication_factor(&request).await;
    let results = response
        .map_err(|error| client_failure(what, &error))?
        .results;
    report(global, &client, &results, options).await
}

fn print(results: &[v1::Reassignment], options: MoveOptions) -> Outcome {
    for result in results {
        let name = format!("{}-{}", result.topic, result.partition);
        let before = output::list(&result.original);
        let target = output::list(&result.target);
        output::line(match &result.error {
            Some(code) => format!("{name}  refused: {} ({code})", result.message),
            None if before == target => format!("{name}  stays on {target}"),
            None if result.target.len() < result.original.len() => {
                let old = result.original.len();
                let new = result.target.len();
                format!("{name}  {before} → {target}  (fewer replicas: {new} instead of {old})")
            }
            None => format!("{name}  {before} → {target}"),
        })?;
    }
    if options.dry_run || results.is_empty() {
        output::line("nothing was changed")?;
    }
    Ok(())
}

/// Prints the outcomes, and waits for the moves if asked to. Fails if a target was refused.
async fn report(
    global: &Global,
    client: &Client,
    results: &[v1::Reassignment],
    options: MoveOptions,
) -> Outcome {
    let as_json = |result: &v1::Reassignment| {
        let message = result.error.as_ref().map(|_| &result.message);
        json!({"topic": result.topic, "partition": result.partition, "original": result.original, "target": result.target, "error": result.error, "message": message})
    };
    match global.output {
        OutputFormat::Json => output::json(&results.iter().map(as_json).collect::<Vec<_>>())?,
        OutputFormat::Text => print(results, options)?,
    }

    let (accepted, refusals): (Vec<_>, Vec<_>) =
        results.iter().partition(|result| result.error.is_none());
    if options.wait && !accepted.is_empty() {
        let partitions: BTreeSet<_> = accepted
            .iter()
            .map(|result| (&result.topic, result.partition))
            .collect();
        let topics: BTreeSet<String> = accepted.iter().map(|result| result.topic.clone()).collect();
        learn_nodes(client).await;
        moves::wait(client, topics.into_iter().collect(), |move_list| {
            let is_truncated = move_list.count as usize > move_list.moves.len();
            let is_in_progress = is_truncated
                || move_list
                    .moves
                    .iter()
                    .any(|entry| partitions.contains(&(&entry.topic, entry.partition)));
            is_in_progress.then(|| moves::progress(move_list))
        })
        .await?;
        output::notice("the moves have finished");
    }

    if refusals.is_empty() {
        return Ok(());
    }
    let count = counted(
        refusals.len() as u64,
        "reassignment was",
        "reassignments were",
    );
    let failure = Failure::new(format!("{count} refused"), &refusals[0].message);
    let lacks_disk_space = refusals
        .iter()
        .any(|result| result.message.contains("free for copies"));
    Err(if lacks_disk_space {
        failure.hint("use --force to start the move anyway")
    } else {
        failure
    })
}
