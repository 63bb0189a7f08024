//! Tests of bit flips and truncations: each is either detected or harmless.

use std::fs;
use std::path::PathBuf;

use dagmar_raft_io::store::{RaftLogStore, SnapshotStore};
use dagmar_support::size::{is_full, quick_or_full};
use dagmar_types::ids::LogIndex;
use tempfile::TempDir;

use crate::builders::{TestReplica, contents, copy, dir_in_memory};

/// The distances between damaged bytes of the log. `DAGMAR_EVERY_BIT=1` damages every byte, and
/// every bit outside padding.
const DATA_STRIDE: usize = 3;
const PADDING_STRIDE: usize = 997;
/// The number of equal bytes in a row beyond which they count as padding.
const PADDING_RUN_BYTES: usize = 16;
/// The header of redb with its two commit records, in which every byte is damaged.
const HEADER_BYTES: usize = 320;
/// The bit of redb's header that selects the newer commit. No checksum of redb covers it, so only a
/// watermark that is up to date shows that it was flipped.
const COMMIT_SELECTOR: (usize, usize) = (9, 0);
/// The distance between truncation points; `DAGMAR_EVERY_BIT=1` truncates at every length.
const TRUNCATION_STRIDE: usize = 1_031;
/// The size of a watermark in its envelope; a shorter file has no whole copy.
const WATERMARK_BYTES: usize = 48;

/// A store with entries before and after a snapshot, as SIGKILL leaves it.
fn killed_store(temp: &TempDir) -> PathBuf {
    let live = temp.path().join("live");
    let mut node = TestReplica::create(&live, b"first");
    for number in 0..7u8 {
        node.propose(&vec![number; 4 * usize::from(number)]);
        if number == 4 {
            let meta = node.snapshot_meta();
            let chunks = vec![vec![5; 1_000], vec![6; 100]];
            node.snapshots.save(&meta, &mut chunks.into_iter()).unwrap();
            node.store
                .truncate_before(LogIndex(meta.index.0 - 2))
                .unwrap();
        }
    }

    let killed = temp.path().join("killed");
    copy(&live, &killed);
    killed
}

fn flipped(bytes: &[u8], offset: usize, bit: usize) -> Vec<u8> {
    let mut damaged = bytes.to_vec();
    damaged[offset] ^= 1 << bit;
    damaged
}

/// Flips bits in one file and truncates it; returns how many of each were detected.
fn count_detected(
    temp: &TempDir,
    file: &str,
    positions: impl Fn(&[u8]) -> Vec<(usize, usize)>,
    truncation_stride: usize,
) -> (usize, usize) {
    let killed = killed_store(temp);
    let probe = temp.path().join("probe");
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
    let intact = contents(&probe).unwrap();

    // Opening the store does not change the other files.
    let is_detected = |damaged: &[u8], describe: &dyn Fn() -> String| {
        fs::write(probe.join(&file), damaged).unwrap();
        match contents(&probe) {
            Ok(recovered) => {
                assert!(
                    recovered == intact,
                    "{file}, {}: opens with other contents",
                    describe()
                );
                false
            }
            Err(error) => {
                assert!(
                    error.contains("keep a copy"),
                    "{file}, {}: {error}",
                    describe()
                );
                true
            }
        }
    };

    let stride = quick_or_full(10, 1);
    let flips = positions(&bytes)
        .into_iter()
        .step_by(stride)
        .filter(|(offset, bit)| {
            is_detected(&flipped(&bytes, *offset, *bit), &|| {
                format!("bit {bit} of byte {offset}")
            })
        });
    let flips = flips.count();
    let truncations = (0..bytes.len())
        .step_by(truncation_stride * stride)
        .filter(|length| is_detected(&bytes[..*length], &|| format!("cut at {length}")));
    (flips, truncations.count())
}

fn is_exhaustive() -> bool {
    std::env::var_os("DAGMAR_EVERY_BIT").is_some()
}

/// The bits to flip in the header: one of each byte, and all flags beside the commit selector.
fn header_bit_positions() -> Vec<(usize, usize)> {
    let mut positions = Vec::new();
    for offset in 0..HEADER_BYTES {
        if offset == COMMIT_SELECTOR.0 || is_exhaustive() {
            positions.extend((0..8).map(|bit| (offset, bit)));
        } else {
            positions.push((offset, offset % 8));
        }
    }
    positions
}

/// The bits to flip in the whole log.
fn log_bit_positions(bytes: &[u8]) -> Vec<(usize, usize)> {
    let mut positions = header_bit_positions();
    let mut repeats = 0;
    let mut previous = None;
    for (offset, byte) in bytes.iter().enumerate().skip(HEADER_BYTES) {
        repeats = if previous == Some(byte) {
            repeats + 1
        } else {
            0
        };
        previous = Some(byte);
        let is_data = repeats <= PADDING_RUN_BYTES;
        let stride = if is_data { DATA_STRIDE } else { PADDING_STRIDE };
        if is_data && is_exhaustive() {
            positions.extend((0..8).map(|bit| (offset, bit)));
        } else if offset.is_multiple_of(stride) || is_exhaustive() {
            positions.push((offset, offset % 8));
        }
    }
    positions
}

#[test]
fn a_flipped_bit_or_truncation_in_the_log_is_detected_or_harmless() {
    let temp = dir_in_memory();
    let stride = if is_exhaustive() {
        1
    } else {
        TRUNCATION_STRIDE
    };
    let (flips, truncations) = count_detected(&temp, "log.redb", log_bit_positions, stride);
    if is_full() {
        assert!(flips > 100, "only {flips} were detected");
        assert!(truncations > 50, "only {truncations} were detected");
    }
}

/// The watermark is synced only periodically, so a power loss can leave it older than the log.
#[test]
fn only_the_commit_selector_bit_can_hide_an_entry_from_a_stale_watermark() {
    let temp = dir_in_memory();
    let live = temp.path().join("live");
    let probe = temp.path().join("probe");
    let mut node = TestReplica::create(&live, b"first");
    let older = fs::read(live.join("highest_durable")).unwrap();
    node.propose(b"second");
    node.propose(b"third");
    copy(&live, &probe);
    let open = |log: &[u8]| {
        fs::write(probe.join("highest_durable"), &older).unwrap();
        fs::write(probe.join("log.redb"), log).unwrap();
        contents(&probe)
    };

    let bytes = fs::read(probe.join("log.redb")).unwrap();
    let intact = open(&bytes).unwrap();
    let bits = header_bit_positions().into_iter();
    let hides = |(offset, bit): &(usize, usize)| {
        open(&flipped(&bytes, *offset, *bit)).is_ok_and(|recovered| recovered != intact)
    };
    assert_eq!(bits.filter(hides).collect::<Vec<_>>(), [COMMIT_SELECTOR]);
}

fn all_bit_positions(bytes: &[u8]) -> Vec<(usize, usize)> {
    let bits = move |offset: usize| {
        if is_exhaustive() {
            0..8
        } else {
            offset % 8..offset % 8 + 1
        }
    };
    (0..bytes.len())
        .flat_map(|offset| bits(offset).map(move |bit| (offset, bit)))
        .collect()
}

#[test]
fn a_flipped_bit_or_truncation_in_a_snapshot_is_detected() {
    let temp = dir_in_memory();
    let (flips, truncations) = count_detected(&temp, "snapshot", all_bit_positions, 1);
    let detected_min = quick_or_full(120, 1_200);
    assert!(
        flips > detected_min && truncations > detected_min,
        "{flips} flips and {truncations} cuts were detected"
    );
}

#[test]
fn a_flipped_bit_or_truncation_in_the_watermark_hides_nothing() {
    let temp = dir_in_memory();
    let (flips, truncations) = count_detected(&temp, "highest_durable", all_bit_positions, 1);
    // One intact copy is enough to know the log's furthest position.
    assert_eq!(flips, 0);
    if is_full() {
        assert_eq!(truncations, WATERMARK_BYTES);
    }
    let killed = temp.path().join("killed");
    let probe = temp.path().join("probe");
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
    assert!(error.contains("the log was rolled back"), "{error}");
}
