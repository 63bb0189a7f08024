//! Tests of `get` in a local run, where the files that were put are still in the directory.

use std::fs::File;

use super::*;

const FILE_BYTES: usize = 100_000;
const FILES: [&str; 4] = ["data/a", "data/b", "data/large", "single"];

fn content_of(name: &str) -> Vec<u8> {
    let size = if name == "data/large" {
        10 * FILE_BYTES
    } else {
        FILE_BYTES
    };
    name.bytes().cycle().take(size).collect()
}

/// Writes and puts the files. Returns a trial that gets them.
fn put_files(fixture: &mut Fixture, is_hash_only: bool) -> StartTrial {
    let root = fixture.directory.path();
    fs::create_dir(root.join("data")).unwrap();
    for name in FILES {
        fs::write(root.join(name), content_of(name)).unwrap();
    }
    let file_system_time = || {
        let file = tempfile::tempfile_in(root).unwrap();
        file.metadata().unwrap().modified().unwrap()
    };
    let written_at = file_system_time();
    while file_system_time() == written_at {
        std::thread::yield_now();
    }

    let mut producer = start(1, &[], &["data", "single"], &[]);
    Arc::make_mut(&mut producer.task).catalog.is_hash_only = is_hash_only;
    let put = fixture.publish(&producer, None, TrialStatus::Succeeded);
    start(2, &["data", "single"], &[], &put.artifacts)
}

fn bytes_read_by_this_thread() -> usize {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
    let mut lines = counters.lines();
    let count = lines.find_map(|line| line.strip_prefix("rchar: "));
    count.unwrap().parse().unwrap()
}

#[test]
fn get_does_not_read_the_files_that_are_in_place() {
    for is_hash_only in [false, true] {
        let mut fixture = Fixture::in_place();
        let consumer = put_files(&mut fixture, is_hash_only);

        let before = bytes_read_by_this_thread();
        fixture.stages.workspaces.prepare(&consumer).unwrap();
        let read = bytes_read_by_this_thread() - before;
        assert!(read < FILE_BYTES, "{read} bytes were read");
    }
}

#[test]
fn get_undoes_an_edit_that_keeps_the_size_and_the_modification_time() {
    let mut fixture = Fixture::in_place();
    let consumer = put_files(&mut fixture, false);
    let root = fixture.directory.path();
    for name in FILES {
        let path = root.join(name);
        let original = fs::metadata(&path).unwrap();
        fs::write(&path, vec![0; original.len() as usize]).unwrap();
        let file = File::open(&path).unwrap();
        file.set_modified(original.modified().unwrap()).unwrap();
    }

    fixture.stages.workspaces.prepare(&consumer).unwrap();
    for name in FILES {
        assert!(fs::read(root.join(name)).unwrap() == content_of(name));
    }
}
