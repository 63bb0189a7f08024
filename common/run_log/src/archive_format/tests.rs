//! Tests of manifests and segments: round trips, golden bytes, damage.

use std::sync::Arc;

use dagmar_types::limits::FOLDED_FRAMES_MAX;

use super::*;
use crate::{FrameFolder, FrameRecord, NodeRecord, NodeStatus, RepeatedFrames, fixture, unfold};

#[test]
fn a_manifest_round_trips_and_corruption_is_detected() {
    let manifest = fixture::manifest();
    let bytes = seal_manifest(&manifest);
    assert_eq!(open_manifest(&bytes), Ok(manifest));
    for index in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[index] ^= 0x41;
        assert!(open_manifest(&damaged).is_err(), "byte {index}");
        assert!(open_manifest(&bytes[..index]).is_err(), "cut at {index}");
    }
}

#[test]
fn a_segment_round_trips_and_corruption_is_detected() {
    let run_log = fixture::run_log();
    let (info, bytes) = sealed(&run_log);
    assert_eq!(read(&info, &bytes), Ok(run_log));
    for index in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[index] ^= 0x41;
        assert!(read(&info, &damaged).is_err(), "byte {index}");
        assert!(read(&info, &bytes[..index]).is_err(), "cut at {index}");
    }
}

#[test]
fn an_archive_matches_the_golden_files() {
    let mut run_log = fixture::run_log();
    if let Some(RunLogEntry::Node(node)) = run_log.first_mut() {
        node.exported = vec!["n".into()];
        node.metadata = fixture::full_metadata();
    }
    let (info, bytes) = sealed(&run_log);
    assert_eq!(
        read(
            &info,
            &dagmar_support::golden::frozen("segment-v7.bin", &bytes)
        ),
        Ok(run_log)
    );
    let golden =
        dagmar_support::golden::frozen("manifest-v7.bin", &seal_manifest(&fixture::manifest()));
    assert_eq!(open_manifest(&golden), Ok(fixture::manifest()));
}

#[test]
fn the_folder_does_not_hold_a_large_frame() {
    let mut run_log = vec![RunLogEntry::Frame(FrameRecord {
        path: "m.0".into(),
        label: "".into(),
        status: NodeStatus::Succeeded,
        added: None,
    })];
    for number in 0..5_000 {
        let node = fixture::plain_node(&format!("m.0.s{number}"));
        run_log.push(RunLogEntry::Node(node));
    }

    let mut folder = FrameFolder::default();
    let mut emitted = Vec::new();
    for entry in &run_log {
        folder.push(entry.clone(), &mut emitted);
    }
    assert!(emitted == run_log, "only {} were emitted", emitted.len());
}

/// A small entry must not expand into an unbounded run log, or into items without numbers.
#[test]
fn folded_frames_out_of_bounds_are_rejected() {
    let repeated = |first: u32, count: u32, labels: usize| RepeatedFrames {
        composite: "m".into(),
        first_index: first,
        count,
        labels: vec!["x".into(); labels],
        status: NodeStatus::Succeeded,
        nodes: vec![fixture::plain_node("s")],
    };
    for (repeated, is_valid) in [
        (repeated(0, FOLDED_FRAMES_MAX, 0), true),
        (repeated(7, 2, 2), true),
        (repeated(0, FOLDED_FRAMES_MAX + 1, 0), false),
        (repeated(u32::MAX, 1, 0), true),
        (repeated(u32::MAX, 2, 0), false),
        (repeated(0, 3, 2), false),
    ] {
        let (info, bytes) = sealed(&[RunLogEntry::Repeated(repeated)]);
        assert_eq!(read(&info, &bytes).is_ok(), is_valid);
    }
}

#[test]
fn a_long_run_log_is_split_into_bounded_segments() {
    let mut writer = SegmentWriter::default();
    let mut infos = Vec::new();
    let text: Arc<str> = "x".repeat(60 << 10).into();
    for index in 0..200 {
        let node = NodeRecord {
            reason: text.clone(),
            ..fixture::plain_node(&format!("s{index}"))
        };
        infos.extend(writer.push(&RunLogEntry::Node(node)).map(|(info, _)| info));
    }

    infos.extend(writer.finish().map(|(info, _)| info));
    assert_eq!(infos.len(), 3);
    assert!(
        infos
            .iter()
            .all(|info| info.bytes <= SEGMENT_BYTES_MAX as u64)
    );
    assert_eq!(infos.iter().map(|info| info.entries).sum::<u32>(), 200);
    assert!(writer.finish().is_none());
}

#[test]
fn equal_frames_are_folded_and_unfolded() {
    let mut run_log = vec![RunLogEntry::Node(NodeRecord {
        frame_count: 10,
        ..fixture::plain_node("m")
    })];
    for item in 0..10 {
        let status = if item == 6 {
            NodeStatus::Failed
        } else {
            NodeStatus::Succeeded
        };

        run_log.push(RunLogEntry::Frame(FrameRecord {
            path: format!("m.{item}").into(),
            label: format!("label {item}").into(),
            status,
            added: None,
        }));
        for step in ["a", "b"] {
            let node = fixture::plain_node(&format!("m.{item}.{step}"));
            run_log.push(RunLogEntry::Node(NodeRecord { status, ..node }));
        }
    }
    run_log.push(RunLogEntry::Node(fixture::plain_node("z")));

    let folded = fold(&run_log);
    let shapes: Vec<String> = folded.iter().map(shape).collect();
    let expected = [
        "m",
        "m[0..6]",
        "frame m.6",
        "m.6.a",
        "m.6.b",
        "m[7..10]",
        "z",
    ]
    .map(str::to_owned);
    assert_eq!(shapes, expected);
    assert_eq!(unfolded(folded), run_log);
}

#[test]
fn frames_with_composites_inside_are_not_folded() {
    let frame = |path: &str| {
        let status = NodeStatus::Succeeded;
        RunLogEntry::Frame(FrameRecord {
            path: path.into(),
            label: "".into(),
            status,
            added: None,
        })
    };

    let node = |path: &str| RunLogEntry::Node(fixture::plain_node(path));
    let inner = |path: &str| {
        RunLogEntry::Node(NodeRecord {
            frame_count: 2,
            ..fixture::plain_node(path)
        })
    };

    let mut run_log = vec![inner("m")];
    for outer in ["m.0", "m.1"] {
        run_log.extend([
            frame(outer),
            node(&format!("{outer}.a")),
            inner(&format!("{outer}.n")),
        ]);
        for item in 0..2 {
            run_log.extend([
                frame(&format!("{outer}.n.{item}")),
                node(&format!("{outer}.n.{item}.w")),
            ]);
        }
        run_log.push(node(&format!("{outer}.z")));
    }

    let folded = fold(&run_log);
    let shapes: Vec<String> = folded.iter().map(shape).collect();
    let outer = |o: &str| {
        [
            format!("frame {o}"),
            format!("{o}.a"),
            format!("{o}.n"),
            format!("{o}.n[0..2]"),
            format!("{o}.z"),
        ]
    };

    let expected: Vec<String> = ["m".to_owned()]
        .into_iter()
        .chain(outer("m.0"))
        .chain(outer("m.1"))
        .collect();
    assert_eq!(shapes, expected);
    assert_eq!(unfolded(folded), run_log);
}

fn sealed(run_log: &[RunLogEntry]) -> (SegmentInfo, Vec<u8>) {
    let mut writer = SegmentWriter::default();
    for entry in run_log {
        assert_eq!(writer.push(entry), None);
    }
    writer.finish().unwrap()
}

fn read(info: &SegmentInfo, bytes: &[u8]) -> Result<Vec<RunLogEntry>, ArchiveDecodeError> {
    let mut entries = Vec::new();
    read_segment(info, bytes, &mut |entry| {
        entries.push(entry);
        Ok::<(), ArchiveDecodeError>(())
    })?;
    Ok(entries)
}

fn fold(run_log: &[RunLogEntry]) -> Vec<RunLogEntry> {
    let mut folder = FrameFolder::default();
    let mut folded = Vec::new();
    for entry in run_log {
        folder.push(entry.clone(), &mut folded);
    }
    folder.finish(&mut folded);
    folded
}

fn unfolded(folded: Vec<RunLogEntry>) -> Vec<RunLogEntry> {
    let mut all = Vec::new();
    for entry in folded {
        unfold(entry, &mut |entry| {
            all.push(entry);
            Ok::<(), ArchiveDecodeError>(())
        })
        .unwrap();
    }
    all
}

fn shape(entry: &RunLogEntry) -> String {
    match entry {
        RunLogEntry::Node(node) => node.path.to_string(),
        RunLogEntry::Frame(frame) => format!("frame {}", frame.path),
        RunLogEntry::Repeated(RepeatedFrames {
            composite,
            first_index: first,
            count,
            ..
        }) => {
            format!("{composite}[{first}..{}]", first + count)
        }
    }
}
