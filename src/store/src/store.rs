//! Sends requests to a bucket or a directory.

use std::error::Error;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, DynObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig,
};
use parking_lot::Mutex;
use quorate_replication::{Creation, ObjectStore, StoreError};
use rustix::io::Errno;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::connector::ProgressConnector;
use crate::failures::{FailingRequest, Failures};
use crate::lanes::{LaneKind, Lanes, Progress};
use crate::metrics::{record_bytes, record_request};
use crate::variables::Variables;

/// The time after which a request that has failed is no longer repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of transfers of one kind in flight to a bucket.
const MAX_BUCKET_TRANSFERS: usize = 256;
/// The same for a directory. Together, they leave threads for small requests.
const MAX_DIRECTORY_TRANSFERS: usize = 16;
/// The number of threads for requests to a bucket.
const THREADS: usize = 2;
/// The maximum number of threads for requests to a directory, which block.
const MAX_BLOCKING_THREADS: usize = 80;

type Client = Arc<DynObjectStore>;

/// An object store. Cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<StoreInner>);

struct StoreInner {
    location: String,
    /// Created by the first request that can, so that a node starts even if its store is misconfigured or not mounted.
    client: OnceLock<Client>,
    /// `None` only while the store is being dropped.
    runtime: Option<Runtime>,
    handle: Handle,
    lanes: Arc<Lanes>,
    failures: Mutex<Failures>,
    /// The path of the cluster's marker, once this process has found it (TS-2).
    marker: watch::Sender<Option<String>>,
    /// Set once the store has refused a conditional write as unsupported.
    refuses_conditions: AtomicBool,
}

impl Drop for StoreInner {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.location())
    }
}

/// The bucket and the prefix of an `s3://` location.
fn bucket_of(location: &str) -> Option<(&str, &str)> {
    let rest = location.strip_prefix("s3://")?;
    Some(rest.split_once('/').unwrap_or((rest, "")))
}

fn connect(location: &str) -> object_store::Result<Client> {
    let Some((bucket, prefix)) = bucket_of(location) else {
        let directory = LocalFileSystem::new_with_prefix(location)?;
        return Ok(Arc::new(
            directory.with_fsync(true).with_automatic_cleanup(true),
        ));
    };

    // Callers retry too, and must learn of an outage soon.
    let retry = RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 2,
        retry_timeout: RETRY_TIMEOUT,
    };
    let variables = Variables::read(std::env::vars_os())?;
    let builder = variables
        .builder()
        .with_bucket_name(bucket)
        .with_http_connector(ProgressConnector)
        .with_retry(retry);
    let client = builder.build();
    let client = client.map_err(|error| variables.explain(error, bucket))?;
    Ok(Arc::new(PrefixStore::new(client, prefix)))
}

/// The text of the first XML element with this name.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// Describes an error in the store's own words. The rest of an S3 error document is left out, because it may repeat the
/// access key and the signature.
fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    if let Some(code) = element(&text, "Code") {
        return format!("{code}: {}", element(&text, "Message").unwrap_or_default());
    }

    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let root_cause = causes.last().map_or(text, ToString::to_string);
    // A URL's query may contain a token.
    root_cause
        .split(['?', '<'])
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned()
}

fn to_store_error(error: object_store::Error, path: &str) -> StoreError {
    let description = describe(&error);
    match error {
        object_store::Error::NotFound { .. } if !description.starts_with("NoSuchBucket") => {
            StoreError::Missing(path.to_owned())
        }
        _ => StoreError::Failed(description),
    }
}

async fn get_range(client: Client, path: Path, range: Range<u64>) -> object_store::Result<Bytes> {
    match client.get_range(&path, range.clone()).await {
        // A range that starts at or after the end is an error, but means that the object is too short.
        Err(error @ object_store::Error::Generic { .. }) => match client.head(&path).await {
            Ok(object) if object.size <= range.start => Ok(Bytes::new()),
            _ => Err(error),
        },
        result => result,
    }
}

/// Whether a conditional write has failed because the server does not implement it, or the file system has no hard links.
fn is_unsupported(error: &object_store::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let has_no_links = causes.any(|cause| {
        cause.downcast_ref::<io::Error>().is_some_and(|error| {
            error.kind() == io::ErrorKind::Unsupported
                || Errno::from_io_error(error) == Some(Errno::PERM)
        })
    });
    let text = error.to_string();
    has_no_links
        || matches!(error, object_store::Error::NotImplemented { .. })
        || element(&text, "Code") == Some("NotImplemented")
        || text.contains("501 Not Implemented")
}

/// Writes an object unless it exists. Returns `None` if the store does not support that.
async fn create(
    client: Client,
    path: Path,
    payload: PutPayload,
) -> object_store::Result<Option<Creation>> {
    match client
        .put_opts(&path, payload, PutMode::Create.into())
        .await
    {
        Ok(_) => Ok(Some(Creation::Created)),
        Err(object_store::Error::AlreadyExists { .. }) => Ok(Some(Creation::Exists)),
        Err(error) if is_unsupported(&error) => Ok(None),
        // A server that refuses a large write may close the connection before its response has been read.
        Err(error @ object_store::Error::Generic { store: "S3", .. }) => {
            match client.head(&path).await {
                Ok(_) => Ok(Some(Creation::Exists)),
                Err(_) => Err(error),
            }
        }
        Err(error) => Err(error),
    }
}

/// Syncs the folder of a file that exists, whose writer may have died before doing so.
async fn sync_folder_of(file: PathBuf) -> io::Result<()> {
    let folder = file.parent().unwrap_or(&file);
    tokio::fs::File::open(folder).await?.sync_all().await
}

/// Removes the temporary files of interrupted writes to a directory. They have the object's name and a number, and no
/// listing shows them.
async fn remove_partial_files(directory: &std::path::Path, path: &str) {
    for number in 1.. {
        if tokio::fs::remove_file(directory.join(format!("{path}#{number}")))
            .await
            .is_err()
        {
            return;
        }
    }
}

impl Store {
    /// Prepares the use of the store at `location`, which is `s3://BUCKET/PREFIX` or a directory. Sends no request. The
    /// endpoint and the credentials of a bucket come from the `AWS_` environment variables.
    ///
    /// # Errors
    /// The operating system's error if the threads cannot be started.
    pub fn new(location: &str) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .thread_name("quorate-store")
            .on_thread_start(quorate_os::lower_thread_priority)
            .enable_all()
            .build()?;

        Ok(Self(Arc::new(StoreInner {
            location: location.to_owned(),
            client: OnceLock::new(),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
            lanes: Lanes::new(match bucket_of(location) {
                Some(_) => MAX_BUCKET_TRANSFERS,
                None => MAX_DIRECTORY_TRANSFERS,
            }),
            failures: Mutex::default(),
            marker: watch::Sender::new(None),
            refuses_conditions: AtomicBool::new(false),
        })))
    }

    /// The value of the `store` setting.
    pub fn location(&self) -> &str {
        &self.0.location
    }

    /// Notes the path of the marker that this process has found, or `None` if it must not change the store (TS-2). The
    /// node's report in the image cannot replace this, because it may be from before a restart.
    pub fn set_marker(&self, path: Option<String>) {
        self.0.marker.send_replace(path);
    }

    /// Whether [`Self::set_marker`] has noted a marker.
    pub fn has_marker(&self) -> bool {
        self.0.marker.borrow().is_some()
    }

    /// Checks that the store still has the marker, which an empty directory in place of an unmounted one does not.
    ///
    /// # Errors
    /// [`StoreError::Failed`], also if no marker has been noted.
    pub async fn check_marker(&self) -> Result<(), StoreError> {
        let failed = |why: &str| StoreError::Failed(why.to_owned());
        let path = self.0.marker.borrow().clone();
        let path = path.ok_or_else(|| failed("this node has not found the cluster's marker"))?;

        match self.get(&path, 0..1).await {
            Ok(_) => Ok(()),
            Err(StoreError::Missing(_)) => Err(failed("it does not have the cluster's marker")),
            Err(error) => Err(error),
        }
    }

    /// Lists the names of the folders directly in `folder`, in ascending order. An empty `folder` is the top of the store.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        let listing = self
            .request("list", LaneKind::List, folder, |client, path| {
                async move { client.list_with_delimiter(Some(&path)).await }.boxed()
            })
            .await?;

        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// For each operation, the request that has failed at least three times and for 20 s, if there is one (TS-30).
    pub fn failing_requests(&self) -> Vec<FailingRequest> {
        self.0.failures.lock().lasting(Instant::now())
    }

    /// Forgets all failures, because they were caused by an outage that has ended.
    pub fn forget_failures(&self) {
        *self.0.failures.lock() = Failures::default();
    }

    fn client(&self) -> object_store::Result<Client> {
        if let Some(client) = self.0.client.get() {
            return Ok(Arc::clone(client));
        }
        let client = connect(self.location())?;
        Ok(Arc::clone(self.0.client.get_or_init(|| client)))
    }

    /// Fails if the store is a directory that has disappeared. A write would create it again, and a read or a listing would
    /// take it for an empty store.
    async fn check_directory(&self) -> Result<(), StoreError> {
        if bucket_of(self.location()).is_none()
            && let Err(error) = tokio::fs::metadata(self.location()).await
        {
            return Err(StoreError::Failed(format!(
                "cannot open its directory: {error}"
            )));
        }
        Ok(())
    }

    /// Runs a request on the store's threads. Dropping the future cancels it.
    async fn request<T: Send + 'static>(
        &self,
        operation: &'static str,
        lane: LaneKind,
        path: &str,
        send: impl FnOnce(Client, Path) -> BoxFuture<'static, object_store::Result<T>> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let owned_path = path.to_owned();
        let attempt = async move {
            store.check_directory().await?;
            let client = store
                .client()
                .map_err(|error| StoreError::Failed(describe(&error)))?;
            let result = send(client, Path::from(owned_path.as_str())).await;
            result.map_err(|error| to_store_error(error, &owned_path))
        };

        let started = Instant::now();
        let lanes = Arc::clone(&self.0.lanes);
        let task = self
            .0
            .handle
            .spawn(async move { lanes.run(lane, attempt).await });
        let result = match AbortOnDropHandle::new(task).await {
            Ok(result) => result,
            Err(error) => Err(StoreError::Failed(error.to_string())),
        };
        record_request(operation, result.as_ref().err(), started.elapsed());
        let mut failures = self.0.failures.lock();
        match &result {
            Err(StoreError::Failed(why)) => {
                failures.note_failure(operation, path, why, Instant::now())
            }
            _ => failures.note_success(operation, path),
        }
        result
    }
}

impl Store {
    /// Writes an object from these parts, atomically replacing any object with the same path. It is durable on success.
    ///
    /// # Errors
    /// [`StoreError::Failed`].
    pub async fn put(&self, path: &str, parts: Vec<Bytes>) -> Result<(), StoreError> {
        let payload = PutPayload::from_iter(parts);
        let size = payload.content_length();
        let lane = LaneKind::Put.unless_small(size as u64);
        self.request("put", lane, path, |client, path| {
            async move { client.put(&path, payload).await }.boxed()
        })
        .await?;

        record_bytes("put", size);
        Ok(())
    }
}

impl ObjectStore for Store {
    async fn create(&self, path: &str, parts: Vec<Bytes>) -> Result<Creation, StoreError> {
        if !self.0.refuses_conditions.load(Ordering::Relaxed) {
            let payload = PutPayload::from_iter(parts.clone());
            let size = payload.content_length();
            let file = bucket_of(self.location())
                .is_none()
                .then(|| PathBuf::from(self.location()).join(path));
            let send = |client, path| {
                async move {
                    let creation = create(client, path, payload).await?;
                    if let (Some(Creation::Exists), Some(file)) = (creation, file) {
                        sync_folder_of(file).await.map_err(|error| {
                            object_store::Error::Generic {
                                store: "directory",
                                source: error.into(),
                            }
                        })?;
                    }
                    Ok(creation)
                }
                .boxed()
            };
            let lane = LaneKind::Put.unless_small(size as u64);
            if let Some(creation) = self.request("put", lane, path, send).await? {
                record_bytes("put", size);
                return Ok(creation);
            }
            self.0.refuses_conditions.store(true, Ordering::Relaxed);
        }

        self.put(path, parts).await?;
        Ok(Creation::Created)
    }

    async fn get(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let lane = LaneKind::Get.unless_small(range.end - range.start);
        let bytes = self
            .request("get", lane, path, |client, path| {
                get_range(client, path, range).boxed()
            })
            .await?;
        record_bytes("get", bytes.len());
        Ok(bytes)
    }

    async fn list(
        &self,
        folder: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>, StoreError> {
        let before = before.map(str::to_owned);
        // A bucket lists its objects in order, so the listing can stop early. A directory does not.
        let is_sorted = bucket_of(self.location()).is_some();
        let list = move |client: Client, folder: Path| {
            async move {
                let mut objects = client.list(Some(&folder));
                let mut paths = Vec::new();
                while let Some(object) = objects.try_next().await? {
                    Progress::note_step();
                    let path = String::from(object.location);
                    let is_wanted = before.as_ref().is_none_or(|before| path < *before);
                    if is_wanted {
                        paths.push(path);
                    }
                    if is_sorted && (!is_wanted || paths.len() >= limit) {
                        break;
                    }
                }

                paths.sort_unstable();
                paths.truncate(limit);
                Ok(paths)
            }
            .boxed()
        };
        self.request("list", LaneKind::List, folder, list).await
    }

    async fn delete(&self, paths: Vec<String>) -> Result<(), StoreError> {
        let directory = bucket_of(self.location())
            .is_none()
            .then(|| PathBuf::from(self.location()));
        let first_path = paths.first().cloned().unwrap_or_default();
        let delete = |client: Client, _| {
            async move {
                if let Some(directory) = directory {
                    for path in &paths {
                        remove_partial_files(&directory, path).await;
                        Progress::note_step();
                    }
                }

                let paths: Vec<_> = paths.into_iter().map(Path::from).map(Ok).collect();
                let mut results = client.delete_stream(stream::iter(paths).boxed());
                let mut outcome = Ok(());
                while let Some(result) = results.next().await {
                    Progress::note_step();
                    match result {
                        Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                        Err(error) => outcome = outcome.and(Err(error)),
                    }
                }
                outcome
            }
            .boxed()
        };
        self.request("delete", LaneKind::Delete, &first_path, delete)
            .await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_behaves_like_a_bucket() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::new(root.path().to_str().unwrap()).unwrap();
        for path in ["a/1/z", "a/1/x", "a/1/y", "a/10/x"] {
            store
                .put(path, vec!["abc".into(), "def".into()])
                .await
                .unwrap();
        }

        let creation = store.create("a/1/x", vec!["other".into()]).await;
        assert_eq!(creation, Ok(Creation::Exists));
        assert_eq!(store.get("a/1/x", 2..100).await.unwrap(), "cdef");
        assert_eq!(store.get("a/1/x", 6..100).await.unwrap(), "");
        assert_eq!(
            store.get("a/2", 0..1).await,
            Err(StoreError::Missing("a/2".to_owned()))
        );
        assert_eq!(
            store.list("a/1", Some("a/1/z"), 10).await.unwrap(),
            ["a/1/x", "a/1/y"]
        );
        assert_eq!(store.list("a/1", None, 1).await.unwrap(), ["a/1/x"]);
        assert_eq!(store.folders("a").await.unwrap(), ["1", "10"]);

        std::fs::write(root.path().join("a/10/x#1"), "interrupted").unwrap();
        store
            .delete(vec!["a/10/x".to_owned(), "a/2".to_owned()])
            .await
            .unwrap();
        assert!(!root.path().join("a/10").exists());
    }

    #[tokio::test]
    async fn a_directory_that_has_disappeared_fails_and_is_not_created_again() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("store");
        let elsewhere = root.path().join("elsewhere");
        std::fs::create_dir(&directory).unwrap();
        let store = Store::new(directory.to_str().unwrap()).unwrap();
        store.put("a/x", vec!["abc".into()]).await.unwrap();

        std::fs::rename(&directory, &elsewhere).unwrap();
        for result in [
            store.put("a/y", vec!["abc".into()]).await,
            store.get("a/x", 0..1).await.map(drop),
            store.list("a", None, 1).await.map(drop),
        ] {
            assert!(matches!(result, Err(StoreError::Failed(_))), "{result:?}");
        }
        assert!(!directory.exists());

        std::fs::rename(&elsewhere, &directory).unwrap();
        assert_eq!(store.get("a/x", 0..3).await.unwrap(), "abc");
    }

    #[tokio::test]
    async fn an_object_that_cannot_be_deleted_spares_no_other() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::new(root.path().to_str().unwrap()).unwrap();
        std::fs::create_dir(root.path().join("0")).unwrap();
        let paths: Vec<String> = (0..50).map(|number| number.to_string()).collect();
        for path in &paths[1..] {
            std::fs::write(root.path().join(path), "x").unwrap();
        }

        store.delete(paths).await.unwrap_err();
        assert_eq!(store.list("", None, 100).await.unwrap(), [""; 0]);
    }

    #[test]
    fn only_a_missing_feature_turns_conditional_writes_off() {
        let is_unsupported = |source: Box<dyn Error + Send + Sync>| {
            is_unsupported(&object_store::Error::Generic {
                store: "test",
                source,
            })
        };
        assert!(is_unsupported("<Code>NotImplemented</Code>".into()));
        assert!(is_unsupported(io::Error::from(Errno::PERM).into()));
        assert!(is_unsupported(io::Error::from(Errno::OPNOTSUPP).into()));
        assert!(!is_unsupported("<Code>SlowDown</Code>".into()));
        assert!(!is_unsupported(io::Error::from(Errno::ACCESS).into()));
    }

    #[test]
    fn an_error_has_the_words_of_the_store_but_not_the_credentials() {
        let document = "403 Forbidden: <Error><Code>SignatureDoesNotMatch</Code><Message>Check your key.</Message>\
                        <AWSAccessKeyId>marked-password</AWSAccessKeyId></Error>";
        let error = object_store::Error::Generic {
            store: "test",
            source: document.into(),
        };
        assert_eq!(describe(&error), "SignatureDoesNotMatch: Check your key.");
    }
}
