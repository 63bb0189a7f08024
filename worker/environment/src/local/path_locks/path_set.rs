//! The paths that a pattern of `get` or `put` can match, and whether two patterns can share one.
//!
//! The test is conservative, since a false overlap only makes a step wait. It compares the literal
//! text before the first wildcard and after the last: `out/*.csv` and `out/*.json` are disjoint,
//! while `out/a*` and `out/*b` overlap.

use std::path::{Component, Path, PathBuf};

use dagmar_types::artifact::{PathPattern, literal_prefix};
use serde::{Deserialize, Serialize};

/// All paths that one pattern can match, whether they exist or not.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathSet {
    /// The pattern as the pipeline has it, for messages.
    pub(crate) pattern: String,
    /// The absolute path before the first component with a wildcard.
    base: String,
    /// The rest of the pattern. None: `base` is a file, or a directory with everything in it.
    glob: Option<String>,
}

impl PathSet {
    /// The path sets of a pattern in a directory. A symbolic link has two: `get` replaces the link,
    /// and a step writes through it.
    pub fn from_pattern(directory: &Path, pattern: &str) -> Vec<PathSet> {
        // A malformed pattern is taken literally: it can be the name of a file that a step has put.
        let parsed = PathPattern::new(pattern);
        let base = Path::new(parsed.as_ref().map_or(pattern, PathPattern::base));
        let names = Path::new(pattern)
            .components()
            .filter(|component| *component != Component::CurDir);
        let rest: PathBuf = names.skip(base.components().count()).collect();
        let glob = Some(rest.to_string_lossy().into_owned()).filter(|rest| !rest.is_empty());
        let path = directory.join(base);
        let link = match path.parent().zip(path.file_name()) {
            Some((parent, name)) if path.is_symlink() => Some(resolve(parent).join(name)),
            _ => None,
        };
        let path_set = |base: PathBuf| PathSet {
            pattern: pattern.to_owned(),
            base: base.to_string_lossy().into_owned(),
            glob: glob.clone(),
        };

        link.into_iter()
            .chain([resolve(&path)])
            .map(path_set)
            .collect()
    }

    /// False only if no path can be in both sets.
    pub fn overlaps(&self, other: &PathSet) -> bool {
        // The sets can overlap only if one base contains the other. The outer base is the shorter.
        let is_outer = self.base.len() <= other.base.len();
        let (outer, inner) = if is_outer {
            (self, other)
        } else {
            (other, self)
        };

        let Ok(between) = Path::new(&inner.base).strip_prefix(&outer.base) else {
            return false;
        };
        let Some(glob) = &outer.glob else { return true };
        match &inner.glob {
            Some(inner_glob) => may_match_below(glob, between, inner_glob),
            // The inner base can be a directory with any contents, or a file.
            None => {
                may_match_below(glob, between, "**")
                    || PathPattern::new(glob).is_ok_and(|pattern| pattern.matches(between))
            }
        }
    }
}

/// Whether some path may match both `glob` and `directory/inner_glob`.
fn may_match_below(glob: &str, directory: &Path, inner_glob: &str) -> bool {
    // Like `**`, a character class can match a slash.
    let reaches_directory = glob.contains("**")
        || glob.contains('[')
        || glob.matches('/').count() >= directory.iter().count();

    let dir_prefix: String = directory
        .iter()
        .map(|name| name.to_string_lossy() + "/")
        .collect();
    let start = literal_prefix(glob);
    let inner_start = dir_prefix + literal_prefix(inner_glob);
    let starts_agree = start.starts_with(&inner_start) || inner_start.starts_with(start);

    let end = literal_suffix(glob);
    let inner_end = literal_suffix(inner_glob);
    let ends_agree = end.ends_with(inner_end) || inner_end.ends_with(end);

    reaches_directory && starts_agree && ends_agree
}

/// The text after the last wildcard, with which every match ends.
fn literal_suffix(glob: &str) -> &str {
    glob.rsplit(['*', '?', ']', '}', '\\'])
        .next()
        .unwrap_or_default()
}

/// Follows symbolic links in the part of a path that exists.
fn resolve(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        let real = ancestor.canonicalize().ok()?;
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(real.components().chain(rest.components()).collect())
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[track_caller]
    fn overlap(left: (&Path, &str), right: (&Path, &str)) -> bool {
        let left = PathSet::from_pattern(left.0, left.1);
        let right = PathSet::from_pattern(right.0, right.1);
        let any = |a: &[PathSet], b: &[PathSet]| a.iter().any(|a| b.iter().any(|b| a.overlaps(b)));
        assert_eq!(
            any(&left, &right),
            any(&right, &left),
            "the order does not matter"
        );
        any(&left, &right)
    }

    #[test]
    fn patterns_overlap_unless_they_are_clearly_disjoint() {
        let root = TempDir::new().unwrap();
        let check = |pair: &str| {
            let (left, right) = pair.split_once(' ').unwrap();
            overlap((root.path(), left), (root.path(), right))
        };
        let overlapping = [
            "m.bin ./m.bin",
            "data/ data/raw/a.csv",
            ". a/*.csv",
            "data data/*.csv",
            "*.bin m.bin",
            "a*.csv *b.csv",
            "**/*.csv a/b/*.csv",
            "**/*.csv data",
            "**/a.csv a.*",
            "*/x.csv a/*.csv",
            "{a,b/c}.csv b/*.csv",
            "m[0-9].bin m1.bin",
            "a[!x]b a/b",
        ];
        let disjoint = [
            "a.bin b.bin",
            "data database",
            "a/*.csv b/*.csv",
            "*.csv *.json",
            "*.csv m.bin",
            "*.csv a/*.csv",
            "train-*.csv test-*.csv",
            "**/*.csv **/*.json",
            "data/*.csv data/raw",
            "data/** m.bin",
        ];
        for pair in overlapping.iter() {
            assert!(check(pair), "{pair}");
        }

        for pair in disjoint.iter() {
            assert!(!check(pair), "{pair}");
        }
    }

    #[test]
    fn working_directories_and_links_are_resolved() {
        let directory = TempDir::new().unwrap();
        let root = directory.path();
        std::fs::create_dir(root.join("data")).unwrap();
        std::os::unix::fs::symlink("data", root.join("link")).unwrap();
        assert!(overlap((&root.join("data"), "*.csv"), (root, "data/a.csv")));
        assert!(overlap((&root.join("data/.."), "a.csv"), (root, "a.csv")));
        assert!(overlap((root, "link/new/*.csv"), (root, "data/new/a.csv")));
        assert!(!overlap((&root.join("data"), "a.csv"), (root, "a.csv")));
    }
}
