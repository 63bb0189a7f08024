//! Tests of what the tail accepts from workers, and of what it tells them is stored.
#![allow(clippy::unwrap_used)]

use dagmar_fixtures::log_uploads::{WORKER, upload};

use super::*;

/// Sends a message, and returns the part of segment 1 that has arrived and is not stored.
fn send(connection: &WorkerConnection<'_>, request: &v1::StoreLogsRequest) -> Range<u64> {
    let response = connection.receive(request).unwrap();
    response.segments[0].stored_length..response.segments[0].length
}

#[test]
fn a_segment_is_stored_only_up_to_its_first_unstored_chunk() {
    let tail = OutputTail::default();
    let connection = tail.connect(WORKER);
    assert_eq!(send(&connection, &upload(9, 1, "after a gap")), 0..0);
    let middle = send(&connection, &upload(0, 1, "one")).end;
    assert_eq!(send(&connection, &upload(0, 1, "one")), 0..middle);
    let end = send(&connection, &upload(middle, 2, "two")).end;

    let chunks = tail.all_chunks();
    tail.release(&chunks[1..]);
    assert_eq!(send(&connection, &<_>::default()), 0..end);
    tail.release(&chunks[..1]);
    assert_eq!(send(&connection, &<_>::default()), end..end);
    assert_eq!(tail.bytes(), 0);
}

#[test]
fn a_follower_drops_what_the_worker_knows_to_be_stored() {
    let tail = OutputTail::default();
    let connection = tail.connect(WORKER);
    send(&connection, &upload(0, 1, "old"));
    let version = tail.store_version();

    let mut request = upload(500, 1, "new");
    request.stored_segments.push(v1::StoredSegment {
        segment: 1,
        length: 0,
        stored_length: 500,
    });
    assert_eq!(send(&connection, &request).start, 500);
    assert_eq!(tail.all_chunks().len(), 1);
    assert_ne!(tail.store_version(), version);
}

#[test]
fn a_flood_is_refused_and_leaves_room_for_other_workers() {
    let tail = OutputTail::default();
    let connection = tail.connect(WORKER);
    let mut request = upload(0, 1, &"x".repeat(1_000_000));
    for _ in 0..40 {
        request.offset = send(&connection, &request).end;
    }
    assert!(connection.receive(&request).unwrap().is_full);
    assert!(tail.bytes() < BYTES_MAX / 2 + LOG_UPLOAD_BYTES_MAX);
    assert!(!send(&tail.connect(ShortWorkerId(8)), &upload(0, 2, "quiet")).is_empty());
}

#[test]
fn a_worker_cannot_add_to_the_output_of_another() {
    let tail = OutputTail::default();
    send(&tail.connect(ShortWorkerId(8)), &upload(0, 1, "forged"));
    let location = LogRange {
        worker: WORKER,
        fence: Fence(1),
        ..<_>::default()
    };
    let range = ChunkPosition::range_of(&location);
    let chunks = tail.chunks_of(&Namespace::DEFAULT, &location, range, usize::MAX);
    assert_eq!(chunks, []);
}

#[test]
fn a_namespace_can_neither_read_nor_discard_the_output_of_another() {
    let tail = OutputTail::default();
    send(&tail.connect(WORKER), &upload(0, 1, "private"));
    let location = LogRange {
        worker: WORKER,
        fence: Fence(1),
        ..<_>::default()
    };
    let count_in = |namespace: &Namespace| {
        let range = ChunkPosition::range_of(&location);
        tail.chunks_of(namespace, &location, range, usize::MAX)
            .len()
    };

    let other = "other".parse().unwrap();
    assert_eq!(count_in(&other), 0);
    tail.discard(&other, &[Fence(1)].into());
    assert_eq!(count_in(&Namespace::DEFAULT), 1);
    tail.discard(&Namespace::DEFAULT, &[Fence(1)].into());
    assert_eq!(count_in(&Namespace::DEFAULT), 0);
}

#[test]
fn the_output_of_a_lost_worker_is_due_at_once_and_only_followers_give_it_up() {
    let now = Instant::now();
    let later = now + 2 * ABANDON_AFTER;
    let tail = OutputTail::default();
    let connection = tail.connect(WORKER);
    send(&connection, &upload(0, 1, "last words"));
    assert!(!tail.is_due(now));
    assert!(tail.is_due(later));

    drop(connection);
    tail.forget_disconnected(later, true);
    assert!(tail.is_due(now));
    tail.forget_disconnected(later, false);
    assert_eq!(tail.bytes(), 0);
}

#[test]
fn a_worker_can_force_only_a_few_early_writes() {
    let now = Instant::now();
    let tail = OutputTail::default();
    for count in 0..=EARLY_WRITES_MAX {
        send(&tail.connect(WORKER), &upload(0, 1, "again"));
        assert_eq!(tail.is_due(now), count < EARLY_WRITES_MAX);
        tail.release(&tail.all_chunks());
        tail.forget_disconnected(now, true);
    }
}
