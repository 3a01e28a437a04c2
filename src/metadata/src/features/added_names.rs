//! Lists the commands, fields and variants that were added after level 1, and finds them in a value that is about to be
//! written. A node of an earlier release stops at a name that it does not know, so none may be written below its level (M7).

use serde::Serialize;
use serde::de::value::Error;
use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// A field or variant, with the names that serde gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AddedName {
    /// The struct or enum that has it. For a field of a variant, this is the variant.
    pub(crate) owner: &'static str,
    pub(crate) name: &'static str,
    /// The first feature level that has it.
    pub(crate) level: u32,
}

/// Every field or variant that a type of an earlier level has gained. The members of a new type need no entry, because
/// it is reached only through one of these. `features/tests.rs` fails if an entry is missing.
pub(crate) const ADDED_NAMES: &[AddedName] = &[];

/// Returns one of `names` that is too new for `level`, if the encoding of `value` would contain it.
pub(crate) fn find_newer_name(
    value: &(impl Serialize + ?Sized),
    level: u32,
    names: &[AddedName],
) -> Option<AddedName> {
    if names.iter().all(|name| name.level <= level) {
        return None;
    }

    let mut search = NameSearch {
        names,
        level,
        newer_name: None,
    };
    let visitor = NameVisitor {
        search: &mut search,
        owner: "",
    };
    value
        .serialize(visitor)
        .expect("metadata types can always be serialized");
    search.newer_name
}

struct NameSearch<'a> {
    names: &'a [AddedName],
    level: u32,
    newer_name: Option<AddedName>,
}

/// A serializer that writes nothing, and only looks at the names of fields and variants.
struct NameVisitor<'a, 'b> {
    search: &'a mut NameSearch<'b>,
    /// The struct or variant whose fields are being visited.
    owner: &'static str,
}

impl NameVisitor<'_, '_> {
    fn check(&mut self, owner: &str, name: &str) {
        let search = &mut *self.search;
        let is_newer = |added: &&AddedName| {
            added.level > search.level && added.owner == owner && added.name == name
        };
        if let Some(added) = search.names.iter().find(is_newer) {
            search.newer_name = Some(*added);
        }
    }

    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(NameVisitor {
            search: self.search,
            owner: "",
        })
    }

    fn enter_variant(mut self, owner: &str, variant: &'static str) -> Self {
        self.check(owner, variant);
        self.owner = variant;
        self
    }
}

/// Implements the methods for values that contain no names.
macro_rules! without_names {
    ($($method:ident($($argument:ty)?)),+) => {
        $(fn $method(self $(, _: $argument)?) -> Result<(), Error> {
            Ok(())
        })+
    };
}

impl Serializer for NameVisitor<'_, '_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    without_names! {
        serialize_bool(bool), serialize_char(char), serialize_str(&str), serialize_bytes(&[u8]),
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_f32(f32), serialize_f64(f64), serialize_none(), serialize_unit(), serialize_unit_struct(&'static str)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(self, owner: &'static str, _: usize) -> Result<Self, Error> {
        Ok(Self { owner, ..self })
    }

    fn serialize_unit_variant(
        mut self,
        owner: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<(), Error> {
        self.check(owner, variant);
        Ok(())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        owner: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.enter_variant(owner, variant).visit(value)
    }

    fn serialize_tuple_variant(
        self,
        owner: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.enter_variant(owner, variant))
    }

    fn serialize_struct_variant(
        self,
        owner: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self.enter_variant(owner, variant))
    }
}

/// Implements the traits for the parts of a compound value. Each method has a `name` if the part is a field.
macro_rules! visit_parts {
    ($($trait:ident: $($method:ident($($name:ident)?)),+;)+) => {
        $(impl $trait for NameVisitor<'_, '_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error> {
                $(self.check(self.owner, $name);)?
                self.visit(value)
            })+

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        })+
    };
}

visit_parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}
