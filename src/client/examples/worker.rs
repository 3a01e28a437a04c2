//! A worker of a queue. Start several, write records with `quorate produce demo`, and watch the workers share them. A
//! record with the value `later` comes again after five seconds, and one with the value `bad` is given up.
//!
//! `cargo run -p quorate-client --example worker -- 127.0.0.1:7070 demo workers`

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, WorkerOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let bootstrap = args.next().unwrap_or_else(|| "127.0.0.1:7070".to_owned());
    let topic = args.next().unwrap_or_else(|| "demo".to_owned());
    let queue = args.next().unwrap_or_else(|| "workers".to_owned());
    let client = Client::new(vec![bootstrap.parse()?], ClientOptions::default())?;

    let mut worker = client.worker(WorkerOptions::new(queue, [topic]))?;
    worker.joined().await?;
    for topic in worker.missing_topics() {
        eprintln!("waiting for {topic} to be created");
    }

    loop {
        let jobs = tokio::select! {
            jobs = worker.poll() => jobs?,
            result = tokio::signal::ctrl_c() => {
                result?;
                // Finish the records that are already on their way. Then `poll` returns `None`.
                worker.drain();
                continue;
            }
        };
        let Some(jobs) = jobs else {
            break;
        };

        for job in jobs {
            let value = String::from_utf8_lossy(job.record.value.as_deref().unwrap_or_default());
            println!("{value} (delivery {})", job.delivery_count);
            let outcome = match value.as_ref() {
                "later" => worker.release([job.id], Some(Duration::from_secs(5))),
                "bad" => worker.reject_with_reason([job.id], "the job is bad"),
                _ => worker.accept([job.id]),
            };
            if let Err(error) = outcome.await {
                eprintln!("the record may be delivered again: {error}");
            }
        }
    }

    worker.close().await?;
    Ok(())
}
