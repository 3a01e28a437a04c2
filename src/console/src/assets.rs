//! The stylesheet, the script and the icon. Their file names contain a hash of their content, so browsers may cache
//! them indefinitely.

use std::sync::LazyLock;

use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use xxhash_rust::xxh3::xxh3_64;

/// A file that pages refer to.
pub(crate) struct Asset {
    extension: &'static str,
    content_type: &'static str,
    content: &'static str,
}

pub(crate) static STYLE: Asset = Asset {
    extension: "css",
    content_type: "text/css; charset=utf-8",
    content: include_str!("assets/console.css"),
};

pub(crate) static SCRIPT: Asset = Asset {
    extension: "js",
    content_type: "text/javascript; charset=utf-8",
    content: include_str!("assets/console.js"),
};

pub(crate) static ICON: Asset = Asset {
    extension: "svg",
    content_type: "image/svg+xml",
    content: include_str!("assets/icon.svg"),
};

/// A hash of all assets. An open page reloads itself when the server reports a different version.
pub(crate) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let all = [&STYLE, &SCRIPT, &ICON].map(|asset| asset.content).concat();
    format!("{:016x}", xxh3_64(all.as_bytes()))
});

impl Asset {
    /// The path at which the asset is served.
    pub(crate) fn path(&self) -> String {
        format!("/assets/{}.{}", *VERSION, self.extension)
    }
}

/// Serves an asset by its file name. A request for another version gets a 404 instead of the wrong content.
pub(crate) fn serve(name: &str) -> Response {
    let mut assets = [&STYLE, &SCRIPT, &ICON].into_iter();
    match assets.find(|asset| asset.path().ends_with(&format!("/{name}"))) {
        Some(asset) => (
            [
                (CONTENT_TYPE, asset.content_type),
                (CACHE_CONTROL, "public, max-age=31536000, immutable"),
            ],
            asset.content,
        )
            .into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assets_are_small() {
        for asset in [&STYLE, &SCRIPT] {
            let bytes = asset.content.len();
            assert!(bytes <= 20_000, "{}: {bytes} bytes", asset.extension);
        }
    }

    #[test]
    fn only_the_current_version_is_served() {
        let path = SCRIPT.path();
        let name = path.strip_prefix("/assets/").unwrap();
        assert_eq!(serve(name).status(), StatusCode::OK);
        assert_eq!(serve("0000000000000000.js").status(), StatusCode::NOT_FOUND);
    }
}
