//! Converts paths between the root of a project and a directory in it.
//!
//! That directory is always relative to the root, has no links, and is empty for the root itself.
//!
//! From the directory `ml`, the path `../data/a.csv` is `data/a.csv` at the root, and vice versa.

use std::path::{Component, Path, PathBuf};

/// Converts a path that is relative to `directory` into one that is relative to the root.
pub fn from_root(directory: &str, path: &str) -> String {
    if directory.is_empty() {
        return path.to_owned();
    }

    // Only a leading `..` is resolved, because a later one may follow a link.
    let mut joined = PathBuf::from(directory);
    let mut rest = Path::new(path).components().peekable();
    rest.next_if_eq(&Component::CurDir);
    while rest.peek() == Some(&Component::ParentDir) {
        if !joined.pop() {
            // The path leaves the project, and keeps its remaining `..`.
            break;
        }
        rest.next();
    }
    joined.extend(rest);
    or_dot(&joined)
}

/// Converts a path that is relative to the root into one that is relative to `directory`.
pub fn from_directory(directory: &str, path: &str) -> String {
    if directory.is_empty() || path.starts_with('/') {
        return path.to_owned();
    }

    // Climb until an ancestor contains the path. The last one is the root, which is the empty path.
    let mut relative = PathBuf::new();
    for ancestor in Path::new(directory).ancestors() {
        if let Ok(rest) = Path::new(path).strip_prefix(ancestor) {
            relative.extend(rest);
            break;
        }
        relative.push("..");
    }
    or_dot(&relative)
}

/// Whether a text names the root or a directory below it.
pub fn is_directory(text: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('\0');
    text.is_empty() || text.split('/').all(is_name)
}

fn or_dot(path: &Path) -> String {
    if path.as_os_str().is_empty() {
        return ".".to_owned();
    }
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_the_same_file_from_both_directories() {
        for (inner, outer) in [
            ("x", "a/b/x"),
            (".", "a/b"),
            ("../x", "a/x"),
            ("../../../x", "../x"),
            ("link/../x", "a/b/link/../x"),
            ("/x", "/x"),
        ] {
            assert_eq!(from_root("a/b", inner), outer);
            assert_eq!(from_directory("a/b", outer), inner);
        }
        assert_eq!(from_root("a", ".."), ".");
    }

    #[test]
    fn a_directory_cannot_leave_the_project() {
        assert!(is_directory("") && is_directory("a/b"));
        assert!(!["..", "/a", "a/../.."].into_iter().any(is_directory));
    }
}
