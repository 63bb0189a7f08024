//! A worker's records: if a file can be read, so can every prefix, with no extra records.

use dagmar_environment::host::trial_records::Leftovers;
use dagmar_types::envelope::{EnvelopeKind, seal_into};

const BOOT: &str = "01234567-89ab-cdef-0123-456789abcdef";

/// Encoded records of version 2, each after one byte with its length.
pub fn seeds() -> Vec<Vec<u8>> {
    let uuid = [&[BOOT.len() as u8], BOOT.as_bytes()].concat();
    let opened = [&[0], &uuid[..], &uuid[..]].concat();
    let fence = 7;
    let requested = vec![1, fence, 0, 0, 0];
    let started = vec![2, fence, 9, 7];
    let acknowledged = vec![3, fence];
    let bodies = [opened, requested, started, acknowledged];
    let framed = bodies
        .iter()
        .map(|body| [&[body.len() as u8], &body[..]].concat());
    vec![framed.collect::<Vec<_>>().concat()]
}

pub fn check(bytes: &[u8]) {
    let _ = Leftovers::replay(bytes, BOOT);
    let mut sealed = Vec::new();
    let mut rest = bytes;
    let mut ends = vec![0];
    while let Some((length, tail)) = rest.split_first() {
        let (body, tail) = tail.split_at(tail.len().min(usize::from(*length)));
        seal_into(EnvelopeKind::WorkerRecord, 2, body, &mut sealed);
        ends.push(sealed.len());
        rest = tail;
    }

    let Ok(replayed) = Leftovers::replay(&sealed, BOOT) else {
        return;
    };
    assert!(replayed.open.len() < ends.len());

    for end in ends.windows(2).rev().take(4) {
        let before = Leftovers::replay(&sealed[..end[0]], BOOT).expect("a prefix is readable");
        for cut in end[0]..end[1] {
            let cut =
                Leftovers::replay(&sealed[..cut], BOOT).expect("a torn tail is not corruption");
            assert_eq!(cut, before);
        }
    }
}
