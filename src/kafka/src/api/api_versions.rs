//! ApiVersions: lists the supported APIs and features.
//!
//! The response is encoded by hand, because it is also sent for request versions that this server does not know. The
//! tagged fields must remain last, because librdkafka before 2.2 skips one byte too few of each tagged field, and
//! would misread anything after them.

use quorate_types::ErrorCode;

use crate::errors::NONE;
use crate::reader::{Decoded, Reader};
use crate::refresh::RefreshPrompt;
use crate::response::Body;
use crate::session::Session;
use crate::session::software::ClientSoftware;
use crate::versions::{APIS, ApiKey};
use crate::writer::Writer;

/// Kafka's `metadata.version` 4.3-IV0, which belongs to the release whose clients and tools we test with.
const METADATA_VERSION: i16 = 30;
/// The oldest `metadata.version` that Kafka 4 supports, 3.3-IV3.
const OLDEST_METADATA_VERSION: i16 = 7;
/// A connection keeps this many characters of the name and version of its software.
const MAX_SOFTWARE_CHARS: usize = 64;

pub(crate) fn handle(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    if version >= 3 {
        let software = request.string()?;
        let software_version = request.string()?;
        set_software(session, software, software_version);
    }
    request.tags()?;
    Ok(encode(NONE, version))
}

/// Returns the response to an unknown request version. It is encoded as version 0, which every client can read.
/// `request` begins with the tagged fields of the header.
pub(crate) fn unsupported(session: &mut Session, mut request: Reader<'_>) -> Body {
    // franz-go does not ask again, so this is the only request that names it. Newer versions also begin with the name.
    if let Ok(software) = request.tags().and_then(|()| request.string()) {
        set_software(session, software, request.string().unwrap_or_default());
    }
    encode(ErrorCode::UnsupportedVersion.number(), 0)
}

fn set_software(session: &mut Session, name: &str, version: &str) {
    let characters = name.chars().chain([' ']).chain(version.chars());
    session.software_name = characters.take(MAX_SOFTWARE_CHARS).collect();
    session.software = ClientSoftware::from_name(name);
    session.refresh = RefreshPrompt::for_client(session.software, &session.caller.metadata());
}

fn encode(error: i16, version: i16) -> Body {
    let mut out = Writer::new(ApiKey::ApiVersions.encoding(version));
    out.i16(error);

    out.count(Some(APIS.len()));
    for api in &APIS {
        out.i16(api.key as i16);
        out.i16(*api.versions.start());
        out.i16(*api.versions.end());
        out.tags(&[]);
    }

    if version >= 1 {
        // The throttle time.
        out.i32(0);
    }
    let allows_level_zero = version >= 4;
    let features = features(allows_level_zero);
    out.tags(&features);
    Body::new(out, None)
}

/// Encodes the cluster's features under Kafka's names, as tagged fields (KIP-584). Tools assume that a cluster without
/// `metadata.version` is very old.
fn features(allows_level_zero: bool) -> [(usize, Writer); 3] {
    // Each entry has the name, the lowest supported level and the finalized level. The Java client bumps its epoch for
    // each transaction only at `transaction.version` 2 (KIP-890). Older versions of ApiVersions do not allow a lowest
    // level of 0.
    let all = [
        (
            "metadata.version",
            OLDEST_METADATA_VERSION,
            METADATA_VERSION,
        ),
        ("transaction.version", 0, 2),
        ("group.version", 0, 1),
        ("share.version", 0, 1),
    ];
    let listed = if allows_level_zero {
        &all[..]
    } else {
        &all[..1]
    };
    let list = |is_finalized: bool| {
        let mut out = Writer::for_tagged_field();
        out.count(Some(listed.len()));
        for (name, lowest, level) in listed {
            out.string(name);
            out.i16(if is_finalized { *level } else { *lowest });
            out.i16(*level);
            out.tags(&[]);
        }
        out
    };
    // Clients accept a new list of features only if this epoch has increased.
    let mut epoch = Writer::for_tagged_field();
    epoch.i64(allows_level_zero.into());
    let supported = list(false);
    let finalized = list(true);
    [(0, supported), (1, epoch), (2, finalized)]
}
