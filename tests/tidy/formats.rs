//! Every stored format has a golden file, and every golden file has a test.

use std::fs;

use dagmar_types::envelope::MAGIC;

use super::assert_none;
use crate::support::repository;

/// The kinds of envelopes that may change between versions, and why.
const EXEMPT: [(&str, &str); 2] = [
    ("HashMemo", "files are hashed again if it is unreadable"),
    ("IndexedRun", "the index is rebuilt from the archives"),
];

fn golden_files() -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dagmar_support::golden::DIRECTORY)
        .expect("the directory exists")
        .flatten()
}

#[test]
fn every_kind_of_envelope_is_frozen_or_exempt() {
    let kinds: Vec<(&str, u16)> = repository::text("common/types/src/envelope.rs")
        .lines()
        .skip_while(|line| !line.starts_with("pub enum EnvelopeKind"))
        .take_while(|line| *line != "}")
        .filter_map(|line| {
            line.trim()
                .strip_suffix(',')
                .filter(|variant| !variant.starts_with("//"))
        })
        .map(|variant| {
            variant
                .split_once(" = ")
                .expect("each kind has an explicit number")
        })
        .map(|(name, number)| (name, number.parse().unwrap()))
        .collect();
    let (exempt, frozen): (Vec<_>, Vec<_>) = kinds
        .into_iter()
        .partition(|kind| EXEMPT.iter().any(|(name, _)| *name == kind.0));
    assert_eq!(exempt.len(), EXEMPT.len(), "an exempt kind does not exist");

    let bytes = Vec::from_iter(golden_files().flat_map(|file| fs::read(file.path()).unwrap()));
    let missing = frozen.into_iter().filter(|(_, number)| {
        let header = [&MAGIC[..], &number.to_le_bytes()].concat();
        !bytes.windows(header.len()).any(|window| window == header)
    });
    assert_none(missing.map(|(name, _)| format!("no golden file has an envelope of kind {name}")));
}

#[test]
fn every_frozen_file_is_read_by_a_test() {
    let tests = Vec::from_iter(
        repository::files("").filter(|(_, text)| text.contains("dagmar_support::golden")),
    );
    let names = golden_files().map(|file| format!("\"{}\"", file.file_name().to_string_lossy()));
    let unused = names.filter(|name| !tests.iter().any(|(_, text)| text.contains(name.as_str())));
    assert_none(unused.map(|name| format!("no test reads the golden file {name}")));
}
