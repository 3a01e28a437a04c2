//! `quorate partition reassign`, and `quorate topic alter --replication-factor`.

use std::collections::BTreeSet;
use std::path::Path;

use futures::FutureExt;
use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::ErrorCode;
use serde::Deserialize;
use serde_json::json;

use crate::client::{client, client_failure};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::moves;
use crate::output::{self, counted, grouped};
use crate::partition_args::{MoveOptions, ReassignArgs};
use crate::stop::Stop;

/// Targets in one request.
const PIECE: usize = 1_000;
const UNCHANGED: &str = "no partition was moved";

/// The file of `kafka-reassign-partitions`.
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
    let mut named = BTreeSet::new();
    if let Some(twice) = plan
        .partitions
        .iter()
        .find(|it| !named.insert((&it.topic, it.partition)))
    {
        return Err(Failure::usage(
            what,
            format!("the plan lists {}-{} twice", twice.topic, twice.partition),
        ));
    }
    let targets = plan.partitions.into_iter().map(|it| v1::PartitionTarget {
        topic: it.topic,
        partition: it.partition,
        replicas: it.replicas,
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
            let described = client.describe_topic(&topic).await;
            let found = described.map_err(|error| client_failure(UNCHANGED, &error))?;
            found.partitions.iter().map(|it| it.partition).collect()
        }
    };
    let targets = numbers.into_iter().enumerate().map(|(turn, partition)| {
        let mut replicas = args.to.clone();
        replicas.rotate_left(turn % args.to.len().max(1));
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
    let all = targets(&client, &args).await?;
    let mut stop = Stop::new()?;
    let (mut results, mut failure) = (Vec::new(), None);
    for piece in all.chunks(PIECE) {
        let request = v1::ReassignRequest {
            targets: piece.to_vec(),
            force: args.force,
            dry_run: args.options.dry_run,
        };
        // A signal counts between two pieces, so that the outcome of each target is known.
        if stop.wait().now_or_never().is_some() {
            failure = Some(Failure::new(
                not_set(&all, results.len(), "were not submitted"),
                "interrupted",
            ));
            break;
        }
        match client.reassign(&request).await {
            Ok(answer) => results.extend(answer.results),
            Err(error) => {
                failure = Some(client_failure(
                    not_set(&all, results.len(), "may not have been submitted"),
                    &error,
                ));
                break;
            }
        }
    }
    let is_idle = |it: &v1::Reassignment| {
        it.error.as_deref() == Some(ErrorCode::NoReassignmentInProgress.name())
    };
    if args.partition.is_none() && !results.iter().all(is_idle) {
        results.retain(|it| !is_idle(it));
    }
    let options = MoveOptions {
        wait: args.options.wait && failure.is_none(),
        ..args.options
    };
    let reported = tokio::select! {
        biased;
        reported = report(global, &client, &results, options) => reported,
        () = stop.wait() => Err(Failure::new("stopped waiting", "interrupted").hint("the moves continue in the background")),
    };
    failure.map_or(reported, |it| {
        Err(it.hint(
            "run the command again; reassignments that were already submitted are not affected",
        ))
    })
}

/// Says which targets are left if the first `done` were answered.
fn not_set(all: &[v1::PartitionTarget], done: usize, verdict: &str) -> String {
    let (next, left) = (&all[done], grouped((all.len() - done) as u64));
    format!(
        "{left} of {} reassignments {verdict}, starting with {}-{}",
        grouped(all.len() as u64),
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
    let (client, what) = (client(global)?, format!("topic {topic} was not altered"));
    let request = v1::SetReplicationFactorRequest {
        topic,
        replication_factor,
        dry_run: options.dry_run,
    };
    let answer = client.set_replication_factor(&request).await;
    let results = answer
        .map_err(|error| client_failure(what, &error))?
        .results;
    report(global, &client, &results, options).await
}

fn print(results: &[v1::Reassignment], options: MoveOptions) -> Outcome {
    for result in results {
        let name = format!("{}-{}", result.topic, result.partition);
        let (before, target) = (output::list(&result.before), output::list(&result.target));
        output::line(match &result.error {
            Some(code) => format!("{name}  refused: {} ({code})", result.message),
            None if before == target => format!("{name}  stays on {target}"),
            None if result.target.len() < result.before.len() => {
                let (old, new) = (result.before.len(), result.target.len());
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
    let as_json = |it: &v1::Reassignment| {
        let message = it.error.as_ref().map(|_| &it.message);
        json!({"topic": it.topic, "partition": it.partition, "before": it.before, "target": it.target, "error": it.error, "message": message})
    };
    match global.output {
        OutputFormat::Json => output::json(&results.iter().map(as_json).collect::<Vec<_>>())?,
        OutputFormat::Text => print(results, options)?,
    }
    let (set, refused): (Vec<_>, Vec<_>) = results.iter().partition(|it| it.error.is_none());
    if options.wait && !set.is_empty() {
        let own: BTreeSet<_> = set.iter().map(|it| (&it.topic, it.partition)).collect();
        let topics: BTreeSet<String> = set.iter().map(|it| it.topic.clone()).collect();
        moves::wait(client, topics.into_iter().collect(), |listed| {
            let is_cut = listed.count as usize > listed.moves.len();
            let goes_on = is_cut
                || listed
                    .moves
                    .iter()
                    .any(|it| own.contains(&(&it.topic, it.partition)));
            goes_on.then(|| moves::progress(listed))
        })
        .await?;
        output::notice("the moves have finished");
    }
    if refused.is_empty() {
        return Ok(());
    }
    let count = counted(
        refused.len() as u64,
        "reassignment was",
        "reassignments were",
    );
    let failure = Failure::new(format!("{count} refused"), &refused[0].message);
    let lacks_room = refused
        .iter()
        .any(|it| it.message.contains("free for copies"));
    Err(if lacks_room {
        failure.hint("use --force to start the move anyway")
    } else {
        failure
    })
}
