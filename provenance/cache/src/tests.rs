use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use dagmar_inputs::LiveFiles;
use dagmar_storage::BlobStore;
use dagmar_storage::trace::*;
use dagmar_storage::tree::{BlobSink, Entry, Tree};
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::ids::Digest;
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

/// Repeats writes, of which only the content `new` of `out` is stored. Returns the number of files
/// whose content was needed, or None if there was nothing to do.
fn repeat(project: &TempDir, writes: &[(&str, FileState)]) -> Result<Option<usize>, Conflict> {
    let catalog = tempfile::tempdir().unwrap();
    let store = BlobStore::open(catalog.path()).unwrap();
    let stored = Tree::new(vec![Entry::file("out", put(&store, b"new"))]).unwrap();
    let writes = Vec::from_iter(writes.iter().map(|(path, state)| Write {
        path: TracedPath::new(path),
        state: state.clone(),
        mode: 0o4604,
    }));
    let hashes = FileHashes::default();
    let view = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    let is_held = |_: &TracedPath, hash| hash == Digest::of(b"held");

    let restoration = Restoration::plan(&writes, &stored, &view, None, &is_held)?;
    if restoration.is_empty() {
        return Ok(None);
    }
    let file_count = restoration.files().len();
    restoration.apply(&store, project.path()).unwrap();
    Ok(Some(file_count))
}

/// Restores a step that has deleted `old/` and written `out`, in a project with these files.
fn restore(files: &[(&str, &str)]) -> Result<TempDir, Conflict> {
    let project = project(files);
    let writes = [
        ("old", FileState::Absent),
        ("old/a", FileState::Absent),
        ("out", file("new")),
    ];
    repeat(&project, &writes)?;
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
    for path in [
        "out",
        "out/a",
        "old/a",
        "old/b",
        "old/a.pyc",
        "old/__pycache__",
        "old/__pycache__/notes",
        "old/__pycache__/a.pyc.bak",
    ] {
        let conflict = restore(&[(path, "only here")]).unwrap_err();
        assert_eq!(conflict, Conflict::WouldLose(TracedPath::new(path)));
    }
}

#[test]
fn bytecode_does_not_keep_a_deleted_directory() {
    let files = [
        ("old/__pycache__/a.pyc", ""),
        ("old/__pycache__/a.pyc.7", ""),
    ];
    assert!(!restore(&files).unwrap().path().join("old").exists());
}

#[test]
fn a_restoration_creates_directories_links_and_permissions_without_setuid() {
    let project = project(&[]);
    let path = |name: &str| project.path().join(name);
    let writes = [
        ("empty", FileState::Directory),
        ("links/latest", FileState::Link(b"../out".to_vec())),
        ("out", file("new")),
    ];
    assert_eq!(repeat(&project, &writes), Ok(Some(1)));

    assert!(path("empty").is_dir());
    assert_eq!(
        path("links/latest").read_link().unwrap(),
        Path::new("../out")
    );
    assert_eq!(path("out").metadata().unwrap().mode() & 0o7777, 0o604);
    assert_eq!(repeat(&project, &writes), Ok(None));
}

#[test]
fn a_restored_file_replaces_a_directory_or_a_link_but_not_its_target() {
    let with_directory = project(&[("out/a", "held")]);
    let with_link = project(&[("target", "only here")]);
    symlink("target", with_link.path().join("out")).unwrap();
    let read = |root: &TempDir, name: &str| fs::read_to_string(root.path().join(name)).unwrap();

    for root in [&with_directory, &with_link] {
        repeat(root, &[("out", file("new")), ("out/a", FileState::Absent)]).unwrap();
        assert_eq!(read(root, "out"), "new");
    }
    assert_eq!(read(&with_link, "target"), "only here");
}

#[test]
fn only_stored_writes_below_the_project_are_repeated() {
    let outside = project(&[]);
    for (path, state) in [
        ("out", file("not what is stored")),
        ("other", file("new")),
        ("", FileState::Absent),
        (outside.path().to_str().unwrap(), FileState::Absent),
    ] {
        let conflict = repeat(&project(&[]), &[(path, state)]).unwrap_err();
        assert_eq!(conflict, Conflict::NotStored(TracedPath::new(path)));
    }
}
