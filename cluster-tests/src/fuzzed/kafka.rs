//! The fields of Kafka requests. Every request of the Kafka port is read as a combination of these.

use std::time::Duration;

use quorate_auth::Tenant;
use tokio::runtime::{Builder, Runtime};

use super::frames::{Frames, ReadError, ReceiveBudget};
use super::reader::{Decoded, Encoding, MAX_ITEMS, Reader};

/// Levels of arrays in arrays. Kafka's requests have three at most.
const MAX_DEPTH: usize = 4;

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime without files and sockets");
}

/// Reads a frame. Its first byte says whether it has compact lengths and tagged fields, the second one how many
/// bytes follow that name its fields.
pub fn kafka(bytes: &[u8]) {
    let [flags, count, rest @ ..] = bytes else {
        return;
    };
    let (fields, request) = rest.split_at(rest.len().min(usize::from(*count)));
    let encoding = [Encoding::Classic, Encoding::Flexible][usize::from(flags & 1)];
    let mut reader = Reader::new(request, 0, encoding);
    let mut shape = fields.iter().copied();
    let read = read_fields(&mut reader, &mut shape, 0);
    let items = read.unwrap_or_else(|malformed| {
        assert!(malformed.at <= request.len(), "{malformed}");
        0
    });
    assert!(items <= MAX_ITEMS.min(request.len()), "{items} array items");
    RUNTIME.with(|runtime| runtime.block_on(read_from_connection(request, fields, encoding)));
}

/// Reads fields until `shape` ends or closes the array. Returns how many items all arrays had.
fn read_fields(
    reader: &mut Reader<'_>,
    shape: &mut (impl Iterator<Item = u8> + Clone),
    depth: usize,
) -> Decoded<usize> {
    let mut items = 0;
    while let Some(field) = shape.next() {
        match field % 12 {
            0 => drop(reader.bool()?),
            1 => drop(reader.i16()?),
            2 => drop(reader.i32()?),
            3 => drop(reader.i64()?),
            4 => drop(reader.string()?),
            5 => drop(reader.nullable_string()?),
            6 => drop(reader.topic_id()?),
            7 => reader.tags()?,
            8 => items += reader.list(|list| list.i32())?.len(),
            9 => items += reader.list(|list| list.string())?.len(),
            10 if depth < MAX_DEPTH => {
                let mut end = shape.clone();
                let structs = reader.nullable_structs(|list| {
                    let mut rest = shape.clone();
                    let count = read_fields(list, &mut rest, depth + 1)?;
                    end = rest;
                    Ok(count)
                })?;
                *shape = end;
                let read = structs.unwrap_or_default();
                items += read.len() + read.iter().sum::<usize>();
            }
            _ => return Ok(items),
        }
    }
    Ok(items)
}

/// Reads the same bytes as a produce request, field by field from a connection that ends after them.
async fn read_from_connection(request: &[u8], fields: &[u8], encoding: Encoding) {
    let length = u32::try_from(request.len()).unwrap_or(u32::MAX);
    let sent = [&length.to_be_bytes(), request].concat();
    let second = Duration::from_secs(1);
    let mut frames = Frames::new(&sent[..], second, second, ReceiveBudget::new(1 << 20));
    while frames.next().await.is_ok() && frames.charge_to(Some(Tenant::Privileged)).is_ok() {
        frames.expect_produce();
        if read_frame(&mut frames, fields, encoding).await.is_err() || frames.finish().is_err() {
            return;
        }
    }
}

async fn read_frame(
    frames: &mut Frames<&[u8]>,
    fields: &[u8],
    encoding: Encoding,
) -> Result<(), ReadError> {
    for field in fields {
        match field % 8 {
            0 => drop(frames.i16().await?),
            1 => drop(frames.i32().await?),
            2 => drop(frames.nullable_string(encoding).await?),
            3 => drop(frames.topic_id().await?),
            4 => frames.tags(encoding).await?,
            5 => drop(frames.count(encoding).await?),
            6 => {
                let size = frames.i32().await?;
                let taken = frames
                    .take(usize::try_from(size).unwrap_or(usize::MAX))
                    .await?;
                assert!(taken.capacity() <= taken.len().max(64 << 10) * 2);
            }
            _ => drop(frames.rest().await?),
        }
    }
    Ok(())
}
