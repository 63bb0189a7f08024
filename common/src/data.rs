//! Artifacts: the files that steps pass to each other, and the patterns that select them.
//!
//! Artifacts flow between steps like parameters, with the same visibility rules. Only the hash is
//! passed, as an output of the kind [`OutputKind::File`].

use std::path::{Component, Path};
use std::sync::Arc;

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

use crate::error::{Code, Error};
use crate::ids::{Digest, RunId};
use crate::lease::{OutputValue, OutputWay};
use crate::limits::DATA_PATTERN_BYTES_MAX;
use crate::output::OutputKind;
use crate::value::Value;

const PROGRAM: &str = "program";
const NOT_COPIED: &str = "not-copied";

/// The cache status of a step that reuses the result of a step in another run.
pub fn taken_from(run: &RunId, step: &str) -> (Arc<str>, Value) {
    let status = serde_json::json!({ "from": format!("{run}/{step}") });
    (OutputKind::CacheStatus.key(""), Value::from_json(&status))
}

/// The directory of serialized Python objects: one subdirectory per parameter, with one file per
/// map item.
const OBJECTS: &str = ".dagmar/objects/";

/// The directory of the files that a step's code requests at run time. It cannot collide with an
/// object, since parameter names have no spaces.
pub const ASKED: &str = ".dagmar/objects/of the run";

/// The directory of links to the files that a step's code has put, since the code may delete the
/// originals.
pub const LINKS: &str = ".dagmar/objects/of the step";

const WILDCARDS: [char; 5] = ['*', '?', '[', '{', '\\'];

/// An artifact that a step produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFile {
    /// Relative to the directory of its step.
    pub path: Arc<str>,
    pub blob: Digest,
    pub size: u64,
    pub is_program: bool,
    /// False after `store_copy: false`: only the hash is known, and the file stays where it is.
    pub is_stored: bool,
}

/// The output with which a step requests that a file be stored.
pub fn file_request(path: &str) -> OutputValue {
    let name = OutputKind::FileRequest.key(path);
    OutputValue { name, value: Value::from_spelled("null"), way: OutputWay::File }
}

/// The directory of an object that a function returns as the parameter `name`.
pub fn object(name: &str) -> String {
    format!("{OBJECTS}{name}")
}

/// The pattern of all objects.
pub fn all_objects() -> String {
    format!("{OBJECTS}**")
}

/// True for the pattern of all objects. Graphs of earlier releases have one without directories,
/// and `apply` must leave it as it is.
pub fn is_all_objects(pattern: &str) -> bool {
    matches!(pattern.strip_prefix(OBJECTS), Some("*" | "**"))
}

/// True for a pattern without wildcards.
pub fn is_name(pattern: &str) -> bool {
    !pattern.contains(WILDCARDS)
}

/// The literal prefix of a pattern, up to its first wildcard.
pub fn literal_prefix(pattern: &str) -> &str {
    let pattern = pattern.strip_prefix("./").unwrap_or(pattern);
    pattern.find(WILDCARDS).map_or(pattern, |wildcard| &pattern[..wildcard])
}

/// True for the file or pattern of an object, which users never have to list.
pub fn is_object(path: &str) -> bool {
    path.starts_with(OBJECTS)
}

impl DataFile {
    /// The file as an output. In a map the last item that wrote a name wins.
    pub fn to_output(&self) -> OutputValue {
        let mut text = format!("{} {}", self.blob, self.size);
        let marks = [(self.is_program, PROGRAM), (!self.is_stored, NOT_COPIED)];
        for (_, mark) in marks.into_iter().filter(|(is_set, _)| *is_set) {
            text.push(' ');
            text.push_str(mark);
        }
        let name = OutputKind::File.key(&self.path);
        OutputValue { name, value: Value::text(&text), way: OutputWay::Variable }
    }

    /// Serializes a list of files as the content of a blob.
    pub fn list(files: &[DataFile]) -> String {
        let files = files.iter().map(DataFile::to_output);
        let names = files.map(|it| serde_json::json!([&*it.name, it.value.bare()]));
        serde_json::Value::Array(names.collect()).to_string()
    }

    /// Parses the result of [`DataFile::list`].
    pub fn listed(text: &[u8]) -> Result<Vec<DataFile>, Error> {
        let names: Vec<(String, String)> = serde_json::from_slice(text)
            .map_err(|error| Error::new(Code::Damaged, error.to_string()))?;
        let files = names.iter().map(|(name, text)| DataFile::read(name, &Value::text(text)));
        Ok(files.flatten().collect())
    }

    /// Reads one entry of a view; None for a parameter, or for a path that escapes the directory.
    pub fn read(name: &str, value: &Value) -> Option<DataFile> {
        let path = OutputKind::File.name_in(name).filter(|path| is_artifact_path(path))?;
        let text = value.as_text()?;
        let mut words = text.split(' ');
        let (blob, size) = (Digest::from_hex(words.next()?)?, words.next()?.parse().ok()?);
        let mut file =
            DataFile { path: path.into(), blob, size, is_program: false, is_stored: true };
        for word in words {
            match word {
                PROGRAM => file.is_program = true,
                NOT_COPIED => file.is_stored = false,
                _ => return None,
            }
        }
        Some(file)
    }
}

/// True for a valid artifact path: a plain relative path without control characters.
pub fn is_artifact_path(path: &str) -> bool {
    let is_plain = |component| matches!(component, Component::Normal(_));
    !path.is_empty()
        && !path.ends_with('/')
        && !path.contains(char::is_control)
        && Path::new(path).components().all(is_plain)
}

/// One entry of `get` or `put`: the name of a file or directory, or a pattern of names. `*` stays
/// in one directory, `**` does not.
#[derive(Clone, Debug)]
pub struct Pattern {
    text: String,
    matcher: Matcher,
}

#[derive(Clone, Debug)]
enum Matcher {
    Name,
    /// `FOLDER/**`. Every function gets objects by such a pattern, and globs are slow to build.
    Folder,
    Glob(GlobSet),
}

impl Pattern {
    /// Validates a pattern. This is cheaper than [`Pattern::new`].
    pub fn check(text: &str) -> Result<(), String> {
        let text = normal(text)?;
        if text.contains(WILDCARDS) { glob(&text).map(|_| ()) } else { Ok(()) }
    }

    pub fn new(text: &str) -> Result<Pattern, String> {
        let text = normal(text)?;
        let matcher = match text.strip_suffix("/**") {
            Some(folder) if !folder.contains(WILDCARDS) => Matcher::Folder,
            _ if !text.contains(WILDCARDS) => Matcher::Name,
            _ => {
                let built = GlobSetBuilder::new().add(glob(&text)?).build();
                Matcher::Glob(built.map_err(|error| error.kind().to_string())?)
            }
        };
        Ok(Pattern { text, matcher })
    }

    pub fn matches(&self, path: &str) -> bool {
        match &self.matcher {
            Matcher::Glob(glob) => glob.is_match(path),
            Matcher::Folder => path.starts_with(self.text.trim_end_matches('*')),
            Matcher::Name => path.strip_prefix(&*self.text).is_some_and(|rest| {
                // A directory matches all files in it.
                rest.is_empty() || rest.starts_with('/')
            }),
        }
    }

    /// The whole path components before the first wildcard. Every match is at or below this path.
    pub fn base(&self) -> &str {
        let Some(wildcard) = self.text.find(WILDCARDS) else { return &self.text };
        self.text[..wildcard].rsplit_once('/').map_or("", |(base, _)| base)
    }
}

/// The pattern without `.` and doubled slashes; `.` itself means everything.
fn normal(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains(char::is_control) {
        return Err("it is empty or holds a control character".to_owned());
    }
    if text.len() > DATA_PATTERN_BYTES_MAX {
        return Err(format!("it is longer than {DATA_PATTERN_BYTES_MAX} bytes"));
    }
    let mut names = Vec::new();
    for component in Path::new(text).components() {
        match component {
            Component::Normal(name) => names.push(name.to_string_lossy()),
            Component::CurDir => {}
            _ => return Err("it leads out of the directory of the step".to_owned()),
        }
    }
    Ok(if names.is_empty() { "**".to_owned() } else { names.join("/") })
}

fn glob(text: &str) -> Result<globset::Glob, String> {
    let glob = GlobBuilder::new(text).literal_separator(true).build();
    glob.map_err(|error| error.kind().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameter;

    #[test]
    fn a_file_is_an_output_that_no_parameter_can_replace() {
        let plain = DataFile {
            path: "data/a b.csv".into(),
            blob: Digest::of(b"x"),
            size: 1,
            is_program: false,
            is_stored: true,
        };
        let files = [
            plain.clone(),
            DataFile { is_program: true, ..plain.clone() },
            DataFile { is_program: true, is_stored: false, ..plain.clone() },
        ];
        for file in files {
            let output = file.to_output();
            assert!(OutputKind::File.matches(&output.name) && !parameter::is_name(&output.name));
            assert_eq!(DataFile::read(&output.name, &output.value), Some(file));
        }
        let value = plain.to_output().value;
        assert_eq!(DataFile::read("x", &value), None);
        let key = |path| OutputKind::File.key(path);
        for path in ["", "../x", "/x", "a/../../x", "a\n", "a/"] {
            assert_eq!(DataFile::read(&key(path), &value), None, "{path:?}");
        }
        for value in ["", "x 1", "1"] {
            assert_eq!(DataFile::read(&key("x"), &Value::text(value)), None, "{value:?}");
        }
    }

    #[test]
    fn a_star_stays_in_its_folder_and_a_name_can_be_a_folder() {
        #[track_caller]
        fn check(pattern: &str, base: &str, matches: &[&str]) {
            let pattern = Pattern::new(pattern).unwrap();
            let all = ["a.csv", "data/a.csv", "data/b.txt", "data/raw/a.csv", "database"];
            let found: Vec<&str> = all.into_iter().filter(|path| pattern.matches(path)).collect();
            assert_eq!((pattern.base(), &*found), (base, matches));
        }
        check("*.csv", "", &["a.csv"]);
        check("data/*.csv", "data", &["data/a.csv"]);
        check("./data//?.csv", "data", &["data/a.csv"]);
        check("**/*.csv", "", &["a.csv", "data/a.csv", "data/raw/a.csv"]);
        check("data/", "data", &["data/a.csv", "data/b.txt", "data/raw/a.csv"]);
        check("data/{a.csv,raw/*}", "data", &["data/a.csv", "data/raw/a.csv"]);
        check("data/a.csv", "data/a.csv", &["data/a.csv"]);
        check(".", "", &["a.csv", "data/a.csv", "data/b.txt", "data/raw/a.csv", "database"]);
    }

    #[test]
    fn patterns_stay_inside() {
        for text in ["", "../x", "/etc/passwd", "a/../../b", "a\0", "a[", &"x".repeat(5_000)] {
            assert!(Pattern::check(text).is_err(), "{text}");
            assert!(Pattern::new(text).is_err(), "{text}");
        }
        assert_eq!(Pattern::check("data/**/*.csv"), Ok(()));
    }
}
