//! The fields of a line, as other programs spell them.
//!
//! A table has a column for every field of every type of line, and fills the gaps with nulls. In
//! pandas, such a column then holds floats, even for IDs, times and booleans.

use std::borrow::Cow;
use std::fmt;
use std::time::UNIX_EPOCH;

use ringpost_base::config::millis;
use ringpost_base::util::raw_json::RawJson;
use serde::de::value::MapDeserializer;
use serde::de::{IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::de::StrRead;

/// From here on, a float stands for more than one integer.
const FLOAT_EXACT_BELOW: u64 = 1 << 53;

/// The proper JSON for a value, or `None` to leave it as it is. An error says what is wrong.
type Respelled = Result<Option<String>, String>;

/// The fields of a JSON object, in their order.
#[derive(Debug)]
pub(super) struct Fields<'a>(Vec<(String, Cow<'a, str>)>);

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<_, RawJson<'_>>()? {
            self.0.push((name, value.get().into()));
        }
        Ok(self)
    }
}

impl<'a> Fields<'a> {
    /// Splits a line into its fields, and leaves out the nulls.
    pub fn split(line: &'a str) -> Result<Self, String> {
        let mut fields: Self =
            serde_json::from_str(line).map_err(|error| describe_syntax(line, &error))?;
        let is_message = fields.get("type") == Some(r#""message""#);
        fields
            .0
            .retain(|(name, value)| value != "null" || is_message && name == "body");
        Ok(fields)
    }

    /// Returns a field's JSON.
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.0.iter().find(|(own, _)| own == name)?;
        Some(value)
    }

    /// Converts IDs to strings, times to integers, and 0 and 1 to booleans.
    pub fn respell(&mut self) -> Result<(), String> {
        for (name, value) in &mut self.0 {
            let invalid = |reason| format!("invalid `{name}`: {reason}");
            if let Some(json) = respell(name, value).map_err(invalid)? {
                *value = Cow::Owned(json);
            }
        }
        Ok(())
    }

    /// Fills a struct. An error names the field.
    pub fn to<'b, T: Deserialize<'b>>(&'b self) -> Result<T, String> {
        let open = |(name, value): &'b (String, Cow<'_, str>)| {
            (name.as_str(), serde_json::Deserializer::from_str(value))
        };
        let mut readers: Vec<_> = self.0.iter().map(open).collect();
        let entries = readers.iter_mut().map(|(name, it)| (*name, Reader(it)));
        let map = MapDeserializer::<_, serde_json::Error>::new(entries);
        serde_path_to_error::deserialize(map).map_err(|error| {
            let reason = without_position(error.inner());
            match error.path().iter().next() {
                Some(_) => format!("invalid `{}`: {reason}", error.path()),
                None => reason,
            }
        })
    }
}

/// Reads one field's value.
struct Reader<'r, 'de>(&'r mut serde_json::Deserializer<StrRead<'de>>);

impl<'r, 'de> IntoDeserializer<'de, serde_json::Error> for Reader<'r, 'de> {
    type Deserializer = &'r mut serde_json::Deserializer<StrRead<'de>>;

    fn into_deserializer(self) -> Self::Deserializer {
        self.0
    }
}

/// serde counts from the start of the text that it was given, which would contradict the caller.
fn without_position(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().replace(&position, "")
}

/// Explains why a line is not a JSON object.
fn describe_syntax(line: &str, error: &serde_json::Error) -> String {
    let rest = line.get(error.column().saturating_sub(1)..);
    let advice = match (line.chars().next(), rest) {
        (Some('['), _) => {
            return "it is a JSON array; convert the file to JSON Lines with `jq -c '.[]'`".into();
        }
        (Some('{'), Some(rest)) if rest.starts_with("NaN") => "write null instead of NaN",
        _ => "the file must be JSON Lines, in which each line is one whole object",
    };
    let reason = without_position(error);
    format!("{reason} at column {}; {advice}", error.column())
}

fn respell(name: &str, json: &str) -> Respelled {
    match name {
        "room" | "user" | "from" | "id" => id(json),
        "ts" | "read" | "added_ts" => time(json),
        "added_after" | "version" => Ok(whole_part(json).map(str::to_owned)),
        "history" | "reader" | "silent" | "large" => Ok(match whole_part(json).unwrap_or(json) {
            "0" => Some("false".to_owned()),
            "1" => Some("true".to_owned()),
            _ => None,
        }),
        "mentions" => ids(json),
        "receipt" => object(json, id),
        "reactions" => object(json, |group| object(group, ids)),
        _ => Ok(None),
    }
}

fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Returns the integer of a float such as `17.0`.
fn whole_part(json: &str) -> Option<&str> {
    let (whole, fraction) = json.split_once('.').filter(|_| is_number(json))?;
    fraction.bytes().all(|byte| byte == b'0').then_some(whole)
}

fn id(json: &str) -> Respelled {
    if !is_number(json) {
        return Ok(None);
    }
    let is_exact = |whole: &&str| {
        let number = whole.parse::<i64>();
        number.is_ok_and(|number| number.unsigned_abs() < FLOAT_EXACT_BELOW)
    };
    let integer = Some(json).filter(|json| !json.contains(['.', 'e', 'E']));
    match integer.or(whole_part(json).filter(is_exact)) {
        Some(digits) => Ok(Some(format!("\"{digits}\""))),
        None => Err(format!(
            "{json} is a float that may have lost digits; keep the IDs as strings from the start"
        )),
    }
}

fn time(json: &str) -> Respelled {
    if json.parse::<u64>().is_ok() {
        return Ok(None);
    }
    let text = json.trim_matches('"');
    let number = text.parse::<f64>().ok();
    let number = number.filter(|ms| (0.0..1e19).contains(ms));
    let date = || {
        let time = humantime::parse_rfc3339(text).ok()?;
        Some(millis(time.duration_since(UNIX_EPOCH).ok()?).to_string())
    };
    match number.map(|ms| ms.floor().to_string()).or_else(date) {
        Some(ms) => Ok(Some(ms)),
        None => Err(format!(
            "{json:.40} must be in milliseconds since the Unix epoch, or a UTC time such as \
             \"2019-02-12T19:33:20Z\""
        )),
    }
}

fn ids(json: &str) -> Respelled {
    let Ok(items) = serde_json::from_str::<Vec<RawJson<'_>>>(json) else {
        return Ok(None);
    };
    let mut all = Vec::new();
    for item in items {
        all.push(id(item.get())?.unwrap_or_else(|| item.get().to_owned()));
    }
    Ok(Some(format!("[{}]", all.join(","))))
}

/// Respells each of an object's values.
fn object(json: &str, respell: impl Fn(&str) -> Respelled) -> Respelled {
    let Ok(Fields(fields)) = serde_json::from_str(json) else {
        return Ok(None);
    };
    let mut all = Vec::new();
    for (name, value) in fields {
        let value = respell(&value)?.unwrap_or_else(|| value.into_owned());
        all.push(format!("{}:{value}", serde_json::Value::from(name)));
    }
    Ok(Some(format!("{{{}}}", all.join(","))))
}
