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
//! | `type/PATH` | if the thread's next lookup is of this `PATH`, it only asks what kind of file that is |
//! | `directory/PATH` | the thread will make the absolute `PATH` and its parents, and not mind if they exist |
//! | `packages` | the thread's next listing only looks for the metadata of the packages that the step asks for |
//! | `package/NAME`, `entry-points/GROUP`, `all-packages` | the step asks for these packages |
//! | `path-files` | the thread's next listing only looks for Python's `.pth` files |
//! | `search/NAME/…//PATH` | the thread will look up these names in the absolute `PATH`, until one exists |
//! | `value/NAME` | the step has looked up this parameter |
//! | `values` | the step has seen all parameters |
//! | `module/SHA256/PATH` | the step has imported this source from the absolute `PATH` |
//! | `called/NAME` | the step has called the task or pipeline that was defined with this name |
//! | `artifacts/PATTERN` | the step has asked its worker for these artifacts |
//! | `begin/PATH` | an item begins, whose report goes to the absolute `PATH` instead of `REPORT` |
//! | `join/PATH` | an item starts beside others; it announces `begin/PATH` only just before its `end` |
//! | `loaded` | a resident process has imported and constructed its function |
//! | `own/PATH` | nothing at or below the absolute `PATH` is an input of later items |
//! | `end` | the item has ended; its report is written before the lookup returns |
//! | `pause`, `resume` | nothing that a fork server does in between is recorded |
//! | `ready`, `ready/PATH` | a fork server has done its imports; each step has its own copy of `PATH` |
//!
//! Each stop costs two context switches. A program can avoid the stop for a lookup that it has
//! announced, or for a file that is no input: see `UNOBSERVED` in `seccomp_filter`.
//!
//! A resident process serves one item after another. The report of an item has its own writes, and
//! everything else that the process has done so far.
//!
//! The report of a step that was forked from a warm interpreter also has what that interpreter has
//! read: see [`fork_server`] and [`fork`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod attached;
mod bytecode;
mod concurrent_items;
mod content_use;
pub mod fork;
pub mod fork_server;
mod hard_links;
mod mkdir;
mod network;
mod observe;
mod other_writers;
mod paths;
mod preconditions;
mod recorder;
pub mod report;
mod runtime_files;
mod seccomp_filter;
mod side_files;
mod socket_diagnostics;
mod sockets;
mod startup_files;
mod syscalls;
mod tracee;
mod tracer;

use std::ffi::OsString;

use std::process::ExitCode;

use attached::Interaction;
pub use observe::{Layout, Observed, observe, observe_uses};
use recorder::Recorder;
use report::Report;
pub use side_files::{FileUpdate, IgnoreRules, SideFiles};
pub use tracer::exit_like;

/// The first argument that makes a program a tracer.
pub const ARGUMENT: &str = "__trace";

/// Runs the tracer. It must be the only thread of its process.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    main_with(arguments, &|_| {})
}

/// Like [`main`], for a tracer that sees other paths than its worker, as in a container. `translate`
/// changes each report before it is written.
pub fn main_with(
    arguments: impl Iterator<Item = OsString>,
    translate: &dyn Fn(&mut Report),
) -> ExitCode {
    run(arguments, translate, None)
}

/// Like [`main`], for an [`attached`] command.
pub fn main_attached(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    run(arguments, &|_| {}, Some(Interaction::watch()))
}

fn run(
    mut arguments: impl Iterator<Item = OsString>,
    translate: &dyn Fn(&mut Report),
    interaction: Option<Interaction>,
) -> ExitCode {
    let (Some(report_path), Some(program)) = (arguments.next(), arguments.next()) else {
        eprintln!("`{ARGUMENT}` is for internal use and needs a report file and a command");
        return ExitCode::from(2);
    };
    let recorder = Recorder::new(report_path.into(), translate);
    let arguments = Vec::from_iter(arguments);
    match tracer::run(recorder, &program, &arguments, interaction) {
        Ok(status) => exit_like(status),
        Err(error) => {
            eprintln!("dagmar: cannot start `{}`: {error}", program.display());
            ExitCode::from(tracer::CANNOT_EXECUTE)
        }
    }
}
