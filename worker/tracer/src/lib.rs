//! Observes which files a command reads and writes, and whether it uses the network.
//!
//! The tracer is a launcher: `BINARY __trace REPORT COMMAND…` runs the command under ptrace, with a
//! seccomp filter that stops only the system calls that name a path or an address. It writes its
//! report when the command has ended, and exits like the command. The worker then turns the report
//! into observations with [`observe`].
//!
//! A traced program can announce what its system calls do not show, by looking up a path below
//! `/dev/null/dagmar`. Without a tracer the lookup fails and has no effect.
//!
//! | path | meaning |
//! |---|---|
//! | `ignore` | the thread's next traced call is not an input |
//! | `packages` | the thread's next listing only looks for package metadata |
//! | `path-files` | the thread's next listing only looks for Python's `.pth` files |
//! | `value/NAME` | the step has looked up this parameter |
//! | `values` | the step has seen all parameters |
//! | `module/SHA256/PATH` | the step has imported this source from the absolute `PATH` |
//! | `called/NAME` | the step has called the task or pipeline that was defined with this name |
//! | `artifacts/PATTERN` | the step has asked its worker for these artifacts |
//! | `begin/PATH` | an item begins, whose report goes to the absolute `PATH` instead of `REPORT` |
//! | `own/PATH` | nothing at or below the absolute `PATH` is an input of later items |
//! | `end` | the item has ended; its report is written before the lookup returns |
//!
//! A resident process serves one item after another. The report of an item has its own writes, and
//! everything else that the process has done so far (decision 0071).

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod calls;
mod network;
mod observe;
mod paths;
mod recorder;
pub mod report;
mod seccomp_filter;
mod tracee;
mod tracer;

use std::ffi::OsString;

use std::process::ExitCode;

pub use observe::{Layout, Observed, observe};
use recorder::Recorder;
use report::Report;

/// The first argument that makes a program a tracer.
pub const ARGUMENT: &str = "__trace";

/// Runs the tracer. It must be the only thread of its process.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    main_with(arguments, &|_| {})
}

/// Like [`main`], for a tracer that sees other paths than its worker, as in a container. `translate`
/// changes each report before it is written.
pub fn main_with(
    mut arguments: impl Iterator<Item = OsString>,
    translate: &dyn Fn(&mut Report),
) -> ExitCode {
    let (Some(report_path), Some(program)) = (arguments.next(), arguments.next()) else {
        eprintln!("`{ARGUMENT}` is for internal use and needs a report file and a command");
        return ExitCode::from(2);
    };
    let recorder = Recorder::new(report_path.into(), translate);
    match tracer::run(recorder, &program, &arguments.collect::<Vec<_>>()) {
        Ok(status) => tracer::exit_like(status),
        Err(error) => {
            eprintln!("dagmar: cannot start `{}`: {error}", program.display());
            ExitCode::from(tracer::CANNOT_EXECUTE)
        }
    }
}
