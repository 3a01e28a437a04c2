//! Generates requests from a layout. In each, one field is maximal and all others are valid.

use bytes::Bytes;

use crate::schema::{Call, Field, Kind, Layout, Protocol, Value};
use crate::values::{self, TenantData, ValidValues};

/// The longest string on the Kafka port.
const MAX_KAFKA_STRING: usize = i16::MAX as usize;
/// The Kafka port accepts about 1,500 items after the longest string (SEC-34), and each may contain two more.
const ITEMS_AFTER_LONG_NAME: usize = 500;
/// More empty items than either protocol accepts (SEC-34).
const EXCESSIVE_ITEMS: usize = 250_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variation {
    /// No field is maximal.
    Valid,
    /// The longest string or bytes. They consist of distinct words with commas, because some are parsed as lists.
    Longest,
    /// The longest list of items with only zeros and empty strings.
    Empty,
    /// More of those than are allowed. The node must refuse them before it builds any.
    Excessive,
    /// The longest list that repeats a valid item.
    Repeated,
    /// The longest list of distinct names that the tenant may use, and of distinct partitions.
    Distinct,
    /// The same with names that nobody may use.
    Forbidden,
    /// Distinct items next to long strings, which must not be copied for each item.
    AfterLongNames,
}

#[derive(Clone)]
pub struct Case {
    /// The indexes of the fields that lead to the maximal one.
    path: Vec<usize>,
    pub variation: Variation,
}

impl Case {
    pub fn valid() -> Self {
        Self {
            path: Vec::new(),
            variation: Variation::Valid,
        }
    }

    /// Every variation of every field, at any depth.
    pub fn all(fields: &[Field]) -> Vec<Self> {
        let mut cases = vec![Self::valid()];
        add_cases(fields, &[], &mut cases);
        cases
    }

    pub fn describe(&self, mut fields: &[Field]) -> String {
        let mut names = Vec::new();
        for &index in &self.path {
            names.push(fields[index].name.as_str());
            if let Kind::Message(inner) = &fields[index].kind {
                fields = inner;
            }
        }
        format!("{:?}({})", self.variation, names.join("."))
    }
}

fn add_cases(fields: &[Field], parent: &[usize], cases: &mut Vec<Case>) {
    let has_text = |fields: &[Field]| {
        fields
            .iter()
            .any(|field| matches!(field.kind, Kind::Text) && !field.is_list)
    };

    for (index, field) in fields.iter().enumerate() {
        let mut variations = Vec::new();
        if matches!(field.kind, Kind::Text | Kind::Bytes) {
            variations.push(Variation::Longest);
        }
        if field.is_list {
            variations.extend([Variation::Repeated, Variation::Distinct]);
            match &field.kind {
                Kind::Fixed(_) | Kind::Varint => {}
                Kind::Message(inner) if !has_text(inner) => {
                    variations.extend([Variation::Empty, Variation::Excessive]);
                }
                _ => variations.extend([
                    Variation::Empty,
                    Variation::Excessive,
                    Variation::Forbidden,
                ]),
            }
            if has_text(fields) {
                variations.push(Variation::AfterLongNames);
            }
        }

        let path = [parent, &[index]].concat();
        cases.extend(variations.into_iter().map(|variation| Case {
            path: path.clone(),
            variation,
        }));
        if let Kind::Message(inner) = &field.kind {
            add_cases(inner, &path, cases);
        }
    }
}

pub struct Generator<'a> {
    layout: &'a Layout,
    valid: ValidValues<'a>,
    /// The length of the maximal list.
    count: usize,
    /// The length of the maximal string or bytes.
    length: usize,
    is_kafka: bool,
}

impl<'a> Generator<'a> {
    pub fn new(
        call: &'a Call,
        layout: &'a Layout,
        data: &'a TenantData,
        count: usize,
        max_bytes: usize,
    ) -> Self {
        Self {
            layout,
            valid: ValidValues::new(&call.name, layout.version, data),
            count,
            // The other fields need room too.
            length: max_bytes - 2_000,
            is_kafka: call.protocol != Protocol::Grpc,
        }
    }

    /// The messages of a call. If a stream has several kinds of messages, it begins with a valid one of the first kind.
    pub fn messages(&self, case: &Case) -> Vec<Value> {
        let fields = &self.layout.fields;
        let mut messages = Vec::new();
        if let Some(&index) = case.path.first()
            && index > 0
            && self.layout.is_stream
            && fields[index].oneof.is_some()
        {
            messages.push(self.message(fields, "", &[], Variation::Valid));
        }
        messages.push(self.message(fields, "", &case.path, case.variation));
        messages
    }

    /// A message that is valid, except for the field at `path`.
    fn message(
        &self,
        fields: &[Field],
        parent: &str,
        path: &[usize],
        variation: Variation,
    ) -> Value {
        let target = path.first().copied();
        let has_long_names = variation == Variation::AfterLongNames && path.len() == 1;

        let values = fields.iter().enumerate().map(|(index, field)| {
            if target == Some(index) {
                return self.target(field, &path[1..], variation);
            }
            if !is_chosen(fields, index, target) {
                return Value::Absent;
            }
            if has_long_names && matches!(field.kind, Kind::Text) && !field.is_list {
                return Value::Data(words(MAX_KAFKA_STRING.min(self.length / 8)));
            }
            self.valid_field(field, parent)
        });
        Value::Message(values.collect())
    }

    fn valid_field(&self, field: &Field, parent: &str) -> Value {
        if !field.is_list {
            return self.valid_item(field, parent);
        }
        if values::is_empty_list(field) {
            return Value::List(Vec::new());
        }
        Value::List(vec![self.valid_item(field, parent)])
    }

    fn valid_item(&self, field: &Field, parent: &str) -> Value {
        match &field.kind {
            Kind::Message(_) if field.is_optional && !field.is_list => Value::Absent,
            Kind::Message(fields) => self.message(fields, &field.name, &[], Variation::Valid),
            _ => self.valid.value(field, parent),
        }
    }

    /// The maximal field, or one that contains it at `path`.
    fn target(&self, field: &Field, path: &[usize], variation: Variation) -> Value {
        let value = match (&field.kind, variation) {
            (Kind::Message(fields), _) if !path.is_empty() => {
                self.message(fields, &field.name, path, variation)
            }
            // Each of these classes takes kilobytes when it is parsed.
            (Kind::Text, Variation::Longest) if is_pattern(field) => {
                Value::text(r"\W".repeat(MAX_KAFKA_STRING / 2))
            }
            (Kind::Text, Variation::Longest) if self.is_kafka => {
                Value::Data(words(MAX_KAFKA_STRING))
            }
            (_, Variation::Longest) => Value::Data(words(self.length)),
            _ => return self.longest_list(field, variation),
        };
        if field.is_list {
            Value::List(vec![value])
        } else {
            value
        }
    }

    fn longest_list(&self, field: &Field, variation: Variation) -> Value {
        let item = self.valid_item(field, "");
        let distinct_items = |count, prefix| {
            let items = (0..count).map(|number| distinct(field, &item, prefix, number));
            Value::List(items.collect())
        };

        match variation {
            Variation::Empty => Value::Repeated(Box::new(self.empty_item(field)), self.count),
            Variation::Excessive => {
                Value::Repeated(Box::new(self.empty_item(field)), EXCESSIVE_ITEMS)
            }
            Variation::Distinct => distinct_items(self.count, values::PREFIX),
            Variation::Forbidden => distinct_items(self.count, "other-"),
            Variation::AfterLongNames => {
                distinct_items(self.count.min(ITEMS_AFTER_LONG_NAME), values::PREFIX)
            }
            _ => Value::Repeated(Box::new(item.clone()), self.count),
        }
    }

    fn empty_item(&self, field: &Field) -> Value {
        match &field.kind {
            Kind::Fixed(_) | Kind::Varint => Value::Number(0),
            Kind::Uuid => Value::Data(Bytes::from_static(&[0; 16])),
            Kind::Text | Kind::Bytes => Value::text(""),
            Kind::Message(fields) => {
                let values = fields.iter().map(|field| {
                    if !self.is_kafka {
                        Value::Absent
                    } else if field.is_list {
                        Value::List(Vec::new())
                    } else {
                        self.empty_item(field)
                    }
                });
                Value::Message(values.collect())
            }
        }
    }
}

fn is_pattern(field: &Field) -> bool {
    field.name.ends_with("pattern") || field.name.ends_with("regex")
}

/// Whether a field is sent. Of a `oneof`, that is the target or else the first field.
fn is_chosen(fields: &[Field], index: usize, target: Option<usize>) -> bool {
    let oneof = fields[index].oneof;
    if oneof.is_none() {
        return true;
    }

    let has_target = target.is_some_and(|target| fields[target].oneof == oneof);
    !has_target && fields.iter().position(|field| field.oneof == oneof) == Some(index)
}

/// Copies an item with names, ids and partitions that depend on `number`.
fn distinct(field: &Field, item: &Value, prefix: &str, number: usize) -> Value {
    match (&field.kind, item) {
        (Kind::Message(fields), Value::Message(values)) => {
            let values = fields.iter().zip(values);
            let values = values.map(|(field, value)| distinct(field, value, prefix, number));
            Value::Message(values.collect())
        }
        (_, Value::List(items)) => {
            let items = items
                .iter()
                .map(|item| distinct(field, item, prefix, number));
            Value::List(items.collect())
        }
        (Kind::Text, Value::Data(_)) => Value::text(format!("{prefix}{number:x}")),
        // The first item keeps the tenant's topic.
        (_, Value::Data(_)) if number == 0 => item.clone(),
        (_, Value::Data(_)) if field.name == "topic_id" => {
            Value::Data((number as u128 + 1).to_be_bytes().to_vec().into())
        }
        (_, Value::Number(_)) if field.is_list || values::is_partition(field) => {
            Value::Number(number as i64)
        }
        _ => item.clone(),
    }
}

/// A name of the tenant with `length` bytes: `tenant-0,1,2,…`.
fn words(length: usize) -> Bytes {
    let mut bytes = values::PREFIX.as_bytes().to_vec();
    let mut number = 0;
    while bytes.len() < length {
        bytes.extend_from_slice(format!("{number:x},").as_bytes());
        number += 1;
    }
    bytes.truncate(length);
    bytes.into()
}
