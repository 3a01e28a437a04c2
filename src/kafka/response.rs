//! Responses on their way to the client.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::protocol::Encodable;
use quorate_net::SharedPermit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::writer::Writer;

/// Bytes of records in requests without a response, and of responses that the client has not read yet, for one
/// connection. One larger request or response is accepted alone.
pub(crate) const MAX_PENDING_BYTES: usize = 32 << 20;

/// The answer to a request, when it is there.
pub(crate) enum Answer {
    Response(Body),
    /// A SASL message without a header, after version 0 of the handshake.
    Bare(Bytes),
    /// The request wants none (`acks=0`).
    Nothing,
    /// The client learns of an error only by losing the connection.
    Close,
}

/// The body of a response.
#[derive(Default)]
pub(crate) struct Body {
    pieces: Vec<Bytes>,
    /// The fetch memory for its records, reserved until the client has them.
    memory: Option<SharedPermit>,
    /// Its part of the bytes that the connection may have pending.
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

    /// No response: the connection is closed instead, because the API has no place for the error.
    pub(crate) fn closing() -> Self {
        Self::default()
    }

    pub(crate) fn into_answer(self) -> Answer {
        if self.pieces.is_empty() {
            Answer::Close
        } else {
            Answer::Response(self)
        }
    }

    /// A body that is encoded already.
    pub(crate) fn encoded(bytes: Bytes) -> Self {
        Self {
            pieces: vec![bytes],
            ..Self::default()
        }
    }

    /// Counts the response towards the bytes that its connection may have pending. Waits until there is room.
    pub(crate) async fn count_towards(&mut self, pending_bytes: &Arc<Semaphore>) {
        let total: usize = self.pieces.iter().map(Bytes::len).sum();
        let size = u32::try_from(total.min(MAX_PENDING_BYTES)).unwrap_or(u32::MAX);
        let pending = Arc::clone(pending_bytes).acquire_many_owned(size).await;
        self.pending = pending.ok();
    }

    /// Encodes a message for this version of its API.
    ///
    /// # Panics
    /// If a field is set that the version does not have. Tests encode every version.
    pub(crate) fn of(message: &impl Encodable, version: i16) -> Self {
        Self::encoded(encode(message, version))
    }
}

/// Encodes a message for this version of its API.
///
/// # Panics
/// As for [`Body::of`].
pub(crate) fn encode(message: &impl Encodable, version: i16) -> Bytes {
    let mut bytes = BytesMut::new();
    let encoded = message.encode(&mut bytes, version);
    encoded.expect("the version has all fields that are set");
    bytes.freeze()
}

/// Bytes that wait to be written, with the memory reserved for them.
#[derive(Default)]
pub(crate) struct Outgoing {
    pieces: VecDeque<Bytes>,
    size: usize,
    memory: Vec<SharedPermit>,
    pending: Vec<OwnedSemaphorePermit>,
}

impl Outgoing {
    /// Adds a response. `has_tags`: the version's response header has tagged fields.
    pub(crate) fn push(&mut self, correlation: i32, has_tags: bool, body: Body) {
        let size = 4 + usize::from(has_tags) + body.pieces.iter().map(Bytes::len).sum::<usize>();
        let mut head = BytesMut::with_capacity(9);
        head.put_i32(i32::try_from(size).unwrap_or(i32::MAX));
        head.put_i32(correlation);
        if has_tags {
            head.put_u8(0);
        }
        self.size += 4 + size;
        self.pieces.push_back(head.freeze());
        self.pieces
            .extend(body.pieces.into_iter().filter(|piece| !piece.is_empty()));
        self.memory.extend(body.memory);
        self.pending.extend(body.pending);
    }

    /// Adds bytes with nothing but their length before them.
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
        let filled = slices.iter_mut().zip(&self.pieces);
        filled
            .map(|(slice, piece)| *slice = IoSlice::new(piece))
            .count()
    }

    fn advance(&mut self, count: usize) {
        self.size -= count;
        let mut left = count;
        while let Some(first) = self.pieces.front_mut() {
            if first.len() > left {
                return first.advance(left);
            }
            left -= first.len();
            self.pieces.pop_front();
        }
    }
}
