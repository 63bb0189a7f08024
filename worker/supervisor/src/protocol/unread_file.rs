//! The file in which a supervisor leaves what its daemon may not have read: starts, output, and the
//! exits of tasks that ended by themselves.
//!
//! It is a stored format, so it does not follow the version of the protocol. A frame's body is
//! `version u8 | kind u8 | fields`.

use std::fs::File;
use std::path::Path;

use bincode::{Decode, Encode};

use super::encoding::{decode, decode_first, encode_into};
use super::frames::append_frame;
use super::{
    Event, EventBatch, ExitCause, Exited, FrameReader, MalformedFrame, OutputHeader, ProcessExit,
    Stream, Usage,
};

const VERSION: u8 = 2;

const STARTED: u8 = 130;
const OUTPUT: u8 = 131;
const EXITED: u8 = 132;

const STDOUT: u8 = 1;
const STDERR: u8 = 2;

/// The output itself is the rest of the frame.
#[derive(Encode, Decode)]
struct StoredOutput {
    fence: u64,
    stream: u8,
    at_us: i64,
    omitted: u64,
    position: u64,
}

#[derive(Encode, Decode)]
struct StoredExit {
    fence: u64,
    is_signal: bool,
    code_or_signal: u8,
    duration_us: u64,
    omitted: u64,
    usage: Usage,
}

/// The bytes that a batch adds to the file.
pub(crate) fn encode(batch: &EventBatch) -> Vec<u8> {
    let mut out = Vec::new();
    for event in batch.events() {
        match event {
            Event::Started(started) => append_record(&mut out, STARTED, &started, &[]),
            Event::Output { header, bytes } => append_output(&mut out, header, bytes),
            Event::Exited(exited) if exited.cause == ExitCause::Natural => {
                append_exit(&mut out, exited);
            }
            _ => {}
        }
    }
    out
}

fn append_output(out: &mut Vec<u8>, header: OutputHeader, bytes: &[u8]) {
    let stored = StoredOutput {
        fence: header.fence,
        stream: match header.stream {
            Stream::Stdout => STDOUT,
            Stream::Stderr => STDERR,
        },
        at_us: header.at_us,
        omitted: header.omitted,
        position: header.position,
    };
    append_record(out, OUTPUT, &stored, bytes);
}

fn append_exit(out: &mut Vec<u8>, exited: Exited) {
    let (ProcessExit::Code(code_or_signal) | ProcessExit::Signal(code_or_signal)) = exited.exit;
    let stored = StoredExit {
        fence: exited.fence,
        is_signal: matches!(exited.exit, ProcessExit::Signal(_)),
        code_or_signal,
        duration_us: exited.duration_us,
        omitted: exited.omitted,
        usage: exited.usage,
    };
    append_record(out, EXITED, &stored, &[]);
}

fn append_record(out: &mut Vec<u8>, kind: u8, fields: &impl Encode, rest: &[u8]) {
    append_frame(out, |out| {
        encode_into(&(VERSION, kind, fields), out);
        out.extend_from_slice(rest);
    });
}

/// Visits the events in a file. It may be missing, or end in the middle of an event.
pub fn read(path: &Path, mut visit: impl FnMut(Event<'_>)) {
    let Ok(file) = File::open(path) else { return };
    let mut frames = FrameReader::default();
    while frames.read_from(&file).is_ok_and(|bytes| bytes > 0) {
        while let Ok(Some(body)) = frames.next_body() {
            match decode_record(body) {
                Ok(event) => visit(event),
                Err(_) => return,
            }
        }
    }
}

fn decode_record(body: &[u8]) -> Result<Event<'_>, MalformedFrame> {
    match body {
        [VERSION, STARTED, fields @ ..] => Ok(Event::Started(decode(fields)?)),
        [VERSION, OUTPUT, fields @ ..] => decode_output(fields),
        [VERSION, EXITED, fields @ ..] => Ok(Event::Exited(natural_exit(decode(fields)?))),
        _ => Err(MalformedFrame::invalid("unknown version or kind")),
    }
}

fn decode_output(fields: &[u8]) -> Result<Event<'_>, MalformedFrame> {
    let (stored, bytes) = decode_first::<StoredOutput>(fields)?;
    let header = OutputHeader {
        fence: stored.fence,
        stream: match stored.stream {
            STDOUT => Stream::Stdout,
            STDERR => Stream::Stderr,
            _ => return Err(MalformedFrame::invalid("unknown stream")),
        },
        at_us: stored.at_us,
        omitted: stored.omitted,
        position: stored.position,
    };
    Ok(Event::Output { header, bytes })
}

fn natural_exit(stored: StoredExit) -> Exited {
    let exit = if stored.is_signal {
        ProcessExit::Signal(stored.code_or_signal)
    } else {
        ProcessExit::Code(stored.code_or_signal)
    };
    Exited {
        fence: stored.fence,
        exit,
        cause: ExitCause::Natural,
        duration_us: stored.duration_us,
        omitted: stored.omitted,
        usage: stored.usage,
    }
}
