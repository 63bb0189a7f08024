//! Checks that this machine lets steps be traced.
//!
//! The cache depends on the tracer, which needs ptrace and seccomp. A sandbox can block either, so
//! the check traces a real command, and verifies that its read of a file was observed.

use std::fs;
use std::process::Stdio;

use dagmar_environment::host::supervisor::current_exe;
use dagmar_storage::trace::{FileHashes, TracedPath};
use dagmar_storage::{NoBlobs, files};
use dagmar_tracer::Layout;
use dagmar_types::error::{Code, Error};

const INPUT: &str = "input";

/// Traces a shell that reads one file. The program must call [`crate::reexec::dispatch`].
pub fn check() -> Result<(), Error> {
    let temp = files::private_temp_dir()?;
    let failed = |action, error| Error::storage(action, temp.path(), &error);
    let root = temp
        .path()
        .canonicalize()
        .map_err(|error| failed("resolve", error))?;
    let project = root.join("project");
    let report = root.join("report");
    fs::create_dir(&project)
        .and_then(|()| fs::write(project.join(INPUT), "x"))
        .map_err(|error| failed("write to", error))?;

    let output = dagmar_environment::host::run_as::command(current_exe())
        .arg(dagmar_tracer::ARGUMENT)
        .arg(&report)
        .args(["/bin/sh", "-c", &format!(": < {INPUT}")])
        .current_dir(&project)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| unavailable([error.to_string()]))?;

    let layout = Layout {
        project,
        ..Layout::default()
    };
    let observed = dagmar_tracer::observe(&report, &layout, &FileHashes::default(), &NoBlobs);
    let saw_input = observed
        .inputs
        .iter()
        .any(|input| input.path == TracedPath::new(INPUT));
    if output.status.success() && saw_input {
        return Ok(());
    }

    let messages = String::from_utf8_lossy(&output.stderr);
    let doubts = observed.doubts.iter().map(ToString::to_string);
    Err(unavailable(
        doubts.chain(messages.lines().map(str::to_owned)),
    ))
}

fn unavailable(causes: impl IntoIterator<Item = String>) -> Error {
    let error = Error::new(
        Code::Usage,
        "steps cannot be traced, so `cache: true` has no effect",
    );
    causes
        .into_iter()
        .fold(error, Error::with_detail)
        .with_detail("tracing needs ptrace and seccomp, which a sandbox or a debugger can prevent")
        .with_help("sysctl kernel.yama.ptrace_scope    must be 0 or 1")
}
