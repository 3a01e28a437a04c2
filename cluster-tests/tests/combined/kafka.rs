//! The Kafka clients, which are processes of `clients/kafka/combined_client.py`, and the events that they report.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_workload::{History, SentRecord};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::checks::Deliveries;
use crate::nodes::{Admin, EXIT_TIMEOUT};
use crate::workload::USER;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/clients/kafka/combined_client.py"
);

#[derive(Default)]
pub struct KafkaEvents {
    /// The producer's records. Their numbers begin at 1.
    pub history: History,
    /// The numbers of the records that were acknowledged without an offset. That happens if the response to a batch is lost
    /// or an error, and librdkafka concludes from the success of the next batch that it was stored.
    pub implicitly_acknowledged: BTreeSet<u64>,
    pub deliveries: Deliveries,
    /// The errors that a client could not handle.
    pub failures: Vec<String>,
    /// The number of events of each kind, such as `copy classic: committed`.
    pub counts: BTreeMap<String, u64>,
}

impl KafkaEvents {
    fn add(&mut self, role: &str, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        *self
            .counts
            .entry(format!("{role}: {}", words[0]))
            .or_default() += 1;

        match words[..] {
            ["sent", number, key] => self.history.push(SentRecord {
                key: key.to_owned(),
                number: number.parse().unwrap(),
                acknowledged: None,
            }),
            ["acknowledged", number, _, "None"] => {
                self.implicitly_acknowledged.insert(number.parse().unwrap());
            }
            ["acknowledged", number, partition, offset] => {
                let record = &mut self.history[number.parse::<usize>().unwrap() - 1];
                record.acknowledged = Some((partition.parse().unwrap(), offset.parse().unwrap()));
            }
            [kind @ ("processed" | "accepted"), partition, offset] => {
                let position = (partition.parse().unwrap(), offset.parse().unwrap());
                *self.deliveries.entry(position).or_default() += u32::from(kind == "accepted");
            }
            ["committed" | "aborted" | "restarted" | "released", ..] => {}
            _ => {
                println!("  {role}: {line}");
                self.failures.push(format!("{role}: {line}"));
            }
        }
    }
}

/// Client processes that stop together. Dropping this kills them.
pub struct KafkaClients {
    admin: Admin,
    events: Arc<Mutex<KafkaEvents>>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl KafkaClients {
    pub fn new(admin: &Admin, events: &Arc<Mutex<KafkaEvents>>) -> Self {
        Self {
            admin: admin.clone(),
            events: Arc::clone(events),
            stop: CancellationToken::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts a client with a role and its arguments. A consumer that exits is started again.
    pub fn start(&mut self, role: &str, name: Option<&str>) {
        let mut command = Command::new(std::env::var_os("KAFKA_PYTHON").unwrap());
        command
            .args([SCRIPT, &self.admin.kafka_bootstrap])
            .arg(self.admin.credentials_of(USER))
            .args(role.split(' ').chain(name))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);

        let events = Arc::clone(&self.events);
        let stop = self.stop.clone();
        let role = role.to_owned();
        self.tasks.spawn(async move {
            loop {
                let mut process = command.spawn().unwrap();
                let mut input = process.stdin.take();
                let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
                loop {
                    tokio::select! {
                        () = stop.cancelled(), if input.is_some() => input = None,
                        line = lines.next_line() => match line.unwrap() {
                            Some(line) => events.lock().add(&role, &line),
                            None => break,
                        },
                    }
                }

                process.wait().await.unwrap();
                // A new producer would repeat the numbers of its predecessor.
                if stop.is_cancelled() || role == "produce" {
                    return;
                }
                events.lock().add(&role, "restarted");
            }
        });
    }

    /// Lets the clients finish their work, and waits until they have exited.
    pub async fn stop(&mut self) {
        self.stop.cancel();
        let exits = std::mem::take(&mut self.tasks).join_all();
        timeout(EXIT_TIMEOUT, exits)
            .await
            .expect("the clients stop");
    }
}
