//! The code identities of a live run: one for each process that has executed it.

use std::io::Write;
use std::path::{Path, PathBuf};

use dagmar_common::error::Error;
use dagmar_common::record::CodeIdentity;
use dagmar_common::time::WallTime;
use dagmar_storage::files;
use dagmar_submission::git::CodeLookup;
use serde_json::{Value, json};

/// Starts to look up the identity of the code in `root`. The result is written to the `live`
/// directory immediately, for `show` and in case the process is killed.
pub fn start_lookup(root: &Path, live: &Path, since: WallTime) -> CodeLookup {
    let live = live.to_owned();
    CodeLookup::start(root, since, move |code| {
        if !code.identifier.is_empty() {
            // The identity is written again at the end of the run, and errors are reported then.
            let _ = append(&live, code);
        }
    })
}

fn file_in(live: &Path) -> PathBuf {
    live.join("code")
}

/// Appends an identity to the live directory, for the archive and for later owners.
pub fn append(live: &Path, code: &CodeIdentity) -> Result<(), Error> {
    let (path, line) = (file_in(live), to_json(code));
    let opened = std::fs::OpenOptions::new().create(true).append(true).open(&path);
    let written = opened.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.map_err(|error| Error::storage("write", &path, &error))
}

/// Reads all recorded identities, oldest first. Corrupt lines are skipped.
pub fn read(live: &Path) -> Result<Vec<CodeIdentity>, Error> {
    let bytes = files::read_if_exists(&file_in(live))?.unwrap_or_default();
    let parse = |line: &[u8]| from_json(&serde_json::from_slice(line).ok()?);
    let mut all: Vec<_> = bytes.split(|byte| *byte == b'\n').filter_map(parse).collect();
    all.dedup();
    Ok(all)
}

pub fn to_json(code: &CodeIdentity) -> Value {
    json!({
        "since": code.since.0,
        "identifier": code.identifier,
        "kind": code.kind,
        "dependable": code.dependable,
        "url": code.url,
        "message": code.message,
    })
}

pub fn from_json(json: &Value) -> Option<CodeIdentity> {
    let text = |key: &str| json[key].as_str().map(str::to_owned);
    Some(CodeIdentity {
        since: WallTime(json["since"].as_i64()?),
        identifier: text("identifier")?,
        kind: text("kind")?,
        dependable: json["dependable"].as_bool()?,
        url: text("url")?,
        message: text("message")?,
    })
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::NOON;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn identities_persist_across_restarts() {
        let scratch = TempDir::new().unwrap();
        assert_eq!(read(scratch.path()), Ok(Vec::new()));
        let first = dagmar_fixtures::code_identity();
        let second =
            CodeIdentity { since: WallTime(NOON.0 + 1), ..dagmar_fixtures::code_identity() };
        append(scratch.path(), &first).unwrap();
        append(scratch.path(), &second).unwrap();
        let path = file_in(scratch.path());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(b"{\"since\": 1, \"ident");
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(read(scratch.path()), Ok(vec![first, second]));
    }
}
