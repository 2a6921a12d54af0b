//! Validates JSON (RFC 8259) and finds the boundaries of its values, in one pass.
//!
//! `serde_json` can do the same, but needs about twice the instructions for a small object, and
//! every message is one.

use smallvec::SmallVec;

/// A position in a JSON text. Methods that return `None` have found a syntax error.
pub(super) struct Scanner<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    /// Skips whitespace, and returns the next byte without consuming it.
    pub fn peek(&mut self) -> Option<u8> {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.byte() {
            self.at += 1;
        }
        self.byte()
    }

    /// Consumes `byte` if it comes next, after any whitespace.
    pub fn take(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    /// Consumes the name of a field and its colon. Returns the name with its quotes, and whether it
    /// has escapes.
    pub fn name(&mut self) -> Option<(&'a str, bool)> {
        self.take(b'"')?;
        let start = self.at - 1;
        let has_escapes = self.rest_of_string()?;
        let name = &self.text[start..self.at];
        self.take(b':').map(|()| (name, has_escapes))
    }

    /// Consumes a value, and returns its text.
    pub fn value(&mut self) -> Option<&'a str> {
        self.peek()?;
        let start = self.at;
        // The closing brackets of the open arrays and objects.
        let mut open = SmallVec::<u8, 16>::new();
        loop {
            if open.last() == Some(&b'}') {
                self.name()?;
            }
            match self.peek()? {
                bracket @ (b'[' | b'{') => {
                    self.at += 1;
                    let closing = if bracket == b'[' { b']' } else { b'}' };
                    if self.take(closing).is_none() {
                        open.push(closing);
                        continue;
                    }
                }
                b'"' => {
                    self.at += 1;
                    self.rest_of_string()?;
                }
                b't' => self.literal("true")?,
                b'f' => self.literal("false")?,
                b'n' => self.literal("null")?,
                _ => self.number()?,
            }
            // Close every container that ends here.
            while let Some(&closing) = open.last()
                && self.take(b',').is_none()
            {
                self.take(closing)?;
                open.pop();
            }
            if open.is_empty() {
                return Some(&self.text[start..self.at]);
            }
        }
    }

    fn byte(&self) -> Option<u8> {
        self.rest().first().copied()
    }

    fn rest(&self) -> &'a [u8] {
        self.text.as_bytes().get(self.at..).unwrap_or_default()
    }

    /// Consumes the next byte if it is one of `bytes`.
    fn skip(&mut self, bytes: &[u8]) -> bool {
        let is_next = self.byte().is_some_and(|byte| bytes.contains(&byte));
        self.at += usize::from(is_next);
        is_next
    }

    fn literal(&mut self, word: &str) -> Option<()> {
        let is_next = self.rest().starts_with(word.as_bytes());
        is_next.then(|| self.at += word.len())
    }

    fn number(&mut self) -> Option<()> {
        self.skip(b"-");
        if !self.skip(b"0") {
            self.digits()?;
        }
        if self.skip(b".") {
            self.digits()?;
        }
        if self.skip(b"eE") {
            self.skip(b"+-");
            self.digits()?;
        }
        Some(())
    }

    fn digits(&mut self) -> Option<()> {
        let digits = self.rest().iter().take_while(|byte| byte.is_ascii_digit());
        let count = digits.count();
        (count > 0).then(|| self.at += count)
    }

    /// Consumes a string after its opening quote. Returns whether it has escapes.
    fn rest_of_string(&mut self) -> Option<bool> {
        let mut has_escapes = false;
        loop {
            self.at += plain_len(self.rest());
            self.at += match self.rest() {
                [b'"', ..] => {
                    self.at += 1;
                    return Some(has_escapes);
                }
                [b'\\', b'u', hex @ ..] if hex.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
                [b'\\', escaped, ..] if br#""\/bfnrt"#.contains(escaped) => 2,
                _ => return None,
            };
            has_escapes = true;
        }
    }
}

/// Returns the number of leading bytes that a JSON string contains as they are: all but quotes,
/// backslashes and control characters.
///
/// Eight bytes are tested at a time (Anderson, *Bit Twiddling Hacks*: "Determine if a word has a
/// byte less than n").
pub(super) fn plain_len(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 0xff;
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES * 0x80);
    let (words, rest) = bytes.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let found = below(word, 0x20) | equal(b'"') | equal(b'\\');
        if found != 0 {
            return 8 * index + found.trailing_zeros() as usize / 8;
        }
    }
    let is_plain = |byte: &&u8| !matches!(byte, ..0x20 | b'"' | b'\\');
    8 * words.len() + rest.iter().take_while(is_plain).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::value::RawValue;

    use super::*;

    /// Returns valid JSON, or fragments of it in any order.
    fn text() -> impl Strategy<Value = String> {
        let string = r#""([a-z é]{1,9}|\\["\\/bfnrt]|\\u[0-9a-fD]{4}){0,3}""#;
        let number = r"-?(0|[1-9][0-9]?)(\.[0-9]{1,2})?([eE][+-]?[0-9])?";
        let valid = prop_oneof![string, number, "true|false|null"];
        let valid = valid.prop_recursive(4, 20, 3, move |value| {
            let fields = prop::collection::vec((string, value.clone()), 0..3);
            prop_oneof![
                prop::collection::vec(value, 0..3).prop_map(|all| format!("[{}]", all.join(", "))),
                fields.prop_map(|all| {
                    let all = all.iter().map(|(name, value)| format!("{name} :{value}\n"));
                    format!("{{{}}}", all.collect::<Vec<_>>().join(","))
                }),
            ]
        });
        let change = (
            any::<prop::sample::Index>(),
            0..2_usize,
            r#"[\[\]{}",:\\u0e.+\- \n\x1f]?"#,
        );
        (valid, change).prop_map(|(text, (index, removed, inserted))| {
            let mut characters: Vec<_> = text.chars().collect();
            let at = index.index(characters.len());
            characters.splice(at..at + removed, inserted.chars());
            characters.into_iter().collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn accepts_exactly_what_serde_json_does(text in text()) {
            let mut scanner = Scanner::new(&text);
            let value = scanner.value().filter(|_| scanner.peek().is_none());
            let expected = serde_json::from_str::<&RawValue>(&text).ok();
            prop_assert_eq!(value, expected.map(RawValue::get));
        }
    }
}
