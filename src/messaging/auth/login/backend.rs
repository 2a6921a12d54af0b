//! The login of a client without a token by the operator's backend (`--login-headers`): the question and its answer.
//!
//! The headers are credentials. So no type here implements [`std::fmt::Debug`], and answers are never cached.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use hyper::HeaderMap;
use ringpost_base::util::json::{Verbatim, parse_object};
use ringpost_protocol::client::json::objects;
use ringpost_protocol::client::{BodyError, check_body};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::Claims;

/// Those headers of a client that `--login-headers` and `--login-client-headers` name, by their names in lower case.
///
/// The values are copies, because a slice would keep the buffer of the whole request.
#[derive(Default, Clone, Serialize)]
pub struct LoginHeaders(BTreeMap<String, String>);

impl LoginHeaders {
    /// Takes the headers with these names from a request. Several lines of one name are joined, and empty ones left out.
    pub fn of<'a>(names: impl Iterator<Item = &'a str>, request: &HeaderMap) -> Self {
        let found = names.filter_map(|name| {
            let name = name.to_ascii_lowercase();
            let lines = request
                .get_all(&name)
                .iter()
                .filter(|line| !line.is_empty());
            let lines: Vec<_> = lines
                .map(|line| String::from_utf8_lossy(line.as_bytes()))
                .collect();
            // RFC 9110, 5.3; and RFC 9113, 8.2.3, for a proxy that has split the cookies.
            let value = lines.join(if name == "cookie" { "; " } else { ", " });
            (!value.is_empty()).then_some((name, value))
        });
        Self(found.collect())
    }

    /// Adds the headers with these names that a client has sent inside a message. Browsers need that, because a
    /// page cannot set the headers of a WebSocket handshake. A real header of the same name takes precedence.
    pub fn emulate(&mut self, names: &[String], sent: &HashMap<String, String>) {
        for (name, value) in sent {
            if !value.is_empty()
                && names
                    .iter()
                    .any(|allowed| allowed.eq_ignore_ascii_case(name))
            {
                self.0
                    .entry(name.to_ascii_lowercase())
                    .or_insert_with(|| value.clone());
            }
        }
    }

    /// Returns whether the client has none of the headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// What a client says about itself when it connects, if its protocol has a place for that. Empty fields are absent.
#[derive(Clone, Copy, Default)]
pub struct LoginDetails<'a> {
    /// Any JSON value, not checked yet.
    pub data: &'a [u8],
    /// The name of the client's library or application.
    pub name: &'a str,
    pub version: &'a str,
}

#[derive(Serialize)]
struct QuestionJson<'a> {
    action: &'a str,
    headers: &'a LoginHeaders,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<Verbatim<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: &'a str,
}

impl LoginDetails<'_> {
    /// Returns the body of the request that asks the backend who the client is. Fails if `data` is not one JSON value.
    pub fn question(&self, headers: &LoginHeaders) -> Result<Bytes, BodyError> {
        let data = std::str::from_utf8(self.data).map_err(|_| BodyError::NotJson)?;
        let data = (!data.is_empty()).then(|| check_body(data)).transpose()?;
        let question = QuestionJson {
            action: "connect",
            headers,
            data: data.map(Verbatim),
            name: self.name,
            version: self.version,
        };
        let mut json = Vec::new();
        objects::write(&mut json, &question);
        Ok(json.into())
    }
}

/// The backend's answer about a client that connects.
pub struct LoginAnswer {
    pub allow: bool,
    /// Claims like those of a token. Without `sub` the client is anonymous.
    pub claims: Claims,
    /// A JSON value for the client.
    pub data: Option<Box<str>>,
}

impl LoginAnswer {
    /// Parses the body of the backend's response.
    pub fn parse(body: &[u8]) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct AnswerJson {
            allow: bool,
            claims: Option<Box<RawValue>>,
            data: Option<Box<RawValue>>,
        }
        let AnswerJson {
            allow,
            claims,
            data,
        } = serde_json::from_slice(body)?;
        let claims = claims.map(|claims| parse_object(claims.get().as_bytes()));
        Ok(Self {
            allow,
            claims: claims.transpose()?.unwrap_or_default(),
            data: data.map(Into::into),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn asked(introduction: LoginDetails<'_>, headers: &LoginHeaders) -> Value {
        serde_json::from_slice(&introduction.question(headers).unwrap()).unwrap()
    }

    #[test]
    fn only_named_headers_are_passed_on_and_a_real_one_wins() {
        let names = ["Cookie", "x-session", "x-empty"].map(String::from);
        let mut request = HeaderMap::new();
        for (name, value) in [
            ("cookie", "a=1"),
            ("cookie", "b=2"),
            ("x-other", "c"),
            ("x-empty", ""),
        ] {
            request.append(name, value.parse().unwrap());
        }
        let mut headers = LoginHeaders::of(names.iter().map(String::as_str), &request);
        let sent = [("COOKIE", "forged"), ("X-Session", "s"), ("x-user", "root")];
        headers.emulate(
            &names,
            &sent.map(|(name, value)| (name.into(), value.into())).into(),
        );
        assert_eq!(
            asked(LoginDetails::default(), &headers),
            json!({"action": "connect", "headers": {"cookie": "a=1; b=2", "x-session": "s"}})
        );
    }

    #[test]
    fn the_data_of_a_client_cannot_add_fields_to_the_question() {
        let with = |data| LoginDetails {
            data,
            name: "js",
            version: "",
        };
        let none = LoginHeaders::default();
        assert_eq!(
            asked(with(b"[1]"), &none),
            json!({"action": "connect", "headers": {}, "data": [1], "name": "js"})
        );
        assert!(with(br#"1,"action":"call""#).question(&none).is_err());
        assert!(with(b"\xff").question(&none).is_err());
    }

    #[test]
    fn an_answer_needs_allow_and_its_claims_are_an_object() {
        let answer = LoginAnswer::parse(br#"{"allow":true,"claims":null,"data":[1]}"#).unwrap();
        assert!(answer.allow && answer.claims.is_empty());
        assert_eq!(answer.data.as_deref(), Some("[1]"));
        for wrong in [
            r#"{"claims":{"sub":"a"}}"#,
            r#"{"allow":true,"claims":"a"}"#,
            "",
        ] {
            assert!(LoginAnswer::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
