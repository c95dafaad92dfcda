//! Splits MessagePack into tokens.

use super::{Error, Result};
use rmp::Marker;
use serde::de::{self, Expected, Unexpected};

/// Arrays, maps and extensions may nest this deep.
const MAX_DEPTH: u16 = 1023;
pub(super) const MISSING_VALUE: &str = "the data ends before a value";

pub(super) struct Parser<'de> {
    rest: &'de [u8],
    depth: u16,
    /// The next token, while binary data is read as a sequence.
    byte: Option<u8>,
}

#[derive(Clone, Copy)]
pub(super) enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    /// A string that is not UTF-8.
    InvalidText(&'de [u8]),
    Binary(&'de [u8]),
    /// This many values follow.
    Array(usize),
    /// This many pairs of values follow.
    Map(usize),
    Extension,
}

impl<'de> Parser<'de> {
    pub fn new(input: &'de [u8]) -> Parser<'de> {
        Parser { rest: input, depth: 0, byte: None }
    }

    pub fn rest(&self) -> &'de [u8] {
        self.rest
    }

    pub fn insert_byte(&mut self, byte: u8) {
        self.byte = Some(byte);
    }

    pub fn token(&mut self) -> Result<Token<'de>> {
        if let Some(byte) = self.byte.take() {
            return Ok(Token::Unsigned(byte.into()));
        }
        let text = |bytes: &'de [u8]| std::str::from_utf8(bytes).map_or(Token::InvalidText(bytes), Token::Text);
        let marker = self.peek()?;
        self.rest = &self.rest[1..];
        Ok(match marker {
            Marker::Null => Token::Nil,
            Marker::False => Token::Bool(false),
            Marker::True => Token::Bool(true),
            Marker::FixPos(value) => Token::Unsigned(value.into()),
            Marker::U8 => Token::Unsigned(self.number::<1>()?),
            Marker::U16 => Token::Unsigned(self.number::<2>()?),
            Marker::U32 => Token::Unsigned(self.number::<4>()?),
            Marker::U64 => Token::Unsigned(self.number::<8>()?),
            Marker::FixNeg(value) => Token::Signed(value.into()),
            Marker::I8 => Token::Signed((self.number::<1>()? as i8).into()),
            Marker::I16 => Token::Signed((self.number::<2>()? as i16).into()),
            Marker::I32 => Token::Signed((self.number::<4>()? as i32).into()),
            Marker::I64 => Token::Signed(self.number::<8>()? as i64),
            Marker::F32 => Token::Float(f32::from_bits(self.number::<4>()? as u32).into()),
            Marker::F64 => Token::Float(f64::from_bits(self.number::<8>()?)),
            Marker::FixStr(length) => text(self.bytes(length.into())?),
            Marker::Str8 => text(self.counted_bytes::<1>()?),
            Marker::Str16 => text(self.counted_bytes::<2>()?),
            Marker::Str32 => text(self.counted_bytes::<4>()?),
            Marker::Bin8 => Token::Binary(self.counted_bytes::<1>()?),
            Marker::Bin16 => Token::Binary(self.counted_bytes::<2>()?),
            Marker::Bin32 => Token::Binary(self.counted_bytes::<4>()?),
            Marker::FixArray(count) => Token::Array(count.into()),
            Marker::Array16 => Token::Array(self.number::<2>()? as usize),
            Marker::Array32 => Token::Array(self.number::<4>()? as usize),
            Marker::FixMap(count) => Token::Map(count.into()),
            Marker::Map16 => Token::Map(self.number::<2>()? as usize),
            Marker::Map32 => Token::Map(self.number::<4>()? as usize),
            Marker::FixExt1 => self.extension(1)?,
            Marker::FixExt2 => self.extension(2)?,
            Marker::FixExt4 => self.extension(4)?,
            Marker::FixExt8 => self.extension(8)?,
            Marker::FixExt16 => self.extension(16)?,
            Marker::Ext8 => self.number::<1>().and_then(|length| self.extension(length))?,
            Marker::Ext16 => self.number::<2>().and_then(|length| self.extension(length))?,
            Marker::Ext32 => self.number::<4>().and_then(|length| self.extension(length))?,
            Marker::Reserved => return Err(Error("invalid type marker".into())),
        })
    }

    /// Fails for an inserted byte, which can only be a plain number.
    pub fn peek(&self) -> Result<Marker> {
        if self.byte.is_some() {
            return Err(Error("binary data stands where structured values are expected".into()));
        }
        self.rest.first().map(|byte| Marker::from_u8(*byte)).ok_or_else(|| Error(MISSING_VALUE.into()))
    }

    pub fn take_nil(&mut self) -> Result<bool> {
        let is_nil = self.peek()? == Marker::Null;
        self.rest = &self.rest[usize::from(is_nil)..];
        Ok(is_nil)
    }

    /// `rmp_serde` writes a `u128` as 16 bytes.
    pub fn wide_number(&mut self) -> Result<u128> {
        let is_short_binary = self.rest.first() == Some(&Marker::Bin8.to_u8());
        match self.token()? {
            Token::Unsigned(value) => Ok(value.into()),
            Token::Signed(value) => Ok(value as u128),
            Token::Binary(bytes) if is_short_binary && bytes.len() == size_of::<u128>() => {
                Ok(bytes.iter().fold(0, |number, byte| number << 8 | u128::from(*byte)))
            }
            token => Err(token.mismatch(&"a 128-bit number")),
        }
    }

    pub fn unit_struct(&mut self) -> Result<()> {
        match (self.peek()?, self.token()?) {
            (Marker::Null | Marker::FixArray(0), _) => Ok(()),
            (_, token) => Err(token.mismatch(&"a unit struct")),
        }
    }

    /// Moves to a variant's name, and returns whether a value follows it.
    pub fn start_variant(&mut self) -> Result<bool> {
        if !matches!(self.peek()?, Marker::FixMap(_) | Marker::Map16 | Marker::Map32) {
            return Ok(false);
        }
        match self.token()? {
            Token::Map(1) => Ok(true),
            token => Err(token.mismatch(&"one variant")),
        }
    }

    pub fn skip(&mut self) -> Result<()> {
        let values = match self.token()? {
            Token::Array(count) => count,
            Token::Map(count) => count.saturating_mul(2),
            Token::Extension => 0,
            _ => return Ok(()),
        };
        self.enter()?;
        (0..values).try_for_each(|_| self.skip())?;
        self.leave();
        Ok(())
    }

    pub fn enter(&mut self) -> Result<()> {
        if self.depth == MAX_DEPTH {
            return Err(Error("values are nested too deeply".into()));
        }
        self.depth += 1;
        Ok(())
    }

    pub fn leave(&mut self) {
        self.depth -= 1;
    }

    fn extension(&mut self, length: u64) -> Result<Token<'de>> {
        self.number::<1>()?;
        self.bytes(length as usize).map(|_| Token::Extension)
    }

    fn counted_bytes<const LENGTH_BYTES: usize>(&mut self) -> Result<&'de [u8]> {
        let length = self.number::<LENGTH_BYTES>()?;
        self.bytes(length as usize)
    }

    fn number<const BYTES: usize>(&mut self) -> Result<u64> {
        let mut padded = [0; 8];
        padded[8 - BYTES..].copy_from_slice(self.bytes(BYTES)?);
        Ok(u64::from_be_bytes(padded))
    }

    fn bytes(&mut self, count: usize) -> Result<&'de [u8]> {
        self.rest.split_off(..count).ok_or_else(|| Error("the data ends inside a value".into()))
    }
}

impl<'de> Token<'de> {
    /// The name of a field or variant.
    pub fn name(self, expected: &dyn Expected) -> Result<&'de [u8]> {
        match self {
            Token::Text(text) => Ok(text.as_bytes()),
            Token::InvalidText(bytes) | Token::Binary(bytes) => Ok(bytes),
            _ => Err(self.mismatch(expected)),
        }
    }

    /// Names only the type, because the value may be secret.
    pub fn mismatch(self, expected: &dyn Expected) -> Error {
        let found = match self {
            Token::Nil => "nil",
            Token::Bool(_) => "boolean",
            Token::Unsigned(_) | Token::Signed(_) | Token::Float(_) => "number",
            Token::Text(_) | Token::InvalidText(_) => "string",
            Token::Binary(_) => "binary data",
            Token::Array(_) => "array",
            Token::Map(_) => "map",
            Token::Extension => "extension",
        };
        de::Error::invalid_type(Unexpected::Other(found), expected)
    }
}
