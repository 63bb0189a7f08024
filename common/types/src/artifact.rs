//! Artifacts: the files that steps pass to each other, and the patterns that select them.
//!
//! Artifacts flow between steps like parameters, with the same visibility rules. Only a hash is
//! passed, as an output of the kind [`OutputKind::File`]: that of one file, or that of the tree of
//! all files that a pattern has matched.
//!
//! The output's value is a line of words: `HASH SIZE` for a file, or `ROOT HASH FILES SIZE` for a
//! tree, followed by optional flags such as `not-copied`.

use std::path::{Component, Path};
use std::sync::Arc;

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use thiserror::Error;

use crate::data::{FileContent, FileLocation, TreeRef, is_plain_path};
use crate::ids::Digest;
use crate::limits::{PATH_PATTERN_BYTES_MAX, WILDCARD_PATTERNS_MAX};
use crate::output::{OutputKind, OutputSource, OutputValue};
use crate::value::Value;

const EXECUTABLE_FLAG: &str = "program";
const NOT_STORED_FLAG: &str = "not-copied";
pub(crate) const POSITION_PREFIX: &str = "at=";
/// Separates the parts of a tree's name, `BASE//HASH_OF_PATHS`. It cannot occur in the path of a
/// file, so it also tells trees from files.
const TREE_SEPARATOR: &str = "//";

/// The characters that start the syntax of a glob, including the backslash of an escape.
const WILDCARDS: [char; 5] = ['*', '?', '[', '{', '\\'];
/// The characters that are special only inside braces or brackets.
const DELIMITERS: [char; 3] = [']', '}', ','];

/// What one `put` has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Artifact {
    File(ArtifactFile),
    Tree(ArtifactTree),
}

/// The files that a directory or a pattern has matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArtifactTree {
    /// The directory to which the paths in the tree are relative. Empty for the step's directory.
    pub base: Arc<str>,
    pub tree: TreeRef,
    /// False after `store_copy: false`: the tree lists only the hashes of its files.
    pub is_stored: bool,
}

/// A single file that a step produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArtifactFile {
    /// Relative to the directory of its step.
    pub path: Arc<str>,
    pub blob: Digest,
    pub size: u64,
    pub is_executable: bool,
    /// False after `store_copy: false`: only the hash is known, and the file stays where it is.
    pub is_stored: bool,
}

/// The [path](Artifact::path) of the artifact in an output; None for other kinds of outputs.
pub fn path_in_key(key: &str) -> Option<&str> {
    let name = OutputKind::File.name_in(key)?;
    Some(
        name.split_once(TREE_SEPARATOR)
            .map_or(name, |(base, _)| base),
    )
}

/// True for a pattern without wildcards.
pub fn is_literal(pattern: &str) -> bool {
    !pattern.contains(WILDCARDS)
}

/// Whether a list has few enough patterns with wildcards for a worker to compile them. A
/// placeholder such as `${region}` counts as a wildcard, because of its brace.
pub fn can_compile_all(patterns: &[String]) -> bool {
    patterns
        .iter()
        .filter(|pattern| !is_literal(pattern))
        .count()
        <= WILDCARD_PATTERNS_MAX
}

/// The literal prefix of a pattern, up to its first wildcard.
pub fn literal_prefix(pattern: &str) -> &str {
    let pattern = pattern.strip_prefix("./").unwrap_or(pattern);
    pattern
        .find(WILDCARDS)
        .map_or(pattern, |wildcard| &pattern[..wildcard])
}

/// The pattern that matches exactly this text.
pub fn escape_wildcards(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for character in text.chars() {
        if WILDCARDS.contains(&character) || DELIMITERS.contains(&character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

/// The pattern of a file's name. It has `?` for each byte that a pattern cannot contain.
pub fn pattern_of_name(name: &Path) -> String {
    let mut pattern = String::new();
    for chunk in name.as_os_str().as_encoded_bytes().utf8_chunks() {
        for character in escape_wildcards(chunk.valid()).chars() {
            if character.is_control() {
                pattern += &"?".repeat(character.len_utf8());
            } else {
                pattern.push(character);
            }
        }
        pattern += &"?".repeat(chunk.invalid().len());
    }
    pattern
}

/// Splits a pattern at its first wildcard, and removes the escapes before it: `a\[1/*.csv` becomes
/// `a[1/` and `*.csv`.
fn split_at_wildcard(pattern: &str) -> (String, &str) {
    let mut literal = String::new();
    let mut characters = pattern.char_indices();
    while let Some((position, character)) = characters.next() {
        // An escaped dot or slash ends the literal part, like a wildcard. Otherwise `\.\./x`, which
        // `normalize` accepts, would become the path `../x`.
        if character == '\\'
            && let Some((_, escaped)) = characters.next()
            && !matches!(escaped, '.' | '/')
        {
            literal.push(escaped);
        } else if WILDCARDS.contains(&character) {
            return (literal, &pattern[position..]);
        } else {
            literal.push(character);
        }
    }
    (literal, "")
}

impl ArtifactFile {
    /// The file as an output. If several items of a map write the same path, the last item wins.
    pub fn to_output(&self) -> OutputValue {
        let mut text = format!("{} {}", self.blob, self.size);
        if self.is_executable {
            text.extend([" ", EXECUTABLE_FLAG]);
        }
        if !self.is_stored {
            text.extend([" ", NOT_STORED_FLAG]);
        }

        let key = OutputKind::File.key(&self.path);
        OutputValue {
            key,
            value: Value::text(&text),
            source: OutputSource::Variable,
        }
    }

    /// Reads one output; None if it is not a file, or if its path leaves the step's directory.
    pub fn from_output(name: &str, value: &Value) -> Option<ArtifactFile> {
        let path = OutputKind::File
            .name_in(name)
            .filter(|path| is_artifact_path(path))?;
        let text = value.as_text()?;
        let mut words = text.split(' ');
        let blob = Digest::from_hex(words.next()?)?;
        let size = words.next()?.parse().ok()?;
        let mut file = ArtifactFile {
            path: path.into(),
            blob,
            size,
            is_executable: false,
            is_stored: true,
        };
        for word in words {
            match word {
                EXECUTABLE_FLAG => file.is_executable = true,
                NOT_STORED_FLAG => file.is_stored = false,
                // Added by `nest`, and only needed for ordering.
                _ if word.starts_with(POSITION_PREFIX) => {}
                _ => return None,
            }
        }
        Some(file)
    }

    pub fn content(&self) -> FileContent {
        let location = if self.is_stored {
            FileLocation::Blob
        } else {
            FileLocation::Unstored
        };
        FileContent {
            hash: self.blob,
            size: self.size,
            is_executable: self.is_executable,
            location,
        }
    }
}

impl ArtifactTree {
    /// The tree as an output. `paths`, the hash of the tree's paths, is part of the key. So a later
    /// tree replaces this one only if it has the same paths; otherwise both are kept and overlaid.
    pub fn to_output(&self, paths: Digest) -> OutputValue {
        let TreeRef {
            root,
            hash,
            files,
            size,
        } = self.tree;
        let mut text = format!("{root} {hash} {files} {size}");
        if !self.is_stored {
            text.extend([" ", NOT_STORED_FLAG]);
        }

        let key = OutputKind::File.key(&format!("{}{TREE_SEPARATOR}{paths:.32}", self.base));
        OutputValue {
            key,
            value: Value::text(&text),
            source: OutputSource::Variable,
        }
    }

    pub fn from_output(name: &str, value: &Value) -> Option<ArtifactTree> {
        let (base, _) = OutputKind::File.name_in(name)?.split_once(TREE_SEPARATOR)?;
        if !base.is_empty() && !is_artifact_path(base) {
            return None;
        }
        let text = value.as_text()?;
        let mut words = text.split(' ');
        let root = Digest::from_hex(words.next()?)?;
        let hash = Digest::from_hex(words.next()?)?;
        let files = words.next()?.parse().ok()?;
        let size = words.next()?.parse().ok()?;
        let is_stored = !words.any(|word| word == NOT_STORED_FLAG);
        Some(ArtifactTree {
            base: base.into(),
            tree: TreeRef {
                root,
                hash,
                files,
                size,
            },
            is_stored,
        })
    }
}

impl Artifact {
    /// Reads one output; None if it is not an artifact.
    pub fn from_output(name: &str, value: &Value) -> Option<Artifact> {
        let file = ArtifactFile::from_output(name, value).map(Artifact::File);
        file.or_else(|| ArtifactTree::from_output(name, value).map(Artifact::Tree))
    }

    /// The path of the file, or the directory that contains all files of the tree.
    pub fn path(&self) -> &str {
        match self {
            Artifact::File(file) => &file.path,
            Artifact::Tree(tree) => &tree.base,
        }
    }

    /// Equal for equal contents.
    pub fn hash(&self) -> Digest {
        match self {
            Artifact::File(file) => file.blob,
            Artifact::Tree(tree) => tree.tree.hash,
        }
    }

    pub fn size(&self) -> u64 {
        match self {
            Artifact::File(file) => file.size,
            Artifact::Tree(tree) => tree.tree.size,
        }
    }

    pub fn is_stored(&self) -> bool {
        match self {
            Artifact::File(file) => file.is_stored,
            Artifact::Tree(tree) => tree.is_stored,
        }
    }

    /// Whether the pattern can match one of the artifact's files. The listing of a tree is not
    /// loaded here, so a tree may match whenever its directory overlaps that of the pattern.
    pub fn may_match(&self, pattern: &PathPattern) -> bool {
        match self {
            Artifact::File(file) => pattern.matches(&*file.path),
            Artifact::Tree(_) => self.overlaps(Path::new(pattern.base())),
        }
    }

    /// Whether the artifact is at, above or below a path.
    pub fn overlaps(&self, path: &Path) -> bool {
        let own = Path::new(self.path());
        own.starts_with(path) || path.starts_with(own)
    }
}

/// Appends to an artifact's value which step inside a composite, such as a map, has written it.
///
/// When two steps put a file at the same path, the later one in topological order wins. Steps after
/// a map see all of its artifacts as outputs of the map, so they could not tell which one is later.
/// The suffix tells them: `at=3.2` means item 3, and within it the step at position 2 of that
/// order.
///
/// Values of other kinds are returned unchanged.
pub fn nest(name: &str, value: &Value, position: &[u32]) -> Value {
    if !OutputKind::File.matches(name) {
        return value.clone();
    }
    let Some(text) = value.as_text() else {
        return value.clone();
    };

    let mut numbers: Vec<String> = position.iter().map(u32::to_string).collect();
    // An inner composite may have recorded a position already. The outer one goes before it.
    let (artifact, inner) = text.split_once(POSITION_PREFIX).unwrap_or((&text, ""));
    if !inner.is_empty() {
        numbers.push(inner.to_owned());
    }
    Value::text(&format!(
        "{} {POSITION_PREFIX}{}",
        artifact.trim_end(),
        numbers.join(".")
    ))
}

/// The position that [`nest`] has recorded. Among artifacts of one node, the greater one wins.
pub fn position(value: &Value) -> Vec<u32> {
    // The position is the last word of a JSON string, so only the closing quote follows it.
    let numbers = value
        .raw_json()
        .split_once(POSITION_PREFIX)
        .map_or("", |(_, numbers)| numbers);
    numbers
        .trim_end_matches('"')
        .split('.')
        .filter_map(|number| number.parse().ok())
        .collect()
}

/// True for a valid artifact path: a plain relative path without control characters.
pub fn is_artifact_path(path: &str) -> bool {
    is_plain_path(Path::new(path)) && !path.contains(char::is_control)
}

/// One entry of `get` or `put`: the name of a file or directory, or a pattern of names. `*` stays
/// in one directory, `**` does not.
#[derive(Clone, Debug)]
pub struct PathPattern {
    text: String,
    base: String,
    matcher: Matcher,
}

#[derive(Clone, Debug)]
enum Matcher {
    Literal,
    /// `DIR/**` or `**`.
    Directory,
    Glob(GlobSet),
}

/// Why a text is not a [`PathPattern`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PathPatternError {
    #[error("the path is empty or contains a control character")]
    EmptyOrUnprintable,
    #[error("the path is longer than {PATH_PATTERN_BYTES_MAX} bytes")]
    TooLong,
    #[error("the path is outside the step's working directory")]
    OutsideWorkingDirectory,
    #[error("{0}")]
    Glob(globset::ErrorKind),
}

impl From<globset::Error> for PathPatternError {
    fn from(error: globset::Error) -> PathPatternError {
        PathPatternError::Glob(error.kind().clone())
    }
}

impl PathPattern {
    /// Validates a pattern. This is cheaper than [`PathPattern::new`].
    pub fn validate(text: &str) -> Result<(), PathPatternError> {
        let text = normalize(text)?;
        if text.contains(WILDCARDS) {
            parse_glob(&text)?;
        }
        Ok(())
    }

    pub fn new(text: &str) -> Result<PathPattern, PathPatternError> {
        let text = normalize(text)?;
        let (literal, rest) = split_at_wildcard(&text);
        // The base ends at a whole name: that of `data/img*.png` is `data`.
        let base = match rest {
            "" => literal.clone(),
            _ => literal
                .rsplit_once('/')
                .map_or("", |(base, _)| base)
                .to_owned(),
        };

        let matcher = match rest {
            "" => Matcher::Literal,
            "**" if literal.is_empty() || literal.ends_with('/') => Matcher::Directory,
            _ => {
                let glob = parse_glob(&text)?;
                Matcher::Glob(GlobSetBuilder::new().add(glob).build()?)
            }
        };

        Ok(PathPattern {
            text,
            base,
            matcher,
        })
    }

    pub fn matches(&self, path: impl AsRef<Path>) -> bool {
        let path = path.as_ref();
        let base = Path::new(self.base());
        match &self.matcher {
            Matcher::Glob(glob) => glob.is_match(path),
            Matcher::Directory => path.starts_with(base) && path != base,
            // A directory matches all files in it.
            Matcher::Literal => path.starts_with(base),
        }
    }

    /// Whether everything below [`base`](Self::base) matches.
    pub fn is_whole_directory(&self) -> bool {
        !matches!(self.matcher, Matcher::Glob(_))
    }

    /// How many levels below [`base`](Self::base) a match can be.
    pub fn max_depth(&self) -> usize {
        if self.is_whole_directory() || self.text.contains("**") {
            return usize::MAX;
        }
        let pattern_depth = 1 + self.text.matches('/').count();
        let base_depth = Path::new(self.base()).components().count();
        pattern_depth - base_depth
    }

    /// The whole path components before the first wildcard. Every match is at or below this path.
    pub fn base(&self) -> &str {
        &self.base
    }
}

/// The pattern without `.` and doubled slashes; `.` itself means everything.
fn normalize(text: &str) -> Result<String, PathPatternError> {
    if text.is_empty() || text.contains(char::is_control) {
        return Err(PathPatternError::EmptyOrUnprintable);
    }
    if text.len() > PATH_PATTERN_BYTES_MAX {
        return Err(PathPatternError::TooLong);
    }

    let mut components = Vec::new();
    for component in Path::new(text).components() {
        match component {
            Component::Normal(name) => components.push(name.to_string_lossy()),
            Component::CurDir => {}
            _ => return Err(PathPatternError::OutsideWorkingDirectory),
        }
    }

    Ok(if components.is_empty() {
        "**".to_owned()
    } else {
        components.join("/")
    })
}

fn parse_glob(text: &str) -> Result<globset::Glob, PathPatternError> {
    Ok(GlobBuilder::new(text).literal_separator(true).build()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameter;

    #[test]
    fn a_file_is_an_output_that_no_parameter_can_replace() {
        let plain = ArtifactFile {
            path: "data/a b.csv".into(),
            blob: Digest::of(b"x"),
            size: 1,
            is_executable: false,
            is_stored: true,
        };
        let files = [
            plain.clone(),
            ArtifactFile {
                is_executable: true,
                ..plain.clone()
            },
            ArtifactFile {
                is_executable: true,
                is_stored: false,
                ..plain.clone()
            },
        ];
        for file in files {
            let output = file.to_output();
            assert!(OutputKind::File.matches(&output.key) && !parameter::is_name(&output.key));
            assert_eq!(
                ArtifactFile::from_output(&output.key, &output.value),
                Some(file)
            );
        }

        let value = plain.to_output().value;
        assert_eq!(ArtifactFile::from_output("x", &value), None);
        let key = |path| OutputKind::File.key(path);
        for path in ["", "../x", "/x", "a/../../x", "a\n", "a/"] {
            assert_eq!(
                ArtifactFile::from_output(&key(path), &value),
                None,
                "{path:?}"
            );
        }

        for value in ["", "x 1", "1"] {
            assert_eq!(
                ArtifactFile::from_output(&key("x"), &Value::text(value)),
                None,
                "{value:?}"
            );
        }
    }

    #[test]
    fn a_star_matches_one_component_and_a_literal_matches_a_directory() {
        #[track_caller]
        fn check(pattern: &str, base: &str, matches: &[&str]) {
            let pattern = PathPattern::new(pattern).unwrap();
            let all = [
                "a.csv",
                "data/a.csv",
                "data/b.txt",
                "data/raw/a.csv",
                "database",
            ];
            let found: Vec<&str> = all
                .into_iter()
                .filter(|path| pattern.matches(path))
                .collect();
            assert_eq!((pattern.base(), &*found), (base, matches));
        }
        check("*.csv", "", &["a.csv"]);
        check("data/*.csv", "data", &["data/a.csv"]);
        check("./data//?.csv", "data", &["data/a.csv"]);
        check("**/*.csv", "", &["a.csv", "data/a.csv", "data/raw/a.csv"]);
        check(
            "data/",
            "data",
            &["data/a.csv", "data/b.txt", "data/raw/a.csv"],
        );
        check(
            "data/{a.csv,raw/*}",
            "data",
            &["data/a.csv", "data/raw/a.csv"],
        );
        check("data/a.csv", "data/a.csv", &["data/a.csv"]);
        check(
            "d\\ata",
            "data",
            &["data/a.csv", "data/b.txt", "data/raw/a.csv"],
        );
        check("\\.\\./a.csv", "", &[]);
        check(
            ".",
            "",
            &[
                "a.csv",
                "data/a.csv",
                "data/b.txt",
                "data/raw/a.csv",
                "database",
            ],
        );
    }

    #[test]
    fn invalid_and_escaping_patterns_are_rejected() {
        for text in [
            "",
            "../x",
            "/etc/passwd",
            "a/../../b",
            "a\0",
            "a[",
            &"x".repeat(5_000),
        ] {
            assert!(PathPattern::validate(text).is_err(), "{text}");
            assert!(PathPattern::new(text).is_err(), "{text}");
        }
        assert_eq!(PathPattern::validate("data/**/*.csv"), Ok(()));
    }
}
