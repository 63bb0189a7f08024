//! The outcome of a trial: the only durable fact that a worker contributes.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::ids::Fence;
use crate::time::{Span, WallTime};
use crate::value::Value;

/// The end of one trial, as its worker reports it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Outcome {
    pub fence: Fence,
    pub ending: Ending,
    /// The start by the worker's clock.
    pub began: WallTime,
    pub took: Span,
    /// Sorted by name, without duplicates. Only the outputs of a success become parameters.
    pub outputs: Vec<OutputValue>,
    /// Where the worker keeps stdout and stderr; None if the trial wrote nothing.
    pub log: Option<LogPlace>,
    /// The last lines that a failed trial wrote; they are stored in the run log itself.
    pub last_lines: Arc<str>,
}

impl Outcome {
    /// An upper bound of the outcome's size in a message and in the log.
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 56;
        const FIXED_LOG: usize = 40;
        const FIXED_OUTPUT: usize = 24;
        let outputs = self.outputs.iter();
        let outputs = outputs.map(|one| FIXED_OUTPUT + one.name.len() + one.value.spelled().len());
        let log = if self.log.is_some() { FIXED_LOG } else { 0 };
        FIXED + log + self.last_lines.len() + outputs.sum::<usize>()
    }

    /// Hashes the outcome, to distinguish it from another one under the same fence. The hash is not
    /// cryptographic: a worker trusted with the trial is trusted with its outcome, too.
    pub fn digest(&self) -> u64 {
        let Outcome { fence, ending, began, took, outputs, log, last_lines } = self;
        let (kind, detail) = match *ending {
            Ending::Succeeded => (0, 0),
            Ending::Cancelled => (1, 0),
            Ending::Failed(ExitReason::Code(code)) => (2, u64::from(code)),
            Ending::Failed(ExitReason::Signal(signal)) => (3, u64::from(signal)),
            Ending::Failed(ExitReason::TimeLimit) => (4, 0),
            Ending::Failed(ExitReason::NotStarted(errno)) => (5, errno as u64),
            Ending::Failed(ExitReason::BadOutput) => (6, 0),
            Ending::Failed(ExitReason::OutOfMemory) => (7, 0),
        };
        let mut mix = Mix(fence.hash());
        mix.words(&[kind, detail, began.0 as u64, took.0]);
        for OutputValue { name, value, way } in outputs {
            mix.word(1 + *way as u64);
            mix.text(name);
            mix.text(value.spelled());
        }
        if let Some(LogPlace { fence, segment, offset, length, dropped }) = log {
            mix.words(&[3, fence.0, u64::from(*segment), *offset, *length, *dropped]);
        }
        mix.text(last_lines);
        Fence(mix.0).hash()
    }
}

/// A hash that takes eight bytes at a time.
struct Mix(u64);

impl Mix {
    fn word(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    }

    fn words(&mut self, words: &[u64]) {
        words.iter().for_each(|word| self.word(*word));
    }

    fn text(&mut self, text: &str) {
        self.word(text.len() as u64);
        for part in text.as_bytes().chunks(8) {
            let mut word = [0; 8];
            word[..part.len()].copy_from_slice(part);
            self.word(u64::from_le_bytes(word));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Ending {
    Succeeded,
    Failed(ExitReason),
    /// Stopped because its run was cancelled.
    Cancelled,
}

/// The machine-readable cause of a failure; [`Outcome::last_lines`] is for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ExitReason {
    Code(u8),
    Signal(u8),
    /// The time limit of the attempt passed.
    TimeLimit,
    /// The program could not be started; holds the errno.
    NotStarted(i32),
    /// The outputs or exports could not be parsed, or were too large.
    BadOutput,
    /// Killed by the kernel's OOM killer.
    OutOfMemory,
}

/// One output of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputValue {
    /// The kind and the name, as [`crate::output`] encodes them.
    pub name: Arc<str>,
    pub value: Value,
    pub way: OutputWay,
}

/// How an output was written, which decides how the items of a map are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum OutputWay {
    /// A line in the file `$DAGMAR_OUTPUT`: the items of a map make a list.
    File,
    /// An exported `*_PRM_*` variable whose text has changed: the last item of a map wins.
    Variable,
}

/// A range in a worker's log segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LogPlace {
    /// The trial whose chunks these are; chunks of concurrent trials lie between them.
    pub fence: Fence,
    pub segment: u32,
    pub offset: u64,
    pub length: u64,
    /// Bytes that were read but not kept, because the output was too long.
    pub dropped: u64,
}

impl LogPlace {
    /// True if the process that captured the output died before it recorded the range; the chunks
    /// can still be found by their fence.
    pub fn is_cut(&self) -> bool {
        self.length == 0 && self.dropped == 0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn outcomes_that_differ_anywhere_have_other_digests() {
        let output = |name: &str, value: &str, way| OutputValue {
            name: name.into(),
            value: Value::infer(value),
            way,
        };
        let plain = Outcome {
            fence: Fence(7),
            ending: Ending::Succeeded,
            began: WallTime(5),
            took: Span(9),
            outputs: Vec::new(),
            log: None,
            last_lines: "".into(),
        };
        let place = LogPlace { fence: Fence(7), segment: 1, offset: 2, length: 3, dropped: 4 };
        let ended = |ending| Outcome { ending, ..plain.clone() };
        let wrote =
            |outputs: &[OutputValue]| Outcome { outputs: outputs.to_vec(), ..plain.clone() };
        let (file, variable) = (OutputWay::File, OutputWay::Variable);
        let logged = |place| Outcome { log: Some(place), ..plain.clone() };
        let all = [
            plain.clone(),
            Outcome { fence: Fence(8), ..plain.clone() },
            Outcome { began: WallTime(6), ..plain.clone() },
            Outcome { took: Span(10), ..plain.clone() },
            Outcome { last_lines: "oh".into(), ..plain.clone() },
            ended(Ending::Cancelled),
            ended(Ending::Failed(ExitReason::Code(1))),
            ended(Ending::Failed(ExitReason::Code(2))),
            ended(Ending::Failed(ExitReason::Signal(1))),
            ended(Ending::Failed(ExitReason::TimeLimit)),
            ended(Ending::Failed(ExitReason::NotStarted(-1))),
            ended(Ending::Failed(ExitReason::BadOutput)),
            ended(Ending::Failed(ExitReason::OutOfMemory)),
            wrote(&[output("x", "1", file)]),
            wrote(&[output("x", "1", variable)]),
            wrote(&[output("x", "12", file)]),
            wrote(&[output("x1", "2", file)]),
            wrote(&[output("x", "1", file), output("y", "1", file)]),
            wrote(&[output("x", "\"longer than a word\"", file)]),
            logged(place),
            logged(LogPlace { dropped: 5, ..place }),
        ];
        let digests: BTreeSet<u64> = all.iter().map(Outcome::digest).collect();
        assert_eq!(digests.len(), all.len());
        assert_eq!(plain.digest(), plain.clone().digest());
    }
}
