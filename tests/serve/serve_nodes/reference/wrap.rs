//! Line wrapping for generated Markdown.

const COLUMNS: usize = 100;

/// Wraps a paragraph or a `- ` list item at 100 columns, without breaking inside a code span.
///
/// Existing line breaks and runs of whitespace are collapsed.
pub fn wrap(text: &str) -> String {
    let content = text.trim_start_matches([' ', '-']);
    let marker = &text[..text.len() - content.len()];

    let content = content.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut is_in_code = false;
    let mut words = content.split(|c| {
        is_in_code ^= c == '`';
        c == ' ' && !is_in_code
    });

    let mut lines = Vec::new();
    let mut line = format!("{marker}{}", words.next().unwrap_or_default());
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > COLUMNS && !is_block_marker(word) {
            lines.push(line);
            line = " ".repeat(marker.len());
        } else {
            line.push(' ');
        }
        line.push_str(word);
    }
    lines.push(line);
    lines.join("\n")
}

/// Returns whether `word` would open a list item, heading or quote at the start of a line.
fn is_block_marker(word: &str) -> bool {
    matches!(word, "-" | "+" | "*" | "#" | ">" | "1." | "1)")
}
