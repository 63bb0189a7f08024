//! The patterns of `cache: {ignore: [...]}`.
//!
//! They name files, such as logs, that are neither inputs nor outputs of a step. A pattern has the
//! wildcards of `put`. It starts at the root of the project, at `~/` or at `/`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use thiserror::Error;

use crate::artifact::{PathPattern, PathPatternError};

/// An embedded database keeps unfinished transactions in files with its name and these suffixes.
const JOURNAL_SUFFIXES: [&str; 4] = ["-journal", "-wal", "-shm", ".wal"];

/// Matches paths in the form that traces use: relative inside the project, and absolute outside.
#[derive(Clone, Debug, Default)]
pub struct IgnoredPaths {
    patterns: Vec<Pattern>,
}

/// The directory at which a pattern starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternAnchor {
    Project,
    Home,
    Root,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IgnorePatternError {
    #[error("it matches every file")]
    MatchesEverything,
    #[error("it contains `..`")]
    ParentDirectory,
    #[error(transparent)]
    Syntax(#[from] PathPatternError),
}

#[derive(Clone, Debug)]
struct Pattern {
    is_absolute: bool,
    /// The pattern without its anchor, and without a final `/**`.
    path: PathPattern,
    /// For example, `runs/*/**` matches the directory `runs/7`, but not the file `runs/index`.
    is_only_for_directories: bool,
}

impl PatternAnchor {
    /// The anchor of a pattern, and the text after it.
    pub fn split(pattern: &str) -> (PatternAnchor, &str) {
        match pattern.split_once('/') {
            Some(("", rest)) => (PatternAnchor::Root, rest),
            Some(("~", rest)) => (PatternAnchor::Home, rest),
            _ => (PatternAnchor::Project, pattern),
        }
    }
}

impl IgnoredPaths {
    pub fn validate(pattern: &str) -> Result<(), IgnorePatternError> {
        let (_, rest) = PatternAnchor::split(pattern);
        if rest.split('/').any(|name| name == "..") {
            return Err(IgnorePatternError::ParentDirectory);
        }
        PathPattern::validate(rest)?;
        let is_any_name = |name: &str| matches!(name, "" | "." | "*" | "**");
        if rest.split('/').all(is_any_name) {
            return Err(IgnorePatternError::MatchesEverything);
        }
        Ok(())
    }

    /// An invalid pattern matches nothing. Neither does one that starts with `~/`, because only
    /// the worker knows the home of a step. It records the expanded pattern in the trace.
    pub fn new(patterns: &[String]) -> IgnoredPaths {
        let patterns = patterns.iter().filter_map(|text| Pattern::new(text));
        IgnoredPaths {
            patterns: patterns.collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Whether a pattern names this file, a directory above it, or the database whose journal it is.
    pub fn matches(&self, file: impl AsRef<Path>) -> bool {
        self.matches_entry(file.as_ref(), false)
    }

    pub fn matches_entry(&self, path: &Path, is_directory: bool) -> bool {
        let is_named = |path: &Path| {
            let mut patterns = self.patterns.iter();
            patterns.any(|pattern| pattern.matches(path, is_directory))
        };
        is_named(path) || (!is_directory && database_of_journal(path).is_some_and(is_named))
    }
}

impl Pattern {
    fn new(text: &str) -> Option<Pattern> {
        IgnoredPaths::validate(text).ok()?;
        let (anchor, rest) = PatternAnchor::split(text);
        if anchor == PatternAnchor::Home {
            return None;
        }

        let directory = rest.strip_suffix("/**").or(rest.strip_suffix('/'));
        let path = PathPattern::new(directory.unwrap_or(rest)).ok()?;
        // `logs/**` must also cover the lookup that finds `logs` missing, which has no type.
        let has_wildcards = !path.is_whole_directory();
        Some(Pattern {
            is_absolute: anchor == PatternAnchor::Root,
            is_only_for_directories: directory.is_some() && has_wildcards,
            path,
        })
    }

    fn matches(&self, path: &Path, is_directory: bool) -> bool {
        if path.is_absolute() != self.is_absolute {
            return false;
        }
        let path = path.strip_prefix("/").unwrap_or(path);
        let must_be_inside = self.is_only_for_directories && !is_directory;
        path.ancestors()
            .skip(usize::from(must_be_inside))
            .take_while(|ancestor| ancestor.starts_with(self.path.base()))
            .any(|ancestor| self.path.matches(ancestor))
    }
}

/// For `runs.db-wal`, this is `runs.db`.
pub fn database_of_journal(path: &Path) -> Option<&Path> {
    let bytes = path.as_os_str().as_bytes();
    let mut suffixes = JOURNAL_SUFFIXES.iter();
    let database = suffixes.find_map(|suffix| bytes.strip_suffix(suffix.as_bytes()))?;
    Some(Path::new(OsStr::from_bytes(database)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_only_what_it_names() {
        // A final slash marks a directory.
        let cases = [
            (
                "a.db",
                "a.db a.db-wal a.db.wal",
                "a.db2 x/a.db /a.db a.db-wal/",
            ),
            (".git", ".git/ .git/refs/x", ".github/ .gitignore"),
            ("./logs/**", "logs logs/ logs/a/b", "logs2 /logs/a"),
            ("*.log", "a.log a.log/b", "x/a.log /a.log"),
            ("**/*.log", "a.log x/a.log", "/x/a.log x/"),
            ("runs/*/**", "runs/7/ runs/7/a", "runs/ runs/index"),
            ("/var/*.log", "/var/a.log", "var/a.log /var/"),
            ("~/a", "", "a /a ~/a"),
            ("**", "", "a"),
        ];
        for (pattern, matching, others) in cases {
            let ignored = IgnoredPaths::new(&[pattern.to_owned()]);
            let matches = |path: &str| match path.strip_suffix('/') {
                Some(directory) => ignored.matches_entry(Path::new(directory), true),
                None => ignored.matches(path),
            };
            assert!(matching.split_whitespace().all(matches), "{pattern}");
            assert!(!others.split_whitespace().any(matches), "{pattern}");
        }
    }

    #[test]
    fn a_pattern_must_name_something_below_its_anchor() {
        for pattern in ["", ".", "/", "~/**", "**/*", "../a", "/a/../b", "a[", "a\n"] {
            assert!(IgnoredPaths::validate(pattern).is_err(), "{pattern}");
        }
    }
}
