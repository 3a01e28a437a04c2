//! Compiles a flat schema into the rules that the validator applies.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde_json::{Number, Value};

use super::pattern::{Pattern, Patterns};
use super::{flat, values};
use crate::error::InvalidSchema;

/// What a size or a number is compared with.
#[derive(Clone, Copy)]
pub(super) enum Measure {
    Number,
    Characters,
    Items,
    Properties,
}

/// A keyword that sets a lower or an upper limit.
pub(super) struct Bound {
    pub(super) keyword: &'static str,
    pub(super) measure: Measure,
    /// Whether it allows a value that compares with the limit in this way.
    pub(super) allows: fn(Ordering) -> bool,
}

const fn bound(keyword: &'static str, measure: Measure, allows: fn(Ordering) -> bool) -> Bound {
    Bound {
        keyword,
        measure,
        allows,
    }
}

pub(super) static BOUNDS: [Bound; 10] = [
    bound("minimum", Measure::Number, Ordering::is_ge),
    bound("maximum", Measure::Number, Ordering::is_le),
    bound("exclusiveMinimum", Measure::Number, Ordering::is_gt),
    bound("exclusiveMaximum", Measure::Number, Ordering::is_lt),
    bound("minLength", Measure::Characters, Ordering::is_ge),
    bound("maxLength", Measure::Characters, Ordering::is_le),
    bound("minItems", Measure::Items, Ordering::is_ge),
    bound("maxItems", Measure::Items, Ordering::is_le),
    bound("minProperties", Measure::Properties, Ordering::is_ge),
    bound("maxProperties", Measure::Properties, Ordering::is_le),
];

/// A compiled schema.
#[derive(Default)]
pub(super) struct Rules {
    /// These come first, so that the wrong branch of a union fails early.
    pub(super) assertions: Vec<Assertion>,
    pub(super) applicators: Vec<Applicator>,
    pub(super) unevaluated_properties: Option<Box<Rules>>,
    pub(super) unevaluated_items: Option<Box<Rules>>,
}

/// A rule that has no subschemas.
pub(super) enum Assertion {
    Never,
    Type(Vec<String>),
    /// The equality keys of the allowed values.
    Enum(HashSet<Vec<u8>>),
    Bound(&'static Bound, Number),
    MultipleOf(Number),
    Pattern(Arc<Pattern>),
    UniqueItems,
    /// With a `trigger`, the property is required only in an object that has the trigger.
    Required {
        name: String,
        trigger: Option<Arc<str>>,
    },
}

/// A rule that applies subschemas to the value or to its parts.
pub(super) enum Applicator {
    Reference(usize),
    All(Rules),
    AnyOf(Vec<Rules>),
    OneOf(Vec<Rules>),
    Not(Rules),
    /// The schemas of `if`, `then` and `else`.
    Conditional(Box<[Rules; 3]>),
    Dependent(String, Rules),
    Properties(Box<Properties>),
    PropertyNames(Rules),
    Items(Vec<Rules>, Option<Rules>),
    Contains {
        rules: Rules,
        min: usize,
        max: usize,
    },
}

pub(super) struct Properties {
    pub(super) by_name: HashMap<String, Rules>,
    pub(super) by_pattern: Vec<(Arc<Pattern>, Rules)>,
    pub(super) additional: Option<Rules>,
}

/// The strings of a keyword such as `type` or `required`.
pub(super) fn strings(value: &Value) -> impl Iterator<Item = &str> {
    let list = value.as_array().into_iter().flatten();
    list.chain([value]).filter_map(Value::as_str)
}

/// The entries of a keyword such as `properties`.
pub(super) fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

impl Rules {
    pub(super) fn compile(schema: &Value, patterns: &mut Patterns) -> Result<Self, InvalidSchema> {
        Ok(Self {
            assertions: assertions(schema, patterns)?,
            applicators: in_place_applicators(schema, patterns)?
                .into_iter()
                .chain(part_applicators(schema, patterns)?)
                .collect(),
            unevaluated_properties: optional(&schema["unevaluatedProperties"], patterns)?
                .map(Box::new),
            unevaluated_items: optional(&schema["unevaluatedItems"], patterns)?.map(Box::new),
        })
    }
}

fn optional(schema: &Value, patterns: &mut Patterns) -> Result<Option<Rules>, InvalidSchema> {
    match schema {
        Value::Null => Ok(None),
        _ => Rules::compile(schema, patterns).map(Some),
    }
}

fn list(schemas: &Value, patterns: &mut Patterns) -> Result<Vec<Rules>, InvalidSchema> {
    let schemas = schemas.as_array().into_iter().flatten();
    schemas
        .map(|schema| Rules::compile(schema, patterns))
        .collect()
}

fn assertions(schema: &Value, patterns: &mut Patterns) -> Result<Vec<Assertion>, InvalidSchema> {
    let mut assertions = Vec::new();
    if *schema == false {
        assertions.push(Assertion::Never);
    }
    if let Some(types) = schema.get("type") {
        assertions.push(Assertion::Type(strings(types).map(str::to_owned).collect()));
    }
    if let Some(value) = schema.get("const") {
        assertions.push(Assertion::Enum([values::equality_key(value)].into()));
    }
    if let Value::Array(values) = &schema["enum"] {
        assertions.push(Assertion::Enum(
            values.iter().map(values::equality_key).collect(),
        ));
    }

    for bound in &BOUNDS {
        if let Value::Number(limit) = &schema[bound.keyword] {
            assertions.push(Assertion::Bound(bound, limit.clone()));
        }
    }
    if let Value::Number(divisor) = &schema["multipleOf"] {
        assertions.push(Assertion::MultipleOf(divisor.clone()));
    }
    if let Value::String(pattern) = &schema["pattern"] {
        assertions.push(Assertion::Pattern(patterns.compile(pattern)?));
    }
    if schema["uniqueItems"] == true {
        assertions.push(Assertion::UniqueItems);
    }

    let mut require = |names: &Value, trigger: Option<Arc<str>>| {
        assertions.extend(strings(names).map(|name| Assertion::Required {
            name: name.to_owned(),
            trigger: trigger.clone(),
        }));
    };
    require(&schema["required"], None);
    for (trigger, names) in entries(&schema["dependentRequired"]) {
        require(names, Some(trigger.as_str().into()));
    }
    Ok(assertions)
}

fn in_place_applicators(
    schema: &Value,
    patterns: &mut Patterns,
) -> Result<Vec<Applicator>, InvalidSchema> {
    let mut applicators = Vec::from_iter(flat::target(schema).map(Applicator::Reference));
    applicators.extend(
        list(&schema["allOf"], patterns)?
            .into_iter()
            .map(Applicator::All),
    );
    applicators.extend(optional(&schema["not"], patterns)?.map(Applicator::Not));
    if let Some(schemas) = schema.get("anyOf") {
        applicators.push(Applicator::AnyOf(list(schemas, patterns)?));
    }
    if let Some(schemas) = schema.get("oneOf") {
        applicators.push(Applicator::OneOf(list(schemas, patterns)?));
    }

    if let Some(condition) = optional(&schema["if"], patterns)? {
        let then = optional(&schema["then"], patterns)?.unwrap_or_default();
        let otherwise = optional(&schema["else"], patterns)?.unwrap_or_default();
        applicators.push(Applicator::Conditional(Box::new([
            condition, then, otherwise,
        ])));
    }
    for (trigger, schema) in entries(&schema["dependentSchemas"]) {
        applicators.push(Applicator::Dependent(
            trigger.clone(),
            Rules::compile(schema, patterns)?,
        ));
    }
    Ok(applicators)
}

fn part_applicators(
    schema: &Value,
    patterns: &mut Patterns,
) -> Result<Vec<Applicator>, InvalidSchema> {
    let mut applicators = Vec::new();

    let mut by_name = HashMap::new();
    for (name, schema) in entries(&schema["properties"]) {
        by_name.insert(name.clone(), Rules::compile(schema, patterns)?);
    }
    let mut by_pattern = Vec::new();
    for (pattern, schema) in entries(&schema["patternProperties"]) {
        by_pattern.push((
            patterns.compile(pattern)?,
            Rules::compile(schema, patterns)?,
        ));
    }
    let additional = optional(&schema["additionalProperties"], patterns)?;
    if !by_name.is_empty() || !by_pattern.is_empty() || additional.is_some() {
        applicators.push(Applicator::Properties(Box::new(Properties {
            by_name,
            by_pattern,
            additional,
        })));
    }
    applicators
        .extend(optional(&schema["propertyNames"], patterns)?.map(Applicator::PropertyNames));

    let prefix = list(&schema["prefixItems"], patterns)?;
    let rest = optional(&schema["items"], patterns)?;
    if !prefix.is_empty() || rest.is_some() {
        applicators.push(Applicator::Items(prefix, rest));
    }
    if let Some(rules) = optional(&schema["contains"], patterns)? {
        let count = |keyword: &str| schema[keyword].as_f64().map(|count| count as usize);
        applicators.push(Applicator::Contains {
            rules,
            min: count("minContains").unwrap_or(1),
            max: count("maxContains").unwrap_or(usize::MAX),
        });
    }
    Ok(applicators)
}
