//! Decompresses records block by block into one reused buffer, so that a small batch cannot consume much memory.
//!
//! This module accepts the same input as Kafka's brokers: the same framings, and the same trailing bytes.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::GzDecoder;
use quorate_types::Compression;
use xxhash_rust::xxh32::xxh32;

/// The number of bytes to decompress at a time if the format has no blocks of its own.
const BUFFER_SIZE: usize = 16 << 10;

/// The start of the snappy framing that Kafka's Java client uses (xerial). It is followed by two 4-byte versions and
/// then by length-prefixed blocks.
pub(crate) const XERIAL_MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const XERIAL_HEAD: usize = 16;
/// The maximum expansion of a snappy block: a 3-byte element decompresses to at most 64 bytes.
const MAX_SNAPPY_RATIO: usize = 22;

const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// The bit in a block's size field that marks the block as uncompressed.
const LZ4_UNCOMPRESSED: u32 = 1 << 31;

/// The maximum zstd window size of a produced batch, in bytes. Levels up to 20 stay within it.
pub(crate) const MAX_ZSTD_WINDOW: usize = 32 << 20;

fn corrupt() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Reads records that were compressed with `codec`.
pub(crate) fn reader(codec: Compression, body: &[u8]) -> io::Result<Box<dyn BufRead + '_>> {
    Ok(match codec {
        Compression::None => Box::new(body),
        Compression::Gzip => Box::new(BufReader::with_capacity(
            BUFFER_SIZE,
            GzipMembers::new(body),
        )),
        Compression::Snappy => Box::new(BlockReader::new(SnappyBlocks::new(body)?)),
        Compression::Lz4 => Box::new(BlockReader::new(Lz4Blocks::new(body)?)),
        Compression::Zstd => {
            let decoder = zstd::Decoder::with_buffer(body)?;
            Box::new(BufReader::with_capacity(BUFFER_SIZE, decoder))
        }
    })
}

/// Reads zstd frames, and fails at one whose window is larger than [`MAX_ZSTD_WINDOW`].
pub(crate) fn small_window_reader(body: &[u8]) -> io::Result<impl BufRead> {
    let mut decoder = zstd::Decoder::with_buffer(body)?;
    decoder.window_log_max(MAX_ZSTD_WINDOW.ilog2())?;
    Ok(BufReader::with_capacity(BUFFER_SIZE, decoder))
}

/// Whether the blocks of an LZ4 frame refer to earlier blocks. Kafka cannot read such frames, so no log has them.
pub(crate) fn has_linked_blocks(frame: &[u8]) -> bool {
    frame.get(4).is_some_and(|flags| flags & 0x20 == 0)
}

/// Reads concatenated gzip members.
struct GzipMembers<'a>(GzDecoder<&'a [u8]>);

impl<'a> GzipMembers<'a> {
    fn new(body: &'a [u8]) -> Self {
        Self(GzDecoder::new(body))
    }
}

impl Read for GzipMembers<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.0.read(out)?;
            let rest = *self.0.get_ref();
            // Java ignores what follows the last member.
            if count > 0 || !rest.starts_with(&[0x1f, 0x8b, 8]) {
                return Ok(count);
            }
            *self = Self::new(rest);
        }
    }
}

/// A format with blocks that are decompressed as a whole.
trait Blocks {
    /// Decompresses the next block to the start of `out`, growing it if necessary. Returns the block's size, or `None`
    /// after the last block.
    fn next_block(&mut self, out: &mut Vec<u8>) -> io::Result<Option<usize>>;
}

struct BlockReader<B> {
    blocks: B,
    buffer: Vec<u8>,
    /// The part of the buffer that has not been read yet.
    unread: std::ops::Range<usize>,
}

impl<B: Blocks> BlockReader<B> {
    fn new(blocks: B) -> Self {
        Self {
            blocks,
            buffer: Vec::new(),
            unread: 0..0,
        }
    }
}

impl<B: Blocks> BufRead for BlockReader<B> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() {
            match self.blocks.next_block(&mut self.buffer)? {
                Some(size) => self.unread = 0..size,
                None => break,
            }
        }
        Ok(&self.buffer[self.unread.clone()])
    }

    fn consume(&mut self, count: usize) {
        self.unread.start += count;
    }
}

impl<B: Blocks> Read for BlockReader<B> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

fn take<'a>(rest: &mut &'a [u8], count: usize) -> io::Result<&'a [u8]> {
    rest.split_off(..count).ok_or_else(corrupt)
}

/// Snappy data in the xerial framing of Kafka's Java client, or a single block without framing.
struct SnappyBlocks<'a> {
    rest: &'a [u8],
    is_framed: bool,
}

impl<'a> SnappyBlocks<'a> {
    fn new(body: &'a [u8]) -> io::Result<Self> {
        let is_framed = body.len() >= XERIAL_HEAD && body.starts_with(&XERIAL_MAGIC);
        let rest = &body[if is_framed { XERIAL_HEAD } else { 0 }..];
        if body.is_empty() {
            return Err(corrupt());
        }
        Ok(Self { rest, is_framed })
    }
}

impl Blocks for SnappyBlocks<'_> {
    fn next_block(&mut self, out: &mut Vec<u8>) -> io::Result<Option<usize>> {
        let block = match self.is_framed {
            false if self.rest.is_empty() => return Ok(None),
            false => std::mem::take(&mut self.rest),
            true => {
                // Streams may be concatenated. Java checks the version of every stream after the first.
                while self.rest.starts_with(&XERIAL_MAGIC[..4]) {
                    let head = take(&mut self.rest, XERIAL_HEAD)?;
                    let version = i32::from_be_bytes([head[8], head[9], head[10], head[11]]);
                    if !head.starts_with(&XERIAL_MAGIC) || version < 1 {
                        return Err(corrupt());
                    }
                }

                // Java ignores up to 3 bytes at the end.
                let Some(head) = self.rest.split_off(..4) else {
                    return Ok(None);
                };
                let size = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
                take(&mut self.rest, size as usize)?
            }
        };

        let size = snap::raw::decompress_len(block)?;
        if size > block.len() * MAX_SNAPPY_RATIO {
            return Err(corrupt());
        }

        if out.len() < size {
            out.resize(size, 0);
        }
        Ok(Some(snap::raw::Decoder::new().decompress(block, out)?))
    }
}

const LZ4_CONTENT_CHECKSUM: u8 = 0x04;
const LZ4_CONTENT_SIZE: u8 = 0x08;
const LZ4_BLOCK_CHECKSUMS: u8 = 0x10;

/// The blocks of an LZ4 frame. Like Kafka, ignores the size and the checksum of the whole content: the batch has a CRC.
struct Lz4Blocks<'a> {
    rest: &'a [u8],
    flags: u8,
    max_size: usize,
    is_finished: bool,
}

impl<'a> Lz4Blocks<'a> {
    fn new(frame: &'a [u8]) -> io::Result<Self> {
        let mut rest = frame;
        if take(&mut rest, 4)? != LZ4_MAGIC {
            return Err(corrupt());
        }

        let head = rest;
        let flags = take(&mut rest, 1)?[0];
        let sizes = take(&mut rest, 1)?[0];
        // Accept only version 1 without a dictionary, and maximum block sizes from 64 KiB to 4 MiB.
        if flags & 0xc3 != 0x40 || sizes & 0x8f != 0 || sizes >> 4 < 4 {
            return Err(corrupt());
        }

        if flags & LZ4_CONTENT_SIZE != 0 {
            take(&mut rest, 8)?;
        }
        // The checksum of the frame descriptor is the second-lowest byte of its hash.
        let descriptor = &head[..head.len() - rest.len()];
        let checksum = (xxh32(descriptor, 0) >> 8) as u8;
        if take(&mut rest, 1)?[0] != checksum {
            return Err(corrupt());
        }

        Ok(Self {
            rest,
            flags,
            max_size: 1 << (8 + 2 * (sizes >> 4)),
            is_finished: false,
        })
    }

    fn read_u32(&mut self) -> io::Result<u32> {
        let bytes = take(&mut self.rest, 4)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }
}

impl Blocks for Lz4Blocks<'_> {
    fn next_block(&mut self, out: &mut Vec<u8>) -> io::Result<Option<usize>> {
        if self.is_finished {
            return Ok(None);
        }

        let size_field = self.read_u32()?;
        let size = (size_field & !LZ4_UNCOMPRESSED) as usize;
        if size == 0 {
            if self.flags & LZ4_CONTENT_CHECKSUM != 0 {
                self.read_u32()?;
            }
            self.is_finished = true;
            return Ok(None);
        }

        if size > self.max_size {
            return Err(corrupt());
        }
        let block = take(&mut self.rest, size)?;
        if self.flags & LZ4_BLOCK_CHECKSUMS != 0 && self.read_u32()? != xxh32(block, 0) {
            return Err(corrupt());
        }

        if out.is_empty() {
            // Unlike `resize`, this does not touch the memory.
            *out = vec![0; self.max_size];
        }
        if size_field & LZ4_UNCOMPRESSED != 0 {
            out[..size].copy_from_slice(block);
            return Ok(Some(size));
        }
        lz4_flex::block::decompress_into(block, out)
            .map(Some)
            .map_err(|_| corrupt())
    }
}
