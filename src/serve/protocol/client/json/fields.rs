//! Shallow parsing of JSON objects. Each field's value is kept as the raw text that the sender
//! wrote.

use std::borrow::Cow;

use ringpost_base::id::Quoted;
use ringpost_common::error::Rejection;
use serde::Deserialize;
use smallvec::SmallVec;

use super::scanner::Scanner;
use crate::client::request::bad;

/// A JSON string, which borrows from the input unless it contains escapes.
#[derive(Deserialize)]
pub(super) struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// Returns the contents of a JSON string, or `None` for any other type of value. `raw` must be
/// valid JSON.
pub(super) fn as_string(raw: &str) -> Option<Cow<'_, str>> {
    let text = raw.strip_prefix('"')?.strip_suffix('"')?;
    if !text.contains('\\') {
        return Some(Cow::Borrowed(text));
    }
    let Text(unescaped) = serde_json::from_str::<Text<'_>>(raw).ok()?;
    Some(unescaped)
}

/// The fields of a JSON object, in input order. A `null` field counts as present.
///
/// The inline capacity covers nearly all requests, so parsing usually does not allocate.
#[derive(Default)]
pub(super) struct Fields<'a> {
    all: SmallVec<(Cow<'a, str>, &'a str), 8>,
    /// A Bloom filter of the names. Most lookups are for options that a request does not have.
    names: u64,
}

impl<'a> Fields<'a> {
    /// Parses an object. Returns `None` for any other value, or if the text is not valid JSON.
    pub fn parse(json: &'a str) -> Option<Self> {
        let mut fields = Self::default();
        let mut scanner = Scanner::new(json);
        scanner.take(b'{')?;
        while scanner.take(b'}').is_none() {
            if !fields.all.is_empty() {
                scanner.take(b',')?;
            }
            let name = match scanner.name()? {
                (quoted, true) => as_string(quoted)?,
                (quoted, false) => Cow::Borrowed(&quoted[1..quoted.len() - 1]),
            };
            fields.names |= bit_of(&name);
            fields.all.push((name, scanner.value()?));
        }
        scanner.peek().is_none().then_some(fields)
    }

    /// Returns the raw JSON of a field. Fails if the field appears more than once.
    // Inlining turns the comparison into one against a constant, which is faster.
    #[inline]
    pub fn get(&self, name: &str) -> Result<Option<&'a str>, Rejection> {
        if self.names & bit_of(name) == 0 {
            return Ok(None);
        }
        let mut found = None;
        for (other, value) in &self.all {
            if other == name && found.replace(*value).is_some() {
                return Err(bad(format!("the field `{name}` appears more than once")));
            }
        }
        Ok(found)
    }

    /// Returns the number of fields.
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Fails if there is a field that is not in `known`.
    pub fn allow_only(&self, known: &[&str]) -> Result<(), Rejection> {
        let mut names = self.all.iter().map(|(name, _)| &**name);
        let Some(name) = names.find(|name| !known.contains(name)) else {
            return Ok(());
        };
        let name = Quoted::new(name);
        let known = known.join(", ");
        Err(bad(format!("unknown field {name}; the fields are {known}")))
    }

    /// Returns the raw JSON of a required field.
    pub fn required(&self, name: &str) -> Result<&'a str, Rejection> {
        self.get(name)?
            .ok_or_else(|| bad(format!("`{name}` is missing")))
    }

    /// Returns the value of a required string field.
    pub fn string(&self, name: &str) -> Result<Cow<'a, str>, Rejection> {
        as_string(self.required(name)?).ok_or_else(|| bad(format!("`{name}` must be a string")))
    }

    /// Returns the value of an optional boolean field.
    #[inline]
    pub fn flag(&self, name: &str) -> Result<Option<bool>, Rejection> {
        match self.get(name)? {
            None => Ok(None),
            Some("true") => Ok(Some(true)),
            Some("false") => Ok(Some(false)),
            Some(_) => Err(bad(format!("`{name}` must be true or false"))),
        }
    }
}

/// Returns the bit that stands for a name in [`Fields::names`].
#[inline]
fn bit_of(name: &str) -> u64 {
    let first = name.bytes().next().unwrap_or(0);
    1 << ((usize::from(first) + 11 * name.len()) % 64)
}
