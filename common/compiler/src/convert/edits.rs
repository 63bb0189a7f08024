//! Edits of a YAML text that preserve its layout and comments.

use std::ops::Range;

/// A range of the old text with its replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub range: Range<usize>,
    pub new: String,
}

/// Applies edits that do not overlap.
pub fn apply(text: &str, mut edits: Vec<Edit>) -> String {
    edits.sort_by_key(|edit| std::cmp::Reverse(edit.range.start));
    // An alias yields the same edits as its anchor.
    edits.dedup();
    let mut text = text.to_owned();
    for edit in edits {
        text.replace_range(edit.range, &edit.new);
    }
    text
}

/// The line that contains an offset, without its line break.
fn line(text: &str, at: usize) -> Range<usize> {
    let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let end = text[at..].find('\n').map_or(text.len(), |end| at + end);
    start..end
}

/// Whether this key is in block style, with nothing before it on its line.
fn is_block(text: &str, key: usize) -> bool {
    text[line(text, key).start..key].chars().all(|symbol| symbol == ' ')
}

/// Removes an entry of a mapping whose value ends at `end`.
pub fn remove(text: &str, key: usize, end: usize) -> Edit {
    let range = if is_block(text, key) { block(text, key) } else { between_commas(text, key, end) };
    Edit { range, new: String::new() }
}

/// Comments out an entry. None if it is not in block style.
pub fn comment_out(text: &str, key: usize) -> Option<Edit> {
    let range = is_block(text, key).then(|| block(text, key))?;
    let indent = &text[range.start..key];
    let rest = text[key..range.end].replace(&format!("\n{indent}"), &format!("\n{indent}# "));
    Some(Edit { range, new: format!("{indent}# {rest}") })
}

/// The lines of an entry: its key, and the following lines that are indented more or are its list.
fn block(text: &str, key: usize) -> Range<usize> {
    let first = line(text, key);
    let indent = key - first.start;
    let mut end = (first.end + 1).min(text.len());
    let mut at = end;
    while at < text.len() {
        let next = line(text, at);
        at = (next.end + 1).min(text.len());
        let own = &text[next];
        match own.find(|symbol| symbol != ' ') {
            // An empty line belongs to the entry if more of it follows.
            None => {}
            Some(depth) if depth > indent => end = at,
            Some(depth) if depth == indent && own[depth..].starts_with("- ") => end = at,
            Some(_) => break,
        }
    }
    first.start..end
}

/// An entry of a flow mapping, with one adjacent comma.
fn between_commas(text: &str, key: usize, end: usize) -> Range<usize> {
    let rest = &text[end..];
    let behind = rest.trim_start();
    match behind.strip_prefix(',') {
        Some(next) => key..text.len() - next.trim_start().len(),
        None => text[..key].trim_end().trim_end_matches(',').len()..end,
    }
}

/// Adds an entry after another one that ends at `end`.
pub fn add(text: &str, key: usize, end: usize, entry: &str) -> Edit {
    if is_block(text, key) {
        let indent = " ".repeat(key - line(text, key).start);
        let at = block(text, key).end;
        let before = if text[..at].ends_with('\n') { "" } else { "\n" };
        return Edit { range: at..at, new: format!("{before}{indent}{entry}\n") };
    }
    Edit { range: end..end, new: format!(", {entry}") }
}

/// Adds an entry before another one. None if that one is not in block style.
pub fn add_before(text: &str, key: usize, entry: &str) -> Option<Edit> {
    let at = line(text, key).start;
    is_block(text, key).then(|| Edit { range: at..at, new: format!("{}{entry}\n", &text[at..key]) })
}

/// Replaces a key by its content. None if the content is not in block style.
pub fn unwrap(text: &str, key: usize, inner: usize) -> Option<Vec<Edit>> {
    if !is_block(text, inner) || !is_block(text, key) || line(text, key) == line(text, inner) {
        return None;
    }
    let own = line(text, key);
    let depth = (inner - line(text, inner).start) - (key - own.start);
    let range = block(text, key);
    let mut edits = vec![Edit { range: own.start..own.end + 1, new: String::new() }];
    let mut at = own.end + 1;
    while at < range.end {
        let next = line(text, at);
        let spaces = text[next.clone()].chars().take_while(|symbol| *symbol == ' ').count();
        edits.push(Edit { range: at..at + spaces.min(depth), new: String::new() });
        at = next.end + 1;
    }
    Some(edits)
}
