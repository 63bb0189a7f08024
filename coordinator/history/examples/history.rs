//! Fills a store with a long history, for `tests/bench/history.py`.
//!
//! ```text
//! cargo run --release -p dagmar-history --example history STORE_URL RUNS
//! ```
//!
//! The runs are copies of one that the store already has, written as the archiver writes them. They
//! follow Shopify's published load: 10,000 pipelines, and 150,000 runs a day.

use anyhow::Context as _;
use dagmar_history::cluster::history::SEGMENT_BYTES;
use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_history::store::segment::{EntryKind, HistoryEntry, HistorySegmentWriter};
use dagmar_run_log::{RunRecord, RunStatus};
use dagmar_storage::SharedStore;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::Span;
use dagmar_types::value::Value;

const PIPELINES: u64 = 10_000;
const MICROS_BETWEEN_RUNS: u64 = 86_400_000_000 / 150_000;

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (url, count) = arguments
        .next()
        .zip(arguments.next())
        .context("usage: STORE_URL RUNS")?;
    let count: u64 = count.parse()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let store = SegmentStore::new(SharedStore::open(&url)?, runtime.handle().clone());

    let is_complete = |entry: &&HistoryEntry| {
        matches!(
            entry.kind,
            EntryKind::Archive {
                lacks_output: false,
                ..
            }
        )
    };

    let find = |segment| {
        let contents = store.contents(&segment).ok()?;
        Some((
            segment,
            contents.iter().find(is_complete)?.clone(),
            contents,
        ))
    };

    let found = store.list()?.into_iter().find_map(find);
    let (segment, entry, contents) = found.context("the store has no finished run")?;
    let template = store.open(&segment, &entry)?;
    let graph = template.graph()?;
    let entries = template.entries().collect::<Result<Vec<_>, _>>()?;
    let output = contents
        .iter()
        .find(|other| other.run == entry.run && other.kind.block_extent().is_some());
    let output = output.map(|entry| {
        store
            .read(&segment, entry.body.clone())
            .map(|body| (&entry.kind, body))
    });
    let output = output.transpose()?;

    let mut numbers = 0..count;
    while !numbers.is_empty() {
        let mut writer = HistorySegmentWriter::new_in(&std::env::temp_dir())?;
        while writer.bytes() < SEGMENT_BYTES
            && let Some(number) = numbers.next()
        {
            let (pipeline, record) = vary(&template.manifest.record, number, count);
            if let Some((kind, body)) = &output {
                writer.add(&record.run_id, 0, (*kind).clone(), body)?;
            }
            let entries = entries.iter().cloned().map(Ok);
            writer.add_archive(false, |put| {
                dagmar_history::encode(record, &graph, entries, &pipeline, put)
            })?;
        }
        store.upload(&writer.finish()?, Default::default())?;
    }
    Ok(())
}

/// Run `number` of `count`, with the name of its pipeline. The last is as old as the template.
fn vary(template: &RunRecord, number: u64, count: u64) -> (String, RunRecord) {
    let random = Digest::of(&number.to_le_bytes());
    let pipeline = format!("pipeline-{}", number % PIPELINES);
    let submitted_at = template
        .submitted_at
        .minus(Span((count - number) * MICROS_BETWEEN_RUNS));
    let record = RunRecord {
        run_id: RunId::new(&format!("{pipeline}-{random:.12}")),
        tag: if random.0[30] == 0 {
            "release".into()
        } else {
            String::new()
        },
        status: if random.0[31] < 5 {
            RunStatus::Failed
        } else {
            RunStatus::Succeeded
        },
        submitted_at,
        ended_at: Some(submitted_at.plus(Span::from_secs(60))),
        initial_parameters: vec![("x".into(), Value::infer(&number.to_string()))],
        ..template.clone()
    };
    (pipeline, record)
}
