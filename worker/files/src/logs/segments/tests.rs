//! Tests of segments: many attempts at once, read back complete, live, truncated and corrupted.

use std::time::SystemTime;

use dagmar_storage::log_segments::{LogStream, locate, read, search};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;
use tempfile::TempDir;

use super::*;

/// The bytes of stdout and stderr.
type Written = [Vec<u8>; 2];

/// Bytes of a stream, all written at one time.
fn text(stream: LogStream, bytes: &[u8]) -> LogText<&[u8]> {
    LogText {
        stream,
        at: Some(WallTime(5)),
        omitted_bytes: 0,
        bytes,
    }
}

fn collect(texts: &[LogText<Vec<u8>>]) -> Written {
    let mut written = Written::default();
    for text in texts {
        written[text.stream as usize].extend_from_slice(&text.bytes);
    }
    written
}

fn read_stored(
    directory: &Path,
    fence: Fence,
    location: &LogRange,
) -> Result<Written, LogSegmentError> {
    let mut written = Written::default();
    read(directory, fence, location, &mut |text| {
        written[text.stream as usize].extend_from_slice(text.bytes);
    })?;
    Ok(written)
}

/// Lets twenty attempts write in turn, in chunks of random size.
fn write_many(segments: &LogStore) -> Vec<(Fence, Written, LogRange)> {
    let mut seed = 5_u64;
    let mut random = move |bound: u64| {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (seed >> 33) % bound
    };

    let mut written: HashMap<u64, Written> = HashMap::new();
    let mut finished = Vec::new();
    for fence in 1..=20 {
        segments.start(&Namespace::DEFAULT, Fence(fence));
        written.insert(fence, Written::default());
    }

    for step in 0..3_000 {
        let fence = 1 + random(20);
        let Some(expected) = written.get_mut(&fence) else {
            continue;
        };
        let stream = if random(3) == 0 {
            LogStream::Stderr
        } else {
            LogStream::Stdout
        };

        let bytes = vec![step as u8; random(9_000) as usize];
        segments.append(Fence(fence), text(stream, &bytes));
        expected[stream as usize].extend_from_slice(&bytes);
        if random(300) == 0 {
            let location = segments.finish(Fence(fence), 0, false).location.unwrap();
            finished.push((Fence(fence), written.remove(&fence).unwrap(), location));
        }
        if random(50) == 0 {
            segments.flush_sealed();
        }

        if let Some(expected) = written.get(&fence) {
            let live = segments
                .read_live(Fence(fence), 0, usize::MAX)
                .unwrap()
                .unwrap();
            assert_eq!(&collect(&live.texts), expected);
        }
    }

    segments.flush();
    for (fence, expected) in written {
        let location = segments.finish(Fence(fence), 0, false).location.unwrap();
        finished.push((Fence(fence), expected, location));
    }
    segments.flush_sealed();
    finished
}

#[test]
fn interleaved_attempts_read_back_their_own_output() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    for (fence, written, location) in write_many(&segments) {
        assert_eq!(
            read_stored(&directory, fence, &location).unwrap(),
            written,
            "{fence}"
        );

        let mut found = Written::default();
        search(&directory, fence, &mut |text| {
            found[text.stream as usize].extend_from_slice(text.bytes);
        })
        .unwrap();
        assert_eq!(found, written, "{fence}");

        let located = locate(&directory, fence).unwrap();
        assert_eq!(located, Some(location), "{fence}");
    }
    assert_eq!(locate(&directory, Fence(99)).unwrap(), None);
}

#[test]
fn short_output_is_one_chunk_and_no_output_is_none() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    segments.start(&Namespace::DEFAULT, Fence(1));
    segments.start(&Namespace::DEFAULT, Fence(2));
    segments.append(Fence(1), text(LogStream::Stdout, b"hello\n"));
    assert_eq!(segments.finish(Fence(2), 0, true).location, None);

    let finished = segments.finish(Fence(1), 3, true);
    assert_eq!(finished.last_lines, "hello");
    let location = finished.location.unwrap();
    assert_eq!(
        (location.segment, location.offset, location.dropped_bytes),
        (1, 0, 3)
    );
    assert_eq!(
        segments.finish(Fence(1), 0, true).location,
        None,
        "the attempt has already finished"
    );

    segments.flush_sealed();
    let length = fs::metadata(segment_path(&directory, 1)).unwrap().len();
    assert_eq!(length, location.length);

    // The next worker in the same directory starts a new segment.
    let next = LogStore::open(&directory).unwrap();
    next.start(&Namespace::DEFAULT, Fence(3));
    next.append(Fence(3), text(LogStream::Stderr, b"x"));
    assert_eq!(next.finish(Fence(3), 0, false).location.unwrap().segment, 2);
}

#[test]
fn a_follower_sees_each_byte_once_and_detects_the_end() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    segments.start(&Namespace::DEFAULT, Fence(1));
    let mut from = 0;
    let mut seen = Vec::new();
    let mut written = Vec::new();
    for step in 0..200_u32 {
        let bytes = step.to_string().repeat(400);
        segments.append(Fence(1), text(LogStream::Stdout, bytes.as_bytes()));
        written.extend_from_slice(bytes.as_bytes());
        if step % 7 == 0 {
            let live = segments.read_live(Fence(1), from, 4_096).unwrap().unwrap();
            assert!(live.next > from);
            seen.extend(live.texts.into_iter().flat_map(|text| text.bytes));
            from = live.next;
        }
    }

    loop {
        let live = segments.read_live(Fence(1), from, 4_096).unwrap().unwrap();
        if live.texts.is_empty() {
            break;
        }
        seen.extend(live.texts.into_iter().flat_map(|text| text.bytes));
        from = live.next;
    }

    assert!(seen == written, "{} of {} bytes", seen.len(), written.len());
    segments.finish(Fence(1), 0, false);
    assert_eq!(segments.read_live(Fence(1), from, 1).unwrap(), None);
}

#[test]
fn last_lines_span_the_last_chunk_boundary() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    segments.start(&Namespace::DEFAULT, Fence(1));
    let lines: Vec<String> = (0..20_000)
        .map(|number| format!("line {number}\n"))
        .collect();
    for line in lines.iter() {
        segments.append(Fence(1), text(LogStream::Stdout, line.as_bytes()));
    }
    let last = segments.finish(Fence(1), 0, true).last_lines;
    assert_eq!(last, lines[19_980..].concat().trim_end());
}

#[test]
fn corruption_is_an_error_and_a_torn_tail_is_not_served() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    let finished = write_many(&segments);
    let path = segment_path(&directory, 1);
    let intact = fs::read(&path).unwrap();
    let (fence, written, location) = &finished[0];
    let mut damaged = intact.clone();
    damaged[location.offset as usize + 40] ^= 1;
    fs::write(&path, &damaged).unwrap();
    let error = read_stored(&directory, *fence, location).err().unwrap();
    assert!(matches!(error, LogSegmentError::Damaged(1, _)));
    assert_eq!(error.path(&directory), path);

    fs::write(
        &path,
        &intact[..(location.offset + location.length) as usize - 1],
    )
    .unwrap();
    assert!(matches!(
        read_stored(&directory, *fence, location),
        Err(LogSegmentError::Damaged(1, _))
    ));

    let mut found = 0;
    search(&directory, *fence, &mut |text| found += text.bytes.len()).unwrap();
    assert!(found < written.concat().len());

    fs::remove_file(&path).unwrap();
    assert!(matches!(
        read_stored(&directory, *fence, location),
        Err(LogSegmentError::Missing(1))
    ));
}

/// For every flipped bit and truncation, a read returns what was written, or an error. Only the
/// search for an interrupted attempt accepts a truncation, as a torn tail.
#[test]
fn every_bit_flip_and_truncation_is_detected() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    let texts: [&[u8]; 3] = [b"one\n", b"DAGM is how a chunk begins\n", b"three\n"];
    let mut locations = Vec::new();
    for (fence, line) in (1..).map(Fence).zip(texts) {
        segments.start(&Namespace::DEFAULT, fence);
        segments.append(fence, text(LogStream::Stdout, line));
        locations.push((
            fence,
            line,
            segments.finish(fence, 0, false).location.unwrap(),
        ));
    }

    segments.flush_sealed();
    let path = segment_path(&directory, 1);
    let intact = fs::read(&path).unwrap();
    let searched = |fence: Fence| {
        let mut found = Vec::new();
        let append = &mut |text: LogText<&[u8]>| found.extend_from_slice(text.bytes);
        search(&directory, fence, append).map(|()| found)
    };

    for bit in 0..intact.len() * 8 {
        let mut damaged = intact.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &damaged).unwrap();
        for (fence, text, location) in &locations {
            let range = location.offset..location.offset + location.length;
            match read_stored(&directory, *fence, location) {
                Ok(written) => assert_eq!(written[LogStream::Stdout as usize], *text, "bit {bit}"),
                Err(error) => {
                    assert!(range.contains(&(bit as u64 / 8)), "bit {bit}: {error}");
                }
            }
            assert!(searched(*fence).is_err(), "bit {bit} passes for a torn end");
        }
    }

    for length in 0..intact.len() {
        fs::write(&path, &intact[..length]).unwrap();
        for (fence, text, location) in &locations {
            let is_complete = location.offset + location.length <= length as u64;
            match read_stored(&directory, *fence, location) {
                Ok(written) => {
                    assert!(
                        is_complete,
                        "cut at {length}: {fence} is reported as complete"
                    );
                    assert_eq!(
                        written[LogStream::Stdout as usize],
                        *text,
                        "cut at {length}"
                    );
                }
                Err(error) => assert!(!is_complete, "cut at {length}: {error}"),
            }
            let expected = if is_complete { *text } else { b"" };
            assert_eq!(searched(*fence).unwrap(), expected, "cut at {length}");
        }
    }
}

/// The next daemon finds what the dead one wrote, and gets the last output again.
#[test]
fn an_attempt_resumes_where_its_daemon_died() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let fence = Fence(1);
    let other = Fence(2);
    let segments = LogStore::open(&directory).unwrap();
    let first = segments.current();
    segments.start(&Namespace::DEFAULT, fence);
    segments.start(&Namespace::DEFAULT, other);
    segments.append_at(fence, 0, text(LogStream::Stdout, b"one "));
    segments.append_at(other, 0, text(LogStream::Stdout, b"not asked for"));
    segments.flush();
    segments.append_at(fence, 4, text(LogStream::Stdout, b"never written"));
    drop(segments);
    let path = segment_path(&directory, first);
    let intact = fs::read(&path).unwrap();
    fs::write(&path, [&intact[..], &intact[..20]].concat()).unwrap();

    let segments = LogStore::open(&directory).unwrap();
    segments
        .resume(&Namespace::DEFAULT, &[fence].into(), first)
        .unwrap();
    assert_eq!(fs::read(&path).unwrap(), intact, "the torn end is cut off");

    segments.append_at(fence, 2, text(LogStream::Stdout, b"e two "));
    segments.append_at(fence, 0, text(LogStream::Stdout, b"one "));
    segments.append_at(fence, 8, text(LogStream::Stdout, b"three"));

    // Three bytes were never received.
    segments.append_at(fence, 16, text(LogStream::Stdout, b" four"));
    let live = segments.read_live(fence, 0, 1 << 20).unwrap().unwrap();
    assert_eq!(collect(&live.texts)[0], b"one two three four");
    assert_eq!(
        live.texts
            .iter()
            .map(|text| text.omitted_bytes)
            .sum::<u64>(),
        3
    );

    let location = segments.finish(fence, 0, false).location.unwrap();
    segments.flush_sealed();
    assert_eq!(
        location.segment, first,
        "all output of an attempt lies in one segment"
    );
    assert_eq!(
        read_stored(&directory, fence, &location).unwrap()[0],
        b"one two three four"
    );
}

#[test]
fn output_of_removed_runs_is_deleted_and_active_output_stays() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    let write_line = |fence, bytes: &[u8]| {
        segments.start(&Namespace::DEFAULT, Fence(fence));
        segments.append(Fence(fence), text(LogStream::Stdout, bytes));
        segments.flush();
    };

    write_line(1, b"secret");
    write_line(2, b"other");
    let ended = [1, 2].map(|fence| segments.finish(Fence(fence), 0, false).location.unwrap());
    let redact = |namespace: &Namespace, fence| {
        let fences = SortedSet::from([Fence(fence)]);
        let redacted = segments.redact_attempts(namespace, &fences, SystemTime::UNIX_EPOCH);
        redacted.unwrap();
    };
    redact(&Namespace::DEFAULT, 1);
    redact(&"stranger".parse().unwrap(), 2);
    let out =
        |location: &LogRange| read_stored(&directory, location.fence, location).unwrap()[0].clone();
    assert_eq!(ended.each_ref().map(out), [b"".to_vec(), b"other".to_vec()]);

    write_line(3, b"goes on");
    segments.remove_if_unchanged(1, u64::MAX).unwrap();
    assert_eq!(
        segments_in(&directory).unwrap(),
        [1],
        "an attempt writes there"
    );

    segments.finish(Fence(3), 0, false);
    segments.remove_if_unchanged(1, 0).unwrap();
    assert_eq!(segments_in(&directory).unwrap(), [1], "it has grown");
    segments.remove_if_unchanged(1, u64::MAX).unwrap();
    assert!(segments_in(&directory).unwrap().is_empty());

    write_line(4, b"new");
    assert_eq!(
        segments_in(&directory).unwrap(),
        [2],
        "segment numbers are never reused"
    );
}

#[test]
fn metrics_are_not_output() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    let segments = LogStore::open(&directory).unwrap();
    let fence = Fence(1);
    let metrics = vec![b'm'; 3 * CHUNK_BYTES];
    segments.start(&Namespace::DEFAULT, fence);
    segments.append_at(fence, 0, text(LogStream::Stdout, b"one li"));
    assert_eq!(segments.locate_metrics(fence), None);

    segments.append_metrics(fence, 0, &metrics);
    segments.append_at(fence, 6, text(LogStream::Stdout, b"ne\n"));
    segments.append_metrics(fence, metrics.len() as u64, &metrics);
    let live = segments.read_live(fence, 4, usize::MAX).unwrap().unwrap();
    assert_eq!(
        (collect(&live.texts), live.next),
        ([b"line\n".to_vec(), Vec::new()], 9)
    );

    let finished = segments.finish(fence, 0, true);
    assert_eq!(finished.last_lines, "one line");
    assert_eq!(segments.locate_metrics(fence), finished.location);
}

#[test]
fn the_next_daemon_does_not_reuse_the_numbers_of_removed_segments() {
    let temp = TempDir::new().unwrap();
    let directory = temp.path().join("logs");
    for number in 1..=3 {
        let segments = LogStore::open(&directory).unwrap();
        segments.start(&Namespace::DEFAULT, Fence(1));
        segments.append(Fence(1), text(LogStream::Stdout, b"line"));
        segments.finish(Fence(1), 0, false);
        segments.flush();
        assert_eq!(segments_in(&directory).unwrap(), [number]);
        segments.remove_if_unchanged(number, u64::MAX).unwrap();
    }
}
