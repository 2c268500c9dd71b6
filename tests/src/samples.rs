//! Sample values of a type, generated from its `Deserialize`. So a test covers a new variant or field without being told.

use quire_raft::rng::Rng;
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer as _, Visitor};
use std::collections::BTreeMap;

/// The value of every number that is set. No node of a test has this id.
const NUMBER: u8 = 77;

/// Values of `T`, with repetitions. Every variant of every enum in it occurs with all fields set, and most occur with
/// some or all of their fields empty, false or zero.
pub fn samples<T: DeserializeOwned>() -> Vec<T> {
    let mut generator = Generator { rng: Rng::new(1), fill_chance: 1000, variants: BTreeMap::new() };
    let mut samples = Vec::new();
    while samples.is_empty() || generator.variants.values().flatten().any(|is_seen| !is_seen) {
        samples.push(T::deserialize(&mut generator).unwrap());
    }
    for fill_chance in [0, 500].repeat(samples.len()) {
        generator.fill_chance = fill_chance;
        samples.push(T::deserialize(&mut generator).unwrap());
    }
    samples
}

struct Generator {
    rng: Rng,
    /// The chance that a field is set, in thousandths.
    fill_chance: u64,
    /// For each enum, which of its variants have occurred.
    variants: BTreeMap<&'static str, Vec<bool>>,
}

impl Generator {
    fn is_set(&mut self) -> bool {
        self.rng.chance(self.fill_chance)
    }
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for &mut Generator {
    type Error = Error;

    /// Numbers. Any other type that gets here fails.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(if self.is_set() { NUMBER } else { 0 })
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple_struct
        identifier ignored_any
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.is_set())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(if self.is_set() { "sample" } else { "" })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_set() { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { left: self.is_set().into(), generator: self })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Elements { left: self.is_set().into(), generator: self })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { left: len, generator: self })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let index = self.rng.index(variants.len());
        self.variants.entry(name).or_insert_with(|| vec![false; variants.len()])[index] = true;
        visitor.visit_enum(Variant { name: variants[index], generator: self })
    }
}

struct Elements<'a> {
    left: usize,
    generator: &'a mut Generator,
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.generator)
    }
}

struct Variant<'a> {
    name: &'static str,
    generator: &'a mut Generator,
}

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        seed.deserialize(self.name.into_deserializer()).map(|variant| (variant, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.generator)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.generator.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.generator.deserialize_tuple(fields.len(), visitor)
    }
}
