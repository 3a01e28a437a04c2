//! A deserializer that invents the values that a type asks for, and thereby learns the names of all its fields and
//! variants. It cannot see inside an untagged enum, whose variants have no names in the encoding.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use crate::features::added_names::AddedName;

/// The texts that are offered to a type until it accepts one. Add one if a new type accepts none of them.
const TEXTS: [&str; 8] = [
    "01010101010101010101010101010101",
    "0101010101010101010101010101010101010101010101010101010101010101",
    "NOT_CONTROLLER",
    "User:name",
    "127.0.0.1",
    "earliest",
    "*",
    "1",
];

/// A place that needs a text: its owner, its name, and the number of texts since then.
type Place = (&'static str, &'static str, usize);

#[derive(Default)]
pub(super) struct Sampler {
    /// The names that the samples must not have.
    omitted: Vec<AddedName>,
    /// The names that the samples have had, as `Owner.name`.
    pub(super) names: BTreeSet<String>,
    /// For each enum, how many of its variants have been chosen. They take turns.
    turns: BTreeMap<(&'static str, Vec<&'static str>), usize>,
    /// For each place, the number of `TEXTS` that it has refused.
    refusals: BTreeMap<Place, usize>,
    place: Place,
}

impl Sampler {
    pub(super) fn omitting(omitted: Vec<AddedName>) -> Self {
        Self {
            omitted,
            ..Self::default()
        }
    }

    /// Returns values that together have every field and variant of `T`, and of the types in it.
    pub(super) fn samples<T: DeserializeOwned>(&mut self) -> Vec<T> {
        let mut samples = Vec::new();
        loop {
            let turns = self.turns.clone();
            match T::deserialize(&mut *self) {
                Ok(sample) => samples.push(sample),
                Err(error) => {
                    let refusals = self.refusals.entry(self.place).or_default();
                    *refusals += 1;
                    assert!(*refusals < TEXTS.len(), "{:?}: {error}", self.place);
                    self.turns = turns;
                    continue;
                }
            }

            let mut enums = self.turns.iter();
            if enums.all(|((_, variants), turns)| *turns >= variants.len()) {
                return samples;
            }
        }
    }

    fn without_omitted(&self, owner: &str, names: &[&'static str]) -> Vec<&'static str> {
        let mut names = names.to_vec();
        names.retain(|name| {
            let mut omitted = self.omitted.iter();
            !omitted.any(|added| added.owner == owner && added.name == *name)
        });
        names
    }

    fn enter<'de, S: DeserializeSeed<'de>>(
        &mut self,
        owner: &'static str,
        name: &'static str,
        seed: S,
    ) -> Result<S::Value, Error> {
        self.names.insert(format!("{owner}.{name}"));
        self.place = (owner, name, 0);
        seed.deserialize(StrDeserializer::new(name))
    }

    fn parts(&mut self, count: usize) -> Parts<'_> {
        Parts {
            sampler: self,
            count,
        }
    }
}

/// Implements methods that give the visitor a fixed value.
macro_rules! fixed_values {
    ($($($method:ident),+ => $visit:ident($($value:expr)?);)+) => {
        $(fixed_values!(@each $visit($($value)?) $($method)+);)+
    };
    (@each $visit:ident $arguments:tt $($method:ident)+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit $arguments
        })+
    };
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    fixed_values! {
        deserialize_bool => visit_bool(true);
        deserialize_i8, deserialize_i16, deserialize_i32, deserialize_i64, deserialize_f32, deserialize_f64 => visit_u64(1);
        deserialize_u8, deserialize_u16, deserialize_u32, deserialize_u64, deserialize_u128 => visit_u64(1);
        deserialize_unit => visit_unit();
    }

    serde::forward_to_deserialize_any! { char str string bytes byte_buf unit_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.place.2 += 1;
        let refusals = self.refusals.get(&self.place).copied().unwrap_or_default();
        visitor.visit_str(TEXTS[refusals])
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.parts(1))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.parts(length))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.parts(1))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        owner: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let fields = self.without_omitted(owner, fields);
        visitor.visit_map(Fields {
            sampler: self,
            owner,
            fields,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        owner: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let variants = self.without_omitted(owner, variants);
        let turns = self.turns.entry((owner, variants.clone())).or_default();
        let name = variants[*turns % variants.len()];
        *turns += 1;
        visitor.visit_enum(Variant {
            sampler: self,
            owner,
            name,
        })
    }
}

/// The remaining elements of a sequence, or entries of a map.
struct Parts<'a> {
    sampler: &'a mut Sampler,
    count: usize,
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.count == 0 {
            return Ok(None);
        }
        self.count -= 1;
        seed.deserialize(&mut *self.sampler).map(Some)
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.sampler)
    }
}

/// The remaining fields of a struct or variant.
struct Fields<'a> {
    sampler: &'a mut Sampler,
    owner: &'static str,
    fields: Vec<&'static str>,
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let field = self.fields.pop();
        let key = field.map(|field| self.sampler.enter(self.owner, field, seed));
        key.transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.sampler)
    }
}

struct Variant<'a> {
    sampler: &'a mut Sampler,
    owner: &'static str,
    name: &'static str,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let variant = self.sampler.enter(self.owner, self.name, seed)?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        // The fields have no names, so a further one would otherwise go unnoticed.
        let name = self.name;
        self.sampler.names.insert(format!("{name}.({length})"));
        self.sampler.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.sampler.deserialize_struct(self.name, fields, visitor)
    }
}
