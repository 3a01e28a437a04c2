//! Reads and writes gRPC's length-prefixed messages without copying the batches in them (S25). tonic's codec would copy
//! each batch once at the sender and twice at the receiver.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use bytes_utils::SegmentedBuf;
use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use prost::{Message, encode_length_delimiter, length_delimiter_len};
use quorate_net::MESSAGE_BYTES;
use quorate_proto::internal as proto;
use tonic::{Code, Status};

/// The size of the prefix of each message: a compression flag and the message's length.
const PREFIX_BYTES: usize = 5;
/// Messages that are ready together share an HTTP/2 frame of about this size. Larger batches get a frame of their own.
const SHARED_FRAME_BYTES: usize = 32 << 10;
/// The protobuf keys of `LeaderMessage.batches` and `Batches.bytes`: the field number and the length-delimited wire
/// type.
const BATCHES_KEY: u8 = (3 << 3) | 2;
const BYTES_KEY: u8 = (6 << 3) | 2;

/// A message that can be written to a replication stream.
pub(super) trait WireMessage: Message + Sized {
    /// Appends the message's encoding to `head`. An implementation may leave out the last bytes of the encoding and
    /// return them instead, which avoids copying them.
    fn write(self, head: &mut BytesMut) -> Bytes {
        self.encode_raw(head);
        Bytes::new()
    }
}

impl WireMessage for proto::FollowerMessage {}

impl WireMessage for proto::CopyResponse {}

impl WireMessage for proto::LeaderMessage {
    fn write(mut self, head: &mut BytesMut) -> Bytes {
        let Some(proto::leader_message::Message::Batches(batches)) = &mut self.message else {
            self.encode_raw(head);
            return Bytes::new();
        };

        // Protobuf fields may be in any order, so the batches are encoded last.
        let tail = std::mem::take(&mut batches.bytes);
        let field_len = 1 + length_delimiter_len(tail.len()) + tail.len();
        let put_key = |out: &mut BytesMut, key, length| {
            out.put_u8(key);
            encode_length_delimiter(length, out).expect("the buffer grows");
        };

        put_key(head, BATCHES_KEY, batches.encoded_len() + field_len);
        batches.encode_raw(head);
        put_key(head, BYTES_KEY, tail.len());
        tail
    }
}

/// An HTTP request or response body that carries a stream of messages.
pub(super) struct MessageBody<S> {
    messages: Fuse<S>,
    buffer: BytesMut,
    /// The uncopied tail of the last message, which becomes the next frame.
    rest: Bytes,
    /// Whether the trailers with the call's status still have to be sent. Only responses have them.
    owes_status: bool,
}

impl<S: Stream> MessageBody<S> {
    pub(super) fn request(messages: S) -> Self {
        Self {
            messages: messages.fuse(),
            buffer: BytesMut::new(),
            rest: Bytes::new(),
            owes_status: false,
        }
    }

    pub(super) fn response(messages: S) -> Self {
        Self {
            owes_status: true,
            ..Self::request(messages)
        }
    }

    fn push(&mut self, message: impl WireMessage) {
        let start = self.buffer.len();
        self.buffer.put_bytes(0, PREFIX_BYTES);
        let rest = message.write(&mut self.buffer);
        let length = self.buffer.len() - start - PREFIX_BYTES + rest.len();
        (&mut self.buffer[start + 1..]).put_u32(u32::try_from(length).unwrap_or(u32::MAX));

        // A small tail is cheaper to copy than to send in a frame of its own.
        if rest.len() < SHARED_FRAME_BYTES / 4 {
            self.buffer.put_slice(&rest);
        } else {
            self.rest = rest;
        }
    }
}

impl<S: Stream<Item: WireMessage> + Unpin> Body for MessageBody<S> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        while self.rest.is_empty()
            && self.buffer.len() < SHARED_FRAME_BYTES
            && let Poll::Ready(Some(message)) = self.messages.poll_next_unpin(cx)
        {
            self.push(message);
        }

        let frame = if !self.buffer.is_empty() {
            Frame::data(self.buffer.split().freeze())
        } else if !self.rest.is_empty() {
            Frame::data(std::mem::take(&mut self.rest))
        } else if !self.messages.is_done() {
            return Poll::Pending;
        } else if std::mem::take(&mut self.owes_status) {
            let ok = (Status::GRPC_STATUS, HeaderValue::from_static("0"));
            Frame::trailers(HeaderMap::from_iter([ok]))
        } else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(Ok(frame)))
    }
}

/// Reads the messages of a body. A bytes field is not copied if it lies within one HTTP/2 frame, and is copied once
/// otherwise.
pub(super) struct MessageReader<B> {
    body: B,
    frames: SegmentedBuf<Bytes>,
}

impl<B: Body<Data = Bytes, Error: ToString> + Unpin> MessageReader<B> {
    pub(super) fn new(body: B) -> Self {
        Self {
            body,
            frames: SegmentedBuf::new(),
        }
    }

    /// The next message.
    ///
    /// # Errors
    /// The body has ended, or the message is compressed, larger than [`MESSAGE_BYTES`] or malformed.
    pub(super) async fn read<M: Message + Default>(&mut self) -> Result<M, Status> {
        self.receive(PREFIX_BYTES).await?;
        let flag = self.frames.get_u8();
        let length = self.frames.get_u32() as usize;
        if flag != 0 || length > MESSAGE_BYTES {
            let why = format!("a message is compressed, or has more than {MESSAGE_BYTES} bytes");
            return Err(Status::invalid_argument(why));
        }

        self.receive(length).await?;
        let message = M::decode((&mut self.frames).take(length));
        message.map_err(|error| Status::invalid_argument(error.to_string()))
    }

    async fn receive(&mut self, bytes: usize) -> Result<(), Status> {
        let ended_status = || Status::unavailable("the stream has ended");
        while self.frames.remaining() < bytes {
            let frame = self.body.frame().await.ok_or_else(ended_status)?;
            let frame = frame.map_err(|error| Status::unavailable(error.to_string()))?;
            match frame.into_data() {
                Ok(data) => self.frames.push(data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    return Err(status
                        .filter(|status| status.code() != Code::Ok)
                        .unwrap_or_else(ended_status));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use futures::stream::iter;
    use http_body_util::{Full, StreamBody};
    use tonic::Streaming;
    use tonic::codec::Codec;
    use tonic_prost::ProstCodec;

    use super::*;

    fn with_batches(bytes: Bytes) -> proto::LeaderMessage {
        let batches = proto::Batches {
            subscription_id: 7,
            to_offset: 300,
            bytes,
            ..proto::Batches::default()
        };
        proto::LeaderMessage {
            message: Some(proto::leader_message::Message::Batches(batches)),
        }
    }

    fn messages() -> Vec<proto::LeaderMessage> {
        let sizes = [
            0, 1, 127, 128, 9_000, 5, 300_000, 8_000, 8_000, 8_000, 8_000, 8_000,
        ];
        let batches = sizes.map(|size| with_batches((0..size).map(|at| at as u8).collect()));
        [&batches[..], &[proto::LeaderMessage::default()]].concat()
    }

    #[tokio::test]
    async fn tonic_reads_what_is_written() {
        let body = MessageBody::response(iter(messages()));
        let decoder = ProstCodec::<(), proto::LeaderMessage>::default().decoder();
        let read = Streaming::new_response(decoder, body, http::StatusCode::OK, None, None);
        assert_eq!(
            read.map(Result::unwrap).collect::<Vec<_>>().await,
            messages()
        );
    }

    #[tokio::test]
    async fn messages_are_read_however_they_are_cut() {
        let mut all = Vec::new();
        for message in messages() {
            all.put_u8(0);
            all.put_u32(message.encoded_len() as u32);
            message.encode_raw(&mut all);
        }
        for size in [1, 4, 1_000, all.len()] {
            let pieces = all.chunks(size).map(Bytes::copy_from_slice);
            let frames = pieces.map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
            let mut reader = MessageReader::new(StreamBody::new(iter(frames)));
            for message in messages() {
                assert_eq!(
                    reader.read::<proto::LeaderMessage>().await.unwrap(),
                    message
                );
            }
            assert!(reader.read::<proto::LeaderMessage>().await.is_err());
        }
    }

    #[tokio::test]
    async fn a_large_batch_is_copied_by_neither_end() {
        let sent = Bytes::from(vec![7; 100_000]);
        let body = MessageBody::response(iter([with_batches(sent.clone())]));
        let read: proto::LeaderMessage = MessageReader::new(body).read().await.unwrap();
        let Some(proto::leader_message::Message::Batches(received)) = read.message else {
            panic!("these are no batches");
        };
        assert_eq!(received.bytes.as_ptr_range(), sent.as_ptr_range());
    }

    #[tokio::test]
    async fn a_wrong_message_is_refused() {
        for (bytes, code) in [
            (&[1, 0, 0, 0, 0][..], Code::InvalidArgument),
            (&[0, 255, 0, 0, 0], Code::InvalidArgument),
            // A field that is longer than its message.
            (
                &[0, 0, 0, 0, 2, BATCHES_KEY, 2, 0, 0],
                Code::InvalidArgument,
            ),
            (&[0, 0, 0, 0, 2, BATCHES_KEY], Code::Unavailable),
        ] {
            let mut reader = MessageReader::new(Full::new(Bytes::from(bytes.to_vec())));
            let refused = reader.read::<proto::LeaderMessage>().await.unwrap_err();
            assert_eq!(refused.code(), code, "{bytes:?}");
        }
    }
}
