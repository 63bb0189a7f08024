//! The stored form of an outcome in a worker's records.
//!
//! Version 1 of its bytes, little-endian: `fence u64 | ending u8 | detail u32 | began i64 |
//! took u64 | log`, then the last lines as text, then each output as `way u8 | name | value`. The
//! log is `0`, or `1 | fence u64 | segment u32 | offset u64 | length u64 | dropped u64`. A text is
//! `length u32 | bytes`.

use dagmar_common::ids::Fence;
use dagmar_common::lease::{Ending, ExitReason, LogPlace, Outcome, OutputValue, OutputWay};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::value::Value;

pub(super) fn write(outcome: &Outcome, out: &mut Vec<u8>) {
    let Outcome { fence, ending, began, took, outputs, log, last_lines } = outcome;
    out.extend(fence.0.to_le_bytes());
    let (kind, detail) = match *ending {
        Ending::Succeeded => (0, 0),
        Ending::Cancelled => (1, 0),
        Ending::Failed(ExitReason::Code(code)) => (2, u32::from(code)),
        Ending::Failed(ExitReason::Signal(signal)) => (3, u32::from(signal)),
        Ending::Failed(ExitReason::TimeLimit) => (4, 0),
        Ending::Failed(ExitReason::NotStarted(errno)) => (5, errno as u32),
        Ending::Failed(ExitReason::BadOutput) => (6, 0),
        Ending::Failed(ExitReason::OutOfMemory) => (7, 0),
    };
    out.push(kind);
    out.extend(detail.to_le_bytes());
    out.extend(began.0.to_le_bytes());
    out.extend(took.0.to_le_bytes());
    out.push(u8::from(log.is_some()));
    if let Some(LogPlace { fence, segment, offset, length, dropped }) = log {
        out.extend(fence.0.to_le_bytes());
        out.extend(segment.to_le_bytes());
        [offset, length, dropped].iter().for_each(|number| out.extend(number.to_le_bytes()));
    }
    write_text(last_lines, out);
    for output in outputs {
        out.push(match output.way {
            OutputWay::File => 0,
            OutputWay::Variable => 1,
        });
        write_text(&output.name, out);
        write_text(output.value.spelled(), out);
    }
}

fn write_text(text: &str, out: &mut Vec<u8>) {
    out.extend((text.len() as u32).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Returns None if the bytes are no outcome.
pub(super) fn read(bytes: &[u8]) -> Option<Outcome> {
    let mut fields = Fields(bytes);
    let fence = Fence(u64::from_le_bytes(fields.take()?));
    let [kind] = fields.take()?;
    let detail = u32::from_le_bytes(fields.take()?);
    let ending = match kind {
        0 => Ending::Succeeded,
        1 => Ending::Cancelled,
        2 => Ending::Failed(ExitReason::Code(u8::try_from(detail).ok()?)),
        3 => Ending::Failed(ExitReason::Signal(u8::try_from(detail).ok()?)),
        4 => Ending::Failed(ExitReason::TimeLimit),
        5 => Ending::Failed(ExitReason::NotStarted(detail as i32)),
        6 => Ending::Failed(ExitReason::BadOutput),
        7 => Ending::Failed(ExitReason::OutOfMemory),
        _ => return None,
    };
    let began = WallTime(i64::from_le_bytes(fields.take()?));
    let took = Span(u64::from_le_bytes(fields.take()?));
    let log = match fields.take()? {
        [0] => None,
        [1] => Some(LogPlace {
            fence: Fence(u64::from_le_bytes(fields.take()?)),
            segment: u32::from_le_bytes(fields.take()?),
            offset: u64::from_le_bytes(fields.take()?),
            length: u64::from_le_bytes(fields.take()?),
            dropped: u64::from_le_bytes(fields.take()?),
        }),
        _ => return None,
    };
    let last_lines = fields.text()?.into();
    let mut outputs = Vec::new();
    while !fields.0.is_empty() {
        let way = match fields.take()? {
            [0] => OutputWay::File,
            [1] => OutputWay::Variable,
            _ => return None,
        };
        let (name, value) = (fields.text()?.into(), Value::from_spelled(fields.text()?));
        outputs.push(OutputValue { name, value, way });
    }
    Some(Outcome { fence, ending, began, took, outputs, log, last_lines })
}

struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = u32::from_le_bytes(self.take()?) as usize;
        let (text, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        std::str::from_utf8(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(ending: Ending) -> Outcome {
        let output = |name: &str, value: &str, way| OutputValue {
            name: name.into(),
            value: Value::from_spelled(value),
            way,
        };
        Outcome {
            fence: Fence(258),
            ending,
            began: WallTime(-5),
            took: Span(7),
            outputs: vec![
                output("a", "1.10", OutputWay::File),
                output("b", "[]", OutputWay::Variable),
            ],
            log: Some(LogPlace { fence: Fence(1), segment: 2, offset: 3, length: 4, dropped: 5 }),
            last_lines: "é\nend".into(),
        }
    }

    #[test]
    fn every_outcome_is_read_back_and_no_cut_one_passes_for_it() {
        let failures = [
            ExitReason::Code(3),
            ExitReason::Signal(9),
            ExitReason::TimeLimit,
            ExitReason::NotStarted(-2),
            ExitReason::BadOutput,
            ExitReason::OutOfMemory,
        ];
        let endings = failures.map(Ending::Failed).into_iter();
        for ending in endings.chain([Ending::Succeeded, Ending::Cancelled]) {
            let plain = Outcome { log: None, outputs: Vec::new(), ..full(ending) };
            for outcome in [full(ending), plain] {
                let mut bytes = Vec::new();
                write(&outcome, &mut bytes);
                assert_eq!(read(&bytes).as_ref(), Some(&outcome));
                for length in 0..bytes.len() {
                    assert_ne!(read(&bytes[..length]).as_ref(), Some(&outcome), "cut at {length}");
                }
            }
        }
    }

    /// The stored form is frozen: every later version reads these bytes.
    #[test]
    fn version_1_keeps_its_bytes() {
        let mut bytes = Vec::new();
        write(&full(Ending::Failed(ExitReason::Code(3))), &mut bytes);
        let golden = [
            &[2, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0][..],
            &[251, 255, 255, 255, 255, 255, 255, 255, 7, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
            &[4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 0, 0, 195, 169, b'\n', b'e', b'n', b'd'],
            &[0, 1, 0, 0, 0, b'a', 4, 0, 0, 0, b'1', b'.', b'1', b'0'],
            &[1, 1, 0, 0, 0, b'b', 2, 0, 0, 0, b'[', b']'],
        ];
        assert_eq!(bytes, golden.concat());
    }
}
