//! Tests of segments: many attempts at once, read back whole, live, cut and damaged.

use std::time::{Duration, SystemTime};

use dagmar_common::time::WallTime;
use tempfile::TempDir;

use super::*;
use dagmar_storage::segments::{Stream, locate, read, search};

/// The bytes of stdout and stderr.
type Written = [Vec<u8>; 2];

/// Bytes of a stream, all written at one time.
fn text(stream: Stream, bytes: &[u8]) -> LogText<&[u8]> {
    LogText { stream, at: Some(WallTime(5)), omitted: 0, bytes }
}

fn collect(pieces: &[LogText<Vec<u8>>]) -> Written {
    let mut written = Written::default();
    for text in pieces {
        written[text.stream as usize].extend_from_slice(&text.bytes);
    }
    written
}

fn stored(directory: &Path, fence: Fence, place: &LogPlace) -> Result<Written, LogError> {
    let mut written = Written::default();
    read(directory, fence, place, &mut |text| {
        written[text.stream as usize].extend_from_slice(text.bytes);
    })?;
    Ok(written)
}

/// Lets twenty attempts write in turn, in pieces of random size.
fn write_many(segments: &Segments) -> Vec<(Fence, Written, LogPlace)> {
    let mut seed = 5_u64;
    let mut random = move |bound: u64| {
        seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (seed >> 33) % bound
    };
    let mut written: HashMap<u64, Written> = HashMap::new();
    let mut done = Vec::new();
    for fence in 1..=20 {
        segments.begin(Fence(fence));
        written.insert(fence, Written::default());
    }
    for step in 0..3_000 {
        let fence = 1 + random(20);
        let Some(own) = written.get_mut(&fence) else { continue };
        let stream = if random(3) == 0 { Stream::Stderr } else { Stream::Stdout };
        let bytes = vec![step as u8; random(9_000) as usize];
        segments.append(Fence(fence), text(stream, &bytes));
        own[stream as usize].extend_from_slice(&bytes);
        if random(300) == 0 {
            let place = segments.finish(Fence(fence), 0, false).place.unwrap();
            done.push((Fence(fence), written.remove(&fence).unwrap(), place));
        }
        if random(50) == 0 {
            segments.write();
        }
        if let Some(own) = written.get(&fence) {
            let live = segments.read_live(Fence(fence), 0, usize::MAX).unwrap().unwrap();
            assert_eq!(&collect(&live.pieces), own);
        }
    }
    segments.checkpoint();
    for (fence, own) in written {
        let place = segments.finish(Fence(fence), 0, false).place.unwrap();
        done.push((Fence(fence), own, place));
    }
    segments.write();
    done
}

#[test]
fn each_attempt_reads_what_it_wrote_among_others() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    for (fence, written, place) in write_many(&segments) {
        assert_eq!(stored(directory.path(), fence, &place).unwrap(), written, "{fence}");
        let mut found = Written::default();
        search(directory.path(), fence, &mut |text| {
            found[text.stream as usize].extend_from_slice(text.bytes);
        })
        .unwrap();
        assert_eq!(found, written, "{fence}");
        let located = locate(directory.path(), fence).unwrap();
        assert_eq!(located, Some(place), "{fence}");
    }
    assert_eq!(locate(directory.path(), Fence(99)).unwrap(), None);
}

#[test]
fn a_small_attempt_is_one_chunk_and_a_silent_one_is_nothing() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    segments.begin(Fence(1));
    segments.begin(Fence(2));
    segments.append(Fence(1), text(Stream::Stdout, b"hello\n"));
    assert_eq!(segments.finish(Fence(2), 0, true).place, None);
    let finished = segments.finish(Fence(1), 3, true);
    assert_eq!(finished.last_lines, "hello");
    let place = finished.place.unwrap();
    assert_eq!((place.segment, place.offset, place.dropped), (1, 0, 3));
    assert_eq!(segments.finish(Fence(1), 0, true).place, None, "ended is ended");
    segments.write();
    let length = fs::metadata(segment_path(directory.path(), 1)).unwrap().len();
    assert_eq!(length, place.length);
    // The next worker in the same directory starts a new segment.
    let next = Segments::open(directory.path()).unwrap();
    next.begin(Fence(3));
    next.append(Fence(3), text(Stream::Stderr, b"x"));
    assert_eq!(next.finish(Fence(3), 0, false).place.unwrap().segment, 2);
}

#[test]
fn a_follower_sees_each_byte_once_and_detects_the_end() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    segments.begin(Fence(1));
    let (mut from, mut seen) = (0, Vec::new());
    let mut written = Vec::new();
    for step in 0..200_u32 {
        let bytes = step.to_string().repeat(400);
        segments.append(Fence(1), text(Stream::Stdout, bytes.as_bytes()));
        written.extend_from_slice(bytes.as_bytes());
        if step % 7 == 0 {
            let live = segments.read_live(Fence(1), from, 4_096).unwrap().unwrap();
            assert!(live.next > from);
            seen.extend(live.pieces.into_iter().flat_map(|text| text.bytes));
            from = live.next;
        }
    }
    loop {
        let live = segments.read_live(Fence(1), from, 4_096).unwrap().unwrap();
        if live.pieces.is_empty() {
            break;
        }
        seen.extend(live.pieces.into_iter().flat_map(|text| text.bytes));
        from = live.next;
    }
    assert!(seen == written, "{} of {} bytes", seen.len(), written.len());
    segments.finish(Fence(1), 0, false);
    assert_eq!(segments.read_live(Fence(1), from, 1).unwrap(), None);
}

#[test]
fn the_last_lines_of_a_long_log_reach_back_over_its_last_chunk() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    segments.begin(Fence(1));
    let lines: Vec<String> = (0..20_000).map(|number| format!("line {number}\n")).collect();
    lines.iter().for_each(|line| segments.append(Fence(1), text(Stream::Stdout, line.as_bytes())));
    let last = segments.finish(Fence(1), 0, true).last_lines;
    assert_eq!(last, lines[19_980..].concat().trim_end());
}

#[test]
fn damage_is_an_error_and_a_torn_end_is_not_served() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    let done = write_many(&segments);
    let path = segment_path(directory.path(), 1);
    let whole = fs::read(&path).unwrap();
    let (fence, written, place) = &done[0];
    let mut damaged = whole.clone();
    damaged[place.offset as usize + 40] ^= 1;
    fs::write(&path, &damaged).unwrap();
    let error = stored(directory.path(), *fence, place).err().unwrap();
    assert!(matches!(error, LogError::Damaged(1, _)));
    assert_eq!(error.place(directory.path()), path);
    fs::write(&path, &whole[..(place.offset + place.length) as usize - 1]).unwrap();
    assert!(matches!(stored(directory.path(), *fence, place), Err(LogError::Damaged(1, _))));
    let mut found = 0;
    search(directory.path(), *fence, &mut |text| found += text.bytes.len()).unwrap();
    assert!(found < written.concat().len());
    fs::remove_file(&path).unwrap();
    assert!(matches!(stored(directory.path(), *fence, place), Err(LogError::Gone(1))));
}

/// For every flipped bit and every cut, the read output is what was written, or an error. Only the
/// search for an interrupted attempt accepts a cut, as a torn end.
#[test]
fn every_flipped_bit_and_every_cut_is_detected() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    let texts: [&[u8]; 3] = [b"one\n", b"DAGM is how a chunk begins\n", b"three\n"];
    let mut places = Vec::new();
    for (fence, line) in (1..).map(Fence).zip(texts) {
        segments.begin(fence);
        segments.append(fence, text(Stream::Stdout, line));
        places.push((fence, line, segments.finish(fence, 0, false).place.unwrap()));
    }
    segments.write();
    let path = segment_path(directory.path(), 1);
    let whole = fs::read(&path).unwrap();
    let searched = |fence: Fence| {
        let mut found = Vec::new();
        let took = &mut |text: LogText<&[u8]>| found.extend_from_slice(text.bytes);
        search(directory.path(), fence, took).map(|()| found)
    };
    for bit in 0..whole.len() * 8 {
        let mut damaged = whole.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &damaged).unwrap();
        for (fence, text, place) in &places {
            let own = place.offset..place.offset + place.length;
            match stored(directory.path(), *fence, place) {
                Ok(written) => assert_eq!(written[Stream::Stdout as usize], *text, "bit {bit}"),
                Err(error) => {
                    assert!(own.contains(&(bit as u64 / 8)), "bit {bit}: {error}");
                }
            }
            assert!(searched(*fence).is_err(), "bit {bit} passes for a torn end");
        }
    }
    for length in 0..whole.len() {
        fs::write(&path, &whole[..length]).unwrap();
        for (fence, text, place) in &places {
            let is_there = place.offset + place.length <= length as u64;
            match stored(directory.path(), *fence, place) {
                Ok(written) => {
                    assert!(is_there, "cut at {length}: {fence} is told as whole");
                    assert_eq!(written[Stream::Stdout as usize], *text, "cut at {length}");
                }
                Err(error) => assert!(!is_there, "cut at {length}: {error}"),
            }
            let expected = if is_there { *text } else { b"" };
            assert_eq!(searched(*fence).unwrap(), expected, "cut at {length}");
        }
    }
}

/// The next daemon finds what the dead one wrote, and gets the last output again.
#[test]
fn an_attempt_resumes_where_its_daemon_died() {
    let directory = TempDir::new().unwrap();
    let (fence, other) = (Fence(1), Fence(2));
    let segments = Segments::open(directory.path()).unwrap();
    let first = segments.current();
    segments.begin(fence);
    segments.begin(other);
    segments.append_at(fence, 0, text(Stream::Stdout, b"one "));
    segments.append_at(other, 0, text(Stream::Stdout, b"not asked for"));
    segments.checkpoint();
    segments.append_at(fence, 4, text(Stream::Stdout, b"never written"));
    drop(segments);
    let path = segment_path(directory.path(), first);
    let whole = fs::read(&path).unwrap();
    fs::write(&path, [&whole[..], &whole[..20]].concat()).unwrap();

    let segments = Segments::open(directory.path()).unwrap();
    segments.resume(&[fence].into(), first).unwrap();
    assert_eq!(fs::read(&path).unwrap(), whole, "the torn end is cut off");
    segments.append_at(fence, 2, text(Stream::Stdout, b"e two "));
    segments.append_at(fence, 0, text(Stream::Stdout, b"one "));
    segments.append_at(fence, 8, text(Stream::Stdout, b"three"));
    // Three bytes were never received.
    segments.append_at(fence, 16, text(Stream::Stdout, b" four"));
    let live = segments.read_live(fence, 0, 1 << 20).unwrap().unwrap();
    assert_eq!(collect(&live.pieces)[0], b"one two three four");
    assert_eq!(live.pieces.iter().map(|piece| piece.omitted).sum::<u64>(), 3);
    let place = segments.finish(fence, 0, false).place.unwrap();
    segments.write();
    assert_eq!(place.segment, first, "all output of an attempt lies in one segment");
    assert_eq!(stored(directory.path(), fence, &place).unwrap()[0], b"one two three four");
}

#[test]
fn output_of_removed_runs_is_deleted_and_active_output_stays() {
    let directory = TempDir::new().unwrap();
    let segments = Segments::open(directory.path()).unwrap();
    let say = |fence, bytes: &[u8]| {
        segments.begin(Fence(fence));
        segments.append(Fence(fence), text(Stream::Stdout, bytes));
        segments.checkpoint();
    };
    say(1, b"secret");
    say(2, b"other");
    let ended = [1, 2].map(|fence| segments.finish(Fence(fence), 0, false).place.unwrap());
    segments.blank(&BTreeSet::from([Fence(1)]), SystemTime::UNIX_EPOCH).unwrap();
    let out = |place: &LogPlace| stored(directory.path(), place.fence, place).unwrap()[0].clone();
    assert_eq!(ended.each_ref().map(out), [b"".to_vec(), b"other".to_vec()]);

    say(3, b"goes on");
    let later = SystemTime::now() + Duration::from_secs(60);
    segments.remove_before(later).unwrap();
    assert_eq!(segments_in(directory.path()).unwrap(), [1], "an attempt writes there");
    segments.finish(Fence(3), 0, false);
    segments.remove_before(later).unwrap();
    assert!(segments_in(directory.path()).unwrap().is_empty());
    say(4, b"new");
    assert_eq!(segments_in(directory.path()).unwrap(), [2], "no number comes twice");
}
