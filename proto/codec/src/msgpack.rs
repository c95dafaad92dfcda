//! Decodes MessagePack with little generated code. `rmp_serde` encodes it.
//!
//! `rmp_serde`'s decoder compiles its parser once per visitor, and each type for four deserializers. Here the parser
//! is not generic, and there is one deserializer.
//!
//! Released servers decode the same log with `rmp_serde`, so both must accept exactly the same bytes, including forms
//! that kfs never writes. `proto/tests/fuzz` compares them.

mod parser;

use parser::{Parser, Token};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, Visitor};

/// Why bytes are not a value of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(Box<str>);

type Result<T> = std::result::Result<T, Error>;

/// Decodes the value at the start of `bytes`, and ignores the rest.
pub fn decode<'de, T: Deserialize<'de>>(mut bytes: &'de [u8]) -> Result<T> {
    take(&mut bytes)
}

/// Removes one value from the start of `input`.
pub fn take<'de, T: Deserialize<'de>>(input: &mut &'de [u8]) -> Result<T> {
    let mut parser = Parser::new(input);
    let value = T::deserialize(&mut parser);
    *input = parser.rest();
    value
}

/// Whether `bytes` end where a value would start: they are empty, or hold only the first items of an array or map.
///
/// Released servers accept either after a record's body.
pub fn lacks_value(bytes: &[u8]) -> bool {
    bytes.is_empty() || Parser::new(bytes).skip().is_err_and(|error| &*error.0 == parser::MISSING_VALUE)
}

impl de::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Error {
        Error(message.to_string().into())
    }
}

impl<'de> Deserializer<'de> for &mut Parser<'de> {
    type Error = Error;

    serde::forward_to_deserialize_any!(bool u8 u16 u32 u64 i8 i16 i32 i64 f32 f64 char str string bytes byte_buf unit map);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.token()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::Float(value) => visitor.visit_f64(value),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Binary(bytes) | Token::InvalidText(bytes) => visitor.visit_borrowed_bytes(bytes),
            token => Items::of(self, token, &visitor)?.visit(visitor),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u128(self.wide_number()?)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.token()? {
            Token::Unsigned(index) => visitor.visit_u64(index),
            token => {
                // Derived visitors match a name's bytes as they match its text.
                let name = token.name(&visitor)?;
                visitor.visit_bytes(name)
            }
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skip()?;
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.take_nil()? { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        self.unit_struct()?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        self.peek()?;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let token = self.token()?;
        Items::of(self, token, &visitor)?.visit(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        let has_value = self.start_variant()?;
        visitor.visit_enum(Variant { parser: self, has_value })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The unread part of a sequence, map or struct.
struct Items<'a, 'de> {
    parser: &'a mut Parser<'de>,
    source: Source<'de>,
    left: usize,
}

enum Source<'de> {
    Array,
    Map,
    /// Binary data can stand for a sequence of numbers. The visitor need not read all of them.
    Binary(&'de [u8]),
}

impl<'a, 'de> Items<'a, 'de> {
    fn of(parser: &'a mut Parser<'de>, token: Token<'de>, expected: &dyn de::Expected) -> Result<Self> {
        let (source, left) = match token {
            Token::Array(count) => (Source::Array, count),
            Token::Map(count) => (Source::Map, count),
            Token::Binary(bytes) => return Ok(Items { parser, source: Source::Binary(bytes), left: bytes.len() }),
            _ => return Err(token.mismatch(expected)),
        };
        parser.enter()?;
        Ok(Items { parser, source, left })
    }

    fn visit<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let value =
            if let Source::Map = self.source { visitor.visit_map(&mut self) } else { visitor.visit_seq(&mut self) };
        if value.is_ok() {
            self.finish()?;
        }
        value
    }

    fn advance(&mut self) -> bool {
        if self.left == 0 {
            return false;
        }
        if let Source::Binary(bytes) = self.source {
            self.parser.insert_byte(bytes[bytes.len() - self.left]);
        }
        self.left -= 1;
        true
    }

    fn finish(&mut self) -> Result<()> {
        match (&self.source, self.left) {
            (Source::Binary(_), _) => {}
            (_, 0) => self.parser.leave(),
            (_, left) => return Err(Error(format!("{left} more items than expected").into())),
        }
        Ok(())
    }
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.advance() { seed.deserialize(&mut *self.parser).map(Some) } else { Ok(None) }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.parser)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

/// An enum value: a bare name, or a map from the name to the variant's value.
struct Variant<'a, 'de> {
    parser: &'a mut Parser<'de>,
    has_value: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn value(self) -> Result<&'a mut Parser<'de>> {
        if self.has_value { Ok(self.parser) } else { Err(Error("a variant lacks its value".into())) }
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self.parser)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        if self.has_value { <()>::deserialize(self.parser) } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.value()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.value()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        self.value()?.deserialize_seq(visitor)
    }
}
