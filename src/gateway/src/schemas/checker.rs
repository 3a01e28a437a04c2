//! Parses and compares the schemas of clients in child processes, whose stack, memory and CPU time are limited (SR-10).
//!
//! The child is the node's own program with the argument [`CHECK_SCHEMA_COMMAND`]. It reads a [`Check`] as JSON from its
//! standard input, and writes the result to its standard output.

use std::io::{self, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode, Output, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use quorate_net::{Meter, SharedLimit, spawn_metered};
use quorate_schema::{Check, CheckError, Verdict};
use quorate_types::Fingerprint;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::schemas::error::RegistryError;

/// The only argument of a child process.
pub const CHECK_SCHEMA_COMMAND: &str = "__check-schema";

const MAX_CHILDREN: usize = 2;
const MAX_CPU_TIME: Duration = Duration::from_secs(5);
const MAX_MEMORY_BYTES: u64 = 256 << 20;
/// A quarter of the stack of a node's threads, which will parse the schema again once it is stored.
const STACK_BYTES: usize = 512 << 10;
/// How often a child measures itself.
const USAGE_INTERVAL: Duration = Duration::from_millis(10);
/// How long a check may wait for its turn, and then how long it may run on a busy machine.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// The maximum size of an error, in bytes. A parser may quote the whole schema.
const MAX_MESSAGE_BYTES: usize = 1_000;
const CACHE_BYTES: u64 = 32 << 20;

/// The exit status of a child that has exceeded its CPU time or memory.
const TOO_EXPENSIVE: u8 = 10;
/// The exit status of a child that has failed for a reason other than the schema.
const INTERRUPTED: u8 = 11;
/// SIGHUP, SIGINT, SIGKILL and SIGTERM, which another process has sent.
const EXTERNAL_SIGNALS: [i32; 4] = [1, 2, 9, 15];

/// A verdict, or the reason why the schema is invalid. The same check would have the same result again.
type Outcome = Result<Arc<Verdict>, String>;

#[derive(Clone)]
struct BySize;

impl Weighter<Fingerprint, Outcome> for BySize {
    fn weight(&self, _: &Fingerprint, outcome: &Outcome) -> u64 {
        let size = outcome.as_ref().map_or(0, |verdict| {
            verdict.text.len()
                + verdict
                    .conflict
                    .as_ref()
                    .map_or(0, |conflict| conflict.to_string().len())
        });
        (size + MAX_MESSAGE_BYTES) as u64
    }
}

/// Runs checks, and remembers their outcomes, because all instances of an application send the same schema.
pub(crate) struct Checker {
    program: Option<PathBuf>,
    children: SharedLimit,
    outcomes: Cache<Fingerprint, Outcome, BySize>,
}

impl Checker {
    /// Without a program, checks run in this process, which is only safe in tests.
    pub(crate) fn new(program: Option<PathBuf>) -> Self {
        Self {
            program,
            children: SharedLimit::new(MAX_CHILDREN),
            outcomes: Cache::with_weighter(100, CACHE_BYTES, BySize),
        }
    }

    /// Runs a check, unless the outcome for `key` is known. The key must cover everything that the check contains.
    ///
    /// # Errors
    /// [`RegistryError::Invalid`]; a retriable error if the check could not run.
    pub(crate) async fn run(
        &self,
        key: Fingerprint,
        check: Check,
    ) -> Result<Arc<Verdict>, RegistryError> {
        if let Some(outcome) = self.outcomes.get(&key) {
            return outcome.map_err(RegistryError::Invalid);
        }

        let meter = Meter::current();
        let turn = timeout(MAX_WAIT, self.children.acquire(&meter.tenant, 1)).await;
        let _turn = turn.map_err(|_| {
            RegistryError::unavailable(
                "too many schemas are waiting to be checked; try again later",
            )
        })?;
        // An equal check may have run in the meantime.
        if let Some(outcome) = self.outcomes.get(&key) {
            return outcome.map_err(RegistryError::Invalid);
        }

        let started_at = Instant::now();
        let result = match &self.program {
            Some(program) => run_child(program, check).await,
            None => spawn_metered(move || to_outcome(check.run()))
                .await
                .map_err(io::Error::other),
        };
        if let Some(charge) = &meter.charge {
            charge(started_at.elapsed());
        }

        let outcome = result.map_err(|error| {
            tracing::warn!(%error, "cannot check a schema in a child process");
            RegistryError::unavailable(format!(
                "the node could not check the schema: {error}; try again"
            ))
        })?;
        self.outcomes.insert(key, outcome.clone());
        outcome.map_err(RegistryError::Invalid)
    }
}

fn to_outcome(result: Result<Verdict, CheckError>) -> Outcome {
    result.map(Arc::new).map_err(|error| {
        let mut message = error.to_string();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message
    })
}

async fn run_child(program: &Path, check: Check) -> io::Result<Outcome> {
    let input = spawn_metered(move || serde_json::to_vec(&check)).await??;
    let mut child = Command::new(program)
        .arg0("quorate")
        .arg(CHECK_SCHEMA_COMMAND)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    let mut stdin = child.stdin.take().expect("the input is piped");
    let exchange = async {
        // If the child has died, its exit status says why.
        let _closed = stdin.write_all(&input).await;
        drop(stdin);
        child.wait_with_output().await
    };
    interpret(timeout(MAX_WAIT, exchange).await??)
}

fn interpret(output: Output) -> io::Result<Outcome> {
    let status = output.status;
    let is_interrupted = status.code() == Some(INTERRUPTED.into())
        || status
            .signal()
            .is_some_and(|signal| EXTERNAL_SIGNALS.contains(&signal));

    if status.success() {
        Ok(serde_json::from_slice(&output.stdout)?)
    } else if is_interrupted {
        Err(io::Error::other(format!("the process ended with {status}")))
    } else if status.code() == Some(TOO_EXPENSIVE.into()) {
        let seconds = MAX_CPU_TIME.as_secs();
        let mebibytes = MAX_MEMORY_BYTES >> 20;
        Ok(Err(format!(
            "checking it takes more than {seconds} s or {mebibytes} MiB; simplify it"
        )))
    } else {
        Ok(Err(
            "it is too deeply nested, or the parser has failed on it; simplify it".to_owned(),
        ))
    }
}

/// The main function of a child process. It limits itself, so that it also ends if its parent has been killed.
pub fn serve_schema_check() -> ExitCode {
    quorate_os::disable_core_dumps();

    let (done_tx, done_rx) = mpsc::channel();
    let work = move || {
        let check = serde_json::from_reader::<_, Check>(BufReader::new(io::stdin()));
        let result = check.map_err(io::Error::from).and_then(|check| {
            let output = serde_json::to_vec(&to_outcome(check.run()))?;
            io::stdout().write_all(&output)?;
            io::stdout().flush()
        });
        let _parent_gone = done_tx.send(result);
    };
    if thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(work)
        .is_err()
    {
        return INTERRUPTED.into();
    }

    let started_at = Instant::now();
    while started_at.elapsed() < MAX_WAIT {
        match done_rx.recv_timeout(USAGE_INTERVAL) {
            Ok(Ok(())) => return ExitCode::SUCCESS,
            Ok(Err(_)) => break,
            // The thread has panicked.
            Err(mpsc::RecvTimeoutError::Disconnected) => return ExitCode::FAILURE,
            Err(mpsc::RecvTimeoutError::Timeout) => {}
        }

        let usage = quorate_os::process_usage(process::id());
        if usage.is_some_and(|usage| {
            usage.cpu_time > MAX_CPU_TIME || usage.resident_memory > MAX_MEMORY_BYTES
        }) {
            return TOO_EXPENSIVE.into();
        }
    }
    INTERRUPTED.into()
}
