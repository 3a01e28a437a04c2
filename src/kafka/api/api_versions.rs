//! ApiVersions: what this edge serves. Written by hand, because it is also the answer to a version that we do not know.
//! librdkafka before 2.2 skips one byte too few of each tagged field, so these stay the last fields of the response.

use quorate_metadata::TRANSACTIONS_LEVEL;
use quorate_types::ErrorCode;

use crate::errors::NONE;
use crate::reader::{Decoded, Reader};
use crate::refresh::RefreshPrompt;
use crate::response::Body;
use crate::session::Session;
use crate::versions::APIS;
use crate::writer::Writer;

/// Kafka's `metadata.version` 4.3-IV0, of the release whose clients and tools we test with.
const METADATA_VERSION: i16 = 30;
/// The oldest one that Kafka 4 supports, 3.3-IV3.
const OLDEST_METADATA_VERSION: i16 = 7;

pub(crate) fn handle(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    if version >= 3 {
        let (software, _version) = (request.string()?, request.string()?);
        session.refresh = RefreshPrompt::for_client(software, &session.caller.metadata());
    }
    request.tags()?;
    let has_transactions = session.gateway().feature_level() >= TRANSACTIONS_LEVEL;
    Ok(encode(NONE, version, has_transactions))
}

/// The answer to an unknown version, in the form that every client reads.
pub(crate) fn unsupported() -> Body {
    encode(ErrorCode::UnsupportedVersion.number(), 0, false)
}

fn encode(error: i16, version: i16, has_transactions: bool) -> Body {
    let mut out = Writer::new(version >= 3);
    out.i16(error);
    out.count(Some(APIS.len()));
    for api in &APIS {
        out.i16(api.key as i16);
        out.i16(*api.versions.start());
        out.i16(*api.versions.end());
        out.tags(&[]);
    }
    if version >= 1 {
        out.i32(0);
    }
    let features = features(has_transactions && version >= 4);
    out.tags(&features);
    Body::new(out, None)
}

/// The features of a cluster by Kafka's names (KIP-584), as tagged fields. Tools take a cluster without `metadata.version`
/// for a very old one. Others, such as `group.version`, are listed once they work.
fn features(has_transactions: bool) -> [(usize, Writer); 3] {
    // Each with the lowest supported level and the level in force. Java takes a new epoch for each transaction only at
    // `transaction.version` 2 (KIP-890), and older versions of ApiVersions allow no lowest level of 0.
    let all = [
        (
            "metadata.version",
            OLDEST_METADATA_VERSION,
            METADATA_VERSION,
        ),
        ("transaction.version", 0, 2),
    ];
    let listed = &all[..1 + usize::from(has_transactions)];
    let list = |is_finalized: bool| {
        let mut out = Writer::new(true);
        out.count(Some(listed.len()));
        for (name, lowest, level) in listed {
            out.string(name);
            out.i16(if is_finalized { *level } else { *lowest });
            out.i16(*level);
            out.tags(&[]);
        }
        out
    };
    // Clients take over features only if this epoch has risen.
    let mut epoch = Writer::new(true);
    epoch.i64(has_transactions.into());
    [(0, list(false)), (1, epoch), (2, list(true))]
}
