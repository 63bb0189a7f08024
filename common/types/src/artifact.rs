//! Artifacts: the files that steps pass to each other, and the patterns that select them.
//!
//! Artifacts flow between steps like parameters, with the same visibility rules. Only a hash is
//! passed: that of one file, or that of the tree of all files that a pattern has matched.

use std::path::{Component, Path};
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use thiserror::Error;

use crate::context::{ArtifactRecord, DirectoryRecord};
use crate::data::{FileContent, FileLocation, TreeRef, is_plain_path};
use crate::ids::Digest;
use crate::limits::{PATH_PATTERN_BYTES_MAX, WILDCARD_PATTERNS_MAX};

/// The characters that start the syntax of a glob, including the backslash of an escape.
const WILDCARDS: [char; 5] = ['*', '?', '[', '{', '\\'];
/// The characters that are special only inside braces or brackets.
const DELIMITERS: [char; 3] = [']', '}', ','];

/// What one `put` has stored.
///
/// Lists of artifacts are in order of precedence: where several contain a path, the last one counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode)]
pub enum Artifact {
    File(ArtifactFile),
    Tree(ArtifactTree),
}

/// The files that a directory or a pattern has matched.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct ArtifactTree {
    /// The directory to which the paths in the tree are relative. Empty for the step's directory.
    pub base: Arc<str>,
    pub tree: TreeRef,
    /// The hash of the paths in the tree.
    pub paths: Digest,
    /// False after `store_copy: false`: the tree lists only the hashes of its files.
    pub is_stored: bool,
}

/// A single file that a step produced.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct ArtifactFile {
    /// Relative to the directory of its step.
    pub path: Arc<str>,
    pub blob: Digest,
    pub size: u64,
    pub is_executable: bool,
    /// False after `store_copy: false`: only the hash is known, and the file stays where it is.
    pub is_stored: bool,
}

/// An artifact replaces an earlier one with the same key. Two trees of one directory have the same
/// key only if they have the same paths; otherwise both are kept and overlaid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode)]
pub struct ArtifactKey<'a> {
    pub(crate) path: &'a str,
    pub(crate) paths_in_tree: Option<&'a Digest>,
}

/// Why a record is not an [`Artifact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("an artifact has an invalid hash, or a path outside the directory of its step")]
pub struct InvalidArtifact;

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

impl Artifact {
    pub fn key(&self) -> ArtifactKey<'_> {
        let paths_in_tree = match self {
            Artifact::File(_) => None,
            Artifact::Tree(tree) => Some(&tree.paths),
        };
        ArtifactKey {
            path: self.path(),
            paths_in_tree,
        }
    }

    /// An upper bound of its size in a message and in the log.
    pub fn bytes(&self) -> usize {
        match self {
            Artifact::File(file) => 96 + file.path.len(),
            Artifact::Tree(tree) => 240 + tree.base.len(),
        }
    }

    /// Workers write artifacts to their paths, so every one that comes from outside is checked.
    fn validated(self) -> Result<Artifact, InvalidArtifact> {
        let is_whole_directory = matches!(&self, Artifact::Tree(tree) if tree.base.is_empty());
        if is_whole_directory || is_artifact_path(self.path()) {
            Ok(self)
        } else {
            Err(InvalidArtifact)
        }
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

impl<Context> Decode<Context> for Artifact {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let artifact = match u32::decode(decoder)? {
            0 => Artifact::File(Decode::decode(decoder)?),
            1 => Artifact::Tree(Decode::decode(decoder)?),
            _ => return Err(DecodeError::Other("an unknown kind of artifact")),
        };
        let validated = artifact.validated();
        validated.map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}

bincode::impl_borrow_decode!(Artifact);

impl From<&Artifact> for ArtifactRecord {
    fn from(artifact: &Artifact) -> ArtifactRecord {
        let mut record = ArtifactRecord {
            path: artifact.path().to_owned(),
            sha256: artifact.hash().to_string(),
            size: artifact.size(),
            hash_only: !artifact.is_stored(),
            ..ArtifactRecord::default()
        };
        match artifact {
            Artifact::File(file) => record.executable = file.is_executable,
            Artifact::Tree(tree) => {
                record.directory = Some(DirectoryRecord {
                    file_count: tree.tree.files,
                    listing: tree.tree.root.to_string(),
                    paths: tree.paths.to_string(),
                });
            }
        }
        record
    }
}

impl TryFrom<&ArtifactRecord> for Artifact {
    type Error = InvalidArtifact;

    fn try_from(record: &ArtifactRecord) -> Result<Artifact, InvalidArtifact> {
        let digest = |text| Digest::from_hex(text).ok_or(InvalidArtifact);
        let artifact = match &record.directory {
            None => Artifact::File(ArtifactFile {
                path: record.path.as_str().into(),
                blob: digest(&record.sha256)?,
                size: record.size,
                is_executable: record.executable,
                is_stored: !record.hash_only,
            }),
            Some(directory) => Artifact::Tree(ArtifactTree {
                base: record.path.as_str().into(),
                tree: TreeRef {
                    root: digest(&directory.listing)?,
                    hash: digest(&record.sha256)?,
                    files: directory.file_count,
                    size: record.size,
                },
                paths: digest(&directory.paths)?,
                is_stored: !record.hash_only,
            }),
        };
        artifact.validated()
    }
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
    use crate::encoding::{decode, encode};

    fn file_and_tree(path: &str) -> [Artifact; 2] {
        let file = ArtifactFile {
            path: path.into(),
            blob: Digest::of(b"x"),
            size: u64::MAX,
            is_executable: true,
            is_stored: false,
        };
        let tree = ArtifactTree {
            base: path.into(),
            tree: TreeRef {
                root: Digest::of(b"root"),
                hash: Digest::of(b"contents"),
                files: u64::MAX,
                size: u64::MAX - 1,
            },
            paths: Digest::of(b"paths"),
            is_stored: true,
        };
        [Artifact::File(file), Artifact::Tree(tree)]
    }

    #[test]
    fn an_artifact_survives_both_encodings_within_its_size() {
        for artifact in file_and_tree("data/a b.csv") {
            let record = ArtifactRecord::from(&artifact);
            assert!(prost::Message::encoded_len(&record) < artifact.bytes());
            assert_eq!(Artifact::try_from(&record).as_ref(), Ok(&artifact));
            assert_eq!(decode::<Artifact>(&encode(&artifact)).ok(), Some(artifact));
        }
    }

    #[test]
    fn a_path_that_leaves_the_directory_of_a_step_is_not_decoded() {
        let [file_without_name, whole_directory] = file_and_tree("");
        assert!(decode::<Artifact>(&encode(&whole_directory)).is_ok());

        let escaping = ["../x", "/x", "a/../../x", "a\n", "a/"].map(file_and_tree);
        for artifact in escaping.iter().flatten().chain([&file_without_name]) {
            let record = ArtifactRecord::from(artifact);
            assert_eq!(Artifact::try_from(&record), Err(InvalidArtifact));
            assert!(decode::<Artifact>(&encode(artifact)).is_err(), "{record:?}");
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
