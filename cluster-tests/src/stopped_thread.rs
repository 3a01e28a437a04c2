//! Stops one thread of another process, as a hanging disk would, while the others run.

use std::fs;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use nix::unistd::Pid;

/// A thread that stands still until this is dropped or its process ends.
pub struct StoppedThread {
    release: Option<mpsc::Sender<()>>,
    tracer: Option<JoinHandle<()>>,
}

impl StoppedThread {
    /// Stops the thread with this name in a child of this process.
    ///
    /// # Errors
    /// If there is no such thread, or the system does not allow tracing.
    pub fn stop(process: u32, name: &str) -> io::Result<Self> {
        let thread = find(process, name)?;
        let (release, released) = mpsc::channel();
        let (tell, told) = mpsc::channel();
        // Only the tracing thread can detach.
        let tracer = thread::spawn(move || {
            let stopped = tracer::stop(thread);
            let holds = stopped.is_ok();
            let _gone = tell.send(stopped);
            if holds {
                tracer::hold(thread, &released);
            }
        });
        told.recv().map_err(io::Error::other)??;
        Ok(Self {
            release: Some(release),
            tracer: Some(tracer),
        })
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        self.release.take();
        if let Some(tracer) = self.tracer.take() {
            let _panicked = tracer.join();
        }
    }
}

fn find(process: u32, name: &str) -> io::Result<Pid> {
    for entry in fs::read_dir(format!("/proc/{process}/task"))? {
        let task = entry?;
        if fs::read_to_string(task.path().join("comm"))?.trim_end() == name {
            let id = task.file_name().to_string_lossy().parse();
            return Ok(Pid::from_raw(id.map_err(io::Error::other)?));
        }
    }
    Err(io::Error::other(format!(
        "process {process} has no thread {name}"
    )))
}

#[cfg(target_os = "linux")]
mod tracer {
    use std::time::Duration;

    use nix::sys::ptrace;
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};

    use super::{Pid, io, mpsc};

    /// Interval between checks whether the thread has ended.
    const LOOK: Duration = Duration::from_millis(5);

    pub(super) fn stop(thread: Pid) -> io::Result<()> {
        ptrace::seize(thread, ptrace::Options::empty())?;
        ptrace::interrupt(thread)?;
        waitpid(thread, Some(WaitPidFlag::__WALL))?;
        Ok(())
    }

    /// Holds the thread until it is released. If its process ends, the tracer must reap the thread.
    pub(super) fn hold(thread: Pid, released: &mpsc::Receiver<()>) {
        let flags = WaitPidFlag::__WALL | WaitPidFlag::WNOHANG;
        while released.recv_timeout(LOOK) == Err(mpsc::RecvTimeoutError::Timeout) {
            match waitpid(thread, Some(flags)) {
                Ok(WaitStatus::Exited(..) | WaitStatus::Signaled(..)) | Err(_) => return,
                Ok(_) => {}
            }
        }
        // It may have ended just now.
        let _gone = ptrace::detach(thread, None);
    }
}

#[cfg(not(target_os = "linux"))]
mod tracer {
    use super::{Pid, io, mpsc};

    pub(super) fn stop(_thread: Pid) -> io::Result<()> {
        Err(io::Error::other("only Linux can stop a single thread"))
    }

    pub(super) fn hold(_thread: Pid, _released: &mpsc::Receiver<()>) {}
}
