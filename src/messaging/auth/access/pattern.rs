//! Patterns of names in rules and in the claims of tokens.
//!
//! `*` matches any text, `{user}` the session's user, and `{claim:NAME}` a claim of its token, a string or a whole
//! number. Other characters match themselves.

use std::borrow::Cow;

use super::Subject;

/// A pattern has braces that contain no known placeholder. The text is the pattern from the opening brace on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no placeholder: only {{user}} and {{claim:NAME}} may stand in braces")]
pub struct UnknownPlaceholder(String);

/// Checks that braces have a known placeholder.
pub fn check(pattern: &str) -> Result<(), UnknownPlaceholder> {
    let mut rest = pattern;
    while let Some(at) = rest.find('{') {
        let Some((_, next)) = placeholder(&rest[at + 1..]) else {
            return Err(UnknownPlaceholder(rest[at..].to_owned()));
        };
        rest = next;
    }
    Ok(())
}

/// Returns whether a pattern matches a name. Placeholders have the values of `subject`; without it they match any text.
pub fn matches(pattern: &str, name: &str, subject: Option<&Subject<'_>>) -> bool {
    // Most patterns fail here, before a claim is looked up.
    let start = pattern.split(['*', '{']).next().unwrap_or_default();
    name.starts_with(start)
        && match subject {
            Some(_) => fits(pattern, name, subject),
            None => substitute(pattern, None).and_then(|pattern| fits(&pattern, name, None)),
        }
        .is_some()
}

/// Returns `None` if a pattern does not match a name. Each `*` matches as little as possible without backtracking, so the
/// time grows with the sum of both lengths and not with their product.
fn fits(pattern: &str, name: &str, subject: Option<&Subject<'_>>) -> Option<()> {
    let Some((start, rest)) = pattern.split_once('*') else {
        return (substitute(pattern, subject)? == name).then_some(());
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let name = name.strip_prefix(&*substitute(start, subject)?)?;
    let mut name = name.strip_suffix(&*substitute(end, subject)?)?;
    for text in middle.split('*') {
        (_, name) = name.split_once(&*substitute(text, subject)?)?;
    }
    Some(())
}

/// Replaces placeholders by the values of `subject`, or by `*` without it. Returns `None` if the token lacks a claim.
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

/// Splits the text behind a brace into a placeholder, `user` or `claim:NAME`, and the rest.
fn placeholder(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = text.split_once('}')?;
    let claim = name.strip_prefix("claim:").unwrap_or_default();
    let is_known = name == "user" || !claim.is_empty() && !claim.contains('*');
    is_known.then_some((name, rest))
}

#[cfg(test)]
mod tests;
