//! Runs the tracer inside the container of a traced step.
//!
//! The processes of an engine do not descend from the client, so only a tracer in the container can
//! observe them. The worker provides a [`ProgramCopy`] that needs nothing from the image. The client
//! writes a [`Request`] to the file of the report, and puts that copy in front of the command. The
//! tracer then replaces the request with a report in the host's paths, which the worker reads like
//! that of any other step.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs, io};

use dagmar_tracer::report::Report;
use serde::{Deserialize, Serialize};

use super::mount_table::{Content, MountPoint, MountTable};
use super::mounts::{self, Source};
use super::spec::ContainerSpec;
use super::{BROKER_VARIABLE, ProgramCopy};
use crate::task::outputs;
use crate::task::python::STARTUP_DIR;

/// The first argument that makes a program the tracer in a container. The file of the report and
/// the command follow.
pub const ARGUMENT: &str = "__trace-container";

const PYTHON_PATH: &str = "PYTHONPATH";
const NOT_STARTED: &str =
    "the tracer cannot start in its container; check the step's log, and the image's LD_PRELOAD";

/// What the tracer cannot find out from inside the container.
#[derive(Serialize, Deserialize)]
struct Request {
    mounts: Vec<MountPoint>,
    /// The modules that adapt Python to the tracer.
    python_startup: PathBuf,
}

/// In a client: writes the request, and returns the words to put in front of the command.
pub(super) fn launcher(spec: &ContainerSpec, program: &ProgramCopy) -> io::Result<Vec<String>> {
    let request = Request {
        mounts: mount_points(spec)?,
        python_startup: spec.library.join(STARTUP_DIR),
    };
    let report = report_path();
    fs::write(&report, serde_json::to_vec(&request)?)?;

    let mut argv = program.argv();
    argv.push(ARGUMENT.to_owned());
    argv.push(report.to_string_lossy().into_owned());
    Ok(argv)
}

/// In a client: tells the worker why the step runs without the tracer.
pub(super) fn report_not_started() -> io::Result<()> {
    let report = report_path();
    // The failed container may have left a link here, to a file that it cannot reach itself.
    fs::remove_file(&report)?;
    untraced(NOT_STARTED.to_owned()).write(&report)
}

fn report_path() -> PathBuf {
    let output = env::var_os(mounts::OUTPUT).unwrap_or_default();
    outputs::report_path(Path::new(&output))
}

fn untraced(reason: String) -> Report {
    Report {
        gap: Some(reason),
        ..Report::default()
    }
}

fn mount_points(spec: &ContainerSpec) -> io::Result<Vec<MountPoint>> {
    // A broker can mount what the step's user cannot reach on the host.
    let content_of = |source: &Path| {
        source
            .canonicalize()
            .map_or(Content::Unknown, Content::Host)
    };

    let mut points = Vec::new();
    // A broker mounts the whole directory of the namespace, in which its socket is.
    if let Some(socket) = env::var_os(BROKER_VARIABLE)
        && let Some(root) = Path::new(&socket).parent()
    {
        points.push(MountPoint {
            target: root.to_owned(),
            content: content_of(root),
        });
    }

    for mount in mounts::mounts(spec)? {
        let content = match &mount.source {
            Source::Host(source) => content_of(source),
            Source::EmptyDirectory | Source::EmptyFile => Content::Container,
        };
        points.push(MountPoint {
            target: mount.target,
            content,
        });
    }
    Ok(points)
}

/// Runs the tracer in a container. It must be the only thread of its process.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let mut arguments = arguments.peekable();
    let request = arguments.peek().map(PathBuf::from).unwrap_or_default();
    let table = apply_request(&request);
    dagmar_tracer::main_with(arguments, &|report| match &table {
        Ok(table) => table.translate(report),
        Err(error) => *report = untraced(format!("cannot list its container's mounts: {error}")),
    })
}

fn apply_request(path: &Path) -> io::Result<MountTable> {
    let request: Request = serde_json::from_slice(&fs::read(path)?)?;

    // The worker cannot set this variable, since that would replace the image's own search path.
    let mut python_path = request.python_startup.into_os_string();
    if let Some(rest) = env::var_os(PYTHON_PATH).filter(|rest| !rest.is_empty()) {
        python_path.push(":");
        python_path.push(rest);
    }
    // SAFETY: this process has one thread.
    unsafe { env::set_var(PYTHON_PATH, python_path) };

    MountTable::of_this_container(request.mounts)
}
