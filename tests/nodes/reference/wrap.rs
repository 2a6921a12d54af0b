//! Line wrapping for generated Markdown.

const COLUMNS: usize = 100;

/// Wraps a paragraph or a `- ` list item at 100 columns, without breaking inside a code span.
pub fn wrap(text: &str) -> String {
    let content = text.trim_start_matches([' ', '-']);
    let marker = &text[..text.len() - content.len()];

    let mut is_in_code = false;
    let mut words = content.split(|c| {
        is_in_code ^= c == '`';
        c == ' ' && !is_in_code
    });

    let mut lines = Vec::new();
    let mut line = format!("{marker}{}", words.next().unwrap_or_default());
    for word in words {
        if line.chars().count() + 1 + word.chars().count() > COLUMNS {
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
