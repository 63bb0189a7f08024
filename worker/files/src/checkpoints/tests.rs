use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

use dagmar_fixtures::trials;
use dagmar_supervisor::variables::Variables;
use tempfile::TempDir;

use super::*;

fn stages(dir: &TempDir) -> Stages {
    let root = dir.path();
    Stages::in_place(root, &root.join("workspaces"), &root.join("blobs"))
}

fn trial(fence: u64) -> StartTrial {
    let mut start = trials::start(1, "train");
    start.fence = Fence(fence);
    start
}

/// Starts an attempt, and returns its checkpoint directory.
fn begin(stages: &Stages, fence: u64) -> PathBuf {
    let start = trial(fence);
    stages.workspaces.restore_checkpoint(&start).unwrap();
    let attempt = stages.attempts().begin(&start, &mut Variables::default());
    attempt.unwrap().checkpoint.path().to_owned()
}

#[test]
fn periodic_saves_keep_one_checkpoint_and_copy_a_large_file_once() {
    let dir = TempDir::new().unwrap();
    let stages = stages(&dir);
    let store = stages.workspaces.store().unwrap();
    let directory = begin(&stages, 1);
    let weights = vec![7; 1 << 20];
    fs::write(directory.join("weights"), &weights).unwrap();

    let mut copied_at = Vec::new();
    for epoch in ["1", "22", "333"] {
        fs::write(directory.join("epoch"), epoch).unwrap();
        stages.workspaces.save_running_checkpoints();
        let sizes = store.sizes(&store.list().unwrap());
        assert_eq!(sizes.len(), 3, "a listing and two files");
        let (largest, _) = sizes.iter().max_by_key(|(_, size)| *size).unwrap();
        copied_at.push(store.last_used(*largest));
    }
    assert_eq!(copied_at[0], copied_at[2]);

    stages.workspaces.attempts.release(Fence(1));
    assert!(!directory.exists());
    assert_eq!(begin(&stages, 2), directory);
    assert_eq!(fs::read_to_string(directory.join("epoch")).unwrap(), "333");
    assert!(fs::read(directory.join("weights")).unwrap() == weights);
}

#[test]
fn files_and_their_directories_are_restored_with_their_times() {
    let dir = TempDir::new().unwrap();
    let stages = stages(&dir);
    let directory = begin(&stages, 1);
    let time = SystemTime::UNIX_EPOCH + Duration::new(1_000, 5);
    fs::create_dir(directory.join("e1")).unwrap();
    let file = File::create(directory.join("e1/empty")).unwrap();
    file.set_modified(time).unwrap();
    stages.workspaces.save_running_checkpoints();
    stages.workspaces.attempts.release(Fence(1));

    begin(&stages, 2);
    for path in ["e1", "e1/empty"] {
        let metadata = fs::metadata(directory.join(path)).unwrap();
        assert_eq!(metadata.modified().unwrap(), time, "{path}");
    }
}

#[test]
fn the_next_daemon_knows_that_an_attempt_has_restored_a_checkpoint() {
    let dir = TempDir::new().unwrap();
    let first = stages(&dir);
    let file = begin(&first, 1).join("x");
    fs::write(&file, "1").unwrap();
    first.workspaces.save_running_checkpoints();
    first.workspaces.attempts.release(Fence(1));
    begin(&first, 2);

    let second = stages(&dir);
    let attempt = second.attempts().adopt(&trial(2));
    second.remove_stale(|fence| fence == Fence(2));
    assert_eq!(attempt.checkpoint.origin(), Some(Fence(1)));
    assert!(file.exists());
}

#[test]
fn an_unused_directory_touches_no_store() {
    let dir = TempDir::new().unwrap();
    let stages = stages(&dir);
    assert!(!stages.needs_preparation(&trial(1)));
    begin(&stages, 1);
    stages.workspaces.save_running_checkpoints();
    let attempt = stages.workspaces.attempts.get(Fence(1)).unwrap();
    assert!(!attempt.checkpoint.needs_finishing());
    assert!(!dir.path().join("blobs").exists());
}

#[test]
fn a_checkpoint_from_an_engine_with_higher_fences_begins_at_its_first_attempt_here() {
    let dir = TempDir::new().unwrap();
    let stages = stages(&dir);
    fs::write(begin(&stages, 50).join("x"), "1").unwrap();
    stages.workspaces.save_running_checkpoints();
    stages.workspaces.attempts.release(Fence(50));

    begin(&stages, 2);
    let attempt = stages.workspaces.attempts.get(Fence(2)).unwrap();
    assert_eq!(attempt.checkpoint.origin(), Some(Fence(2)));
}

#[test]
fn a_later_attempt_copies_only_the_pieces_that_differ_or_are_lost() {
    let dir = TempDir::new().unwrap();
    let stages = stages(&dir);
    let store = stages.workspaces.store().unwrap();
    let full_piece = || {
        let sizes = store.sizes(&store.list().unwrap());
        let (piece, _) = *sizes.iter().max_by_key(|(_, size)| *size).unwrap();
        (piece, store.last_used(piece))
    };
    let file = begin(&stages, 1).join("weights");
    let mut weights = vec![7; stored_form::PIECE_BYTES as usize];
    let mut save_and_restore = |fence| {
        weights.push(8);
        fs::write(&file, &weights).unwrap();
        stages.workspaces.save_running_checkpoints();
        stages.workspaces.attempts.release(Fence(fence));
        begin(&stages, fence + 1);
        assert!(fs::read(&file).unwrap() == weights);
    };

    save_and_restore(1);
    let (piece, copied_at) = full_piece();
    save_and_restore(2);
    assert_eq!(full_piece(), (piece, copied_at));
    store.remove(&[piece]).unwrap();
    save_and_restore(3);
}
