//! The process-level state behind `GET /v1/config` and `PUT /v1/log-filter`.
//!
//! A node does not parse settings or own the logger, so `ringpost serve` and `ringpost proxy` expose
//! them to it through [`Controls`].

use std::sync::{Mutex, MutexGuard, PoisonError};

use ringpost_net::runtime::controls::ProcessControls;
use serde_json::{Map, Value};
use tracing_subscriber::filter::LevelFilter;

use super::output::{LogFilter, parse_filter};
use super::settings::Settings;

/// Settings whose URLs are known to every client, and therefore need no redaction.
const PUBLIC_URLS: [&str; 4] = [
    "advertise_url",
    "allowed_origins",
    "jwt_issuer",
    "jwt_audience",
];

/// This process's settings and log filter.
#[derive(Debug)]
pub struct Controls {
    settings: Map<String, Value>,
    log: Mutex<LogFilter>,
}

impl Controls {
    /// Takes a snapshot of the settings that is safe to expose. Secrets are either in files, which
    /// appear only as paths, or in URLs, which are redacted.
    pub fn new(settings: &Settings, log: LogFilter) -> Self {
        let redacted = settings.values().map(|(key, value)| {
            let mut value = serde_json::to_value(value).unwrap_or_default();
            if !PUBLIC_URLS.contains(&&*key) {
                redact_urls(&mut value);
            }
            (key, value)
        });
        let settings = redacted.collect();
        let log = log.into();
        Self { settings, log }
    }

    fn log(&self) -> MutexGuard<'_, LogFilter> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ProcessControls for Controls {
    fn settings(&self) -> Map<String, Value> {
        let mut settings = self.settings.clone();
        settings.insert("log_filter".to_owned(), self.log().levels().into());
        settings
    }

    fn is_log_filter(&self, filter: &str) -> bool {
        // A misspelled level would otherwise parse as a module name.
        let has_level =
            |part: &str| part.contains('=') || part.trim().parse::<LevelFilter>().is_ok();
        parse_filter(filter).is_ok() && filter.split(',').all(has_level)
    }

    fn set_log_filter(&self, filter: &str) -> Option<String> {
        // Any word is a valid module name. Without a default level, a filter with a misspelled
        // module would silence the whole log.
        let filter = parse_filter(filter).ok()?.map(|targets| {
            let level = targets.default_level().unwrap_or(LevelFilter::INFO);
            targets.with_default(level)
        });
        let mut log = self.log();
        log.replace(filter);
        Some(log.levels())
    }
}

/// Reduces each URL to its scheme and host, because some services put secrets in the path.
fn redact_urls(value: &mut Value) {
    if let Some(list) = value.as_array_mut() {
        list.iter_mut().for_each(redact_urls);
    } else if let Some((scheme, rest)) = value.as_str().and_then(|text| text.split_once("://")) {
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let host = authority.rsplit('@').next().unwrap_or_default();
        *value = format!("{scheme}://{host}/…").into();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn redaction_keeps_only_the_scheme_and_host() {
        let mut value = json!([
            "https://me:secret@a:1/secret",
            "http://b?secret",
            "/etc/keys"
        ]);
        redact_urls(&mut value);
        assert_eq!(value, json!(["https://a:1/…", "http://b/…", "/etc/keys"]));
    }
}
