//! Frames between worker and supervisor: framing does not depend on how reads are split.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::protocol::{
    Event, EventBatch, ExitCause, Exited, FrameReader, Limits, ListedTask, OnClose, OutputHeader,
    ProcessExit, Request, RequestBatch, Spawn, SpawnStage, Started, Stream, Usage,
};

/// The capacity of a socket.
const STREAM_BYTES_MAX: usize = 64 << 10;
/// The size of a message's length prefix.
const LENGTH_BYTES: usize = 4;

pub fn seeds() -> Vec<Vec<u8>> {
    let mut entries = PackedStrings::new();
    for entry in ["A=1", "B="].iter() {
        assert!(entries.push(entry.as_bytes()));
    }
    let mut argv = PackedStrings::new();
    for argument in ["/bin/echo", "", "two words"].iter() {
        assert!(argv.push(argument.as_bytes()));
    }

    let spawn = Spawn {
        fence: 7,
        environment: 3,
        additions: entries.view(),
        directory: entries.view(),
        argv: argv.view(),
        time_limit_us: Some(0),
        grace_us: 10_000_000,
        output_max: 64 << 20,
        exclusive: true,
        cpu_millis: 250,
        limits: Limits {
            memory: Some(1 << 30),
            ..Limits::default()
        },
    };
    let mut requests = RequestBatch::default();
    requests.push(&Request::Hello {
        on_close: OnClose::Kill,
        cpu_millis: 2_000,
        mark: b"mark",
    });
    requests.push(&Request::DefineEnvironment {
        id: 3,
        base_id: Some(1),
        entries: entries.view(),
    });
    requests.push(&Request::Spawn(spawn));
    requests.push(&Request::Stop {
        fence: 7,
        grace_us: 1,
    });
    requests.push(&Request::List);
    let exited = Exited {
        fence: 9,
        exit: ProcessExit::Code(255),
        cause: ExitCause::Natural,
        duration_us: 12,
        omitted: 1,
        usage: Usage {
            cpu_us: 3,
            peak_memory: 4,
        },
    };
    let mut events = EventBatch::default();
    events.push(&Event::Welcome { pid: 77 });
    events.push(&Event::Started(Started {
        fence: 9,
        pid: 1,
        wall_us: -5,
        boot_us: 6,
    }));
    let head = OutputHeader {
        fence: 9,
        stream: Stream::Stderr,
        at_us: 6,
        omitted: 1,
        position: 4,
    };
    events.push(&Event::Output {
        header: head,
        bytes: b"\0\xff\n",
    });
    events.push(&Event::Exited(exited));
    events.push(&Event::SpawnFailed {
        fence: 9,
        stage: SpawnStage::Program,
        errno: 2,
    });
    let started = Some(Started {
        fence: 2,
        pid: 0,
        wall_us: 1,
        boot_us: 2,
    });
    events.push(&Event::TaskList(vec![
        ListedTask {
            fence: 1,
            started: None,
            cause: ExitCause::Natural,
        },
        ListedTask {
            fence: 2,
            started,
            cause: ExitCause::Natural,
        },
    ]));
    vec![requests.bytes().to_vec(), events.bytes().to_vec()]
}

pub fn check(bytes: &[u8]) {
    let Ok((mut daemon, supervisor)) = UnixStream::pair() else {
        return;
    };
    let bytes = &bytes[..bytes.len().min(STREAM_BYTES_MAX)];
    if daemon
        .write_all(bytes)
        .and_then(|()| daemon.shutdown(Shutdown::Both))
        .is_err()
    {
        return;
    }

    let mut frames = FrameReader::default();
    let mut consumed = 0;
    loop {
        let read = frames.read_from(&supervisor);
        while let Ok(Some(body)) = frames.next_body() {
            let frame = [&(body.len() as u32).to_le_bytes()[..], body].concat();
            assert_eq!(
                frame,
                bytes[consumed..consumed + frame.len()],
                "not what was sent"
            );
            consumed += frame.len();
            check_body(body);
        }

        if !matches!(read, Ok(1..)) {
            break;
        }
    }
}

/// Checks that a message is written as it was read. Its first byte is the version of the sender.
fn check_body(body: &[u8]) {
    if let Ok(request) = Request::decode(body) {
        let mut batch = RequestBatch::default();
        batch.push(&request);
        assert_eq!(batch.bytes()[LENGTH_BYTES + 1..], body[1..], "{request:?}");
    }

    if let Ok(event) = Event::decode(body) {
        let mut batch = EventBatch::default();
        batch.push(&event);
        assert_eq!(batch.bytes()[LENGTH_BYTES + 1..], body[1..], "{event:?}");
    }
}
