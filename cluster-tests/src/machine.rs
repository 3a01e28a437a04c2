//! Decides which tests may run at the same time. Most share the machine; those that measure time, CPU or memory have
//! it to themselves.

use std::cell::Cell;
use std::fs::{File, OpenOptions};

use nix::fcntl::{Flock, FlockArg};
use nix::unistd::getuid;

thread_local! {
    /// Whether the test on this thread holds the exclusive lock.
    static IS_EXCLUSIVE: Cell<bool> = const { Cell::new(false) };
}

/// A lock on the machine, held until it is dropped. It is a file in the temporary directory, so it also covers the
/// tests of other processes.
pub struct MachineLock {
    _file: Option<Flock<File>>,
    is_exclusive: bool,
}

impl MachineLock {
    /// Blocks until no other test runs a cluster. Call it as the first statement of a test.
    pub fn exclusive() -> Self {
        let file = lock(FlockArg::LockExclusive);
        IS_EXCLUSIVE.set(true);
        Self {
            _file: Some(file),
            is_exclusive: true,
        }
    }

    /// Whether the test on this thread has the machine to itself, because it measures something.
    pub fn is_measuring() -> bool {
        IS_EXCLUSIVE.get()
    }

    /// Blocks until no other test holds the exclusive lock. Every cluster takes this lock when it starts.
    pub fn shared() -> Self {
        let file = (!IS_EXCLUSIVE.get()).then(|| lock(FlockArg::LockShared));
        Self {
            _file: file,
            is_exclusive: false,
        }
    }
}

impl Drop for MachineLock {
    fn drop(&mut self) {
        if self.is_exclusive {
            IS_EXCLUSIVE.set(false);
        }
    }
}

fn lock(mode: FlockArg) -> Flock<File> {
    // The clients of all tests share one process.
    quorate_os::raise_open_file_limit().expect("the limit on open files can be raised");

    // One file per user, who may not be allowed to open that of another.
    let path = std::env::temp_dir().join(format!("quorate-cluster-tests-{}.lock", getuid()));
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .expect("the temporary directory is writable");
    Flock::lock(file, mode)
        .map_err(|(_, error)| error)
        .expect("the file can be locked")
}
