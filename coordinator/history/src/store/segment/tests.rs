//! Round trips of segments, their stored form, and damage to each of their bits.

use std::sync::Arc;

use dagmar_run_log::RunLogEntry;

use super::*;
use crate::{Archive, testing};

fn add_archive(writer: &mut HistorySegmentWriter) {
    let record = testing::record();
    let entries = testing::entries().into_iter().map(Ok);
    let write =
        |put: &mut PutFile<'_>| crate::encode(record, testing::GRAPH, entries, "hello.yaml", put);
    writer.add_archive(true, write).unwrap();
}

fn bytes_of(writer: HistorySegmentWriter) -> Vec<u8> {
    std::fs::read(writer.finish().unwrap().file.path()).unwrap()
}

fn reader(bytes: &[u8]) -> Box<ReadRange<'static>> {
    let bytes: Arc<[u8]> = bytes.into();
    Box::new(move |range| Ok(bytes[range.start as usize..range.end as usize].to_vec()))
}

fn read_first_archive(bytes: &[u8]) -> Result<Vec<RunLogEntry>, Error> {
    let body = read_contents("segment", bytes.len() as u64, &*reader(bytes))?
        .remove(0)
        .body;
    let read = reader(&bytes[body.start as usize..body.end as usize]);
    let archive = Archive::packed(PackedArchive::open("run".into(), body.end, read)?)?;
    assert_eq!(archive.graph()?, testing::GRAPH);
    archive.entries().collect()
}

#[test]
fn every_flipped_bit_and_truncation_is_detected() {
    let mut writer = HistorySegmentWriter::new_in(&std::env::temp_dir()).unwrap();
    add_archive(&mut writer);
    let intact = bytes_of(writer);
    assert_eq!(read_first_archive(&intact), Ok(testing::entries()));

    for bit in 0..intact.len() * 8 {
        let mut damaged = intact.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            read_first_archive(&damaged).unwrap_err().code,
            Code::Damaged,
            "bit {bit}"
        );
    }

    for length in 0..intact.len() {
        let error = read_first_archive(&intact[..length]).unwrap_err();
        assert_eq!(error.code, Code::Damaged, "a cut at {length}");
    }
}

#[test]
fn a_failed_entry_leaves_no_bytes() {
    let mut writer = HistorySegmentWriter::new_in(&std::env::temp_dir()).unwrap();
    let failed = writer.add_archive(false, |put| {
        put("graph", &b"canary".repeat(1_000))?;
        Err(Error::new(Code::Internal, "injected"))
    });
    assert!(failed.is_err() && writer.is_empty());
    add_archive(&mut writer);
    let bytes = bytes_of(writer);
    assert!(!bytes.windows(6).any(|window| window == b"canary"));
    assert_eq!(read_first_archive(&bytes), Ok(testing::entries()));
}

#[test]
fn a_corrupt_entry_is_not_copied() {
    let new_writer = || HistorySegmentWriter::new_in(&std::env::temp_dir()).unwrap();
    let mut writer = new_writer();
    let mut copy = new_writer();
    add_archive(&mut writer);
    let mut bytes = bytes_of(writer);
    let entry = read_contents("segment", bytes.len() as u64, &*reader(&bytes))
        .unwrap()
        .remove(0);
    copy.copy(entry.clone(), &*reader(&bytes)).unwrap();
    bytes[20] ^= 1;
    assert_eq!(
        copy.copy(entry, &*reader(&bytes)).unwrap_err().code,
        Code::Damaged
    );

    bytes[20] ^= 1;
    assert_eq!(bytes_of(copy), bytes);
}

#[test]
fn a_segment_matches_the_golden_file() {
    let mut writer = HistorySegmentWriter::new_in(&std::env::temp_dir()).unwrap();
    let write = |put: &mut PutFile<'_>| {
        put("graph", b"bytes")?;
        let mut record = testing::record();
        record.initial_parameters = record.final_parameters.clone();
        Ok(ArchiveManifest {
            record,
            pipeline: String::new(),
            segments: Vec::new(),
            logs: Vec::new(),
            binary_version: String::new(),
        })
    };

    writer.add_archive(true, write).unwrap();
    for kind in [EntryKind::OutputComplete, EntryKind::Removal(WallTime(9))] {
        writer.add(&RunId::new("run"), 2, kind, b"body").unwrap();
    }

    let kinds = Vec::from_iter(writer.entries.iter().map(|entry| entry.kind.clone()));
    let golden = dagmar_support::golden::frozen("history-segment-v3.bin", &bytes_of(writer));
    let entries = read_contents("segment", golden.len() as u64, &*reader(&golden)).unwrap();
    assert!(entries.iter().map(|entry| &entry.kind).eq(&kinds));
    PackedArchive::open("run".into(), entries[0].body.end, reader(&golden)).unwrap();
}
