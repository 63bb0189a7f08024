//! The last lines of an attempt that has timed out or crashed.
//!
//! Its log ends with the stacks of all threads, which would displace what the step has printed. So
//! they are replaced by the one line of the user's own code at which the step was.

use std::path::Path;

use dagmar_files::logs::tail::Tail;
use dagmar_files::logs::{LogStream, LogText};
use dagmar_supervisor::stacks::{SDK_FRAME, TIMEOUT_HEADING};
use dagmar_types::lease::{ExitReason, TrialStatus};

/// The end of the output in which stacks are looked for.
pub const SEARCHED_BYTES: u64 = 256 << 10;

/// What `faulthandler` prints first, and before the stack of the thread that has crashed.
const CRASH_HEADING: &str = "Fatal Python error: ";
const CRASHED_THREAD: &str = "Current thread ";
/// Its last line if it has left out threads.
const MORE_THREADS: &str = "...";
/// The signals that it handles: ILL, ABRT, BUS, FPE and SEGV. Also KILL, with which a launcher such
/// as Lightning ends the step when another rank has crashed.
const CRASH_SIGNALS: [u8; 6] = [4, 6, 7, 8, 11, 9];
/// A shell exits with this plus the signal that has ended its command.
const SIGNAL_CODE_BASE: u8 = 128;

/// Parts of the paths of Python's own modules and of installed packages.
const LIBRARY_PATHS: [&str; 5] = [
    "/lib/python",
    "/lib64/python",
    "/site-packages/",
    "<frozen ",
    SDK_FRAME,
];

/// A failure after which the log can have stacks.
#[derive(Clone, Copy)]
pub enum Interruption {
    Timeout,
    Crash,
}

impl Interruption {
    pub fn of(status: &TrialStatus) -> Option<Interruption> {
        let signal = match status {
            TrialStatus::Failed(ExitReason::TimeLimit) => return Some(Interruption::Timeout),
            TrialStatus::Failed(ExitReason::Signal(signal)) => *signal,
            TrialStatus::Failed(ExitReason::Code(code)) => code.checked_sub(SIGNAL_CODE_BASE)?,
            _ => return None,
        };
        CRASH_SIGNALS
            .contains(&signal)
            .then_some(Interruption::Crash)
    }

    /// None if the output has no stacks. Paths inside `directory` become relative.
    pub fn last_lines(self, output: &[LogText<Vec<u8>>], directory: &Path) -> Option<String> {
        let bytes = Vec::from_iter(output.iter().flat_map(|text| &text.bytes).copied());
        let text = String::from_utf8_lossy(&bytes);
        let mut tail = Tail::default();
        let (verb, location) = match self {
            Interruption::Timeout => {
                let (before, rest) = text.rsplit_once(&format!("\n{TIMEOUT_HEADING}\n"))?;
                let lines = rest.split_inclusive('\n');
                let indented = lines.take_while(|line| line.starts_with("  "));
                let (stacks, after) = rest.split_at(indented.map(str::len).sum());
                tail.push(LogStream::Stdout, before.as_bytes());
                tail.push(LogStream::Stderr, after.as_bytes());
                ("timed out", own_location(stacks, directory))
            }
            Interruption::Crash => {
                let start = text.rfind(CRASH_HEADING)?;
                let (before, stacks) = text.split_at(start + text[start..].find('\n')?);
                tail.push(LogStream::Stderr, before.as_bytes());
                ("crashed", crash_location(stacks, directory))
            }
        };

        let printed = tail.lines();
        let Some(location) = location else {
            return Some(printed);
        };
        // With its frames, an exception that the step has logged would pass for its error.
        let mut lines = Vec::from_iter(printed.lines().filter(|line| frame_of(line).is_none()));
        let message = format!("dagmar: {verb} at {location}");
        lines.push(&message);

        let mut summary = Tail::default();
        summary.push(LogStream::Stderr, lines.join("\n").as_bytes());
        Some(summary.lines())
    }
}

/// Where the thread was that has crashed. If that runs only library code, it works for the main
/// thread, which is listed last.
fn crash_location(stacks: &str, directory: &Path) -> Option<String> {
    let threads = stacks.split("\n\n").map(str::trim);
    let is_crashed = |stack: &&str| stack.starts_with(CRASHED_THREAD);
    let is_thread = |stack: &&str| {
        stack.starts_with(MORE_THREADS) || stack.lines().any(|line| frame_of(line).is_some())
    };
    let crashed = threads.clone().find(is_crashed);
    let main = threads.filter(is_thread).last();
    let mut candidates = crashed.into_iter().chain(main);
    candidates.find_map(|stack| own_location(stack, directory))
}

/// The first frame that is not in a library, as `FILE:LINE in FUNCTION`.
fn own_location(stacks: &str, directory: &Path) -> Option<String> {
    stacks.lines().find_map(|line| {
        let (file, line_and_function) = frame_of(line)?;
        if LIBRARY_PATHS.iter().any(|part| file.contains(part)) {
            return None;
        }
        let file = Path::new(file);
        let file = file.strip_prefix(directory).unwrap_or(file);
        Some(format!("{}:{line_and_function}", file.display()))
    })
}

/// Splits `File "a.py", line 7 in f` into its file, and what follows `line`.
fn frame_of(line: &str) -> Option<(&str, &str)> {
    let frame = line.trim_start().strip_prefix("File \"")?;
    frame.rsplit_once("\", line ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last_lines(interruption: Interruption, output: &str) -> Option<String> {
        let text = LogText {
            stream: LogStream::Stderr,
            at: None,
            omitted_bytes: 0,
            bytes: output.as_bytes().to_vec(),
        };
        interruption.last_lines(&[text], Path::new("/project"))
    }

    #[test]
    fn a_crash_names_the_own_line_of_the_thread_that_crashed() {
        let output = r#"  File "/project/flow.py", line 1, in handled
epoch 3
Fatal Python error: Segmentation fault

Thread 0x01 (most recent call first):
  File "/project/other.py", line 1 in wait

Current thread 0x02 (most recent call first):
  File "/usr/lib/python3.11/ctypes/__init__.py", line 519 in string_at
  File "/project/src/train.py", line 7 in decode
  File "/project/flow.py", line 20 in train

Extension modules: numpy.core._multiarray_umath (total: 1)
"#;
        assert_eq!(
            last_lines(Interruption::Crash, output).unwrap(),
            "epoch 3\nFatal Python error: Segmentation fault\n\
             dagmar: crashed at src/train.py:7 in decode"
        );
        assert_eq!(last_lines(Interruption::Crash, "Aborted\n"), None);

        // A thread of a native library is not listed.
        let of_library = output.replace(CRASHED_THREAD, "Thread ");
        let lines = last_lines(Interruption::Crash, &of_library).unwrap();
        assert!(lines.ends_with("src/train.py:7 in decode"), "{lines}");
        let without_main = of_library.replace("Extension modules", "...\n\nExtension modules");
        let lines = last_lines(Interruption::Crash, &without_main).unwrap();
        assert!(lines.ends_with("Segmentation fault"), "{lines}");
    }

    #[test]
    fn a_timeout_keeps_the_output_around_the_stacks() {
        let output = format!("epoch 3\n{TIMEOUT_HEADING}\n  Process 7 (sleeping): sleep\nsaved\n");
        assert_eq!(
            last_lines(Interruption::Timeout, &output).unwrap(),
            "epoch 3\nsaved"
        );
    }
}
