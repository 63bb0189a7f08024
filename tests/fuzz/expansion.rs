//! The records that grow most when they are decoded are charged at least what the allocator sees.

use std::cell::Cell;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use dagmar_storage::metered::{self, MeteredRecord};
use dagmar_storage::replay::{RecordedResults, RecordedStep};
use dagmar_storage::trace::{Input, Observation, SharedInputs, Trace, TracedPath};
use dagmar_storage::{BlobSource, LoadBudget};
use dagmar_tracer::report::{Access, Found, Report};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::StepInput;

use crate::memory;

const ITEMS: usize = 50_000;

#[derive(Default)]
struct OneBlob {
    bytes: Vec<u8>,
    budget: Option<Arc<LoadBudget>>,
    charged: Cell<usize>,
}

impl BlobSource for OneBlob {
    fn open_blob(&self, _: Digest) -> Result<File, Error> {
        let mut file = tempfile::tempfile().expect("a temporary file");
        file.write_all(&self.bytes).expect("room on the disk");
        file.rewind().expect("a regular file");
        Ok(file)
    }

    fn hold_for_decoding(&self, bytes: usize) -> Result<(), Error> {
        self.charged.set(bytes);
        Ok(())
    }

    fn load_budget(&self) -> Option<&Arc<LoadBudget>> {
        self.budget.as_ref()
    }
}

#[track_caller]
fn assert_is_charged<T: MeteredRecord>(record: T) {
    let source = OneBlob {
        bytes: metered::seal(&record),
        ..OneBlob::default()
    };
    let file = source.open_blob(Digest::default()).expect("the blob");

    memory::reset();
    metered::read::<T>(file, &source).expect("a valid record");
    let taken = memory::peak();

    let charged = source.charged.get();
    assert!(taken <= charged, "took {taken} bytes, but paid {charged}");
}

fn short_names() -> impl Iterator<Item = String> {
    (0..ITEMS).map(|index| format!("{index:04x}"))
}

fn trace_of_short_strings() -> Trace {
    Trace {
        connections: vec!["x".to_owned(); ITEMS],
        ..Trace::default()
    }
}

#[test]
fn traces_pay_for_their_memory() {
    assert_is_charged(trace_of_short_strings());

    let mut trace = Trace::default();
    for name in short_names() {
        trace
            .key
            .parts
            .insert(StepInput::Parameter(name), Digest::default());
    }
    assert_is_charged(trace);

    let input = Input {
        path: TracedPath::new("x"),
        observed: Observation::AbsentOrEmpty,
    };
    assert_is_charged(SharedInputs::new(vec![input; ITEMS]));
}

#[test]
fn reports_pay_for_their_memory() {
    assert_is_charged(Report {
        values: short_names().collect(),
        ..Report::default()
    });

    let accesses = short_names().map(|name| (TracedPath::new(name), Access::new(Found::Absent)));
    assert_is_charged(Report {
        accesses: accesses.collect(),
        ..Report::default()
    });
}

#[test]
fn recorded_results_pay_for_their_memory() {
    // A map with one entry has room for eleven.
    let step = RecordedStep {
        inputs: [("x".into(), Digest::default())].into(),
        ..RecordedStep::default()
    };
    assert_is_charged(RecordedResults {
        steps: short_names()
            .map(|name| (name.into(), step.clone()))
            .collect(),
        ..RecordedResults::default()
    });
}

#[test]
fn a_trace_stops_growing_at_the_budget_and_holds_its_part_until_it_is_dropped() {
    let with_budget = |bytes_max| OneBlob {
        bytes: trace_of_short_strings().to_bytes(),
        budget: Some(LoadBudget::new(bytes_max, Duration::ZERO, || ())),
        ..OneBlob::default()
    };
    let load =
        |source: &OneBlob| Trace::load(source, Digest::default()).map_err(|error| error.code);

    // Its file has 100 kB.
    assert_eq!(load(&with_budget(1 << 20)).err(), Some(Code::Usage));

    let source = with_budget(5 << 20);
    let first = load(&source).unwrap();
    assert_eq!(load(&source).err(), Some(Code::Busy));
    drop(first);
    assert!(load(&source).is_ok());
}
