//! Tests of shared inputs.

use std::os::unix::ffi::OsStrExt;

use dagmar_types::data::{BucketObject, DataRef, FileContent, FileLocation};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::value::Value;

use super::super::catalog_put::{Keep, OutputWriter, PutSource};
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

    let matches = dagmar_storage::tree::Walk::new(&root.join("raw")).map(|found| {
        found.map(|(path, found)| Match {
            path: Path::new("raw").join(path),
            found,
        })
    });
    let mut writer = OutputWriter::new(fixture.stages.workspaces.store().unwrap());
    let stored = writer
        .put_tree(
            Path::new("raw"),
            matches,
            None,
            &PutSource::live(root),
            Keep::Content,
        )
        .unwrap();
    writer.commit().unwrap();
    DataRef::Dir {
        name: "raw".into(),
        tree: stored.reference,
    }
}

#[test]
fn a_modified_input_fails_all_its_users_and_is_unpacked_again() {
    let edits: [fn(&Path); 4] = [
        |input| {
            let file = input.join("0");
            let modified = fs::metadata(&file).unwrap().modified().unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
            fs::write(&file, "3,4\n").unwrap();
            fs::File::open(&file)
                .unwrap()
                .set_modified(modified)
                .unwrap();
        },
        |input| fs::write(input.join("new"), "").unwrap(),
        |input| fs::remove_file(input.join("1")).unwrap(),
        |input| fs::remove_dir_all(input).unwrap(),
    ];
    // The larger directory is watched.
    for files in [2, 300] {
        let fixture = Fixture::in_place();
        let reference = directory(&fixture, files);
        let workspaces = &fixture.stages.workspaces;
        for edit in edits {
            let [first, second] =
                [(); 2].map(|()| workspaces.acquire_input(&reference).unwrap().unwrap());
            assert_eq!(fs::read(first.path.join("0")).unwrap(), TEXT);
            workspaces.check_input(&first).unwrap();
            edit(&first.path);
            assert_eq!(
                workspaces.check_input(&first).unwrap_err().code,
                Code::BadProject
            );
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
    let input = fixture
        .stages
        .workspaces
        .acquire_input(&reference)
        .unwrap()
        .unwrap();
    let list = |item: Value| Value::from_json(&serde_json::json!([item.to_json(), "other"]));
    let mut outputs = [OutputValue {
        name: "best".into(),
        value: list(Value::text(input.path.to_str().unwrap())),
        source: OutputSource::File,
    }];
    let start = dagmar_fixtures::trials::start(1, "true");
    restore_references(&start.task, &start.kinds, &[input], &mut outputs);
    assert_eq!(outputs[0].value, list(reference.to_value()));
}

#[test]
fn only_unused_inputs_are_evicted() {
    let fixture = Fixture::in_place();
    let reference = directory(&fixture, 2);
    let workspaces = &fixture.stages.workspaces;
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
    let object = Arc::new(BucketObject {
        url: "s3://b/k".into(),
        e_tag: None,
        version: None,
    });
    for (location, size) in [
        (FileLocation::Bucket(object), 4),
        (FileLocation::Unstored, 0),
    ] {
        let content = FileContent {
            hash: Digest::of(TEXT),
            size,
            is_executable: false,
            location,
        };
        let reference = DataRef::File {
            name: "a".into(),
            content,
        };
        assert!(fixture.stages.workspaces.acquire_input(&reference).is_err());
        assert!(
            !fixture
                .stages
                .workspaces
                .inputs
                .path_of(&reference)
                .unwrap()
                .exists()
        );
    }
}

#[test]
fn the_path_of_an_input_is_text() {
    let hash = Digest::of(b"");
    let location = FileLocation::Unstored;
    let content = FileContent {
        hash,
        size: 0,
        is_executable: false,
        location,
    };
    let name = std::ffi::OsStr::from_bytes(b"a/caf\xe9.jpg").into();
    let fixture = Fixture::in_place();
    let input = fixture
        .stages
        .workspaces
        .acquire_input(&DataRef::File { name, content });
    let path = input.unwrap().unwrap().path;
    assert!(path.ends_with("a/caf%E9.jpg") && path.is_file(), "{path:?}");
}

#[test]
fn an_input_of_an_earlier_daemon_does_not_bypass_the_allow_list() {
    let directory = TempDir::new().unwrap();
    let allowed_inputs = dagmar_storage::bucket::AllowedInputs::Below(Vec::new());
    let settings = StorageSettings {
        allowed_inputs,
        ..StorageSettings::single_user()
    };
    let remote = Box::new(MemoryStore::default());
    let stages = Stages::isolated(directory.path(), remote, settings).unwrap();
    let object = BucketObject {
        url: "s3://b/k".into(),
        e_tag: Some("1".into()),
        version: None,
    };
    let hash = object.identity(4);
    let [pinned, disguised] =
        [FileLocation::Bucket(Arc::new(object)), FileLocation::Blob].map(|location| {
            let content = FileContent {
                hash,
                size: 4,
                is_executable: false,
                location,
            };
            DataRef::File {
                name: "a".into(),
                content,
            }
        });
    let path = stages.workspaces.inputs.path_of(&pinned).unwrap();
    let input = path.parent().unwrap();
    fs::create_dir_all(input).unwrap();
    fs::write(&path, TEXT).unwrap();
    let boot = dagmar_storage::unsynced::boot_id();
    fs::write(
        input.with_extension("verified"),
        format!("{} 0 {boot}", i64::MAX),
    )
    .unwrap();
    for (reference, code) in [(pinned, Code::Forbidden), (disguised, Code::NotFound)] {
        assert_eq!(
            stages
                .workspaces
                .acquire_input(&reference)
                .err()
                .unwrap()
                .code,
            code
        );
    }
}

#[test]
fn a_write_to_a_linked_blob_is_noticed_whatever_its_modification_time() {
    let remote = MemoryStore::default();
    let bytes = vec![1; 2 << 20];
    let hash = remote.add(&bytes);
    let size = bytes.len() as u64;
    let location = FileLocation::Blob;
    let content = FileContent {
        hash,
        size,
        is_executable: false,
        location,
    };
    let fixture = Fixture::isolated(&remote);
    let reference = DataRef::File {
        name: "a".into(),
        content,
    };
    let workspaces = &fixture.stages.workspaces;
    let input = workspaces.acquire_input(&reference).unwrap().unwrap();
    let modified = fs::metadata(&input.path).unwrap().modified().unwrap();
    fs::set_permissions(&input.path, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(&input.path, vec![2; bytes.len()]).unwrap();
    fs::File::open(&input.path)
        .unwrap()
        .set_modified(modified)
        .unwrap();
    assert!(workspaces.check_input(&input).is_err());
    assert!(
        fs::read(workspaces.acquire_input(&reference).unwrap().unwrap().path).unwrap() == bytes
    );
}

#[test]
fn the_step_of_a_plugin_finds_its_data_without_the_socket() {
    let remote = MemoryStore::default();
    let fixture = Fixture::isolated(&remote);
    let blob = remote.add(TEXT);
    let content = FileContent {
        hash: blob,
        size: 4,
        is_executable: false,
        location: FileLocation::Blob,
    };
    let references = [
        DataRef::File {
            name: "a".into(),
            content,
        },
        DataRef::Object {
            type_name: "bytes".into(),
            blob,
            size: 4,
        },
    ];
    let list = serde_json::Value::from_iter(
        references
            .iter()
            .map(|reference| reference.to_value().to_json()),
    );
    let value = dagmar_types::value::Value::from_json(&list);
    let mut start = trials::start(1, "true");
    start.scope = Scope {
        overlay: ValueView::default().with(&"all".into(), 0, value),
        base: None,
    };
    Arc::make_mut(&mut start.task).environment.executor = Some("exec:remote".parse().unwrap());
    fixture.stages.workspaces.prepare_inputs(&start).unwrap();
    let scratch = fixture.stages.workspaces.attempts.scratch_dir(start.fence);
    let listing = fs::read(scratch.join(".dagmar/provided.json")).unwrap();
    let replies: Vec<serde_json::Value> = serde_json::from_slice(&listing).unwrap();
    assert_eq!(replies.len(), references.len());

    for (reply, reference) in replies.iter().zip(references) {
        assert_eq!(DataRef::from_json(&reply["reference"]), Some(reference));
        let path: Vec<u8> = serde_json::from_value(reply["path"].clone()).unwrap();
        assert_eq!(fs::read(std::ffi::OsStr::from_bytes(&path)).unwrap(), TEXT);
    }
}
