//! The journal: a redo log of the bytes that are appended to the logs' files. It makes small appends to any number of
//! logs durable with one write and one sync.
//!
//! [`JournalDir`](dir::JournalDir) wraps another [`Dir`](crate::Dir) and gives the same guarantees, so the logs, their
//! recovery and replication need not know about it. The rules J1 to J10 are in this crate's README.
//!
//! A file is *live* while a start could replay one of its entries. A live file must only be appended to.
//!
//! Locks are taken in this order: emptying, the writer, a file's sync lock, the file's state. The replica loop takes
//! only the last of these and the lock of the file table, and neither is ever held during I/O (S1).

pub(crate) mod contents;
pub(crate) mod dir;
mod files;
mod frame;
pub(crate) mod key;
pub(crate) mod options;
pub(crate) mod restored;
mod ring;
#[cfg(test)]
mod tests;
mod writer;
