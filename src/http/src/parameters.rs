//! The query string of a request. A parameter that nothing has used is an error, because it is probably misspelled.

use std::fmt::Display;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use quorate_types::PartitionId;

use crate::problem::Problem;

const MAX_PARAMETERS: usize = 200;

pub(crate) struct Parameters(Vec<(String, String)>);

impl Parameters {
    pub(crate) fn parse(query: &str) -> Result<Self, Problem> {
        // The parser would replace such bytes, which could make two keys the same.
        if percent_decode_str(query).decode_utf8().is_err() {
            return Err(Problem::invalid(
                "the parameters must be UTF-8; for a binary key, use key_base64",
            ));
        }
        let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
        let pairs: Vec<_> = pairs.take(MAX_PARAMETERS + 1).collect();
        if pairs.len() > MAX_PARAMETERS {
            return Err(Problem::invalid(format!(
                "a request can have at most {MAX_PARAMETERS} parameters"
            )));
        }
        Ok(Self(pairs))
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(other, _)| other == name)
    }

    pub(crate) fn take_all(&mut self, name: &str) -> Vec<String> {
        let pairs = self.0.extract_if(.., |(other, _)| other == name);
        pairs.map(|(_, value)| value).collect()
    }

    pub(crate) fn take(&mut self, name: &str) -> Result<Option<String>, Problem> {
        let mut values = self.take_all(name);
        if values.len() > 1 {
            return Err(Problem::invalid(format!(
                "the parameter {name} is given more than once"
            )));
        }
        Ok(values.pop())
    }

    pub(crate) fn number<T>(
        &mut self,
        name: &str,
        range: RangeInclusive<T>,
    ) -> Result<Option<T>, Problem>
    where
        T: std::str::FromStr + PartialOrd + Display,
    {
        match self.take(name)?.map(|text| text.parse()) {
            None => Ok(None),
            Some(Ok(number)) if range.contains(&number) => Ok(Some(number)),
            Some(_) => Err(Problem::invalid(format!(
                "{name} must be a number from {} to {}",
                range.start(),
                range.end()
            ))),
        }
    }

    pub(crate) fn partition(&mut self) -> Result<Option<PartitionId>, Problem> {
        let number = self.number("partition", 0..=i32::MAX as u32)?;
        Ok(number.map(PartitionId::new))
    }

    /// Reads `key` or `key_base64`.
    pub(crate) fn key(&mut self) -> Result<Option<Bytes>, Problem> {
        match (self.take("key")?, self.take("key_base64")?) {
            (Some(_), Some(_)) => Err(Problem::invalid(
                "specify either key or key_base64, not both",
            )),
            // A plus sign that was not percent-encoded has become a space.
            (None, Some(text)) => match STANDARD.decode(text.replace(' ', "+")) {
                Ok(key) => Ok(Some(key.into())),
                Err(error) => Err(Problem::invalid(format!(
                    "key_base64: invalid base64: {error}"
                ))),
            },
            (text, None) => Ok(text.map(Bytes::from)),
        }
    }

    /// Reads a parameter that has one of a few values.
    pub(crate) fn choice<T: Copy, const N: usize>(
        &mut self,
        name: &str,
        choices: [(&str, T); N],
    ) -> Result<Option<T>, Problem> {
        let Some(text) = self.take(name)? else {
            return Ok(None);
        };
        match choices.iter().find(|(word, _)| *word == text) {
            Some((_, value)) => Ok(Some(*value)),
            None => {
                let words = choices.map(|(word, _)| word).join(" or ");
                Err(Problem::invalid(format!("{name} must be {words}")))
            }
        }
    }

    pub(crate) fn finish(self) -> Result<(), Problem> {
        match self.0.first() {
            Some((name, _)) => Err(Problem::invalid(format!(
                "this request has no parameter {name:?}; see /v1/openapi.json"
            ))),
            None => Ok(()),
        }
    }
}
