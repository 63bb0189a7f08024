//! Reads small text files from the catalog and makes unified diffs of them, so that `dagmar diff`
//! can show how a file has changed. Binary, large and unavailable files have no text, which is not
//! an error.

use std::path::Path;
use std::time::Duration;

use dagmar_storage::credential_files::{is_credential_text, is_password_text};
use dagmar_storage::tree::{self, ContentReader};
use dagmar_storage::{BlobSource, regular_file};
use dagmar_types::data::FileContent;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use similar::TextDiff;

use crate::recorded_run::recorded_inputs::if_available;

const TEXT_BYTES_MAX: u64 = 256 << 10;
const DIFF_LINES_MAX: usize = 200;
const LINE_CHARS_MAX: usize = 300;
const CONTEXT_LINES: usize = 2;
/// After this time, a diff is still correct, but no longer minimal.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// Looks up a file in a stored tree, reading only the part of the listing around `path`.
pub(super) fn content_at(
    blobs: &dyn BlobSource,
    root: Digest,
    path: &Path,
) -> Result<Option<FileContent>, Error> {
    let mut found = None;
    if_available(tree::for_each_entry(blobs, root, path, &mut |entry| {
        if *entry.path == *path {
            found = entry.content().cloned();
        }
        Ok(())
    }))?;
    Ok(found)
}

/// The text with this hash, from one of the trees or from a blob of its own. None for a file that
/// is binary, large or not stored.
pub(super) fn find(
    blobs: &dyn BlobSource,
    trees: &[Digest],
    path: &Path,
    hash: Digest,
) -> Result<Option<String>, Error> {
    if hash == Digest::of(b"") {
        return Ok(Some(String::new()));
    }
    if path.is_relative() {
        for root in trees {
            if let Some(content) = content_at(blobs, *root, path)?
                && content.hash == hash
                && let Some(text) = read(blobs, &content)?
            {
                return Ok(Some(text));
            }
        }
    }

    let file = if_available(blobs.open_blob(hash))?;
    Ok(file
        .and_then(|file| regular_file::read(file, TEXT_BYTES_MAX).ok())
        .and_then(decode))
}

pub(super) fn read(blobs: &dyn BlobSource, content: &FileContent) -> Result<Option<String>, Error> {
    if content.size > TEXT_BYTES_MAX {
        return Ok(None);
    }
    Ok(if_available(ContentReader::new(blobs).read(content))?.and_then(decode))
}

fn decode(bytes: Vec<u8>) -> Option<String> {
    String::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains('\0'))
}

/// Whether a text must not be shown, whatever the name of its file.
pub(super) fn has_credential(path: &Path, text: &str) -> bool {
    is_credential_text(text) || is_password_text(path, text)
}

/// The hunks of a unified diff, shortened if they are long.
pub(super) fn unified_diff(left: &str, right: &str) -> String {
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(left, right);

    // The hint "No newline at end of file" is noise, unless that newline is what differs.
    let has_hint =
        !left.is_empty() && !right.is_empty() && left.ends_with('\n') != right.ends_with('\n');
    let hunks = diff
        .unified_diff()
        .context_radius(CONTEXT_LINES)
        .missing_newline_hint(has_hint)
        .to_string();
    let mut lines = hunks.lines();
    let mut text = String::new();
    for line in lines.by_ref().take(DIFF_LINES_MAX) {
        text.extend(line.chars().take(LINE_CHARS_MAX));
        text += if line.chars().count() > LINE_CHARS_MAX {
            "…\n"
        } else {
            "\n"
        };
    }

    let omitted = lines.count();
    if omitted > 0 {
        text += &format!("\\ {omitted} more lines\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_newline_is_mentioned_only_if_it_differs() {
        for (left, right, has_hint) in [("a\n", "a", true), ("a", "b", false), ("", "a", false)] {
            let diff = unified_diff(left, right);
            assert_eq!(diff.contains("No newline"), has_hint, "{diff}");
        }
    }

    #[test]
    fn a_diff_has_context_and_is_bounded() {
        assert_eq!(
            unified_diff("a\nb\n", "a\nc\n"),
            "@@ -1,2 +1,2 @@\n a\n-b\n+c\n"
        );
        let long = unified_diff("", &"x\n".repeat(500));
        assert!(long.ends_with("+x\n\\ 301 more lines\n"), "{long}");
    }
}
