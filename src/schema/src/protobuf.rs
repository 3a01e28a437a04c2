//! Protobuf schemas (SR-8). A descriptor is printed as text and parsed again, so a schema behaves the same when it is
//! registered and when a node later loads its stored text.

mod compatibility;
mod decode;
mod encode;
mod layout;
mod load;
mod print;
mod screen;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests;
mod wire;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{FileDescriptor, MessageDescriptor};

use self::layout::{Layouts, MessageLayout};
use self::print::Style;
use crate::error::Direction;
use crate::error::{DecodeError, EncodeError, Incompatibility, InvalidSchema};
use crate::source::Import;

/// The decoder looks up the name of each nested message, so its length must not multiply the work for a record.
const MAX_NAME_BYTES: usize = 512;

/// The number of `source_code_info` in a `FileDescriptorProto`.
const SOURCE_CODE_INFO: u32 = 9;

/// A `.proto` file with its imports.
pub(crate) struct ProtobufSchema {
    text: String,
    file: FileDescriptor,
    layouts: Layouts,
}

impl ProtobufSchema {
    pub(crate) fn parse(text: &str, imports: &[Import]) -> Result<Self, InvalidSchema> {
        let (file, text) = load::load(text, imports)?;
        let mut messages = file.parent_pool().all_messages();
        if messages.any(|message| message.full_name().len() > MAX_NAME_BYTES) {
            return Err(InvalidSchema(format!(
                "the name of a message, with its package, has more than {MAX_NAME_BYTES} bytes"
            )));
        }
        drop(messages);

        let layouts = Layouts::new(file.parent_pool());
        Ok(Self {
            text,
            file,
            layouts,
        })
    }

    pub(crate) fn canonical_form(&self) -> Vec<u8> {
        print::print(&self.file, Style::Canonical).into_bytes()
    }

    pub(crate) fn text(&self) -> String {
        self.text.clone()
    }

    pub(crate) fn serialized(&self) -> String {
        // `prost_types` would lose the custom options, so the source positions are cut out of the encoded descriptor.
        let encoded = self.file.encode_to_vec();
        let mut rest = encoded.as_slice();
        let mut descriptor = Vec::new();
        loop {
            let start = rest;
            match wire::take_field(&mut rest, 0) {
                Ok((SOURCE_CODE_INFO, _)) => {}
                Ok(_) => descriptor.extend(&start[..start.len() - rest.len()]),
                Err(_) => return BASE64_STANDARD.encode(descriptor),
            }
        }
    }

    pub(crate) fn memory_size(&self) -> usize {
        // The pool has two copies of each descriptor, and an index of the full names.
        let pool = self.file.parent_pool();
        let descriptors: usize = pool
            .file_descriptor_protos()
            .map(prost::Message::encoded_len)
            .sum();
        let messages: usize = pool
            .all_messages()
            .map(|message| (message.fields().len() + 1) * (1024 + 2 * message.full_name().len()))
            .sum();
        let enums: usize = pool
            .all_enums()
            .map(|enumeration| {
                enumeration.values().len() * (512 + 2 * enumeration.full_name().len())
            })
            .sum();

        self.text.len() + 24 * descriptors + messages + enums
    }

    pub(crate) fn incompatibilities(
        &self,
        old: &Self,
        direction: Direction,
    ) -> Vec<Incompatibility> {
        compatibility::compare(&self.file, &old.file, direction)
    }

    pub(crate) fn decode(&self, indexes: &[usize], payload: &[u8]) -> Result<String, DecodeError> {
        decode::decode(&self.layouts, self.layout_at(indexes)?, payload)
    }

    pub(crate) fn validate(&self, indexes: &[usize], payload: &[u8]) -> Result<(), DecodeError> {
        decode::validate(&self.layouts, self.layout_at(indexes)?, payload, 1)
    }

    pub(crate) fn message_name(&self, indexes: &[usize]) -> Option<String> {
        Some(self.message_at(indexes)?.full_name().to_owned())
    }

    pub(crate) fn encode(
        &self,
        json: &str,
        message: Option<&str>,
    ) -> Result<(Vec<usize>, Vec<u8>), EncodeError> {
        let message = match message {
            Some(name) => self.message_named(name),
            None => self.file.messages().next(),
        }
        .ok_or_else(|| match message {
            Some(name) => EncodeError(format!("the schema has no message {name}")),
            None => EncodeError("the schema has no message".to_owned()),
        })?;

        // A path alternates between the number of a descriptor's field and an index in that field.
        let indexes = message.path().iter().skip(1).step_by(2);
        let indexes = indexes.map(|&index| index as usize).collect();
        let payload = encode::encode(&self.layouts, self.layouts.of(&message), json)?;
        Ok((indexes, payload))
    }

    /// Like the clients, counts the messages that the compiler generates for map fields.
    fn message_at(&self, indexes: &[usize]) -> Option<MessageDescriptor> {
        let (first, rest) = indexes.split_first()?;
        let message = self.file.messages().nth(*first)?;
        rest.iter().try_fold(message, |message, index| {
            message.child_messages().nth(*index)
        })
    }

    fn layout_at(&self, indexes: &[usize]) -> Result<&MessageLayout, DecodeError> {
        match self.message_at(indexes) {
            Some(message) => Ok(self.layouts.of(&message)),
            None => Err(DecodeError::Mismatch(format!(
                "the schema has no message at position {indexes:?}"
            ))),
        }
    }

    fn message_named(&self, name: &str) -> Option<MessageDescriptor> {
        let qualified = format!("{}.{name}", self.file.package_name());
        [name, &qualified]
            .into_iter()
            .filter_map(|name| self.file.parent_pool().get_message_by_name(name))
            .find(|message| message.parent_file() == self.file)
    }
}
