//! Reads request frames from a connection.
//!
//! The records of each partition get their own buffer, because the log retains them and modifies them in place. A slice
//! of a shared buffer would have to be copied, and would keep the whole request in memory. The fields of a Produce
//! request are therefore read from the socket one at a time, whereas other requests are read whole.
//!
//! Buffers grow as bytes arrive, and not according to the length that a client announces. All connections share a
//! memory budget for the requests that they are receiving. Each *tenant* (a principal, or all privileged callers
//! together) may use only a share of that budget (SEC-31). An unauthenticated client uses none of it.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use quorate_auth::Tenant;
use quorate_net::{BYTES_BEFORE_LOGIN, SharedLimit, SharedPermit};
use quorate_types::TopicId;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::reader::{Encoding, Malformed, TOO_MANY_ITEMS, item_limit};

/// Maximum size of a Produce request in bytes, as in Kafka (`socket.request.max.bytes`).
const PRODUCE_MAX: usize = 100 << 20;
/// Maximum size of any other request in bytes.
const OTHER_MAX: usize = 16 << 20;
/// A Produce request may have one additional array item per this many bytes. A topic with one partition and the
/// smallest possible message has two items in 41 bytes.
const BYTES_PER_PRODUCE_ITEM: usize = 20;
/// Maximum number of bytes per read from the socket.
const CHUNK: usize = 64 << 10;
/// The bytes of a request that are not charged to the budget. Also the size of the read-ahead buffer.
const UNCHARGED_BYTES: usize = 16 << 10;
/// The buffer size of an idle connection.
const IDLE_BUFFER: usize = 4 << 10;
/// The idle time after which a connection shrinks its buffer to [`IDLE_BUFFER`].
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// How often a request that waits for memory checks whether it still fits into its principal's share.
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why no further request can be read from a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// The client has closed the connection between two requests.
    #[error("closed")]
    Closed,
    /// No request has begun within the idle timeout. The connection can still be read.
    #[error("idle")]
    Idle,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("a request did not arrive completely within {0:?}")]
    TooSlow(Duration),
    /// The first bytes belong to another protocol, or the frame length is invalid.
    #[error("{0}")]
    NotKafka(&'static str),
    #[error("the request has {0} bytes, more than is allowed")]
    TooLong(usize),
    #[error(
        "the request has {0} bytes, but a client that has not authenticated or has no permissions may send \
         at most 64 KiB"
    )]
    TooLongBeforeLogin(usize),
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// The memory for the requests that all connections are receiving. Produce requests hold their memory while they wait
/// for space in the log's queue, so a separate part of the budget is set aside for all other requests.
#[derive(Clone)]
pub(crate) struct ReceiveBudget {
    produces: BudgetPart,
    others: BudgetPart,
}

#[derive(Clone)]
struct BudgetPart {
    bytes: SharedLimit,
    /// Lets one connection at a time exceed the budget. If partially received requests have exhausted the budget, they
    /// finish one after another instead of deadlocking.
    overdraft: Arc<Semaphore>,
    /// A semaphore with one permit for each tenant that holds the overdraft or is waiting for it. Only the request that
    /// has its tenant's permit competes for the overdraft, so tenants take turns regardless of how many connections
    /// they have.
    turns: Arc<Mutex<HashMap<Tenant, Weak<Semaphore>>>>,
}

/// The permission for one request to exceed the budget.
struct Overdraft {
    _slot: OwnedSemaphorePermit,
    _turn: OwnedSemaphorePermit,
}

impl BudgetPart {
    /// Waits until a request of `length` bytes may exceed the budget. This does not return while the request fits into
    /// its principal's share, because it is then only waiting for other requests of the same principal.
    async fn acquire_overdraft(&self, tenant: &Tenant, length: usize) -> Overdraft {
        while *tenant != Tenant::Privileged && length <= self.bytes.share(tenant) {
            sleep(SHARE_CHECK_INTERVAL).await;
        }

        let turn = self.turn_of(tenant).acquire_owned().await;
        let slot = Arc::clone(&self.overdraft).acquire_owned().await;
        Overdraft {
            _slot: slot.expect("the semaphore is never closed"),
            _turn: turn.expect("the semaphore is never closed"),
        }
    }

    fn turn_of(&self, tenant: &Tenant) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        if let Some(turn) = turns.get(tenant).and_then(Weak::upgrade) {
            return turn;
        }

        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = Arc::new(Semaphore::new(1));
        turns.insert(tenant.clone(), Arc::downgrade(&turn));
        turn
    }
}

impl ReceiveBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        let part = |bytes| BudgetPart {
            bytes: SharedLimit::new(bytes),
            overdraft: Arc::new(Semaphore::new(1)),
            turns: Arc::default(),
        };
        let others = bytes / 4;
        Self {
            produces: part(bytes - others),
            others: part(others),
        }
    }
}

/// The part of the budget that a request holds until it has been handled.
#[derive(Default)]
pub(crate) struct ReceivePermit {
    bytes: Option<SharedPermit>,
    overdraft: Option<Overdraft>,
}

/// Reads the requests of one connection.
pub(crate) struct Frames<R> {
    stream: R,
    buffer: BytesMut,
    /// The length of the current request.
    length: usize,
    /// The bytes of the current request that have not been consumed yet.
    remaining: usize,
    /// The bytes of the current request that [`Self::take`] has moved into separate buffers.
    taken: usize,
    /// The number of array items that the current request may still have.
    remaining_items: usize,
    /// The time by which the current request must have arrived completely.
    deadline: Instant,
    receive_timeout: Duration,
    idle_timeout: Duration,
    budget: ReceiveBudget,
    /// The tenant that the current request is charged to.
    tenant: Option<Tenant>,
    is_produce: bool,
    permit: ReceivePermit,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub(crate) fn new(
        stream: R,
        receive_timeout: Duration,
        idle_timeout: Duration,
        budget: ReceiveBudget,
    ) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            length: 0,
            remaining: 0,
            taken: 0,
            remaining_items: 0,
            deadline: Instant::now(),
            receive_timeout,
            idle_timeout,
            budget,
            tenant: None,
            is_produce: false,
            permit: ReceivePermit::default(),
        }
    }

    /// Waits for the next request and reads its length.
    pub(crate) async fn next(&mut self) -> Result<(), ReadError> {
        if self.buffer.is_empty() {
            self.wait().await?;
        }

        self.deadline = Instant::now() + self.receive_timeout;
        self.remaining = 4;
        self.fill(4).await?;
        let mut prefix = [0; 4];
        prefix.copy_from_slice(&self.buffer[..4]);
        if let Some(hint) = other_protocol(prefix) {
            return Err(ReadError::NotKafka(hint));
        }

        self.buffer.advance(4);
        let signed = i32::from_be_bytes(prefix);
        let length = usize::try_from(signed);
        self.length =
            length.map_err(|_| ReadError::NotKafka("the length of a request is negative"))?;

        self.remaining = self.length;
        self.taken = 0;
        self.remaining_items = item_limit(self.length, BYTES_PER_PRODUCE_ITEM);
        self.is_produce = false;

        if self.length > PRODUCE_MAX {
            return Err(ReadError::TooLong(self.length));
        }
        Ok(())
    }

    /// Charges the current request to a tenant. Without a tenant, the request uses none of the budget and is limited to
    /// 64 KiB (SEC-32). Call this after each [`Self::next`].
    pub(crate) fn charge_to(&mut self, tenant: Option<Tenant>) -> Result<(), ReadError> {
        if tenant.is_none() && self.length > BYTES_BEFORE_LOGIN {
            return Err(ReadError::TooLongBeforeLogin(self.length));
        }
        self.tenant = tenant;
        Ok(())
    }

    /// Charges the current request to the Produce part of the budget. Call this before the first [`Self::take`].
    pub(crate) fn expect_produce(&mut self) {
        debug_assert_eq!(self.taken, 0);
        self.is_produce = true;
    }

    /// Waits for the first byte of a request.
    async fn wait(&mut self) -> Result<(), ReadError> {
        if self.buffer.capacity() > IDLE_BUFFER {
            let read = self.stream.read_buf(&mut self.buffer);
            match timeout(SHRINK_AFTER, read).await {
                Ok(Ok(0)) => return Err(ReadError::Closed),
                Ok(result) => return Ok(result.map(|_| ())?),
                Err(_idle) => {}
            }
        }

        self.buffer = BytesMut::with_capacity(IDLE_BUFFER);
        let read = self.stream.read_buf(&mut self.buffer);
        match timeout(self.idle_timeout, read).await {
            Ok(Ok(0)) => Err(ReadError::Closed),
            Err(_) => Err(ReadError::Idle),
            Ok(result) => Ok(result.map(|_| ())?),
        }
    }

    /// Returns when the client closes the connection. Requests that arrive in the meantime are buffered for
    /// [`Self::next`]. Once [`UNCHARGED_BYTES`] bytes are buffered, this stops reading and never returns.
    pub(crate) async fn closed(&mut self) {
        while self.buffer.len() < UNCHARGED_BYTES {
            self.buffer.reserve(IDLE_BUFFER);
            if !matches!(self.stream.read_buf(&mut self.buffer).await, Ok(1..)) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Reads until the buffer has `count` bytes. Fails if the rest of the request is shorter than that.
    async fn fill(&mut self, count: usize) -> Result<(), ReadError> {
        if count > self.remaining {
            return Err(self
                .malformed("the request ends in the middle of a field")
                .into());
        }

        while self.buffer.len() < count {
            self.buffer.reserve(UNCHARGED_BYTES.max(count));
            let read = self.stream.read_buf(&mut self.buffer);
            let result = timeout_at(self.deadline, read).await;
            if result.map_err(|_| ReadError::TooSlow(self.receive_timeout))?? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        Ok(())
    }

    fn malformed(&self, what: &'static str) -> Malformed {
        let at = self.position();
        Malformed { at, what }
    }

    /// The position in the current request.
    pub(crate) fn position(&self) -> usize {
        self.length - self.remaining
    }

    /// The bytes of the current request that have not been consumed yet.
    pub(crate) fn remaining(&self) -> usize {
        self.remaining
    }

    async fn number<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        self.fill(N).await?;
        let mut number = [0; N];
        number.copy_from_slice(&self.buffer[..N]);
        self.buffer.advance(N);
        self.remaining -= N;
        Ok(number)
    }

    pub(crate) async fn i16(&mut self) -> Result<i16, ReadError> {
        self.number().await.map(i16::from_be_bytes)
    }

    pub(crate) async fn i32(&mut self) -> Result<i32, ReadError> {
        self.number().await.map(i32::from_be_bytes)
    }

    pub(crate) async fn topic_id(&mut self) -> Result<TopicId, ReadError> {
        self.number().await.map(TopicId::from_bytes)
    }

    async fn unsigned_varint(&mut self) -> Result<u32, ReadError> {
        let mut number = 0;
        for shift in (0..35).step_by(7) {
            let [byte] = self.number().await?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(number)
                    .map_err(|_| self.malformed("a number is too large").into());
            }
        }
        Err(self.malformed("a number is too long").into())
    }

    /// Reads the length of an array or of a partition's records. Returns `None` for null.
    pub(crate) async fn count(&mut self, encoding: Encoding) -> Result<Option<usize>, ReadError> {
        let signed = if encoding == Encoding::Flexible {
            i64::from(self.unsigned_varint().await?) - 1
        } else {
            self.i32().await?.into()
        };

        match usize::try_from(signed) {
            Ok(count) if count <= self.remaining => Ok(Some(count)),
            Ok(_) => Err(self
                .malformed("a length is beyond the end of the request")
                .into()),
            Err(_) if signed == -1 => Ok(None),
            Err(_) => Err(self.malformed("a length is negative").into()),
        }
    }

    /// Reads the length of an array of structures, and checks the item limit. Null counts as empty.
    pub(crate) async fn items(&mut self, encoding: Encoding) -> Result<usize, ReadError> {
        let count = self.count(encoding).await?.unwrap_or(0);
        match self.remaining_items.checked_sub(count) {
            Some(remaining) => self.remaining_items = remaining,
            None => return Err(self.malformed(TOO_MANY_ITEMS).into()),
        }
        Ok(count)
    }

    /// Reads a string and, like Kafka, replaces invalid UTF-8. C clients send the client ID in whatever encoding they
    /// were given.
    pub(crate) async fn nullable_string(
        &mut self,
        encoding: Encoding,
    ) -> Result<Option<String>, ReadError> {
        let signed = if encoding == Encoding::Flexible {
            i64::from(self.unsigned_varint().await?) - 1
        } else {
            self.i16().await?.into()
        };

        let Ok(length) = usize::try_from(signed) else {
            return Ok(None);
        };
        // No valid name or ID is nearly this long.
        if length > i16::MAX as usize {
            return Err(self.malformed("a string is too long").into());
        }

        self.fill(length).await?;
        let text = String::from_utf8_lossy(&self.buffer[..length]).into_owned();
        self.buffer.advance(length);
        self.remaining -= length;
        Ok(Some(text))
    }

    /// Skips the tagged fields at the end of a structure, if the version has any.
    pub(crate) async fn tags(&mut self, encoding: Encoding) -> Result<(), ReadError> {
        if encoding == Encoding::Classic {
            return Ok(());
        }

        for _ in 0..self.unsigned_varint().await? {
            let _tag = self.unsigned_varint().await?;
            let size = self.unsigned_varint().await? as usize;
            self.take(size).await?;
        }
        Ok(())
    }

    /// Reads the rest of a request other than Produce.
    pub(crate) async fn rest(&mut self) -> Result<BytesMut, ReadError> {
        self.take(self.remaining).await
    }

    /// Reads the next `count` bytes into a new buffer.
    pub(crate) async fn take(&mut self, count: usize) -> Result<BytesMut, ReadError> {
        if !self.is_produce && self.length > OTHER_MAX {
            return Err(ReadError::TooLong(self.length));
        }
        if count > self.remaining {
            return Err(self
                .malformed("the request ends in the middle of a field")
                .into());
        }

        let buffered = count.min(self.buffer.len());
        self.reserve(self.taken + buffered).await;
        let mut bytes = BytesMut::with_capacity(count.min(buffered.max(UNCHARGED_BYTES)));
        bytes.extend_from_slice(&self.buffer[..buffered]);
        self.buffer.advance(buffered);

        while bytes.len() < count {
            let missing = (count - bytes.len()).min(CHUNK);
            self.reserve(self.taken + bytes.len() + missing).await;

            if bytes.len() == bytes.capacity() {
                // Reserving the full size is cheap, because pages use no memory until they are written to.
                bytes.reserve(count - bytes.len());
            }

            let mut part = (&mut self.stream).take(missing as u64);
            let read = timeout_at(self.deadline, part.read_buf(&mut bytes)).await;
            if read.map_err(|_| ReadError::TooSlow(self.receive_timeout))?? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }

        self.taken += count;
        self.remaining -= count;
        Ok(bytes)
    }

    /// Reserves memory until the request may hold `total` bytes. Time spent waiting here extends the client's deadline.
    async fn reserve(&mut self, total: usize) {
        let permit = self.permit.bytes.as_ref();
        let reserved = UNCHARGED_BYTES + permit.map_or(0, SharedPermit::units);
        if total <= reserved || self.permit.overdraft.is_some() {
            return;
        }
        let Some(tenant) = &self.tenant else { return };

        let bytes = match tenant {
            Tenant::Privileged => (total - reserved).max(CHUNK),
            // A principal reserves the whole request at once. Otherwise its partially received requests could exhaust
            // its share, and all of them would depend on the overdraft, which another principal can occupy.
            Tenant::Principal(_) => self.length - reserved,
        };
        let budget = if self.is_produce {
            &self.budget.produces
        } else {
            &self.budget.others
        };

        let new_permit = match budget.bytes.try_acquire(tenant, bytes) {
            Some(new_permit) => Some(new_permit),
            None => {
                let wait_start = Instant::now();
                let new_permit = tokio::select! {
                    new_permit = budget.bytes.acquire(tenant, bytes) => Some(new_permit),
                    overdraft = budget.acquire_overdraft(tenant, self.length) => {
                        self.permit.overdraft = Some(overdraft);
                        None
                    }
                };
                self.deadline += wait_start.elapsed();
                new_permit
            }
        };

        match (&mut self.permit.bytes, new_permit) {
            (Some(permit), Some(new_permit)) => permit.merge(new_permit),
            (permit @ None, new_permit) => *permit = new_permit,
            (Some(_), None) => {}
        }
    }

    /// Ends the current request, and returns the memory that it holds.
    pub(crate) fn finish(&mut self) -> Result<ReceivePermit, ReadError> {
        if self.remaining > 0 {
            return Err(self.malformed("bytes follow the request").into());
        }
        Ok(std::mem::take(&mut self.permit))
    }
}

/// Returns an explanation for the user if the first bytes belong to another protocol.
fn other_protocol(prefix: [u8; 4]) -> Option<&'static str> {
    match &prefix {
        b"PRI " => Some(
            "the client is using HTTP/2, but this port is for Kafka clients; gRPC clients must use the `listen` port",
        ),
        b"GET " | b"POST" | b"HEAD" | b"PUT " => {
            Some("the client is using HTTP, but this port is for Kafka clients")
        }
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_auth::Principal;
    use tokio::io::{AsyncWriteExt, DuplexStream};

    use super::*;

    const BUDGET: usize = 8 << 20;

    /// Reads a request in parts while its bytes arrive in small pieces. Returns the memory that it reserved.
    async fn reserved(parts: usize, size: usize) -> usize {
        let (mut client, server) = tokio::io::duplex(1_000);
        let budget = ReceiveBudget::new(BUDGET);
        let minute = Duration::from_secs(60);
        let mut frames = Frames::new(server, minute, minute, budget.clone());
        let sending = async move {
            let length = i32::try_from(parts * size).unwrap();
            client.write_i32(length).await.unwrap();
            client.write_all(&vec![7; parts * size]).await.unwrap();
        };
        let receiving = async {
            frames.next().await.unwrap();
            frames.charge_to(Some(Tenant::Privileged)).unwrap();
            frames.expect_produce();
            for _ in 0..parts {
                assert_eq!(frames.take(size).await.unwrap().len(), size);
            }
            let _received = frames.finish().unwrap();
            budget.produces.bytes.used()
        };
        tokio::join!(sending, receiving).1
    }

    /// A connection on which the first `sent` bytes of a request have arrived.
    async fn begin(
        budget: &ReceiveBudget,
        length: usize,
        sent: usize,
    ) -> (Frames<DuplexStream>, DuplexStream) {
        let (mut client, server) = tokio::io::duplex(sent + 4);
        client.write_u32(length as u32).await.unwrap();
        client.write_all(&vec![7; sent]).await.unwrap();

        let minute = Duration::from_secs(60);
        let mut frames = Frames::new(server, minute, minute, budget.clone());
        frames.next().await.unwrap();
        (frames, client)
    }

    #[tokio::test]
    async fn before_a_login_a_request_is_short_and_reserves_nothing() {
        let budget = ReceiveBudget::new(BUDGET);

        let (mut long, _client) = begin(&budget, BYTES_BEFORE_LOGIN + 1, 0).await;
        assert!(long.charge_to(None).is_err());

        let (mut short, _client) = begin(&budget, BYTES_BEFORE_LOGIN, BYTES_BEFORE_LOGIN).await;
        short.charge_to(None).unwrap();
        short.rest().await.unwrap();
        assert_eq!(budget.others.bytes.used() + budget.produces.bytes.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn half_requests_of_one_tenant_do_not_delay_another() {
        let budget = ReceiveBudget::new(BUDGET);
        let tenant = |name| Some(Tenant::Principal(Principal::new(name).unwrap()));
        for _ in 0..100 {
            let (mut frames, client) = begin(&budget, 1 << 17, 1 << 16).await;
            frames.charge_to(tenant("eve")).unwrap();
            tokio::spawn(async move { (frames.rest().await.is_ok(), client) });
        }
        // The paused clock advances only when all of them wait.
        tokio::time::sleep(Duration::from_secs(1)).await;

        let (mut frames, _client) = begin(&budget, 1 << 18, 1 << 18).await;
        frames.charge_to(tenant("bob")).unwrap();
        let received = timeout(Duration::from_secs(1), frames.rest()).await;
        assert_eq!(received.unwrap().unwrap().len(), 1 << 18);
    }

    #[tokio::test(start_paused = true)]
    async fn one_tenant_cannot_keep_the_overdraft_from_another() {
        // Bob's request needs the overdraft. Eve's requests need it only if they exceed her share, in which case Bob
        // waits until one of them times out.
        const LARGE: usize = BUDGET / 4;
        let tenant = |name| Some(Tenant::Principal(Principal::new(name).unwrap()));

        for (length, seconds) in [(LARGE / 16, 1), (LARGE, 61)] {
            let budget = ReceiveBudget::new(BUDGET);
            for _ in 0..20 {
                let (mut frames, client) = begin(&budget, length, length - 1).await;
                frames.charge_to(tenant("eve")).unwrap();
                tokio::spawn(async move { (frames.rest().await.is_ok(), client) });
            }
            // The paused clock advances only when all of them wait.
            sleep(Duration::from_secs(1)).await;

            let (mut frames, _client) = begin(&budget, LARGE, LARGE).await;
            frames.charge_to(tenant("bob")).unwrap();
            let received = timeout(Duration::from_secs(seconds), frames.rest()).await;
            assert_eq!(received.unwrap().unwrap().len(), LARGE);
        }
    }

    #[tokio::test]
    async fn a_request_reserves_what_it_holds() {
        assert_eq!(reserved(1, UNCHARGED_BYTES).await, 0);
        for (parts, size) in [(1, 1 << 20), (1_000, 1 << 10)] {
            let reserved = reserved(parts, size).await;
            let length = parts * size;
            let enough = length - UNCHARGED_BYTES..=length + CHUNK;
            assert!(enough.contains(&reserved), "{parts} parts: {reserved}");
        }
    }
}
