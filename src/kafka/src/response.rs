//! Response bodies, and the buffer in which they wait to be written to the client.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;
use quorate_net::SharedPermit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::writer::Writer;

/// The limit per connection on the records in unanswered requests plus the responses that the client has not read yet,
/// in bytes. A larger request or response is accepted if nothing else is pending.
pub(crate) const MAX_PENDING_BYTES: usize = 32 << 20;

/// The way in which the server replies to a completed request.
pub(crate) enum Reply {
    Response(Body),
    /// A raw SASL message without a header, after SaslHandshake version 0.
    Bare(Bytes),
    /// The request expects no response (`acks=0`).
    Nothing,
    /// The connection is closed, because that is the only way to report the error.
    Close,
}

/// The body of a response.
#[derive(Default)]
pub(crate) struct Body {
    pieces: Vec<Bytes>,
    /// The fetch memory for the records, which stays reserved until they have been written.
    memory: Option<SharedPermit>,
    /// This response's part of the connection's [`MAX_PENDING_BYTES`].
    pending: Option<OwnedSemaphorePermit>,
}

impl Body {
    pub(crate) fn new(writer: Writer, memory: Option<SharedPermit>) -> Self {
        Self {
            pieces: writer.finish(),
            memory,
            pending: None,
        }
    }

    /// A body that closes the connection instead of responding, for APIs whose response has no field for the error.
    pub(crate) fn closing() -> Self {
        Self::default()
    }

    pub(crate) fn into_reply(self) -> Reply {
        if self.pieces.is_empty() {
            Reply::Close
        } else {
            Reply::Response(self)
        }
    }

    /// Wraps a body that is already encoded.
    pub(crate) fn encoded(bytes: Bytes) -> Self {
        Self {
            pieces: vec![bytes],
            ..Self::default()
        }
    }

    /// Charges the response to its connection's [`MAX_PENDING_BYTES`], and waits if they are exhausted.
    pub(crate) async fn charge_to_connection(&mut self, pending_bytes: &Arc<Semaphore>) {
        let total: usize = self.pieces.iter().map(Bytes::len).sum();
        let size = u32::try_from(total.min(MAX_PENDING_BYTES)).unwrap_or(u32::MAX);
        let pending = Arc::clone(pending_bytes).acquire_many_owned(size).await;
        self.pending = pending.ok();
    }

    /// Encodes a message for this version of its API.
    ///
    /// # Panics
    /// If a field is set that the version does not support. The tests encode every version.
    pub(crate) fn of(message: &impl Encodable, version: i16) -> Self {
        Self::encoded(encode(message, version))
    }
}

/// Encodes a message for this version of its API.
///
/// # Panics
/// In the same case as [`Body::of`].
pub(crate) fn encode(message: &impl Encodable, version: i16) -> Bytes {
    let mut bytes = BytesMut::new();
    let encoded = message.encode(&mut bytes, version);
    encoded.expect("the version has all fields that are set");
    bytes.freeze()
}

/// The bytes that are waiting to be written, and the memory that is reserved for them.
#[derive(Default)]
pub(crate) struct Outgoing {
    pieces: VecDeque<Bytes>,
    size: usize,
    memory: Vec<SharedPermit>,
    pending: Vec<OwnedSemaphorePermit>,
}

impl Outgoing {
    /// Adds a response with its header. `has_tags` says whether this version's header has tagged fields.
    pub(crate) fn push(&mut self, correlation_id: i32, has_tags: bool, body: Body) {
        let size = 4 + usize::from(has_tags) + body.pieces.iter().map(Bytes::len).sum::<usize>();
        let mut header = BytesMut::with_capacity(9);
        header.put_i32(i32::try_from(size).unwrap_or(i32::MAX));
        header.put_i32(correlation_id);
        if has_tags {
            header.put_u8(0);
        }

        self.size += 4 + size;
        self.pieces.push_back(header.freeze());
        self.pieces
            .extend(body.pieces.into_iter().filter(|piece| !piece.is_empty()));
        self.memory.extend(body.memory);
        self.pending.extend(body.pending);
    }

    /// Adds a frame that has a length prefix but no header.
    pub(crate) fn push_bare(&mut self, bytes: &[u8]) {
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.size += length.len() + bytes.len();
        self.pieces.push_back([&length, bytes].concat().into());
    }

    /// Releases the memory of everything that was written.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Buf for Outgoing {
    fn remaining(&self) -> usize {
        self.size
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| &piece[..])
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pairs = slices.iter_mut().zip(&self.pieces);
        pairs
            .map(|(slice, piece)| *slice = IoSlice::new(piece))
            .count()
    }

    fn advance(&mut self, count: usize) {
        self.size -= count;
        let mut remaining = count;
        while let Some(first) = self.pieces.front_mut() {
            if first.len() > remaining {
                return first.advance(remaining);
            }
            remaining -= first.len();
            self.pieces.pop_front();
        }
    }
}
