//! Decompresses records block by block into one reused buffer, so that a small batch cannot cost much memory. Takes what
//! Kafka's brokers take: the same framings, and the same bytes after the end.

use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::GzDecoder;
use quorate_types::Compression;
use xxhash_rust::xxh32::xxh32;

/// Bytes to decompress at a time where the format has no blocks of its own.
const BUFFER: usize = 16 << 10;

/// Snappy data of Kafka's Java client (xerial) begins with this, two versions of 4 bytes each, and blocks with their lengths.
pub(crate) const XERIAL_MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const XERIAL_HEAD: usize = 16;
/// No element of 3 bytes stands for more than 64, so no block grows by more than this factor.
const SNAPPY_RATIO: usize = 22;

const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// The bit of a block's size that marks the block as not compressed.
const LZ4_PLAIN: u32 = 1 << 31;

/// The most memory that a produced batch may need for its zstd window, in bytes. Levels up to 20 stay within it.
pub(crate) const MAX_ZSTD_WINDOW: usize = 32 << 20;

fn corrupt() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Reads records that were compressed with `codec`.
pub(crate) fn reader(codec: Compression, body: &[u8]) -> io::Result<Box<dyn BufRead + '_>> {
    Ok(match codec {
        Compression::None => Box::new(body),
        Compression::Gzip => Box::new(BufReader::with_capacity(BUFFER, GzipMembers::new(body))),
        Compression::Snappy => Box::new(BlockReader::new(SnappyBlocks::new(body)?)),
        Compression::Lz4 if has_linked_blocks(body) => {
            Box::new(lz4_flex::frame::FrameDecoder::new(body))
        }
        Compression::Lz4 => Box::new(BlockReader::new(Lz4Blocks::new(body)?)),
        Compression::Zstd => {
            let decoder = zstd::Decoder::with_buffer(body)?;
            Box::new(BufReader::with_capacity(BUFFER, decoder))
        }
    })
}

/// Reads zstd frames, and fails at one whose window is larger than [`MAX_ZSTD_WINDOW`].
pub(crate) fn small_window_reader(body: &[u8]) -> io::Result<impl BufRead> {
    let mut decoder = zstd::Decoder::with_buffer(body)?;
    decoder.window_log_max(MAX_ZSTD_WINDOW.ilog2())?;
    Ok(BufReader::with_capacity(BUFFER, decoder))
}

/// Whether the blocks of an LZ4 frame refer to earlier ones. Kafka cannot read them, but logs may have some: earlier
/// versions took them.
pub(crate) fn has_linked_blocks(frame: &[u8]) -> bool {
    frame.get(4).is_some_and(|flags| flags & 0x20 == 0)
}

/// Gzip members, one after the other.
struct GzipMembers<'a>(GzDecoder<&'a [u8]>);

impl<'a> GzipMembers<'a> {
    fn new(body: &'a [u8]) -> Self {
        Self(GzDecoder::new(body))
    }
}

impl Read for GzipMembers<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.0.read(out)?;
            let rest = *self.0.get_ref();
            // Java ignores what follows the last member.
            if read > 0 || !rest.starts_with(&[0x1f, 0x8b, 8]) {
                return Ok(read);
            }
            *self = Self::new(rest);
        }
    }
}

/// A format with blocks that are decompressed as a whole.
trait Blocks {
    /// Writes the next block to the begin of `out`, which grows if it is too small. Returns the block's size; `None` at
    /// the end.
    fn next_block(&mut self, out: &mut Vec<u8>) -> io::Result<Option<usize>>;
}

struct BlockReader<B> {
    blocks: B,
    buffer: Vec<u8>,
    /// The part of the buffer that was not read yet.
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
        let read = self.fill_buf()?.read(out)?;
        self.consume(read);
        Ok(read)
    }
}

fn take<'a>(rest: &mut &'a [u8], count: usize) -> io::Result<&'a [u8]> {
    rest.split_off(..count).ok_or_else(corrupt)
}

/// Blocks of Kafka's Java client, or one block without any framing.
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
                // Streams may follow each other. Java checks the version of the later ones.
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
        if size > block.len() * SNAPPY_RATIO {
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
        let (flags, sizes) = (take(&mut rest, 1)?[0], take(&mut rest, 1)?[0]);
        // Version 1 without a dictionary, and blocks of 64 KiB to 4 MiB.
        if flags & 0xc3 != 0x40 || sizes & 0x8f != 0 || sizes >> 4 < 4 {
            return Err(corrupt());
        }
        if flags & LZ4_CONTENT_SIZE != 0 {
            take(&mut rest, 8)?;
        }
        let checksum = (xxh32(&head[..head.len() - rest.len()], 0) >> 8) as u8;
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

    fn number(&mut self) -> io::Result<u32> {
        let bytes = take(&mut self.rest, 4)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }
}

impl Blocks for Lz4Blocks<'_> {
    fn next_block(&mut self, out: &mut Vec<u8>) -> io::Result<Option<usize>> {
        if self.is_finished {
            return Ok(None);
        }
        let number = self.number()?;
        let size = (number & !LZ4_PLAIN) as usize;
        if size == 0 {
            if self.flags & LZ4_CONTENT_CHECKSUM != 0 {
                self.number()?;
            }
            self.is_finished = true;
            return Ok(None);
        }
        if size > self.max_size {
            return Err(corrupt());
        }
        let block = take(&mut self.rest, size)?;
        if self.flags & LZ4_BLOCK_CHECKSUMS != 0 && self.number()? != xxh32(block, 0) {
            return Err(corrupt());
        }
        if out.is_empty() {
            // Unlike `resize`, this does not touch the memory.
            *out = vec![0; self.max_size];
        }
        if number & LZ4_PLAIN != 0 {
            out[..size].copy_from_slice(block);
            return Ok(Some(size));
        }
        let written = lz4_flex::block::decompress_into(block, out);
        written.map(Some).map_err(|_| corrupt())
    }
}
