use std::fs;

use dagmar_common::data::{FileContent, FileLocation};
use dagmar_common::encoding;
use tempfile::TempDir;

use super::*;
use crate::BlobStore;
use crate::tree::Entry;

fn file(text: &str) -> FileState {
    let hash = Digest::of(text.as_bytes());
    let size = text.len() as u64;
    FileState::File {
        hash,
        size,
        is_executable: false,
    }
}

fn project(files: &[(&str, &str)]) -> TempDir {
    let project = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = project.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    project
}

fn changes(path: &str, observed: Observation, files: &[(&str, &str)]) -> Vec<String> {
    let project = project(files);
    let hashes = FileHashes::default();
    let view = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    let input = Input {
        path: TracedPath::new(path),
        observed,
    };
    let comparison = Comparison::of([&input], &view, Some(&Salt([1; 32])));
    assert_eq!(comparison.unknown, None);
    comparison.changes.iter().map(Change::to_string).collect()
}

#[test]
fn files_count_by_content() {
    let read = || Observation::State(file("1"));
    assert!(changes("a", read(), &[("a", "1")]).is_empty());
    assert_eq!(changes("a", read(), &[("a", "2")]), ["a changed"]);
    assert_eq!(changes("a", read(), &[]), ["a was removed"]);
    assert_eq!(
        changes("a", Observation::State(FileState::Absent), &[("a", "")]),
        ["a was added"]
    );
}

#[test]
fn an_imported_module_counts_by_its_fingerprint_unless_it_was_also_read() {
    let flow = "import dagmar\nA = 1\n@dagmar.task\ndef own(): 2\n@dagmar.task\ndef other(): 3";
    let imported = ("flow.py", Observation::Module(Digest::of(flow.as_bytes())));
    let compare = |inputs: &[(&str, Observation)], [from, to]: [&str; 2]| {
        let input = |(path, observed): &(&str, Observation)| Input {
            path: TracedPath::new(path),
            observed: observed.clone(),
        };
        let inputs = Vec::from_iter(inputs.iter().map(input));
        let project = project(&[("flow.py", flow), ("plugin.py", "other()")]);
        let hashes = FileHashes::default();
        let view = LiveFiles {
            project: project.path(),
            hashes: &hashes,
        };
        let entry = EntryPoints {
            function: Some("own".to_owned()),
            ..EntryPoints::default()
        };
        let code = TracedCode::of(entry, &inputs, &view, |_| false);
        fs::write(project.path().join("flow.py"), flow.replace(from, to)).unwrap();
        let changes = Comparison::with_code(&inputs, &code, &view, None).changes;
        Vec::from_iter(changes.iter().map(Change::to_string)).join(", ")
    };

    let edits = [["3", "4"], ["2", "4"], ["1", "4"], ["3", "("]];
    assert_eq!(
        edits.map(|edit| compare(std::slice::from_ref(&imported), edit)),
        [
            "",
            "source of own in flow.py changed",
            "flow.py changed",
            "flow.py changed"
        ]
    );

    // The step has imported the snapshot's version, and read the edited one.
    let read = ("flow.py", Observation::State(file(&flow.replace('3', "4"))));
    assert_eq!(
        compare(&[read, imported.clone()], ["3", "4"]),
        "flow.py changed"
    );

    let plugin = ("plugin.py", Observation::State(file("other()")));
    assert_eq!(
        compare(&[imported, plugin], ["3", "4"]),
        "source of other in flow.py changed"
    );
}

#[test]
fn credentials_count_by_their_salted_hash() {
    let salted = FileState::Credential(Salt([1; 32]).hash(&Digest::of(b"1").0));
    assert!(changes("a", Observation::State(salted.clone()), &[("a", "1")]).is_empty());
    assert_eq!(
        changes("a", Observation::State(salted.clone()), &[("a", "2")]),
        ["a changed"]
    );
    assert_eq!(salted.matches(&file("1"), None), None);
}

#[test]
fn a_listing_names_new_and_missing_entries_but_not_the_own_ones() {
    let names = |name: &str| vec![EntryName::new(name.as_ref(), EntryType::File)];
    let listing = Listing {
        names: names("a"),
        ignored: names("out"),
        ..Listing::default()
    };
    let files = [("d/b", ""), ("d/out", ""), ("d/__pycache__/x", "")];
    assert_eq!(
        changes("d", Observation::Listing(listing), &files),
        ["d/b was added", "d/a was removed"]
    );
}

#[test]
fn a_path_that_leaves_the_project_cannot_be_decoded() {
    let decode = |path: &str| {
        let mut bytes = Vec::new();
        encoding::encode_into(&TracedPath::new(path), &mut bytes);
        encoding::decode::<TracedPath>(&bytes).is_ok()
    };
    assert_eq!(
        ["", "a/b", "/", "/a", "../a", "a/../..", "//a"].map(decode),
        [true, true, true, true, false, false, false]
    );
}

#[test]
fn the_encoding_of_a_key_is_stable() {
    let parts = [(KeyPart::Value("n".into()), Digest([7; 32]))].into();
    let fields = [
        &5_u64.to_le_bytes()[..],
        b"value",
        &1_u64.to_le_bytes(),
        b"n",
        &32_u64.to_le_bytes(),
        &[7; 32],
    ];
    assert_eq!(
        StepKey {
            parts,
            salt: Digest::default()
        }
        .digest(|_| true),
        Digest::of(&fields.concat())
    );
}

/// Restores a step that has deleted `old/` and written `out`, in a project with these files.
fn restore(files: &[(&str, &str)]) -> Result<TempDir, Conflict> {
    let catalog = project(&[]);
    let project = project(files);
    let hashes = FileHashes::default();
    let store = BlobStore::open(catalog.path()).unwrap();
    let mut writer = store.writer().unwrap();
    let hash = Digest::of(b"new");
    crate::tree::BlobSink::put_bytes(&mut writer, hash, b"new".to_vec()).unwrap();
    writer.commit().unwrap();
    let content = FileContent {
        hash,
        size: 3,
        is_executable: false,
        location: FileLocation::Blob,
    };
    let stored = Tree::new(vec![Entry::file("out", content)]).unwrap();
    let writes = [
        ("old", FileState::Absent),
        ("old/a", FileState::Absent),
        ("out", file("new")),
    ];
    let writes = writes.map(|(path, state)| Write {
        path: TracedPath::new(path),
        state,
        mode: 0o600,
    });
    let view = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    let is_held = |_: &TracedPath, hash| hash == Digest::of(b"held");
    Restoration::plan(&writes, &stored, &view, None, &is_held)?
        .apply(&store, project.path())
        .unwrap();
    Ok(project)
}

#[test]
fn a_restoration_repeats_writes_and_deletions() {
    let project = restore(&[("old/a", "held"), ("out", "held")]).unwrap();
    assert_eq!(
        fs::read_to_string(project.path().join("out")).unwrap(),
        "new"
    );
    assert!(!project.path().join("old").exists());
}

#[test]
fn a_restoration_loses_no_content() {
    for path in ["out", "old/a", "old/b"] {
        let conflict = restore(&[(path, "only here")]).unwrap_err();
        assert_eq!(conflict, Conflict::WouldLose(TracedPath::new(path)));
    }
}

#[test]
fn a_view_reads_nothing_through_proc() {
    let project = project(&[("closed/key", "1")]);
    let hashes = FileHashes::default();
    let view = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    let open = fs::File::open(project.path().join("closed")).unwrap();
    let descriptor = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
    std::os::unix::fs::symlink(descriptor, project.path().join("link")).unwrap();

    let hash = |path: &str| {
        view.state(&TracedPath::new(path))
            .and_then(|state| state.hash())
    };
    assert_eq!(hash("closed/key"), Some(Digest::of(b"1")));
    assert_eq!([hash("link/key"), hash("/proc/self/maps")], [None, None]);

    let count = |path: &str| view.list(&TracedPath::new(path)).map(|names| names.len());
    assert_eq!(
        [count("closed"), count("link"), count("/proc/self/fd")],
        [Some(1), None, None]
    );
}
