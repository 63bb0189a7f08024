use std::fs;
use std::sync::Arc;
use std::time::Duration;

use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::encoding;
use dagmar_types::inputs::StepInput;

use super::*;
use crate::load_budget::Load;
use crate::tree::{BlobSink, PackSize, TreeWriter};
use crate::{BlobStore, LoadBudget};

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

#[test]
fn a_listing_records_what_counts_and_the_versions_of_packages() {
    let names = ["a.py", "a.pth", "a-1.egg-info"];
    for (filter, expected) in [
        (ListingFilter::All, [true, true, true]),
        (ListingFilter::PackageMetadata, [false, true, true]),
        (ListingFilter::PathFiles, [false, true, true]),
    ] {
        let listing = Listing {
            filter,
            ..Listing::default()
        };
        let records = |name: &str| listing.records(&EntryName::new(name.as_ref(), EntryType::File));
        assert_eq!(names.map(records), expected, "{filter:?}");
    }
}

#[test]
fn doubts_tell_an_update_from_an_incomplete_trace() {
    let log = TracedPath::new("log");
    let mut trace = Trace {
        doubts: vec![Doubt::ModifiedInput(log.clone())],
        ..Trace::default()
    };
    assert!(trace.is_complete());

    trace.doubts.push(Doubt::NotTraced(String::new()));
    assert!(!trace.is_complete());
    assert_eq!(Vec::from_iter(trace.updated_paths()), [&log]);
}

#[test]
fn a_trace_loads_its_shared_inputs_and_written_files() {
    let catalog = tempfile::tempdir().unwrap();
    let store = BlobStore::open(catalog.path()).unwrap();
    let mut sink = store.writer().unwrap();
    let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
    writer.add_small("out".into(), b"new", false).unwrap();
    let written = writer.finish(&mut |_| unreachable!()).unwrap();
    sink.commit().unwrap();
    let shared = SharedInputs::new(vec![Input {
        path: TracedPath::new("/lib/a"),
        observed: Observation::AbsentOrEmpty,
    }]);

    let trace = Trace {
        shared_inputs: Some(put(&store, &shared.to_bytes()).hash),
        written_files: Some(written.reference.root),
        ..Trace::default()
    };
    assert_eq!(trace.load_shared_inputs(&store).unwrap(), shared);
    assert_eq!(trace.load_written_files(&store).unwrap(), written.tree);
}

struct BudgetedStore {
    store: BlobStore,
    budget: Arc<LoadBudget>,
}

impl BlobSource for BudgetedStore {
    fn open_blob(&self, blob: Digest) -> Result<fs::File, Error> {
        self.store.open_blob(blob)
    }

    fn load_budget(&self) -> Option<&Arc<LoadBudget>> {
        Some(&self.budget)
    }
}

#[test]
fn a_loaded_record_holds_its_memory_until_it_is_dropped() {
    const BYTES_MAX: usize = 1 << 20;

    fn check<T: MeteredRecord + Default>() {
        let catalog = tempfile::tempdir().unwrap();
        let source = BudgetedStore {
            store: BlobStore::open(catalog.path()).unwrap(),
            budget: LoadBudget::new(BYTES_MAX, Duration::ZERO, || ()),
        };
        let is_all_free = || Load::start(source.load_budget()).grow(BYTES_MAX).is_ok();
        let blob = put(&source.store, &metered::seal(&T::default())).hash;

        let record: T = metered::load(&source, blob).unwrap();
        assert!(!is_all_free());
        drop(record);
        assert!(is_all_free());
    }

    check::<Trace>();
    check::<SharedInputs>();
}

#[test]
fn secrets_are_compared_only_under_the_same_salt() {
    let value = StepInput::Parameter("n".into());
    let secret = StepInput::Secret("TOKEN".into());
    let key = |content: u8, salt: u8| StepKey {
        parts: [&value, &secret]
            .map(|part| (part.clone(), Digest([content; 32])))
            .into(),
        salt: Digest([salt; 32]),
    };
    let old = key(1, 1);
    let changed = |new| Vec::from_iter(old.changes(&new).into_iter().map(|change| change.input));
    assert_eq!(changed(key(2, 1)), [value.clone(), secret.clone()]);
    assert_eq!(changed(key(2, 2)), [StepInput::Parameter("n".into())]);
}

#[test]
fn the_machine_is_a_circumstance_but_the_image_is_not() {
    assert!(StepInput::HostCpus.is_circumstance());
    assert!(!StepInput::Image.is_circumstance());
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
    let parts = [(StepInput::Parameter("n".into()), Digest([7; 32]))].into();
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
