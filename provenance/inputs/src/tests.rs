use std::fs;
use std::os::unix::fs::symlink;

use crate::fingerprint::SOURCE_BYTES_MAX;
use dagmar_storage::BlobStore;
use dagmar_storage::trace::*;
use dagmar_storage::tree::{BlobSink, Entry, Tree};
use dagmar_types::code_fingerprint::EntryPoints;
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::ChangeKind;
use tempfile::TempDir;

use super::*;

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

fn put(store: &BlobStore, bytes: &[u8]) -> FileContent {
    let hash = Digest::of(bytes);
    let mut writer = store.writer().unwrap();
    BlobSink::put_bytes(&mut writer, hash, bytes.to_vec()).unwrap();
    writer.commit().unwrap();
    FileContent {
        hash,
        size: bytes.len() as u64,
        is_executable: false,
        location: FileLocation::Blob,
    }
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
    assert_eq!(comparison.is_unchanged(), comparison.changes.is_empty());
    comparison.changes.iter().map(ToString::to_string).collect()
}

#[test]
fn files_count_by_content() {
    let read = || Observation::State(file("1"));
    assert!(changes("a", read(), &[("a", "1")]).is_empty());
    assert_eq!(changes("a", read(), &[("a", "2")]), ["file a changed"]);
    assert_eq!(changes("a", read(), &[]), ["file a was removed"]);
    assert_eq!(
        changes("a", Observation::State(FileState::Absent), &[("a", "")]),
        ["file a was added"]
    );
}

#[test]
fn a_file_that_the_step_creates_may_be_absent_or_have_one_content() {
    for (observed, allowed, change) in [
        (Observation::AbsentOrEmpty, "", "file a was added"),
        (
            Observation::AbsentOrOwn(Digest::of(b"1")),
            "1",
            "file a changed",
        ),
    ] {
        assert!(changes("a", observed.clone(), &[]).is_empty());
        assert!(changes("a", observed.clone(), &[("a", allowed)]).is_empty());
        assert_eq!(changes("a", observed, &[("a", "2")]), [change]);
    }
}

#[test]
fn a_comparison_keeps_the_first_distinct_changes() {
    let added = |number: u32| TracedPath::new(number.to_string()).change(ChangeKind::Added);
    let mut comparison = Comparison::default();
    for count in [5, 30] {
        comparison.merge(Comparison {
            changes: (0..count).map(added).collect(),
            unknown: None,
        });
    }
    assert_eq!(comparison.changes, Vec::from_iter((0..20).map(added)));
}

#[test]
fn a_snapshot_provides_sources_up_to_the_size_limit() {
    let catalog = project(&[]);
    let store = BlobStore::open(catalog.path()).unwrap();
    for (size, is_provided) in [(SOURCE_BYTES_MAX, true), (SOURCE_BYTES_MAX + 1, false)] {
        let source = vec![b'#'; size as usize];
        let snapshot = Tree::new(vec![Entry::file("a.py", put(&store, &source))]).unwrap();
        let found = stored_source(&store, &snapshot, &TracedPath::new("a.py"));
        assert!(found == is_provided.then_some(source), "{size} bytes");
    }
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
        let project = project(&[
            ("flow.py", flow),
            ("plugin.py", "other()"),
            ("notes.txt", "other()"),
        ]);
        let hashes = FileHashes::default();
        let view = LiveFiles {
            project: project.path(),
            hashes: &hashes,
        };
        let entry = EntryPoints {
            function: Some("own".to_owned()),
            ..EntryPoints::default()
        };
        let code = traced_code(entry, &inputs, &view, |_| false);
        fs::write(project.path().join("flow.py"), flow.replace(from, to)).unwrap();
        let changes = Comparison::with_code(&inputs, &code, &view, None).changes;
        Vec::from_iter(changes.iter().map(ToString::to_string)).join(", ")
    };

    let edits = [["3", "4"], ["2", "4"], ["1", "4"], ["3", "("]];
    assert_eq!(
        edits.map(|edit| compare(std::slice::from_ref(&imported), edit)),
        [
            "",
            "source of own in flow.py changed",
            "file flow.py changed",
            "file flow.py changed"
        ]
    );

    let both = flow.replace(['1', '2'], "4");
    assert_eq!(
        compare(std::slice::from_ref(&imported), [flow, &both]),
        "source of own in flow.py changed, file flow.py changed"
    );

    let notes = ("notes.txt", Observation::State(file("other()")));
    assert_eq!(compare(&[imported.clone(), notes], ["3", "4"]), "");

    // The step has imported the snapshot's version, and read the edited one.
    let read = ("flow.py", Observation::State(file(&flow.replace('3', "4"))));
    assert_eq!(
        compare(&[read, imported.clone()], ["3", "4"]),
        "file flow.py changed"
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
        ["file a changed"]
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
        ["file d/b was added", "file d/a was removed"]
    );
}

#[test]
fn an_entry_of_another_type_is_one_change() {
    let listing = Listing {
        names: vec![EntryName::new("a".as_ref(), EntryType::Link)],
        ..Listing::default()
    };
    assert_eq!(
        changes("d", Observation::Listing(listing), &[("d/a", "")]),
        ["file d/a changed"]
    );
}

#[test]
fn a_listed_directory_may_be_missing_only_if_the_step_creates_it() {
    let listed = |may_be_absent| {
        Observation::Listing(Listing {
            may_be_absent,
            ..Listing::default()
        })
    };
    assert!(changes("d", listed(true), &[]).is_empty());
    assert_eq!(changes("d", listed(false), &[]), ["file d was removed"]);
}

#[test]
fn a_view_without_ignored_files_keeps_the_others() {
    let project = project(&[("a.py", "pass"), ("a.log", "")]);
    let hashes = FileHashes::default();
    let live = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    let ignored = IgnoredFiles {
        patterns: vec!["*.log".to_owned()],
        ..IgnoredFiles::default()
    };
    let view = without_ignored(&ignored, &live);

    let names = view.list(&TracedPath::default()).unwrap();
    assert_eq!(names, [EntryName::new("a.py".as_ref(), EntryType::File)]);
    let source = view.source(&TracedPath::new("a.py"), Digest::of(b"pass"));
    assert_eq!(source.unwrap(), b"pass");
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
    symlink(descriptor, project.path().join("link")).unwrap();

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
