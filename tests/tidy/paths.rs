//! No file contains a path of the machine that it was written on.

use super::assert_none;
use crate::support::repository;

/// Split, so that this file passes its own check.
const LOCAL_PATHS: [&str; 4] = [
    concat!("/wo", "rk/"),
    concat!("/ro", "ot/"),
    concat!("/var", "/tmp/"),
    concat!("/ho", "me/"),
];

/// Ignores matches inside a longer path.
fn local_path(line: &str) -> Option<&'static str> {
    let continues_path = |c: char| c.is_alphanumeric() || "._-}".contains(c);
    let starts_path = |(at, _): (usize, &str)| !line[..at].ends_with(continues_path);
    LOCAL_PATHS
        .into_iter()
        .find(|path| line.match_indices(path).any(starts_path))
}

#[test]
fn no_file_contains_a_local_path() {
    assert_none(repository::files("").filter_map(|(file, text)| {
        let path = text.lines().find_map(local_path)?;
        Some(format!("{file}: `{path}` is a path of one machine"))
    }));
}

#[test]
fn only_absolute_paths_are_local() {
    let path = LOCAL_PATHS[0];
    assert_eq!(local_path(&format!("see {path}x")), Some(path));
    assert_eq!(local_path(&format!("docs{path}x")), None);
}
