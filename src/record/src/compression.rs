//! Compresses and decompresses the records of a batch.

use std::io::{self, Read, Write};

use bytes::Bytes;
use quorate_types::Compression;

use crate::decompression::{XERIAL_MAGIC, reader};
use crate::header::BatchError;

pub(crate) const CORRUPT: &str = "compressed records are corrupt";

/// The two versions that follow [`XERIAL_MAGIC`]: the format's version and the oldest compatible one, both 1.
const XERIAL_VERSIONS: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];
/// The maximum number of uncompressed bytes in one snappy block.
const XERIAL_BLOCK: usize = 32 << 10;

/// The default value of Kafka's `compression.lz4.level`, which selects the fast mode.
const LZ4_FAST: i32 = 9;

/// From this level on, zstd would choose a window whose tables take up to 800 MiB, however small the batch.
const ZSTD_ULTRA: i32 = 20;
/// The base-2 logarithm of the window size that level 19 uses: 8 MiB.
const ZSTD_WINDOW_LOG: u32 = 23;

pub(crate) fn compress(codec: Compression, body: &[u8]) -> Vec<u8> {
    compress_at(codec, None, body)
}

/// Compresses at the given level (KIP-390), or at the codec's default level.
pub(crate) fn compress_at(codec: Compression, level: Option<i32>, body: &[u8]) -> Vec<u8> {
    let compressed = compress_with(codec, level, |out| out.write_all(body));
    compressed.expect("writing to memory does not fail")
}

/// Compresses the bytes that `write` produces, without holding all of them in memory. Fails only if `write` does.
pub(crate) fn compress_with(
    codec: Compression,
    level: Option<i32>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let unsigned_level = level.and_then(|level| u32::try_from(level).ok());

    match codec {
        Compression::None => {
            let mut out = Vec::new();
            write(&mut out)?;
            Ok(out)
        }
        Compression::Gzip => {
            let level =
                unsigned_level.map_or(flate2::Compression::default(), flate2::Compression::new);
            let mut out = flate2::write::GzEncoder::new(Vec::new(), level);
            write(&mut out)?;
            out.finish()
        }
        Compression::Snappy => {
            let mut out = XerialEncoder([XERIAL_MAGIC, XERIAL_VERSIONS].concat());
            write(&mut out)?;
            Ok(out.0)
        }
        Compression::Lz4 if level.is_some_and(|level| level != LZ4_FAST) => {
            let mut out = lz4::EncoderBuilder::new()
                .level(unsigned_level.unwrap_or_default())
                .checksum(lz4::ContentChecksum::NoChecksum)
                .block_mode(lz4::BlockMode::Independent)
                .block_size(lz4::BlockSize::Max64KB)
                .build(Vec::new())?;
            write(&mut out)?;
            let (compressed, result) = out.finish();
            result.map(|()| compressed)
        }
        Compression::Lz4 => {
            let mut out = lz4_flex::frame::FrameEncoder::new(Vec::new());
            write(&mut out)?;
            Ok(out.finish()?)
        }
        Compression::Zstd => {
            let level = level.unwrap_or(3);
            let mut out = zstd::Encoder::new(Vec::new(), level)?;
            if level >= ZSTD_ULTRA {
                out.window_log(ZSTD_WINDOW_LOG)?;
            }
            write(&mut out)?;
            out.finish()
        }
    }
}

/// Writes length-prefixed snappy blocks. Each write produces a block, so small writes should be buffered.
struct XerialEncoder(Vec<u8>);

impl Write for XerialEncoder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let block = &bytes[..bytes.len().min(XERIAL_BLOCK)];
        let compressed = snap::raw::Encoder::new().compress_vec(block)?;
        self.0
            .extend_from_slice(&(compressed.len() as u32).to_be_bytes());
        self.0.extend_from_slice(&compressed);
        Ok(block.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decompresses records. Fails if they are larger than `limit` bytes; a small batch may decompress
/// to a huge size.
pub(crate) fn decompress(
    codec: Compression,
    body: Bytes,
    limit: usize,
) -> Result<Bytes, BatchError> {
    if codec == Compression::None {
        return Ok(body);
    }

    let mut out = Vec::new();
    reader(codec, &body)
        .and_then(|records| records.take(limit as u64 + 1).read_to_end(&mut out))
        .map_err(|_| BatchError::Records(CORRUPT))?;

    if out.len() > limit {
        return Err(BatchError::TooLarge { limit });
    }
    Ok(out.into())
}
