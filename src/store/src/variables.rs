//! Reads and validates the `AWS_` environment variables (TS-1), because the S3 client panics on a value that it cannot
//! put into a URL or a header. An error names the variable, and never shows its value.

use std::ffi::OsString;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use url::Url;

/// A variable that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the environment variable {name} {problem}")]
pub(crate) struct InvalidVariable {
    name: String,
    problem: &'static str,
}

impl From<InvalidVariable> for object_store::Error {
    fn from(error: InvalidVariable) -> Self {
        Self::Generic {
            store: "S3",
            source: Box::new(error),
        }
    }
}

struct Variable {
    name: String,
    key: Key,
    value: String,
}

/// The variables that configure the S3 client. Whitespace around a value is removed, and an empty value counts as unset.
pub(crate) struct Variables(Vec<Variable>);

impl Variables {
    pub(crate) fn read(
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Self, InvalidVariable> {
        let mut variables = Vec::new();
        for (name, value) in environment {
            let name = name.to_string_lossy().into_owned();
            let key = match name.to_ascii_lowercase().parse() {
                Ok(key) if name.starts_with("AWS_") => key,
                _ => continue,
            };

            let value = value.to_str().map(str::trim).ok_or("is not valid UTF-8");
            if value == Ok("") {
                continue;
            }
            match value.and_then(|value| check(key, value)) {
                Ok(value) => variables.push(Variable { name, key, value }),
                Err(problem) => return Err(InvalidVariable { name, problem }),
            }
        }

        let has = |key| variables.iter().any(|variable| variable.key == key);
        let missing = match (has(Key::AccessKeyId), has(Key::SecretAccessKey)) {
            (true, false) => "AWS_SECRET_ACCESS_KEY",
            (false, true) => "AWS_ACCESS_KEY_ID",
            _ => return Ok(Self(variables)),
        };
        Err(InvalidVariable {
            name: missing.to_owned(),
            problem: "must be set, because the other half of the key is",
        })
    }

    /// Creates a builder with these variables.
    pub(crate) fn builder(&self) -> AmazonS3Builder {
        builder_with(self.0.iter())
    }

    /// Replaces an error of the builder, which does not name the variable and may show its value, if the builder
    /// succeeds without one of the variables.
    pub(crate) fn explain(&self, error: object_store::Error, bucket: &str) -> object_store::Error {
        let is_cause = |suspect: &&Variable| {
            let others = self.0.iter().filter(|other| other.name != suspect.name);
            builder_with(others)
                .with_bucket_name(bucket)
                .build()
                .is_ok()
        };
        match self.0.iter().find(is_cause) {
            Some(variable) => InvalidVariable {
                name: variable.name.clone(),
                problem: "has a value that the S3 client does not accept",
            }
            .into(),
            None => error,
        }
    }
}

fn builder_with<'a>(variables: impl Iterator<Item = &'a Variable>) -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::new();
    let mut has_plain_endpoint = false;
    for Variable { key, value, .. } in variables {
        builder = builder.with_config(*key, value);
        has_plain_endpoint |=
            matches!(key, Key::Endpoint | Key::S3Endpoint) && value.starts_with("http:");
    }

    // An operator who names an endpoint without TLS should not need a second variable to confirm it.
    if has_plain_endpoint {
        builder = builder.with_allow_http(true);
    }
    builder
}

/// Returns the value to use, or what is wrong with it.
fn check(key: Key, value: &str) -> Result<String, &'static str> {
    let is_word = value.chars().all(|c| c.is_ascii_graphic());
    let is_region = || {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        value.chars().all(is_allowed) && parse_url(&format!("https://s3.{value}.example")).is_some()
    };

    match key {
        // This one holds certificates in PEM format.
        Key::Client(object_store::ClientConfigKey::ProxyCaCertificate) => {}
        _ if value.contains(char::is_control) => {
            return Err("must not contain a line break or another control character");
        }
        Key::AccessKeyId | Key::Token | Key::ContainerCredentialsRelativeUri if !is_word => {
            return Err("must not contain spaces or characters outside of ASCII");
        }
        Key::Region | Key::DefaultRegion if !is_region() => {
            return Err("must be the name of a region, such as eu-central-1");
        }
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint => {
            let url = parse_url(value).ok_or(NOT_A_URL)?;
            if url.authority().contains('@') || url.query().is_some() || url.fragment().is_some() {
                return Err("must not contain credentials, a query or a fragment");
            }
            return Ok(url.as_str().trim_end_matches('/').to_owned());
        }
        Key::ContainerCredentialsFullUri => return Ok(parse_url(value).ok_or(NOT_A_URL)?.into()),
        _ => {}
    }
    Ok(value.to_owned())
}

const NOT_A_URL: &str =
    "must be a URL with the scheme https or http, such as https://minio.example.com:9000";

/// Parses an HTTP URL with both of the parsers that the S3 client applies to it.
fn parse_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_valid =
        matches!(url.scheme(), "http" | "https") && url.as_str().parse::<http::Uri>().is_ok();
    is_valid.then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Variables, InvalidVariable> {
        Variables::read(
            variables
                .iter()
                .map(|(name, value)| (name.into(), value.into())),
        )
    }

    #[test]
    fn values_are_trimmed_and_empty_ones_are_unset() {
        let variables = read(&[
            ("AWS_ACCESS_KEY_ID", "key\n"),
            ("AWS_SECRET_ACCESS_KEY", "secret\r\n"),
            ("AWS_SESSION_TOKEN", ""),
            ("AWS_ENDPOINT_URL", " HTTP://minio:9000/\n"),
            ("AWS_PAGER", "less\n-R"),
        ]);

        let builder = variables.unwrap().builder();
        let keys = [
            Key::AccessKeyId,
            Key::SecretAccessKey,
            Key::Token,
            Key::Endpoint,
        ];
        let values = keys.map(|key| builder.get_config_value(&key));
        let expected = [Some("key"), Some("secret"), None, Some("http://minio:9000")];
        assert_eq!(values.each_ref().map(Option::as_deref), expected);
    }

    #[test]
    fn an_error_names_the_variable_and_hides_its_value() {
        for (name, value) in [
            ("AWS_SESSION_TOKEN", "hunter2\nhunter2"),
            ("AWS_SESSION_TOKEN", "“hunter2”"),
            ("AWS_REGION", "hunter2 # a comment"),
            ("AWS_ENDPOINT_URL", "hunter2:9000"),
            ("AWS_ENDPOINT_URL_S3", "http://hunter2:99999"),
            ("AWS_ENDPOINT", "https://key:hunter2@minio"),
            ("AWS_PROXY_URL", "http://user:hunter2@[proxy"),
            ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "hunter2"),
        ] {
            let message = match read(&[("AWS_DEFAULT_REGION", "auto"), (name, value)]) {
                Ok(variables) => {
                    let error = variables
                        .builder()
                        .with_bucket_name("logs")
                        .build()
                        .unwrap_err();
                    variables.explain(error, "logs").to_string()
                }
                Err(error) => error.to_string(),
            };
            assert!(
                message.contains(name) && !message.contains("hunter2"),
                "{name}: {message}"
            );
        }
    }
}
