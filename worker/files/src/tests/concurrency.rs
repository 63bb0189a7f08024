//! Tests of transfers that run side by side. They would hang if the transfers took turns.

use std::sync::Barrier;

use dagmar_types::data::DataRef;

use super::*;

const AT_ONCE: u64 = 12;

/// A store that answers only when [`AT_ONCE`] requests are open.
struct GatedStore {
    store: MemoryStore,
    gate: Barrier,
}

impl RemoteStore for GatedStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.gate.wait();
        self.store.fetch(store, blobs)
    }

    fn pin(&self, fence: Fence, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        self.store.pin(fence, blobs)
    }

    fn send(&self, fence: Fence, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        self.gate.wait();
        self.store.send(fence, store, blobs)
    }
}

fn gated(store: &MemoryStore) -> Fixture {
    Fixture::with_remote(Box::new(GatedStore {
        store: store.clone(),
        gate: Barrier::new(AT_ONCE as usize),
    }))
}

#[test]
fn results_are_uploaded_side_by_side() {
    let mut fixture = gated(&MemoryStore::default());
    fs::write(fixture.directory.path().join("out"), TEXT).unwrap();
    for fence in 1..=AT_ONCE {
        let ended = EndedTrial {
            task: start(fence, &[], &["out"], &[]).task,
            directory: fixture.directory.path().to_owned(),
            output: fixture.directory.path().join("output"),
            workspace: None,
            masks: None,
        };
        let outcome = outcome(Fence(fence), TrialStatus::Succeeded);
        fixture.stages.publish(outcome, ended).unwrap();
    }

    while !fixture.stages.publishing.is_empty() {
        if let Some(StagedTrial::Published(outcome, _)) = fixture.next() {
            assert_eq!(outcome.status, TrialStatus::Succeeded);
        }
    }
}

#[test]
fn a_list_of_files_is_fetched_side_by_side() {
    let store = MemoryStore::default();
    let file = |number: u64| DataRef::File {
        name: Path::new("part").into(),
        content: FileContent {
            hash: store.add(&number.to_be_bytes()),
            size: 8,
            is_executable: false,
            location: FileLocation::Blob,
        },
    };
    let files: Vec<DataRef> = (0..AT_ONCE).map(file).collect();

    let fixture = gated(&store);
    let workspaces = &fixture.stages.workspaces;
    let attempt = workspaces.attempts.register(&trials::start(1, "true"));
    workspaces.provide_inputs(&attempt, &files).unwrap();
    assert_eq!(attempt.inputs().len(), files.len());
}
