//! The simulator's implementation of the traits through which the production code reaches its node and the store.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_log::{LogReader, ReadError};
use quorate_metadata::AlterRemoteLog;
use quorate_replication::{
    Creation, Event, ObjectStore, ProposalResult, RemoteError, RemoteHost, StoreError,
};

use crate::environment::disk::NodeDisk;
use crate::remote::store::{StoreRequest, StoreResponse};
use crate::remote::task::{CallChannel, Snapshot, TaskCall, TaskOwner, TaskReply};

pub(crate) struct SimHost {
    pub(crate) owner: TaskOwner,
    pub(crate) channel: CallChannel,
    pub(crate) reader: LogReader<NodeDisk>,
}

impl SimHost {
    /// `None` if the process no longer hosts the replica.
    pub(crate) async fn snapshot(&self) -> Option<Box<Snapshot>> {
        match self.channel.call(TaskCall::Snapshot).await {
            TaskReply::Snapshot(snapshot) => snapshot,
            _ => unreachable!("the reply belongs to another call"),
        }
    }

    pub(crate) async fn sleep(&self, time: Duration) {
        self.channel.call(TaskCall::Sleep(time)).await;
    }

    pub(crate) async fn notify(&self, event: Event) {
        self.channel.call(TaskCall::Notify(Box::new(event))).await;
    }

    async fn request(&self, request: StoreRequest) -> Result<StoreResponse, StoreError> {
        match self.channel.call(TaskCall::Store(request)).await {
            TaskReply::Store(result) => result,
            _ => unreachable!("the reply belongs to another call"),
        }
    }
}

impl ObjectStore for SimHost {
    async fn create(&self, path: &str, parts: Vec<Bytes>) -> Result<Creation, StoreError> {
        let path = path.to_owned();
        let content = parts.concat().into();
        let response = self.request(StoreRequest::Put { path, content }).await?;
        Ok(if response.exists {
            Creation::Exists
        } else {
            Creation::Created
        })
    }

    async fn get(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let path = path.to_owned();
        Ok(self.request(StoreRequest::Get { path, range }).await?.bytes)
    }

    async fn list(
        &self,
        folder: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>, StoreError> {
        let request = StoreRequest::List {
            folder: folder.to_owned(),
            before: before.map(str::to_owned),
            limit,
        };
        Ok(self.request(request).await?.paths)
    }

    async fn delete(&self, paths: Vec<String>) -> Result<(), StoreError> {
        self.request(StoreRequest::Delete { paths }).await?;
        Ok(())
    }
}

impl RemoteHost for SimHost {
    type Dir = NodeDisk;
    type Store = Self;

    fn store(&self) -> &Self {
        self
    }

    fn reader(&self) -> &LogReader<NodeDisk> {
        &self.reader
    }

    async fn read_log<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RemoteError> {
        let generation = self.reader.generation();
        self.channel.call(TaskCall::WaitForDisk).await;
        let error = match work() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };

        if let Some(damage) = error.damage()
            && self.reader.generation() == generation
        {
            self.notify(Event::Unreadable(damage)).await;
        }
        Err(RemoteError::Log(error.to_string()))
    }

    async fn reserve(&self, _bytes: usize) -> impl Sized {}

    async fn propose(&self, change: AlterRemoteLog) -> ProposalResult {
        match self.channel.call(TaskCall::Propose(change)).await {
            TaskReply::Proposal(result) => result,
            _ => unreachable!("the reply belongs to another call"),
        }
    }
}
