//! Reads requests from a connection.
//!
//! Records get buffers of their own, because the log keeps and changes them in place; a slice of a shared buffer
//! would be copied, and would keep the whole request in memory. So the fields of a produce request are read one by
//! one from the socket. Other requests are read whole.
//!
//! Bounds: buffers grow with the bytes that arrive, not with what a length promises. The bytes that all
//! connections are receiving have a budget, of which each tenant gets its share (SEC-31). A client that has not logged in
//! takes nothing from it.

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

use super::reader::{Malformed, TOO_MANY_ITEMS, item_limit};

/// Bytes of the longest produce request, as in Kafka (`socket.request.max.bytes`).
const PRODUCE_MAX: usize = 100 << 20;
/// The same for all other requests.
const OTHER_MAX: usize = 16 << 20;
/// A produce request may have one more array item for this many of its bytes. A topic with one partition and the smallest
/// message has two items in 41 bytes.
const BYTES_PER_PRODUCE_ITEM: usize = 20;
/// Bytes that are read at a time.
const CHUNK: usize = 64 << 10;
/// Bytes of a request that need nothing of the budget, and of the buffer for what follows it.
const OWN_SHARE: usize = 16 << 10;
/// Bytes that an idle connection keeps.
const IDLE_BUFFER: usize = 4 << 10;
/// After this long without a request, a connection gives back its larger buffer.
const SHRINK_AFTER: Duration = Duration::from_secs(1);
/// How often a request that waits for memory checks whether it still fits into its principal's share.
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why no more requests come from a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// The client has closed the connection between two requests, or was idle for too long.
    #[error("closed")]
    Closed,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("a request did not arrive completely within {0:?}")]
    TooSlow(Duration),
    /// The first bytes are of another protocol, or a length is impossible.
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

/// The memory for requests that are being received, of all connections. Produces keep theirs while they wait for room
/// in the log's queue, so other requests have a part of their own.
#[derive(Clone)]
pub(crate) struct ReceiveBudget {
    produces: BudgetPart,
    others: BudgetPart,
}

#[derive(Clone)]
struct BudgetPart {
    bytes: SharedLimit,
    /// One connection at a time may go on without bytes from the budget. So half-received requests that have used up
    /// the budget finish one after another, instead of blocking each other.
    overdraft: Arc<Semaphore>,
    /// One permit for each tenant that holds the overdraft or waits for it. Only the request with that permit competes for the
    /// overdraft, so tenants take turns, however many connections they have.
    turns: Arc<Mutex<HashMap<Tenant, Weak<Semaphore>>>>,
}

/// The permission for one request to exceed the budget.
struct Overdraft {
    _slot: OwnedSemaphorePermit,
    _turn: OwnedSemaphorePermit,
}

impl BudgetPart {
    /// Waits until a request of `length` bytes may exceed the budget. Never returns while the request fits into the share of its
    /// principal, because then it waits only for that principal's other requests.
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

/// What a request holds of the budget until it is handled.
#[derive(Default)]
pub(crate) struct Received {
    bytes: Option<SharedPermit>,
    overdraft: Option<Overdraft>,
}

/// Reads the requests of one connection.
pub(crate) struct Frames<R> {
    stream: R,
    buffer: BytesMut,
    /// The length of the current request, and how many of its bytes have not been taken yet.
    length: usize,
    left: usize,
    /// Bytes of the current request that were taken, and the array items that it may still have.
    taken: usize,
    items: usize,
    /// The current request must be complete by then.
    deadline: Instant,
    receive_timeout: Duration,
    idle_timeout: Duration,
    budget: ReceiveBudget,
    /// The tenant that the current request is charged to.
    tenant: Option<Tenant>,
    is_produce: bool,
    received: Received,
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
            left: 0,
            taken: 0,
            items: 0,
            deadline: Instant::now(),
            receive_timeout,
            idle_timeout,
            budget,
            tenant: None,
            is_produce: false,
            received: Received::default(),
        }
    }

    /// Waits for the next request and reads its length.
    pub(crate) async fn next(&mut self) -> Result<(), ReadError> {
        if self.buffer.is_empty() {
            self.wait().await?;
        }
        self.deadline = Instant::now() + self.receive_timeout;
        self.left = 4;
        self.fill(4).await?;
        let mut first = [0; 4];
        first.copy_from_slice(&self.buffer[..4]);
        if let Some(other) = other_protocol(first) {
            return Err(ReadError::NotKafka(other));
        }
        self.buffer.advance(4);
        let signed = i32::from_be_bytes(first);
        let length = usize::try_from(signed);
        self.length =
            length.map_err(|_| ReadError::NotKafka("the length of a request is negative"))?;
        self.left = self.length;
        self.taken = 0;
        self.items = item_limit(self.length, BYTES_PER_PRODUCE_ITEM);
        self.is_produce = false;
        if self.length > PRODUCE_MAX {
            return Err(ReadError::TooLong(self.length));
        }
        Ok(())
    }

    /// Charges the current request to a tenant. Without one, it takes nothing from the budget and may have only 64 KiB
    /// (SEC-32). Call this after each [`Self::next`].
    pub(crate) fn charge_to(&mut self, tenant: Option<Tenant>) -> Result<(), ReadError> {
        if tenant.is_none() && self.length > BYTES_BEFORE_LOGIN {
            return Err(ReadError::TooLongBeforeLogin(self.length));
        }
        self.tenant = tenant;
        Ok(())
    }

    /// Lets the current request use the budget for produces. Call this before any of its bytes are taken.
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
            Ok(Ok(0)) | Err(_) => Err(ReadError::Closed),
            Ok(result) => Ok(result.map(|_| ())?),
        }
    }

    /// Returns when the client has closed the connection. Requests that it sends before are kept for [`Self::next`];
    /// after [`OWN_SHARE`] bytes of them, this notices nothing.
    pub(crate) async fn closed(&mut self) {
        while self.buffer.len() < OWN_SHARE {
            self.buffer.reserve(IDLE_BUFFER);
            if !matches!(self.stream.read_buf(&mut self.buffer).await, Ok(1..)) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Reads until the buffer has `count` bytes. The request must have as many left.
    async fn fill(&mut self, count: usize) -> Result<(), ReadError> {
        if count > self.left {
            return Err(self
                .malformed("the request ends in the middle of a field")
                .into());
        }
        while self.buffer.len() < count {
            self.buffer.reserve(OWN_SHARE.max(count));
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
        self.length - self.left
    }

    /// The bytes of the current request that have not been taken yet.
    pub(crate) fn remaining(&self) -> usize {
        self.left
    }

    async fn number<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        self.fill(N).await?;
        let mut number = [0; N];
        number.copy_from_slice(&self.buffer[..N]);
        self.buffer.advance(N);
        self.left -= N;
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

    /// The length of an array or of records; `None` for null.
    pub(crate) async fn count(&mut self, flexible: bool) -> Result<Option<usize>, ReadError> {
        let signed = if flexible {
            i64::from(self.unsigned_varint().await?) - 1
        } else {
            self.i32().await?.into()
        };
        match usize::try_from(signed) {
            Ok(count) if count <= self.left => Ok(Some(count)),
            Ok(_) => Err(self
                .malformed("a length is beyond the end of the request")
                .into()),
            Err(_) if signed == -1 => Ok(None),
            Err(_) => Err(self.malformed("a length is negative").into()),
        }
    }

    /// The length of an array of structures; 0 for null.
    pub(crate) async fn items(&mut self, flexible: bool) -> Result<usize, ReadError> {
        let count = self.count(flexible).await?.unwrap_or(0);
        match self.items.checked_sub(count) {
            Some(left) => self.items = left,
            None => return Err(self.malformed(TOO_MANY_ITEMS).into()),
        }
        Ok(count)
    }

    /// Like Kafka, replaces bytes that are not UTF-8. Clients in C send the client id in whatever encoding they were given.
    pub(crate) async fn nullable_string(
        &mut self,
        flexible: bool,
    ) -> Result<Option<String>, ReadError> {
        let signed = if flexible {
            i64::from(self.unsigned_varint().await?) - 1
        } else {
            self.i16().await?.into()
        };
        let Ok(length) = usize::try_from(signed) else {
            return Ok(None);
        };
        // No name or id is nearly as long.
        if length > i16::MAX as usize {
            return Err(self.malformed("a string is too long").into());
        }
        self.fill(length).await?;
        let text = String::from_utf8_lossy(&self.buffer[..length]).into_owned();
        self.buffer.advance(length);
        self.left -= length;
        Ok(Some(text))
    }

    /// Skips the tagged fields at the end of a structure, if the version has any.
    pub(crate) async fn tags(&mut self, flexible: bool) -> Result<(), ReadError> {
        if !flexible {
            return Ok(());
        }
        for _ in 0..self.unsigned_varint().await? {
            let _tag = self.unsigned_varint().await?;
            let size = self.unsigned_varint().await? as usize;
            self.take(size).await?;
        }
        Ok(())
    }

    /// The rest of a request that is not a produce.
    pub(crate) async fn rest(&mut self) -> Result<BytesMut, ReadError> {
        self.take(self.left).await
    }

    /// Takes the next `count` bytes into a buffer of their own.
    pub(crate) async fn take(&mut self, count: usize) -> Result<BytesMut, ReadError> {
        if !self.is_produce && self.length > OTHER_MAX {
            return Err(ReadError::TooLong(self.length));
        }
        if count > self.left {
            return Err(self
                .malformed("the request ends in the middle of a field")
                .into());
        }
        let buffered = count.min(self.buffer.len());
        self.reserve(self.taken + buffered).await;
        let mut taken = BytesMut::with_capacity(count.min(buffered.max(OWN_SHARE)));
        taken.extend_from_slice(&self.buffer[..buffered]);
        self.buffer.advance(buffered);
        while taken.len() < count {
            let missing = (count - taken.len()).min(CHUNK);
            self.reserve(self.taken + taken.len() + missing).await;
            if taken.len() == taken.capacity() {
                // Pages that are not written to yet cost nothing.
                taken.reserve(count - taken.len());
            }
            let mut part = (&mut self.stream).take(missing as u64);
            let read = timeout_at(self.deadline, part.read_buf(&mut taken)).await;
            if read.map_err(|_| ReadError::TooSlow(self.receive_timeout))?? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        self.taken += count;
        self.left -= count;
        Ok(taken)
    }

    /// Reserves memory until the request may have `total` bytes. The time that this takes is not the client's.
    async fn reserve(&mut self, total: usize) {
        let permit = self.received.bytes.as_ref();
        let reserved = OWN_SHARE + permit.map_or(0, SharedPermit::units);
        if total <= reserved || self.received.overdraft.is_some() {
            return;
        }
        let Some(tenant) = &self.tenant else { return };

        let bytes = match tenant {
            Tenant::Privileged => (total - reserved).max(CHUNK),
            // A principal reserves the whole request at once. Otherwise its half-received requests could use up its share and
            // all depend on the overdraft, which another principal can occupy.
            Tenant::Principal(_) => self.length - reserved,
        };
        let budget = if self.is_produce {
            &self.budget.produces
        } else {
            &self.budget.others
        };

        let granted = match budget.bytes.try_acquire(tenant, bytes) {
            Some(more) => Some(more),
            None => {
                let began = Instant::now();
                let more = tokio::select! {
                    more = budget.bytes.acquire(tenant, bytes) => Some(more),
                    overdraft = budget.acquire_overdraft(tenant, self.length) => {
                        self.received.overdraft = Some(overdraft);
                        None
                    }
                };
                self.deadline += began.elapsed();
                more
            }
        };
        match (&mut self.received.bytes, granted) {
            (Some(held), Some(more)) => held.merge(more),
            (held @ None, more) => *held = more,
            (Some(_), None) => {}
        }
    }

    /// Ends the request, and hands over the memory that it holds.
    pub(crate) fn finish(&mut self) -> Result<Received, ReadError> {
        if self.left > 0 {
            return Err(self.malformed("bytes follow the request").into());
        }
        Ok(std::mem::take(&mut self.received))
    }
}

/// What to tell the user if the first bytes belong to another protocol.
fn other_protocol(first: [u8; 4]) -> Option<&'static str> {
    match &first {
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

    /// Takes a request in parts, while its bytes arrive in small pieces. Returns the memory that it has reserved.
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
        // Bob's request needs the overdraft. Eve's need it only if they exceed her share. Then he waits until one has timed out.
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
        assert_eq!(reserved(1, OWN_SHARE).await, 0);
        for (parts, size) in [(1, 1 << 20), (1_000, 1 << 10)] {
            let (reserved, held) = (reserved(parts, size).await, parts * size);
            let enough = held - OWN_SHARE..=held + CHUNK;
            assert!(enough.contains(&reserved), "{parts} parts: {reserved}");
        }
    }
}
