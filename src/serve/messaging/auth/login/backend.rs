//! Login callbacks (`--login-headers`), which let the backend identify a client that has no token.
//!
//! The forwarded headers are credentials, so no type here implements [`std::fmt::Debug`] and
//! responses are never cached.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use hyper::HeaderMap;
use ringpost_base::util::json::{Verbatim, parse_object};
use ringpost_base::util::raw_json::OwnedJson;
use ringpost_protocol::client::json::objects;
use ringpost_protocol::client::{BodyError, check_body};
use serde::{Deserialize, Serialize};

use super::Claims;

/// The client headers selected by `--login-headers` and `--login-client-headers`, keyed by
/// lowercase name.
///
/// The values are copied, because a slice would keep the entire request buffer alive.
#[derive(Default, Clone, Serialize)]
pub struct LoginHeaders(BTreeMap<String, String>);

impl LoginHeaders {
    /// Extracts the named headers from a request. Repeated headers are joined, and empty values are
    /// skipped.
    pub fn from_request<'a>(names: impl Iterator<Item = &'a str>, request: &HeaderMap) -> Self {
        let found = names.filter_map(|name| {
            let name = name.to_ascii_lowercase();
            let lines = request
                .get_all(&name)
                .iter()
                .filter(|line| !line.is_empty());
            let lines: Vec<_> = lines
                .map(|line| String::from_utf8_lossy(line.as_bytes()))
                .collect();
            // See RFC 9110, section 5.3. A proxy may also have split the cookie header (RFC 9113,
            // section 8.2.3).
            let value = lines.join(if name == "cookie" { "; " } else { ", " });
            (!value.is_empty()).then_some((name, value))
        });
        Self(found.collect())
    }

    /// Adds the allowed headers that a client sent inside a protocol message. Browsers need this
    /// because they cannot set headers on a WebSocket handshake. A real header with the same name
    /// takes precedence.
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

    /// Returns `true` if the client sent none of the selected headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Details that a client supplies when it connects, if its protocol supports them. Empty fields are
/// omitted from the callback.
#[derive(Clone, Copy, Default)]
pub struct LoginDetails<'a> {
    /// Arbitrary JSON, not yet validated.
    pub data: &'a [u8],
    /// The name of the client library or application.
    pub name: &'a str,
    pub version: &'a str,
}

#[derive(Serialize)]
struct CallbackJson<'a> {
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
    /// Builds the body of the login callback. Fails if `data` is not a single JSON value.
    pub fn callback_body(&self, headers: &LoginHeaders) -> Result<Bytes, BodyError> {
        let data = std::str::from_utf8(self.data).map_err(|_| BodyError::NotJson)?;
        let data = (!data.is_empty()).then(|| check_body(data)).transpose()?;
        let callback = CallbackJson {
            action: "connect",
            headers,
            data: data.map(Verbatim),
            name: self.name,
            version: self.version,
        };
        let mut json = Vec::new();
        objects::write(&mut json, &callback);
        Ok(json.into())
    }
}

/// The backend's response to a login callback.
pub struct LoginResponse {
    pub allow: bool,
    /// The client's claims, in the same format as in a token. Without `sub`, the client is
    /// anonymous.
    pub claims: Claims,
    /// A JSON value to pass to the client.
    pub data: Option<Box<str>>,
}

impl LoginResponse {
    /// Parses the body of the backend's response.
    pub fn parse(body: &[u8]) -> Result<Self, serde_json::Error> {
        #[derive(Deserialize)]
        struct ResponseJson {
            allow: bool,
            claims: Option<OwnedJson>,
            data: Option<OwnedJson>,
        }
        let ResponseJson {
            allow,
            claims,
            data,
        } = serde_json::from_slice(body)?;
        let claims = claims.map(|claims| parse_object(claims.get().as_bytes()));
        Ok(Self {
            allow,
            claims: claims.transpose()?.unwrap_or_default(),
            data: data.map(|data| data.get().into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn callback_json(details: LoginDetails<'_>, headers: &LoginHeaders) -> Value {
        serde_json::from_slice(&details.callback_body(headers).unwrap()).unwrap()
    }

    #[test]
    fn forwards_only_listed_headers_and_prefers_real_ones() {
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
        let mut headers = LoginHeaders::from_request(names.iter().map(String::as_str), &request);
        let sent = [("COOKIE", "forged"), ("X-Session", "s"), ("x-user", "root")];
        headers.emulate(
            &names,
            &sent.map(|(name, value)| (name.into(), value.into())).into(),
        );
        assert_eq!(
            callback_json(LoginDetails::default(), &headers),
            json!({"action": "connect", "headers": {"cookie": "a=1; b=2", "x-session": "s"}})
        );
    }

    #[test]
    fn client_data_cannot_inject_fields_into_the_callback() {
        let with = |data| LoginDetails {
            data,
            name: "js",
            version: "",
        };
        let none = LoginHeaders::default();
        assert_eq!(
            callback_json(with(b"[1]"), &none),
            json!({"action": "connect", "headers": {}, "data": [1], "name": "js"})
        );
        assert!(with(br#"1,"action":"call""#).callback_body(&none).is_err());
        assert!(with(b"\xff").callback_body(&none).is_err());
    }

    #[test]
    fn a_response_requires_allow_and_object_claims() {
        let response = LoginResponse::parse(br#"{"allow":true,"claims":null,"data":[1]}"#).unwrap();
        assert!(response.allow && response.claims.is_empty());
        assert_eq!(response.data.as_deref(), Some("[1]"));
        for invalid in [
            r#"{"claims":{"sub":"a"}}"#,
            r#"{"allow":true,"claims":"a"}"#,
            "",
        ] {
            assert!(
                LoginResponse::parse(invalid.as_bytes()).is_err(),
                "{invalid}"
            );
        }
    }
}
