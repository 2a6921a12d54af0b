//! Compares a command's actual output with the output shown in the docs.

/// Returns whether `output` contains the lines of `expected` in order, possibly with other lines in
/// between. A `…` in an expected line matches any text, and runs of whitespace are equivalent.
pub fn output_matches(output: &str, expected: &str) -> bool {
    let mut lines = output.lines();
    expected
        .lines()
        .map(collapse_whitespace)
        .filter(|line| !line.is_empty())
        .all(|line| lines.any(|actual| line_matches(&collapse_whitespace(actual), &line)))
}

fn collapse_whitespace(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn line_matches(line: &str, expected: &str) -> bool {
    let mut parts = expected.split('…');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = line.strip_prefix(first) else {
        return false;
    };
    let mut parts: Vec<_> = parts.collect();
    let Some(last) = parts.pop() else {
        return rest.is_empty();
    };
    for part in parts {
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[test]
fn output_must_contain_all_expected_lines_in_order() {
    let output = "started\nreceipt   \"m1\" accepted\nend";
    for expected in [
        "started\nend\n",
        "receipt … accepted",
        "receipt \"…\" acc…\n\n",
        "…\nend",
    ] {
        assert!(output_matches(output, expected), "{expected}");
    }
    for expected in [
        "end\nstarted",
        "receipt",
        "receipt … failed",
        "started…\nstarted",
    ] {
        assert!(!output_matches(output, expected), "{expected}");
    }
}
