//! Validates the `store` setting (TS-1). Its value is logged and shown to clients, so it must not contain credentials.

use quorate_types::InvalidValue;

const FORMS: &str = "s3://BUCKET, s3://BUCKET/PREFIX or the path of a directory";

/// Validates a location. The result has no trailing slash, and is an absolute path unless it names a bucket.
pub(crate) fn check(value: &str) -> Result<String, InvalidValue> {
    let value = value.trim();
    match value.split_once("://") {
        _ if value.contains(char::is_control) => {
            Err("must not contain a line break or another control character".into())
        }
        Some((_, rest)) if rest.contains(['@', '?']) => Err("must not contain credentials or options; set the environment variables AWS_ACCESS_KEY_ID, \
             AWS_SECRET_ACCESS_KEY and AWS_REGION instead".into()),
        Some(("s3", rest)) => check_bucket(rest.trim_end_matches('/')),
        Some(("http" | "https", _)) => Err(format!(
            "must be {FORMS}; the address of an S3 server belongs in the environment variable AWS_ENDPOINT_URL"
        ).into()),
        Some(_) => Err(format!("must be {FORMS}").into()),
        None if value.is_empty() || value.starts_with("s3:") => Err(format!("must be {FORMS}").into()),
        None => {
            let path = std::path::absolute(value).map_err(|error| error.to_string())?;
            Ok(path.components().as_path().display().to_string())
        }
    }
}

/// Validates `BUCKET` or `BUCKET/PREFIX`.
fn check_bucket(path: &str) -> Result<String, InvalidValue> {
    let mut parts = path.split('/');
    let bucket = parts.next().unwrap_or_default();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if bucket.is_empty() || !bucket.chars().all(is_allowed) {
        return Err("s3:// must be followed by the name of a bucket; the address of an S3 server belongs in the environment \
             variable AWS_ENDPOINT_URL".into());
    }

    if parts.any(|part| matches!(part, "" | "." | "..")) {
        return Err("the prefix must not contain `//`, or `.` or `..` between slashes".into());
    }
    Ok(format!("s3://{path}"))
}

/// An invalid location as an error message may show it, without the parts of a URL that can hold credentials.
pub(crate) fn redacted(value: &str) -> String {
    match value.split_once("://") {
        Some((scheme, rest)) if rest.contains(['@', '?']) => format!("{scheme}://…"),
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Layers;

    #[test]
    fn locations_get_their_usual_form() {
        for (value, expected) in [
            ("s3://logs", "s3://logs"),
            ("s3://logs/", "s3://logs"),
            ("s3://my.logs/eu/prod/", "s3://my.logs/eu/prod"),
            ("/mnt/store/", "/mnt/store"),
        ] {
            assert_eq!(check(value).as_deref(), Ok(expected));
        }

        let absolute = std::env::current_dir().unwrap().join("store");
        assert_eq!(check("./store"), Ok(absolute.display().to_string()));
    }

    #[test]
    fn an_error_says_what_to_use_instead() {
        for (value, expected) in [
            ("", "s3://BUCKET/PREFIX"),
            ("gs://logs", "s3://BUCKET/PREFIX"),
            ("s3:/logs", "s3://BUCKET/PREFIX"),
            ("file:///mnt/store", "the path of a directory"),
            ("https://minio:9000/logs", "AWS_ENDPOINT_URL"),
            ("s3://minio:9000/logs", "AWS_ENDPOINT_URL"),
            ("s3://", "the name of a bucket"),
            ("s3://logs/a//b", "the prefix"),
            ("s3://logs/a\nb", "line break"),
        ] {
            let why = check(value).unwrap_err().to_string();
            assert!(why.contains(expected), "{value}: {why}");
        }
    }

    #[test]
    fn credentials_are_refused_and_not_repeated() {
        for value in ["s3://key:hunter2/x@logs", "s3://logs?secret=hunter2"] {
            let flags = [("store", value.to_owned())];
            let message = Layers::default().flags(flags).unwrap_err().to_string();
            assert!(message.contains("AWS_SECRET_ACCESS_KEY"), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }
}
