//! The stored forms of traces, recorded results and the result cache.

use std::fs::File;
use std::io::{Seek, Write as _};
use std::sync::Arc;

use dagmar_inputs::{LiveFiles, traced_code};
use dagmar_storage::BlobSource;
use dagmar_storage::references::References;
use dagmar_storage::replay::{RecordedResults, RecordedStep};
use dagmar_storage::trace::*;
use dagmar_support::golden::frozen;
use dagmar_types::artifact::{Artifact, ArtifactFile, ArtifactTree};
use dagmar_types::code_fingerprint::EntryPoints;
use dagmar_types::envelope::{EnvelopeKind, seal};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::inputs::StepInput;
use dagmar_types::lease::ExitReason;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use crate::{CacheEntry, CachedResult, Selector};

/// A source with one blob, whatever hash is asked for.
struct OneBlob(Vec<u8>);

impl BlobSource for OneBlob {
    fn open_blob(&self, _: Digest) -> Result<File, Error> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&self.0).unwrap();
        file.rewind().unwrap();
        Ok(file)
    }
}

fn digest(byte: u8) -> Digest {
    Digest([byte; 32])
}

fn key() -> StepKey {
    let parts = [
        StepInput::Definition("command".into()),
        StepInput::Image,
        StepInput::Parameter("rate".into()),
        StepInput::ParameterNames,
        StepInput::Artifact("*.csv".into()),
        StepInput::Variable("LANG".into()),
        StepInput::Secret("API_KEY".into()),
    ];
    let salt = Salt([1; 32]);
    let hashes = (0_u8..).map(|byte| salt.hash(&[byte]));
    StepKey {
        parts: parts.into_iter().zip(hashes).collect(),
        salt: salt.id(),
    }
}

fn inputs() -> Vec<Input> {
    let states = [
        FileState::Absent,
        FileState::File {
            hash: digest(1),
            size: 300,
            is_executable: true,
        },
        FileState::Credential(digest(2)),
        FileState::Directory,
        FileState::Link(b"target".to_vec()),
        FileState::Special,
        FileState::Unreadable,
    ];
    let listing = |filter| {
        let names = vec![EntryName::new("data".as_ref(), EntryType::Directory)];
        let ignored = vec![EntryName::new("out".as_ref(), EntryType::File)];
        Observation::Listing(Listing {
            names,
            ignored,
            filter,
            may_be_absent: true,
            packages: (filter == ListingFilter::PackageMetadata).then(|| {
                Box::new(PackageQuery {
                    has_all: false,
                    names: ["six".to_owned()].into(),
                    groups: ["plugins".to_owned()].into(),
                })
            }),
        })
    };

    let others = [
        Observation::AbsentOrEmpty,
        listing(ListingFilter::All),
        listing(ListingFilter::PackageMetadata),
        listing(ListingFilter::PathFiles),
        Observation::Module(digest(3)),
        Observation::AbsentOrOwn(digest(4)),
    ];
    let observations = states.into_iter().map(Observation::State).chain(others);
    observations
        .map(|observed| Input {
            path: TracedPath::new("in"),
            observed,
        })
        .collect()
}

/// The fingerprint of a module with one task.
fn code() -> TracedCode {
    let source = "import dagmar\nRATE = 1\n@dagmar.task\ndef train(): return RATE\n";
    let project = tempfile::tempdir().unwrap();
    let hashes = FileHashes::default();
    std::fs::write(project.path().join("flow.py"), source).unwrap();
    let observed = Observation::Module(Digest::of(source.as_bytes()));
    let inputs = Vec::from([Input {
        path: TracedPath::new("flow.py"),
        observed,
    }]);
    let entry = EntryPoints {
        function: Some("train".into()),
        called: ["train".to_owned()].into(),
    };
    let view = LiveFiles {
        project: project.path(),
        hashes: &hashes,
    };
    traced_code(entry, &inputs, &view, |_| false)
}

fn output() -> OutputValue {
    OutputValue {
        name: "model".into(),
        value: Value::text("linear"),
        source: OutputSource::File,
    }
}

fn artifacts() -> Vec<Artifact> {
    let file = ArtifactFile {
        path: "model.pt".into(),
        blob: digest(1),
        size: 2,
        is_executable: false,
        is_stored: true,
    };
    let tree = ArtifactTree {
        base: "plots".into(),
        tree: dagmar_types::data::TreeRef {
            root: digest(3),
            hash: digest(4),
            files: 5,
            size: 6,
        },
        paths: digest(7),
        is_stored: false,
    };
    vec![Artifact::File(file), Artifact::Tree(tree)]
}

fn metadata() -> StepMetadata {
    let mut metadata = StepMetadata::default();
    metadata.environment = Some(digest(8));
    metadata
}

fn trace() -> Trace {
    let path = || TracedPath::new("out");
    Trace {
        key: key(),
        inputs: inputs(),
        shared_inputs: Some(digest(5)),
        code: code(),
        writes: vec![Write {
            path: path(),
            state: FileState::Directory,
            mode: 0o750,
        }],
        written_files: Some(digest(6)),
        input_files: Some(digest(7)),
        connections: vec!["192.0.2.1:443".into()],
        doubts: vec![
            Doubt::ModifiedInput(path()),
            Doubt::ChangedWhileRunning(path()),
            Doubt::ReadSpecialFile(path()),
            Doubt::UnrestorableWrite(path()),
            Doubt::NotTraced("no permission".into()),
        ],
        result: Some(TracedResult {
            outputs: vec![output()],
            artifacts: artifacts(),
            metadata: metadata(),
            returns: vec!["model".into()],
            log: Some(digest(9)),
        }),
        ..Trace::default()
    }
}

#[test]
fn a_trace_is_stable() {
    let mut trace = trace();
    for found in [
        Prior::State(FileState::Absent),
        Prior::Present,
        Prior::Unknown,
        Prior::Content,
        Prior::File,
    ] {
        let path = TracedPath::new("out");
        trace.preconditions.push(Precondition { path, found });
    }
    for (kind, content, role) in [
        (UseKind::Read, Content::Unknown, FileRole::Project),
        (UseKind::Query, Content::Empty, FileRole::Project),
        (
            UseKind::Update,
            Content::Hash(digest(11)),
            FileRole::Project,
        ),
        (UseKind::Append, Content::Unknown, FileRole::Shared),
        (UseKind::Write, Content::Empty, FileRole::Artifact),
    ] {
        trace.uses.push(FileUse {
            path: TracedPath::new("out"),
            kind,
            content,
            role,
        });
    }
    for part in [
        StepInput::Directory,
        StepInput::HostCpus,
        StepInput::Setting("reuse".into()),
    ] {
        trace.key.parts.insert(part, digest(10));
    }
    trace.tested_files.insert(TracedPath::new("in"));
    trace.ignored.patterns.push("logs/**".into());
    trace.ignored.read.push(TracedPath::new("logs/read"));
    trace.ignored.written.push(TracedPath::new("logs/written"));
    let golden = OneBlob(frozen("trace-v8.bin", &trace.to_bytes()));
    assert_eq!(Trace::load(&golden, digest(0)), Ok(trace));
}

/// Garbage collection must not take such a blob for one that keeps no others alive.
#[test]
fn a_search_for_references_stops_at_another_version() {
    for (kind, version, code) in [
        (EnvelopeKind::Trace, 1, Code::Older),
        (EnvelopeKind::Trace, 900, Code::Newer),
        (EnvelopeKind::TreeNode, 900, Code::Newer),
    ] {
        let source = OneBlob(seal(kind, version, b""));
        let mut visit = |_| {};
        let mut references = References::new(&source, &mut visit);
        let searched = match kind {
            EnvelopeKind::Trace => references.trace(digest(0)),
            _ => references.tree(digest(0)),
        };
        assert_eq!(searched.map_err(|error| error.code), Err(code), "{kind:?}");
    }
}

#[test]
fn shared_inputs_are_stable() {
    let shared = SharedInputs::new(inputs());
    let golden = OneBlob(frozen("shared-inputs-v2.bin", &shared.to_bytes()));
    assert_eq!(SharedInputs::load(&golden, digest(0)), Ok(shared));
}

#[test]
fn a_cache_entry_and_its_key_are_stable() {
    let result = CachedResult {
        trace: digest(1),
        run: RunId::new("train-7"),
        step: "fit".into(),
        started_at: WallTime(2),
        selectors_entry: key().digest(|_| true),
    };
    let selectors = vec![Selector(key().parts.into_keys().collect())];
    let entry = CacheEntry {
        results: vec![result],
        selectors,
    };
    let golden = frozen("cache-entry-v3.bin", &entry.to_bytes());
    assert_eq!(CacheEntry::from_bytes(&golden), Some(entry));
}

#[test]
fn recorded_results_are_stable() {
    let step = RecordedStep {
        failure: Some(ExitReason::Code(3)),
        outputs: vec![output()],
        artifacts: artifacts(),
        metadata: metadata(),
        input_artifacts: artifacts(),
        inputs: [(Arc::from("rate"), digest(2))].into(),
        items: vec!["fold".into()],
        index_names: vec!["index".into()],
        is_redefined: true,
    };
    let results = RecordedResults {
        run: "train-7".into(),
        parameters: [(Arc::from("seed"), digest(3))].into(),
        known_values: [digest(4)].into(),
        steps: [(Arc::from("fit"), step)].into(),
        charge: dagmar_storage::Charge::default(),
    };
    let golden = OneBlob(frozen("recorded-results-v6.bin", &results.to_bytes()));
    assert_eq!(RecordedResults::load(&golden, digest(0)), Ok(results));
}
