//! Name patterns, as used in access rules and token claims.
//!
//! `*` matches any text, `{user}` matches the session's user ID, and `{claim:NAME}` matches the
//! value of a string or integer claim in the session's token. All other characters match
//! themselves.

use std::borrow::Cow;

use super::{Subject, name};

/// A rule's pattern that would not match what it appears to.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// Holds the rest of the pattern, starting at the opening brace.
    #[error("{0:?} is not a placeholder: only {{user}} and {{claim:NAME}} are supported")]
    UnknownPlaceholder(String),
    #[error("{0:?} is empty, or has a stray space or control character")]
    Stray(String),
}

/// Checks that every opening brace starts a known placeholder, and that neither the pattern nor a
/// claim's name starts or ends with a space. Such a space is not trimmed, because names may have
/// one.
pub fn check(pattern: &str) -> Result<(), PatternError> {
    let mut is_clean = name::is_clean(pattern);
    let mut rest = pattern;
    while let Some(at) = rest.find('{') {
        let Some((name, next)) = placeholder(&rest[at + 1..]) else {
            return Err(PatternError::UnknownPlaceholder(rest[at..].to_owned()));
        };
        is_clean &= name.strip_prefix("claim:").is_none_or(name::is_clean);
        rest = next;
    }
    if is_clean {
        Ok(())
    } else {
        Err(PatternError::Stray(pattern.to_owned()))
    }
}

/// Returns whether `pattern` matches `name`. Placeholders take their values from `subject`, or act
/// as wildcards if it is `None`.
pub fn matches(pattern: &str, name: &str, subject: Option<&Subject<'_>>) -> bool {
    if subject.is_some_and(|subject| subject.assumed == Some(pattern)) {
        return true;
    }
    // Most patterns fail on their literal prefix, before any claim is looked up.
    let start = pattern.split(['*', '{']).next().unwrap_or_default();
    name.starts_with(start)
        && match subject {
            Some(_) => match_glob(pattern, name, subject),
            None => substitute(pattern, None).and_then(|pattern| match_glob(&pattern, name, None)),
        }
        .is_some()
}

/// Returns `pattern` with `*` in place of each placeholder, or `None` if it has no placeholders.
pub fn widen(pattern: &str) -> Option<Cow<'_, str>> {
    substitute(pattern, None).filter(|widened| widened != pattern)
}

/// Returns whether `pattern` could match `name` if `subject` had the claims that it lacks.
pub fn could_match(pattern: &str, name: &str, subject: &Subject<'_>) -> bool {
    let mut widened = pattern.to_owned();
    for (at, _) in pattern.match_indices('{') {
        let claim = placeholder(&pattern[at + 1..]).and_then(|(it, _)| it.strip_prefix("claim:"));
        if let Some(claim) = claim.filter(|claim| subject.claim(claim).is_none()) {
            widened = widened.replace(&format!("{{claim:{claim}}}"), "*");
        }
    }
    matches(&widened, name, Some(subject))
}

/// Returns `Some` if `pattern` matches `name`. Each `*` matches as little as possible and never
/// backtracks, so the running time is linear in the combined length of the inputs.
fn match_glob(pattern: &str, name: &str, subject: Option<&Subject<'_>>) -> Option<()> {
    let Some((start, rest)) = pattern.split_once('*') else {
        return (substitute(pattern, subject)? == name).then_some(());
    };
    // The text before the first `*` must be a prefix, and the text after the last one a suffix. The
    // pieces in between must appear in order. We split before substituting, so a `*` in a user ID
    // or claim is not a wildcard.
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let name = name.strip_prefix(&*substitute(start, subject)?)?;
    let mut name = name.strip_suffix(&*substitute(end, subject)?)?;
    for text in middle.split('*') {
        (_, name) = name.split_once(&*substitute(text, subject)?)?;
    }
    Some(())
}

/// Replaces placeholders with values from `subject`, or with `*` if it is `None`. Returns `None` if
/// the token lacks a required claim.
fn substitute<'p>(mut rest: &'p str, subject: Option<&Subject<'p>>) -> Option<Cow<'p, str>> {
    let mut text = Cow::Borrowed("");
    while let Some((before, after)) = rest.split_once('{') {
        text += before;
        let Some((name, next)) = placeholder(after) else {
            text += "{";
            rest = after;
            continue;
        };
        match (subject, name.strip_prefix("claim:")) {
            (None, _) => text += "*",
            (Some(subject), None) => text += subject.user.as_str(),
            (Some(subject), Some(claim)) => text.to_mut().push_str(&subject.claim(claim)?),
        }
        rest = next;
    }
    text += rest;
    Some(text)
}

/// Splits the text after an opening brace into a placeholder (`user` or `claim:NAME`) and the
/// remainder.
fn placeholder(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_once('}')?;
    let claim = name.strip_prefix("claim:").unwrap_or_default();
    let is_known = name == "user" || !claim.is_empty() && !claim.contains('*');
    is_known.then_some((name, rest))
}

#[cfg(test)]
mod tests;
