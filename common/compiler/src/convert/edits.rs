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

impl Edit {
    fn delete(range: Range<usize>) -> Self {
        Edit {
            range,
            replacement: String::new(),
        }
    }
}

/// Applies edits that do not overlap.
pub fn apply(text: &str, mut edits: Vec<Edit>) -> String {
    // Edit from the end, so that the offsets of the remaining edits stay valid.
    edits.sort_by_key(|edit| std::cmp::Reverse(edit.range.start));
    // A YAML node is visited again for each alias of it, which repeats its edits.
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
        flow_range(text, key, end)
    };
    Edit::delete(range)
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
    let key_line = line_range(text, key);
    let key_indent = key - key_line.start;
    let mut next_line_start = (key_line.end + 1).min(text.len());
    let mut entry_end = next_line_start;
    while next_line_start < text.len() {
        let range = line_range(text, next_line_start);
        next_line_start = (range.end + 1).min(text.len());
        let line = &text[range];
        // An empty line belongs to the entry only if more of the entry follows.
        let Some(indent) = line.find(|c| c != ' ') else {
            continue;
        };
        let is_list_item = indent == key_indent && line[indent..].starts_with("- ");
        if indent <= key_indent && !is_list_item {
            break;
        }
        entry_end = next_line_start;
    }
    key_line.start..entry_end
}

/// An entry of a flow mapping with the comma after it, or before it if it is the last entry.
fn flow_range(text: &str, key: usize, end: usize) -> Range<usize> {
    if let Some(after_comma) = text[end..].trim_start().strip_prefix(',') {
        let next_key = text.len() - after_comma.trim_start().len();
        key..next_key
    } else {
        let previous_end = text[..key].trim_end().trim_end_matches(',').len();
        previous_end..end
    }
}

/// Adds an entry after another one that ends at `end`.
pub fn add_after(text: &str, key: usize, end: usize, entry: &str) -> Edit {
    if is_block(text, key) {
        let indent = " ".repeat(key - line_range(text, key).start);
        let offset = block_range(text, key).end;
        let line_break = if text[..offset].ends_with('\n') {
            ""
        } else {
            "\n"
        };
        return Edit {
            range: offset..offset,
            replacement: format!("{line_break}{indent}{entry}\n"),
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

/// Replaces a key by the mapping under it, whose first key is `inner_key`. The first edit deletes
/// the line of the key, and the others unindent the mapping. None unless both are in block style.
pub fn unnest(text: &str, key: usize, inner_key: usize) -> Option<Vec<Edit>> {
    let key_line = line_range(text, key);
    let inner_line = line_range(text, inner_key);
    if !is_block(text, inner_key) || !is_block(text, key) || key_line == inner_line {
        return None;
    }

    let extra_indent = (inner_key - inner_line.start) - (key - key_line.start);
    let entry_end = block_range(text, key).end;
    let mut line_start = key_line.end + 1;
    let mut edits = vec![Edit::delete(key_line.start..line_start)];
    while line_start < entry_end {
        let line = line_range(text, line_start);
        let indent = text[line.clone()].chars().take_while(|c| *c == ' ').count();
        edits.push(Edit::delete(
            line_start..line_start + indent.min(extra_indent),
        ));
        line_start = line.end + 1;
    }
    Some(edits)
}
