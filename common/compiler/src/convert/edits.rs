//! Edits of a YAML text that preserve its layout and comments.
//!
//! Serializing a parsed tree would lose both, so `dagmar convert` replaces byte ranges instead. An
//! entry is identified by the offset of its key. Block style has one entry per line; flow style is
//! `{a: 1, b: 2}`.

use std::ops::Range;

/// A range of the old text with its replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub range: Range<usize>,
    pub replacement: String,
}

/// Applies edits that do not overlap.
pub fn apply(text: &str, mut edits: Vec<Edit>) -> String {
    // Edit from the end, so that the offsets of the remaining edits stay valid.
    edits.sort_by_key(|edit| std::cmp::Reverse(edit.range.start));
    // An alias yields the same edits as its anchor.
    edits.dedup();
    let mut text = text.to_owned();
    for edit in edits {
        text.replace_range(edit.range, &edit.replacement);
    }
    text
}

/// The line that contains an offset, without its line break.
fn line_range(text: &str, offset: usize) -> Range<usize> {
    let start = text[..offset].rfind('\n').map_or(0, |end| end + 1);
    let end = text[offset..]
        .find('\n')
        .map_or(text.len(), |end| offset + end);
    start..end
}

/// Whether this key is in block style, with nothing before it on its line.
fn is_block(text: &str, key: usize) -> bool {
    text[line_range(text, key).start..key]
        .chars()
        .all(|c| c == ' ')
}

/// Removes an entry of a mapping whose value ends at `end`.
pub fn remove(text: &str, key: usize, end: usize) -> Edit {
    let range = if is_block(text, key) {
        block_range(text, key)
    } else {
        flow_entry(text, key, end)
    };
    Edit {
        range,
        replacement: String::new(),
    }
}

/// Comments out an entry. None if it is not in block style.
pub fn comment_out(text: &str, key: usize) -> Option<Edit> {
    let range = is_block(text, key).then(|| block_range(text, key))?;
    let indent = &text[range.start..key];
    let rest = text[key..range.end].replace(&format!("\n{indent}"), &format!("\n{indent}# "));
    Some(Edit {
        range,
        replacement: format!("{indent}# {rest}"),
    })
}

/// The lines of an entry: its key, and the following lines that are indented more or are its list.
fn block_range(text: &str, key: usize) -> Range<usize> {
    let first = line_range(text, key);
    let indent = key - first.start;
    let mut end = (first.end + 1).min(text.len());
    let mut offset = end;
    while offset < text.len() {
        let next = line_range(text, offset);
        offset = (next.end + 1).min(text.len());
        let content = &text[next];
        match content.find(|c| c != ' ') {
            // An empty line belongs to the entry if more of it follows.
            None => {}
            Some(depth) if depth > indent => end = offset,
            Some(depth) if depth == indent && content[depth..].starts_with("- ") => end = offset,
            Some(_) => break,
        }
    }
    first.start..end
}

/// An entry of a flow mapping, with one adjacent comma.
fn flow_entry(text: &str, key: usize, end: usize) -> Range<usize> {
    let rest = &text[end..];
    let after = rest.trim_start();
    match after.strip_prefix(',') {
        Some(next) => key..text.len() - next.trim_start().len(),
        None => text[..key].trim_end().trim_end_matches(',').len()..end,
    }
}

/// Adds an entry after another one that ends at `end`.
pub fn add(text: &str, key: usize, end: usize, entry: &str) -> Edit {
    if is_block(text, key) {
        let indent = " ".repeat(key - line_range(text, key).start);
        let offset = block_range(text, key).end;
        let before = if text[..offset].ends_with('\n') {
            ""
        } else {
            "\n"
        };
        return Edit {
            range: offset..offset,
            replacement: format!("{before}{indent}{entry}\n"),
        };
    }
    Edit {
        range: end..end,
        replacement: format!(", {entry}"),
    }
}

/// Adds an entry before another one. None if that one is not in block style.
pub fn add_before(text: &str, key: usize, entry: &str) -> Option<Edit> {
    let offset = line_range(text, key).start;
    is_block(text, key).then(|| Edit {
        range: offset..offset,
        replacement: format!("{}{entry}\n", &text[offset..key]),
    })
}

/// Replaces a key by its content. None if the content is not in block style.
pub fn unwrap(text: &str, key: usize, inner: usize) -> Option<Vec<Edit>> {
    if !is_block(text, inner)
        || !is_block(text, key)
        || line_range(text, key) == line_range(text, inner)
    {
        return None;
    }

    let key_line = line_range(text, key);
    let depth = (inner - line_range(text, inner).start) - (key - key_line.start);
    let range = block_range(text, key);
    let mut edits = vec![Edit {
        range: key_line.start..key_line.end + 1,
        replacement: String::new(),
    }];
    let mut offset = key_line.end + 1;
    while offset < range.end {
        let next = line_range(text, offset);
        let spaces = text[next.clone()].chars().take_while(|c| *c == ' ').count();
        edits.push(Edit {
            range: offset..offset + spaces.min(depth),
            replacement: String::new(),
        });
        offset = next.end + 1;
    }
    Some(edits)
}
