//! Tests of shared inputs.

use std::os::unix::ffi::OsStrExt;

use dagmar_common::data::{BucketObject, DataRef, FileContent, FileLocation};
use dagmar_common::lease::{OutputSource, OutputValue};
use dagmar_common::output::OutputKind;
use dagmar_common::value::Value;

use super::super::catalog_put::{OutputWriter, PutSource};
use super::super::matches::Match;
use super::super::returned_data::restore_references;
use super::*;

/// Stores a directory with this many files.
fn directory(fixture: &Fixture, files: usize) -> DataRef {
    let root = fixture.directory.path();
    fs::create_dir(root.join("raw")).unwrap();
    for index in 0..files {
        fs::write(root.join(format!("raw/{index}")), TEXT).unwrap();
    }
    let matches = dagmar_storage::tree::Walk::new(&root.join("raw"))
        .map(|found| found.map(|(path, found)| Match { path: Path::new("raw").join(path), found }));
    let mut writer = OutputWriter::new(fixture.stages.workspaces.store().unwrap());
    let stored = writer.put_tree(Path::new("raw"), matches, &PutSource::live(root), false).unwrap();
    writer.commit().unwrap();
    DataRef::Dir { name: "raw".into(), tree: stored.reference }
}

#[test]
fn a_modified_input_fails_all_its_users_and_is_unpacked_again() {
    let edits: [fn(&Path); 4] = [
        |input| {
            let file = input.join("0");
            let modified = fs::metadata(&file).unwrap().modified().unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
            fs::write(&file, "3,4\n").unwrap();
            fs::File::open(&file).unwrap().set_modified(modified).unwrap();
        },
        |input| fs::write(input.join("new"), "").unwrap(),
        |input| fs::remove_file(input.join("1")).unwrap(),
        |input| fs::remove_dir_all(input).unwrap(),
    ];
    // The larger directory is watched.
    for files in [2, 300] {
        let fixture = Fixture::in_place();
        let (reference, workspaces) = (directory(&fixture, files), &fixture.stages.workspaces);
        for edit in edits {
            let [first, second] =
                [(); 2].map(|()| workspaces.acquire_input(&reference).unwrap().unwrap());
            assert_eq!(fs::read(first.path.join("0")).unwrap(), TEXT);
            workspaces.check_input(&first).unwrap();
            edit(&first.path);
            assert_eq!(workspaces.check_input(&first).unwrap_err().code, Code::BadProject);
            let fresh = workspaces.acquire_input(&reference).unwrap().unwrap();
            assert!(workspaces.check_input(&second).is_err());
            workspaces.check_input(&fresh).unwrap();
        }
    }
}

#[test]
fn the_path_of_an_input_is_recorded_as_its_reference() {
    let fixture = Fixture::in_place();
    let reference = directory(&fixture, 2);
    let input = fixture.stages.workspaces.acquire_input(&reference).unwrap().unwrap();
    let list = |item: Value| Value::from_json(&serde_json::json!([item.to_json(), "other"]));
    let mut outputs = [OutputValue {
        key: OutputKind::Parameter.key("best"),
        value: list(Value::text(input.path.to_str().unwrap())),
        source: OutputSource::File,
    }];
    let start = crate::testing::start(1, "true");
    restore_references(&start.task, &start.kinds, &[input], &mut outputs);
    assert_eq!(outputs[0].value, list(reference.to_value()));
}

#[test]
fn only_unused_inputs_are_evicted() {
    let fixture = Fixture::in_place();
    let (reference, workspaces) = (directory(&fixture, 2), &fixture.stages.workspaces);
    let guard = workspaces.acquire_input(&reference).unwrap().unwrap();
    let path = guard.path.clone();
    workspaces.inputs.evict(u64::MAX);
    assert!(path.exists());
    drop(guard);
    workspaces.inputs.evict(u64::MAX);
    assert!(!path.exists());
}

#[test]
fn a_false_hash_cannot_poison_an_input() {
    let fixture = Fixture::in_place();
    let object = Arc::new(BucketObject { url: "s3://b/k".into(), e_tag: None, version: None });
    for (location, size) in [(FileLocation::Bucket(object), 4), (FileLocation::Unstored, 0)] {
        let content = FileContent { hash: Digest::of(TEXT), size, is_executable: false, location };
        let reference = DataRef::File { name: "a".into(), content };
        assert!(fixture.stages.workspaces.acquire_input(&reference).is_err());
        assert!(!fixture.stages.workspaces.inputs.path_of(&reference).unwrap().exists());
    }
}

#[test]
fn the_path_of_an_input_is_text() {
    let (hash, location) = (Digest::of(b""), FileLocation::Unstored);
    let content = FileContent { hash, size: 0, is_executable: false, location };
    let name = std::ffi::OsStr::from_bytes(b"a/caf\xe9.jpg").into();
    let fixture = Fixture::in_place();
    let input = fixture.stages.workspaces.acquire_input(&DataRef::File { name, content });
    let path = input.unwrap().unwrap().path;
    assert!(path.ends_with("a/caf%E9.jpg") && path.is_file(), "{path:?}");
}
