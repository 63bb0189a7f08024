//! Tests of the protocol: round trips, streams cut anywhere, and damaged messages.

use std::path::Path;

use super::*;
use crate::packed::PackedStrings;

fn packed(texts: &[&str]) -> PackedStrings {
    let mut packed = PackedStrings::new();
    for text in texts {
        assert!(packed.push(text.as_bytes()));
    }
    packed
}

fn with_requests(check: impl FnOnce(&[Request<'_>])) {
    let entries = packed(&["A=1", "B="]);
    let directory = packed(&["/tmp"]);
    let argv = packed(&["/bin/echo", "", "two words"]);
    let lock = packed(&["/tmp/lock", "run/step"]);
    let spawn = Spawn {
        fence: 1 << 48 | 7,
        environment: 3,
        additions: entries.view(),
        directory: directory.view(),
        argv: argv.view(),
        time_limit_us: Some(0),
        grace_us: 10_000_000,
        output_max: 64 << 20,
        exclusive: false,
        cpu_millis: 250,
        limits: Limits {
            memory: Some(1 << 40),
            processes: Some(u32::MAX),
            is_best_effort: true,
        },
    };
    check(&[
        Request::Hello {
            on_close: OnClose::Kill,
            cpu_millis: 2_000,
            mark: b"mark",
        },
        Request::DefineEnvironment {
            id: 3,
            base_id: None,
            entries: entries.view(),
        },
        Request::DefineEnvironment {
            id: 4,
            base_id: Some(u32::MAX),
            entries: PackedView::default(),
        },
        Request::Spawn(spawn),
        Request::Hello {
            on_close: OnClose::Keep { for_us: 0 },
            cpu_millis: 0,
            mark: b"",
        },
        Request::Lock {
            fence: 7,
            lock: lock.view(),
        },
        Request::Secrets {
            fence: 7,
            values: lock.view(),
        },
        Request::Fork {
            fence: 7,
            environment: 3,
            changes: entries.view(),
            argv: argv.view(),
            run: Some(8),
        },
        Request::Spawn(Spawn {
            time_limit_us: None,
            exclusive: true,
            ..spawn
        }),
        Request::Spawn(Spawn {
            limits: Limits::default(),
            ..spawn
        }),
        Request::UseCgroups {
            version: CgroupVersion::V2,
            parents: lock.view(),
        },
        Request::Acknowledge { fence: 7 },
        Request::Deadline { at_us: 8 },
        Request::Stop {
            fence: 7,
            grace_us: 1,
        },
        Request::Kill { fence: u64::MAX },
        Request::Recall { fence: 8 },
        Request::Resident {
            fence: 7,
            process_set: u64::MAX,
            kind: ResidentKind::Concurrent,
        },
        Request::AwaitReleased { fence: 7 },
        Request::ReleaseProcessSet { process_set: 1 },
        Request::RemoveEnvironment { id: 3 },
        Request::List,
        Request::Shutdown { grace_us: 5 },
        Request::Pace {
            fence: 7,
            pool: 8,
            spacing_us: 9,
        },
        Request::SetWaiting {
            fence: 7,
            wait: Some(Wait {
                pauses_time_limit: true,
            }),
        },
        Request::SetWaiting {
            fence: 7,
            wait: None,
        },
        Request::GiveTurn { fence: 7 },
        Request::KeepLock { fence: 7 },
        Request::ReleaseLock { fence: 7 },
        Request::SetGrace {
            fence: 7,
            grace_us: 5,
        },
        Request::ReleaseForkServers { run: 8 },
        Request::SetMemoryShare { bytes: 1 << 40 },
        Request::InContainer {
            fence: 7,
            variable: b"A=b",
        },
        Request::ReadStacks { fence: 7 },
    ]);
}

fn output(stream: Stream, bytes: &[u8]) -> Event<'_> {
    let omitted = 1 << 40;
    let position = 1 << 41;
    Event::Output {
        header: OutputHeader {
            fence: 9,
            stream,
            at_us: -5,
            omitted,
            position,
        },
        bytes,
    }
}

fn events() -> Vec<Event<'static>> {
    let exited = Exited {
        fence: 9,
        exit: ProcessExit::Code(255),
        cause: ExitCause::Natural,
        duration_us: 12,
        omitted: 1 << 40,
        usage: Usage {
            cpu_us: 3,
            peak_memory: 1 << 41,
        },
    };
    let usage = CurrentUsage {
        cpu_millis: 1_500,
        memory: 1 << 41,
    };
    vec![
        Event::Welcome { pid: 77 },
        Event::Started(Started {
            fence: 9,
            pid: 1,
            wall_us: -5,
            boot_us: 6,
        }),
        output(Stream::Stderr, b"\0\xff\n"),
        Event::Exited(exited),
        Event::Exited(Exited {
            exit: ProcessExit::Signal(9),
            cause: ExitCause::TimeLimit,
            ..exited
        }),
        Event::SpawnFailed {
            fence: 9,
            stage: SpawnStage::Program,
            errno: 2,
        },
        Event::Usage {
            total: usage,
            tasks: vec![(9, usage)],
        },
        Event::Stacks {
            fence: 9,
            text: "Process 1",
        },
        Event::Dequeued { fence: 9 },
        Event::ForkUnavailable {
            reason: "a thread runs",
        },
        Event::ProcessSetReleased {
            process_set: u64::MAX,
        },
        Event::Rejected {
            fence: 9,
            started: true,
        },
        Event::Exited(Exited {
            cause: ExitCause::Deadline,
            ..exited
        }),
        Event::Exited(Exited {
            cause: ExitCause::LoadTimeLimit,
            ..exited
        }),
        Event::Exited(Exited {
            cause: ExitCause::MemoryLimit,
            ..exited
        }),
        Event::Exited(Exited {
            cause: ExitCause::ProcessLimit,
            ..exited
        }),
        Event::SpawnFailed {
            fence: 9,
            stage: SpawnStage::Guard,
            errno: 2,
        },
        Event::TaskList(vec![
            ListedTask {
                fence: 1,
                started: None,
                cause: ExitCause::Natural,
            },
            ListedTask {
                fence: 2,
                started: Some(Started {
                    fence: 2,
                    pid: 3,
                    wall_us: -4,
                    boot_us: 5,
                }),
                cause: ExitCause::Stopped,
            },
        ]),
        Event::AwaitsTurn { fence: 9 },
    ]
}

#[test]
fn golden_requests_decode_wherever_the_stream_is_split() {
    with_requests(|requests| {
        let mut batch = RequestBatch::default();
        for request in requests.iter() {
            batch.push(request);
        }
        let golden = dagmar_support::golden::frozen("supervisor-requests-v5.bin", batch.bytes());
        for chunk_size in 1..40 {
            let mut frames = FrameReader::default();
            let mut seen = 0;
            for bytes in golden.chunks(chunk_size) {
                frames.extend(bytes);
                while let Some(body) = frames.next_body().unwrap() {
                    assert_eq!(Request::decode(body), Ok(requests[seen]));
                    seen += 1;
                }
            }
            assert_eq!(seen, requests.len());
        }
    });
}

#[test]
fn events_match_the_golden_file() {
    let mut batch = EventBatch::default();
    for event in events().iter() {
        batch.push(event);
    }
    let mut frames = FrameReader::default();
    frames.extend(&dagmar_support::golden::frozen(
        "supervisor-events-v5.bin",
        batch.bytes(),
    ));
    for event in events() {
        assert_eq!(
            Event::decode(frames.next_body().unwrap().unwrap()),
            Ok(event)
        );
    }
    assert_eq!(frames.next_body(), Ok(None));
}

#[test]
fn take_outputs_keeps_only_output_events() {
    let mut batch = EventBatch::default();
    batch.push(&output(Stream::Stdout, b"one"));
    batch.push(&Event::Dequeued { fence: 2 });
    batch.push(&output(Stream::Stderr, b"two"));
    let mut frames = FrameReader::default();
    frames.extend(batch.take_outputs().bytes());
    for expected in [
        output(Stream::Stdout, b"one"),
        output(Stream::Stderr, b"two"),
    ] {
        assert_eq!(
            Event::decode(frames.next_body().unwrap().unwrap()),
            Ok(expected)
        );
    }
    assert_eq!(frames.next_body(), Ok(None));
    assert!(batch.is_empty());
}

#[test]
fn the_unread_file_keeps_its_golden_format() {
    let mut batch = EventBatch::default();
    for event in events() {
        batch.push(&event);
    }
    let name = "supervisor-unread-v2.bin";
    let _ = dagmar_support::golden::frozen(name, &unread_file::encode(&batch));

    let path = Path::new(dagmar_support::golden::DIRECTORY).join(name);
    let mut read = EventBatch::default();
    unread_file::read(&path, |event| read.push(&event));
    let read_events: Vec<Event<'_>> = read.events().collect();
    // The start, the output and the natural exit follow the welcome.
    assert_eq!(read_events[..], events()[1..4]);
}

fn is_invalid<T>(decoded: Result<T, MalformedFrame>) -> bool {
    matches!(decoded, Err(MalformedFrame::Invalid(_)))
}

fn body_of(request: &Request<'_>) -> Vec<u8> {
    let mut batch = RequestBatch::default();
    batch.push(request);
    batch.bytes()[4..].to_vec()
}

#[test]
fn requests_with_invalid_strings_are_refused() {
    let one = packed(&["/tmp"]);
    let two = packed(&["/tmp", "/var"]);
    let mut invalid = vec![
        Request::Hello {
            on_close: OnClose::Kill,
            cpu_millis: 0,
            mark: b"a\0b",
        },
        Request::UseCgroups {
            version: CgroupVersion::V1,
            parents: one.view(),
        },
        Request::Lock {
            fence: 7,
            lock: one.view(),
        },
    ];
    for (directory, argv) in [
        (two.view(), one.view()),
        (one.view(), PackedView::default()),
    ] {
        invalid.push(Request::Spawn(Spawn {
            fence: 7,
            environment: 3,
            additions: PackedView::default(),
            directory,
            argv,
            time_limit_us: None,
            grace_us: 0,
            output_max: 0,
            exclusive: false,
            cpu_millis: 0,
            limits: Limits::default(),
        }));
    }
    for request in invalid {
        let body = body_of(&request);
        assert!(is_invalid(Request::decode(&body)), "{request:?}");
    }

    let mut unterminated = body_of(&Request::Secrets {
        fence: 7,
        values: one.view(),
    });
    *unterminated.last_mut().unwrap() = b'x';
    assert!(is_invalid(Request::decode(&unterminated)));
}

#[test]
fn a_hostile_length_is_refused_before_it_is_allocated() {
    for empty in [Event::TaskList(Vec::new()), output(Stream::Stdout, b"")] {
        let mut batch = EventBatch::default();
        batch.push(&empty);
        // Both messages end with their length.
        let head = &batch.bytes()[4..batch.bytes().len() - 8];
        for length in [1_u64, 1 << 50, u64::MAX] {
            let mut body = head.to_vec();
            body.extend(length.to_le_bytes());
            assert!(is_invalid(Event::decode(&body)), "{length}");
        }
    }
}

#[test]
fn other_versions_unknown_kinds_and_wrong_lengths_are_refused() {
    let list = body_of(&Request::List);
    for found in [VERSION_MIN - 1, VERSION + 1] {
        let mut body = list.clone();
        body[0] = found;
        assert_eq!(
            Request::decode(&body),
            Err(MalformedFrame::Version { found })
        );
    }

    assert!(is_invalid(Request::decode(&[])));
    assert!(is_invalid(Request::decode(&[VERSION, 99, 0, 0, 0])));
    let mut with_surplus = list;
    with_surplus.push(0);
    assert!(is_invalid(Request::decode(&with_surplus)));

    let mut frames = FrameReader::default();
    frames.extend(&u32::MAX.to_le_bytes());
    assert_eq!(
        frames.next_body(),
        Err(MalformedFrame::TooLong {
            bytes: u32::MAX as usize
        })
    );
}

/// Random bytes, and real messages with a few bytes changed.
#[test]
fn decoding_arbitrary_bytes_never_panics() {
    let mut bodies: Vec<Vec<u8>> = Vec::new();
    with_requests(|requests| {
        for request in requests {
            bodies.push(body_of(request));
        }
    });
    for event in events() {
        let mut batch = EventBatch::default();
        batch.push(&event);
        bodies.push(batch.bytes()[4..].to_vec());
    }

    let mut seed = 11_u64;
    let mut random = move |bound: usize| {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (seed >> 33) as usize % bound
    };

    let mut decoded = 0;
    let mut rejected = 0;
    for _ in 0..200_000 {
        let mut body = bodies[random(bodies.len())].clone();
        for _ in 0..random(4) {
            let index = random(body.len());
            body[index] = random(256) as u8;
        }
        body.truncate(body.len() - random(3).min(body.len()));
        for read in [Request::decode(&body).is_ok(), Event::decode(&body).is_ok()] {
            *(if read { &mut decoded } else { &mut rejected }) += 1;
        }
    }

    assert!(
        decoded > 1_000 && rejected > 1_000,
        "{decoded} read, {rejected} refused"
    );
}
