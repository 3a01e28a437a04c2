//! Validates records within a budget of steps and a limit on recursion (SR-10, SR-18).
//!
//! The library's validator cannot be interrupted, and a small schema can keep it busy for hours or make it overflow the
//! stack. Here, every loop and every operation on a whole string or subtree must pay with [`Walk::spend`].

use std::collections::{HashMap, HashSet};
use std::{mem, ptr};

use serde_json::{Map, Number, Value};

use super::flat::FlatSchema;
use super::pattern::{Pattern, Patterns};
use super::rules::{Applicator, Assertion, Measure, Properties, Rules};
use super::text;
use super::values::{self, quote};
use crate::MAX_DEPTH;
use crate::error::{DecodeError, InvalidSchema};

/// This is meant to allow about a second per MB. An unoptimized build takes 3 s, or 20 s with the worst patterns.
const STEPS_PER_BYTE: usize = 50;
/// The steps that even the smallest record gets, because it may have to try each branch of a large union.
const BASE_STEPS: usize = 32 << 10;
/// The maximum number of schemas in progress. A recursive union needs about four for each level of the value.
/// Each takes about 2 KiB of stack in an unoptimized build.
const MAX_RECURSION: usize = 5 * MAX_DEPTH;
/// The result of a reference is remembered only if it took this many steps.
const MIN_REMEMBERED_STEPS: usize = 128;
const MAX_REMEMBERED_RESULTS: usize = 50_000;
/// The maximum number of values in a record. A value that takes two bytes as text can take hundreds when it is parsed.
const MAX_VALUES: usize = 300_000;

pub(super) struct Validator {
    definitions: Vec<Rules>,
    pattern_memory: usize,
}

impl Validator {
    pub(super) fn new(schema: &FlatSchema) -> Result<Self, InvalidSchema> {
        let mut patterns = Patterns::default();
        let definitions = schema
            .definitions()
            .iter()
            .map(|definition| Rules::compile(definition, &mut patterns))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            definitions,
            pattern_memory: patterns.memory,
        })
    }

    pub(super) fn pattern_memory(&self) -> usize {
        self.pattern_memory
    }

    /// `json` must have passed [`text::compact`], which limits its depth.
    pub(super) fn validate(&self, json: &str) -> Result<(), DecodeError> {
        if json.bytes().filter(|byte| b"[{,".contains(byte)).count() > MAX_VALUES {
            return Err(DecodeError::TooComplex);
        }

        let record = quorate_types::parse_json(json.as_bytes()).map_err(text::not_json)?;
        let mut walk = Walk {
            definitions: &self.definitions,
            steps: json
                .len()
                .saturating_mul(STEPS_PER_BYTE)
                .saturating_add(BASE_STEPS),
            recursion: 0,
            evaluated: None,
            results: HashMap::new(),
        };

        let (value, reason) = match walk.apply(&self.definitions[0], &record) {
            Ok(()) => return Ok(()),
            Err(Stop::TooComplex) => return Err(DecodeError::TooComplex),
            Err(Stop::Unsupported(pattern)) => {
                return Err(DecodeError::Mismatch(format!(
                    "it cannot be validated, because the schema's pattern {} is too large, or uses look-around or a backreference",
                    quote(&pattern.text)
                )));
            }
            Err(Stop::Failed(value, assertion)) => (value, describe(assertion)),
            Err(Stop::Mismatch(value, reason)) => (value, reason.to_owned()),
        };
        let path = values::pointer_to(value, &record).unwrap_or_default();
        Err(DecodeError::Mismatch(format!(
            "#{}: {reason}",
            values::shorten(&path, 200)
        )))
    }
}

fn describe(assertion: &Assertion) -> String {
    match assertion {
        Assertion::Never => "the schema does not allow it".to_owned(),
        Assertion::Type(types) => format!("it must be of type {}", types.join(" or ")),
        Assertion::Enum(_) => "it is not one of the values that the schema allows".to_owned(),
        Assertion::Bound(bound, limit) => format!("it violates the {} of {limit}", bound.keyword),
        Assertion::MultipleOf(divisor) => format!("it must be a multiple of {divisor}"),
        Assertion::Pattern(pattern) => format!("it must match {}", quote(&pattern.text)),
        Assertion::UniqueItems => "its items must be unique".to_owned(),
        Assertion::Required { name, .. } => {
            format!("the required property \"{}\" is missing", quote(name))
        }
    }
}

/// Why a schema was not satisfied. Most failures are discarded by a union, so they allocate nothing, and the value is
/// only an address, from which its path is found at the end.
#[derive(Clone, Copy)]
enum Stop<'a> {
    Failed(*const Value, &'a Assertion),
    Mismatch(*const Value, &'static str),
    Unsupported(&'a Pattern),
    TooComplex,
}

type Outcome<'a, T = ()> = Result<T, Stop<'a>>;

/// Turns a mismatch into `false`. Running out of steps is not a mismatch, or `not` would turn it into a success.
fn is_match(outcome: Outcome<'_>) -> Outcome<'_, bool> {
    match outcome {
        Ok(()) => Ok(true),
        Err(Stop::Failed(..) | Stop::Mismatch(..)) => Ok(false),
        Err(stop) => Err(stop),
    }
}

/// The validation of one record.
struct Walk<'a> {
    definitions: &'a [Rules],
    steps: usize,
    recursion: usize,
    /// The parts of the current value that have matched a schema, while an `unevaluated…` keyword needs to know them.
    evaluated: Option<Vec<*const Value>>,
    /// Results by definition and value. Without them, each branch of a recursive union would validate the same subtree
    /// again, which is exponential in its depth.
    results: HashMap<(usize, *const Value), Outcome<'a>>,
}

impl<'a> Walk<'a> {
    fn spend(&mut self, steps: usize) -> Outcome<'a> {
        self.steps = self.steps.checked_sub(steps).ok_or(Stop::TooComplex)?;
        Ok(())
    }

    fn apply(&mut self, rules: &'a Rules, value: &Value) -> Outcome<'a> {
        self.spend(1)?;
        if self.recursion >= MAX_RECURSION {
            return Err(Stop::TooComplex);
        }
        for assertion in &rules.assertions {
            if !self.holds(assertion, value)? {
                return Err(Stop::Failed(value, assertion));
            }
        }

        let unevaluated = match value {
            Value::Object(_) => rules.unevaluated_properties.as_deref(),
            Value::Array(_) => rules.unevaluated_items.as_deref(),
            _ => None,
        };
        self.recursion += 1;
        let outcome = match unevaluated {
            Some(unevaluated) => self.apply_with_unevaluated(rules, unevaluated, value),
            None => self.run_all(rules, value),
        };
        self.recursion -= 1;
        outcome
    }

    fn holds(&mut self, assertion: &'a Assertion, value: &Value) -> Outcome<'a, bool> {
        self.spend(1)?;
        Ok(match (assertion, value) {
            (Assertion::Never, _) => false,
            (Assertion::Type(types), _) => types.iter().any(|name| has_type(value, name)),
            (Assertion::Enum(keys), _) => keys.contains(&self.equality_key(value)?),
            (Assertion::Bound(bound, limit), _) => self
                .measure(bound.measure, value)?
                .is_none_or(|size| (bound.allows)(values::compare(&size, limit))),
            (Assertion::MultipleOf(divisor), Value::Number(number)) => {
                self.spend(32)?;
                values::is_multiple(number, divisor)
            }
            (Assertion::Pattern(pattern), Value::String(_)) => self.search(pattern, value)?,
            (Assertion::UniqueItems, Value::Array(items)) => {
                let mut keys = HashSet::new();
                for item in items {
                    keys.insert(self.equality_key(item)?);
                }
                keys.len() == items.len()
            }
            (Assertion::Required { name, trigger }, Value::Object(members)) => match trigger {
                Some(trigger) if !self.has(members, trigger)? => true,
                _ => self.has(members, name)?,
            },
            _ => true,
        })
    }

    fn equality_key(&mut self, value: &Value) -> Outcome<'a, Vec<u8>> {
        let key = values::equality_key(value);
        self.spend(3 + key.len() / 8)?;
        Ok(key)
    }

    fn measure(&mut self, measure: Measure, value: &Value) -> Outcome<'a, Option<Number>> {
        Ok(match (measure, value) {
            (Measure::Number, Value::Number(number)) => Some(number.clone()),
            (Measure::Characters, Value::String(string)) => {
                self.spend(string.len() / 32)?;
                Some(string.chars().count().into())
            }
            (Measure::Items, Value::Array(items)) => Some(items.len().into()),
            (Measure::Properties, Value::Object(members)) => Some(members.len().into()),
            _ => None,
        })
    }

    fn search(&mut self, pattern: &'a Pattern, string: &Value) -> Outcome<'a, bool> {
        self.spend(pattern.cost(string.as_str().map_or(0, str::len)))?;
        pattern.is_match(string).ok_or(Stop::Unsupported(pattern))
    }

    fn has(&mut self, members: &Map<String, Value>, name: &str) -> Outcome<'a, bool> {
        let comparisons = 1 + members.len().max(1).ilog2() as usize;
        self.spend(comparisons * (1 + name.len() / 64))?;
        Ok(members.contains_key(name))
    }

    fn run_all(&mut self, rules: &'a Rules, value: &Value) -> Outcome<'a> {
        for applicator in &rules.applicators {
            self.spend(1)?;
            self.run(applicator, value)?;
        }
        Ok(())
    }

    /// Only dispatches, because its frame is on the stack once for each level of recursion.
    fn run(&mut self, applicator: &'a Applicator, value: &Value) -> Outcome<'a> {
        match (applicator, value) {
            (Applicator::Reference(index), _) => self.reference(*index, value),
            (Applicator::All(rules), _) => self.apply(rules, value),
            (Applicator::AnyOf(branches), _) => self.any_of(branches, value),
            (Applicator::OneOf(branches), _) => self.one_of(branches, value),
            (Applicator::Not(rules), _) => self.not(rules, value),
            (Applicator::Conditional(branches), _) => self.conditional(branches, value),
            (Applicator::Dependent(trigger, rules), Value::Object(members)) => {
                if self.has(members, trigger)? {
                    self.apply(rules, value)
                } else {
                    Ok(())
                }
            }
            (Applicator::Properties(properties), Value::Object(members)) => {
                self.properties(properties, members)
            }
            (Applicator::PropertyNames(rules), Value::Object(members)) => {
                self.property_names(rules, members)
            }
            (Applicator::Items(prefix, rest), Value::Array(items)) => {
                self.items(prefix, rest.as_ref(), items)
            }
            (Applicator::Contains { rules, min, max }, Value::Array(items)) => {
                if (*min..=*max).contains(&self.count_matches(rules, items)?) {
                    Ok(())
                } else {
                    Err(Stop::Mismatch(
                        value,
                        "too few or too many items match `contains`",
                    ))
                }
            }
            _ => Ok(()),
        }
    }

    fn reference(&mut self, index: usize, value: &Value) -> Outcome<'a> {
        let rules = &self.definitions[index];
        // A result does not say which parts were evaluated. A string can be a temporary, whose address is used again.
        if self.evaluated.is_some() || !(value.is_object() || value.is_array()) {
            return self.apply(rules, value);
        }

        let key = (index, ptr::from_ref(value));
        if let Some(outcome) = self.results.get(&key) {
            return *outcome;
        }

        let steps = self.steps;
        let outcome = self.apply(rules, value);
        if steps - self.steps >= MIN_REMEMBERED_STEPS {
            if self.results.len() == MAX_REMEMBERED_RESULTS {
                self.results.clear();
            }
            self.results.insert(key, outcome);
        }
        outcome
    }

    /// Applies a schema that is allowed to fail. If it does, it has evaluated nothing.
    fn attempt(&mut self, rules: &'a Rules, value: &Value) -> Outcome<'a, bool> {
        let length = self.evaluated.as_ref().map_or(0, Vec::len);
        let is_match = is_match(self.apply(rules, value))?;
        if !is_match && let Some(evaluated) = &mut self.evaluated {
            evaluated.truncate(length);
        }
        Ok(is_match)
    }

    fn any_of(&mut self, branches: &'a [Rules], value: &Value) -> Outcome<'a> {
        let mut outcome = Err(Stop::Mismatch(value, "it matches no schema of `anyOf`"));
        for rules in branches {
            if self.attempt(rules, value)? {
                outcome = Ok(());
                // Otherwise the remaining branches could evaluate more parts.
                if self.evaluated.is_none() {
                    break;
                }
            }
        }
        outcome
    }

    fn one_of(&mut self, branches: &'a [Rules], value: &Value) -> Outcome<'a> {
        let mut matches = 0;
        for rules in branches {
            matches += usize::from(self.attempt(rules, value)?);
        }
        match matches {
            0 => Err(Stop::Mismatch(value, "it matches no schema of `oneOf`")),
            1 => Ok(()),
            _ => Err(Stop::Mismatch(
                value,
                "it matches several schemas of `oneOf`",
            )),
        }
    }

    fn not(&mut self, rules: &'a Rules, value: &Value) -> Outcome<'a> {
        if self.attempt(rules, value)? {
            return Err(Stop::Mismatch(value, "it matches the schema of `not`"));
        }
        Ok(())
    }

    fn conditional(&mut self, branches: &'a [Rules; 3], value: &Value) -> Outcome<'a> {
        let [condition, then, otherwise] = branches;
        let rules = if self.attempt(condition, value)? {
            then
        } else {
            otherwise
        };
        self.apply(rules, value)
    }

    /// Applies a schema to a property or an item of the current value.
    fn descend(&mut self, rules: &'a Rules, part: &Value) -> Outcome<'a> {
        let evaluated = self.evaluated.take();
        let outcome = self.apply(rules, part);
        self.evaluated = evaluated;

        if outcome.is_ok()
            && let Some(evaluated) = &mut self.evaluated
        {
            evaluated.push(part);
            return self.spend(4);
        }
        outcome
    }

    fn properties(
        &mut self,
        properties: &'a Properties,
        members: &Map<String, Value>,
    ) -> Outcome<'a> {
        for (name, member) in members {
            self.spend(2 + name.len() / 32)?;
            let mut is_additional = true;
            if let Some(rules) = properties.by_name.get(name) {
                is_additional = false;
                self.descend(rules, member)?;
            }
            for (pattern, rules) in &properties.by_pattern {
                if self.search(pattern, &name.as_str().into())? {
                    is_additional = false;
                    self.descend(rules, member)?;
                }
            }
            if is_additional && let Some(rules) = &properties.additional {
                self.descend(rules, member)?;
            }
        }
        Ok(())
    }

    fn property_names(&mut self, rules: &'a Rules, members: &Map<String, Value>) -> Outcome<'a> {
        for (name, member) in members {
            self.spend(2 + name.len() / 32)?;
            if !self.attempt(rules, &name.as_str().into())? {
                return Err(Stop::Mismatch(
                    member,
                    "its name does not match `propertyNames`",
                ));
            }
        }
        Ok(())
    }

    fn items(
        &mut self,
        prefix: &'a [Rules],
        rest: Option<&'a Rules>,
        items: &[Value],
    ) -> Outcome<'a> {
        for (index, item) in items.iter().enumerate() {
            let Some(rules) = prefix.get(index).or(rest) else {
                break;
            };
            self.descend(rules, item)?;
        }
        Ok(())
    }

    fn count_matches(&mut self, rules: &'a Rules, items: &[Value]) -> Outcome<'a, usize> {
        let mut matches = 0;
        for item in items {
            matches += usize::from(is_match(self.descend(rules, item))?);
        }
        Ok(matches)
    }

    fn apply_with_unevaluated(
        &mut self,
        rules: &'a Rules,
        unevaluated: &'a Rules,
        value: &Value,
    ) -> Outcome<'a> {
        let outer = self.evaluated.replace(Vec::new());
        // This function doubles the stack that a level takes.
        self.recursion += 1;
        let outcome = self.run_all(rules, value);
        self.recursion -= 1;
        let inner = mem::replace(&mut self.evaluated, outer);
        outcome?;

        let inner: HashSet<*const Value> = inner.into_iter().flatten().collect();
        let members = value.as_object().into_iter().flat_map(Map::values);
        let parts: Vec<&Value> = members
            .chain(value.as_array().into_iter().flatten())
            .collect();
        self.spend(2 * parts.len())?;

        for part in parts {
            if !inner.contains(&ptr::from_ref(part)) {
                self.descend(unevaluated, part)?;
            } else if let Some(outer) = &mut self.evaluated {
                outer.push(part);
            }
        }
        Ok(())
    }
}

fn has_type(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => {
            name == "number" || name == "integer" && values::is_integer(number)
        }
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}
