//! One node of a local cluster, as a child process.
//!
//! Invariant: signals are sent only to a child that has not been reaped, so its process ID cannot have been reused.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::dev::node_plan::NodePlan;

/// The state of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The process runs.
    Running,
    /// The process is frozen by SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

pub(crate) struct LocalNode {
    pub plan: NodePlan,
    child: Option<Child>,
    paused: bool,
    last_exit: Option<ExitStatus>,
}

impl LocalNode {
    pub fn new(plan: NodePlan) -> Self {
        Self {
            plan,
            child: None,
            paused: false,
            last_exit: None,
        }
    }

    /// Starts the process.
    ///
    /// Its stdin is a pipe that closes when this process exits for any reason, which makes the child exit too. It gets
    /// its own process group, so that a Ctrl-C in the terminal does not reach it. It logs to a file, so that it never
    /// blocks on a reader.
    pub fn start(
        &mut self,
        binary: &Path,
        arguments: &[String],
        directory: &Path,
    ) -> io::Result<()> {
        let node = self.plan.node;
        let conflict = match self.state() {
            NodeState::Down => None,
            NodeState::Running => Some(format!("node {node} is already running")),
            NodeState::Paused => Some(format!(
                "node {node} is paused; resume it with `quorate dev resume {node}`"
            )),
        };
        if let Some(reason) = conflict {
            return Err(io::Error::other(reason));
        }

        let mut command = Command::new(binary);
        command
            .args(arguments)
            // In this process, the variable names a client's credentials, which a node must not use.
            .env_remove("QUORATE_TLS_DIR")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log_file(&self.plan.log_path(directory))?)
            .process_group(0);
        self.child = Some(command.spawn()?);
        self.paused = false;
        self.last_exit = None;
        Ok(())
    }

    /// Returns the current state, and records the exit status if the process has exited.
    pub fn state(&mut self) -> NodeState {
        let Some(child) = &mut self.child else {
            return NodeState::Down;
        };
        match child.try_wait() {
            Ok(None) if self.paused => NodeState::Paused,
            Ok(None) => NodeState::Running,
            Ok(Some(status)) => {
                self.on_exit(Some(status));
                NodeState::Down
            }
            Err(_) => {
                self.on_exit(None);
                NodeState::Down
            }
        }
    }

    /// The exit status of the last process, if it has exited.
    pub fn last_exit(&self) -> Option<ExitStatus> {
        self.last_exit
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends SIGKILL and waits for the process to exit, which releases its ports and files.
    pub fn kill(&mut self) -> io::Result<()> {
        let Some(child) = &mut self.child else {
            return Err(self.not_running());
        };
        child.kill()?;
        let status = child.wait()?;
        self.on_exit(Some(status));
        Ok(())
    }

    /// Sends SIGTERM, and resumes a frozen process so that it can react.
    pub fn terminate(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGTERM)?;
        if self.paused {
            self.resume()?;
        }
        Ok(())
    }

    pub fn pause(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        self.paused = true;
        Ok(())
    }

    pub fn resume(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGCONT)?;
        self.paused = false;
        Ok(())
    }

    fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.state() == NodeState::Down {
            return Err(self.not_running());
        }
        let pid = self.pid().ok_or_else(|| self.not_running())?;
        let pid = i32::try_from(pid).map_err(io::Error::other)?;
        kill(Pid::from_raw(pid), signal)?;
        Ok(())
    }

    fn not_running(&self) -> io::Error {
        io::Error::other(format!("node {} is not running", self.plan.node))
    }

    fn on_exit(&mut self, status: Option<ExitStatus>) {
        self.child = None;
        self.paused = false;
        self.last_exit = status;
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // This fails if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn log_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}
