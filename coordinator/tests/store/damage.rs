//! Tests of bit flips and truncations: each is either detected or harmless.

use std::fs;
use std::path::PathBuf;

use dagmar_common::ids::LogIndex;
use dagmar_coordinator::raft::store::{SnapshotStore, Store};
use tempfile::TempDir;

use crate::builders::{Pair, contents, copy, dir_in_memory};

/// The distance between damaged bytes in padding; `DAGMAR_EVERY_BIT=1` damages all of them, and all
/// bits elsewhere.
const STRIDE: usize = 97;
/// The number of equal bytes in a row beyond which they count as padding.
const EQUALS: usize = 16;
/// The header of redb with its two commit slots, in which every single bit is flipped.
const HEAD_BYTES: usize = 320;
/// The bit of redb's header that selects the newer commit. No checksum of redb covers it, so only a
/// watermark that is up to date shows that it was flipped.
const SLOT_SELECTOR: (usize, usize) = (9, 0);
/// The distance between truncation points; `DAGMAR_EVERY_BIT=1` truncates at every length.
const CUTS_STRIDE: usize = 131;
/// The size of a watermark in its envelope; a shorter file has no whole slot.
const SLOT_BYTES: usize = 48;

/// A store with entries before and after a snapshot, as SIGKILL leaves it.
fn killed_store(temp: &TempDir) -> PathBuf {
    let live = temp.path().join("live");
    let mut pair = Pair::create(&live, b"first");
    for number in 0..7u8 {
        pair.propose(&vec![number; 4 * usize::from(number)]);
        if number == 4 {
            let meta = pair.snapshot_meta();
            let chunks = vec![vec![5; 1_000], vec![6; 100]];
            pair.snapshots.save(&meta, &mut chunks.into_iter()).unwrap();
            pair.store.truncate_before(LogIndex(meta.index.0 - 2)).unwrap();
        }
    }
    let killed = temp.path().join("killed");
    copy(&live, &killed);
    killed
}

fn flipped(bytes: &[u8], at: usize, bit: usize) -> Vec<u8> {
    let mut damaged = bytes.to_vec();
    damaged[at] ^= 1 << bit;
    damaged
}

/// Flips bits in one file and truncates it; returns how many of each were detected.
fn damage(
    temp: &TempDir,
    file: &str,
    places: impl Fn(&[u8]) -> Vec<(usize, usize)>,
    cuts_stride: usize,
) -> (usize, usize) {
    let (killed, probe) = (killed_store(temp), temp.path().join("probe"));
    let file = match file {
        "snapshot" => {
            let mut listed = fs::read_dir(killed.join("snapshots")).unwrap();
            let name = listed.next().unwrap().unwrap().file_name();
            format!("snapshots/{}", name.to_string_lossy())
        }
        name => name.into(),
    };
    let bytes = fs::read(killed.join(&file)).unwrap();
    copy(&killed, &probe);
    let whole = contents(&probe).unwrap();
    // Opening the store does not change the other files.
    let found_out = |damaged: &[u8], what: &dyn Fn() -> String| {
        fs::write(probe.join(&file), damaged).unwrap();
        match contents(&probe) {
            Ok(found) => {
                assert!(found == whole, "{file}, {}: opens with other contents", what());
                false
            }
            Err(error) => {
                assert!(error.contains("keep a copy"), "{file}, {}: {error}", what());
                true
            }
        }
    };
    let flips = places(&bytes).into_iter().filter(|(at, bit)| {
        found_out(&flipped(&bytes, *at, *bit), &|| format!("bit {bit} of byte {at}"))
    });
    let flips = flips.count();
    let cuts = (0..bytes.len())
        .step_by(cuts_stride)
        .filter(|length| found_out(&bytes[..*length], &|| format!("cut at {length}")));
    (flips, cuts.count())
}

fn every_bit() -> bool {
    std::env::var_os("DAGMAR_EVERY_BIT").is_some()
}

/// The bits to flip: all bits of the header, and one bit of every byte outside padding.
fn of_log(bytes: &[u8]) -> Vec<(usize, usize)> {
    let (mut places, mut equals, mut before) = (Vec::new(), 0, None);
    for (at, byte) in bytes.iter().enumerate() {
        equals = if before == Some(byte) { equals + 1 } else { 0 };
        before = Some(byte);
        let holds_something = equals <= EQUALS;
        if at < HEAD_BYTES || (holds_something && every_bit()) {
            places.extend((0..8).map(|bit| (at, bit)));
        } else if holds_something || at.is_multiple_of(STRIDE) || every_bit() {
            places.push((at, at % 8));
        }
    }
    places
}

#[test]
fn a_flipped_bit_or_truncation_in_the_log_is_detected_or_harmless() {
    let temp = dir_in_memory();
    let stride = if every_bit() { 1 } else { CUTS_STRIDE };
    let (flips, cuts) = damage(&temp, "log.redb", of_log, stride);
    assert!(flips > 1_000, "only {flips} were found out");
    assert!(cuts > 500, "only {cuts} were found out");
}

/// The watermark is synced only periodically, so a power loss can leave it older than the log.
#[test]
fn one_bit_alone_can_hide_an_entry_from_an_older_watermark() {
    let temp = dir_in_memory();
    let (live, probe) = (temp.path().join("live"), temp.path().join("probe"));
    let mut pair = Pair::create(&live, b"first");
    let older = fs::read(live.join("highest_durable")).unwrap();
    pair.propose(b"second");
    pair.propose(b"third");
    copy(&live, &probe);
    let open = |log: &[u8]| {
        fs::write(probe.join("highest_durable"), &older).unwrap();
        fs::write(probe.join("log.redb"), log).unwrap();
        contents(&probe)
    };
    let bytes = fs::read(probe.join("log.redb")).unwrap();
    let whole = open(&bytes).unwrap();
    let bits = (0..HEAD_BYTES).flat_map(|at| (0..8).map(move |bit| (at, bit)));
    let hides = |(at, bit): &(usize, usize)| {
        open(&flipped(&bytes, *at, *bit)).is_ok_and(|found| found != whole)
    };
    assert_eq!(bits.filter(hides).collect::<Vec<_>>(), [SLOT_SELECTOR]);
}

fn of_all(bytes: &[u8]) -> Vec<(usize, usize)> {
    let bits = move |at: usize| if every_bit() { 0..8 } else { at % 8..at % 8 + 1 };
    (0..bytes.len()).flat_map(|at| bits(at).map(move |bit| (at, bit))).collect()
}

#[test]
fn a_flipped_bit_or_truncation_in_a_snapshot_is_detected() {
    let temp = dir_in_memory();
    let (flips, cuts) = damage(&temp, "snapshot", of_all, 1);
    assert!(flips > 1_200 && cuts > 1_200, "{flips} flips and {cuts} cuts were found out");
}

#[test]
fn a_flipped_bit_or_truncation_in_the_watermark_hides_nothing() {
    let temp = dir_in_memory();
    let (flips, cuts) = damage(&temp, "highest_durable", of_all, 1);
    // One intact slot is enough to know the log's furthest position.
    assert_eq!((flips, cuts), (0, SLOT_BYTES));
    let (killed, probe) = (temp.path().join("killed"), temp.path().join("probe"));
    copy(&killed, &probe);
    fs::remove_file(probe.join("highest_durable")).unwrap();
    assert!(contents(&probe).unwrap_err().contains("missing"));
}

/// Nothing inside the log can detect this, which is why every write updates the watermark.
#[test]
fn a_flipped_commit_selector_bit_is_detected() {
    let temp = dir_in_memory();
    let killed = killed_store(&temp);
    let bytes = fs::read(killed.join("log.redb")).unwrap();
    fs::write(killed.join("log.redb"), flipped(&bytes, 9, 0)).unwrap();
    let error = contents(&killed).unwrap_err();
    assert!(error.contains("the log went back"), "{error}");
}
