//! `dagmar shell`: a shell in a step of an earlier run, with all that the step found there.
//!
//! The step runs alone, with a command that writes down its environment and waits. The shell starts
//! with this environment on the terminal of the user, and the step ends with the shell.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dagmar_api::RunLog;
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{RunLogEntry, Submission, spread};
use dagmar_runs::snapshots;
use dagmar_worker::container;

use crate::arguments::ShellArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;
use crate::render::Screen;
use dagmar_standalone::download;
use dagmar_standalone::live::Live;

use super::find::{Found, find};
use super::follow::{Verbosity, View};
use super::own::First;
use super::{Session, alone, finish, images, own, reproduce, run};

/// The folder in a live directory through which step and shell meet.
const FOLDER: &str = "shell";
/// The program that runs the command of the step.
const STEP: &str = "step";
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub fn perform(session: &Session, arguments: &ShellArguments) -> Done {
    let found = find(session, &arguments.step)?;
    let Some(path) = found.path.clone() else {
        let error = Error::new(Code::Usage, "a shell needs a step, and this is a whole run");
        return Err(error.with_help(format!("dagmar shell {}/STEP", found.run)).into());
    };
    let RunLog { record, graph, entries } = images::pinned_story(&found)?;
    let (run, mut context) = (record.run_id.clone(), record.context.clone());
    choose_project(&found, &path, &mut context)?;
    let whole = graph::decode(&graph);
    let whole = whole.map_err(|error| Error::new(Code::Damaged, format!("its graph {error}")))?;
    let values = alone::seen(record.clone(), entries, (&path, found.attempt))?;
    let values = (values.1, values.0);
    let (graph, parameters) =
        alone::for_session(&whole, &path, values, (&mut context, !arguments.in_place))?;

    // The session itself runs here, also if the run did not.
    let err = Screen { is_live: false, ..session.err };
    let mut here = session.local();
    here.err = err;
    here.project.prepare()?;
    finish::clean_up(&here.project)?;
    if session.cluster.is_some() {
        download::step_inputs(&*session.service, &here.directory, &context, &parameters)?;
    }
    context.code_snapshot =
        (!arguments.in_place).then(|| code(&here, (&run, &path), &graph, &context)).transpose()?;
    context.submitter = None;
    let live = own::claim(&here.project, None)?;
    live.note_terminal(Some(&begin(&live)?))?;
    let again = Submission::again(record, graph, dagmar_api::new_request_id()?);
    let run = live.run().clone();
    let submission = Submission { run: run.clone(), context, parameters, ..again };
    let exit = own::run_to_end(&here, live, First::Submit(submission), View::of(Verbosity::Quiet))?;
    // The session has values and files of the earlier run, which must not outlive that run. The
    // record of a failed session stays, since it says why no shell began.
    if exit != Exit::Failed {
        let run_ids = vec![run.to_string()];
        here.service
            .remove(dagmar_proto::v1::RemoveRunsRequest { run_ids, ..Default::default() })?;
    }
    Ok(exit)
}

/// Leaves only the project that the step had in the context of a mended run.
fn choose_project(found: &Found, path: &str, context: &mut RunContext) -> Result<(), Error> {
    if snapshots::projects(context).len() > 1 {
        for entry in found.runs.run_log(&found.run)?.entries {
            spread(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = entry
                    && *node.path == *path
                    && let Some(own) = snapshots::other_project(context, &node, found.attempt)
                {
                    context.code_snapshot = Some(own);
                }
                Ok::<(), Error>(())
            })?;
        }
    }
    context.forget_other_snapshots();
    Ok(())
}

/// The files of the project that the step gets. A run in place has kept none, so these are the
/// files as they lie here now.
fn code(
    here: &Session,
    (run, path): (&RunId, &str),
    graph: &[u8],
    context: &RunContext,
) -> Result<Digest, Error> {
    let exported = || context.exported_snapshot.filter(|_| !own::is_project_of(here, context));
    if let Some(manifest) = context.code_snapshot.or_else(exported) {
        reproduce::check_copies(here, run, manifest)?;
        here.hint(&format!("a copy of the project as {run} had it; it goes when you leave"));
        return Ok(manifest);
    }
    let step = shell_word(&format!("{run}/{}", bracketed(path)));
    let code = run::copy_project(here, graph, Verbosity::Normal).map_err(|error| {
        error.with_help(format!("dagmar shell --in-place {step}    starts it in this directory"))
    })?;
    here.hint(&format!(
        "a copy of today's files, as {run} kept none; it goes when you leave (--in-place: no copy)"
    ));
    Ok(code)
}

/// Makes the folder to which the step writes its environment, and starts the shell once it is
/// there.
fn begin(live: &Live) -> Result<PathBuf, Error> {
    let folder = live.dir().join(FOLDER);
    let fault = |error| Error::storage("make", &folder, &error);
    fs::create_dir(&folder).map_err(fault)?;
    let own = folder.clone();
    let wait = move || {
        // The folder goes with the run, if that ends before the step begins.
        while own.exists() && !own.join("environment").exists() {
            std::thread::sleep(LOOK_EVERY);
        }
        if let Err(error) = run_shell(&own) {
            eprintln!("no shell for this step: {error}");
        }
        // Without the folder nobody waits for this.
        let _ = fs::write(own.join("end"), "");
    };
    std::thread::Builder::new().name("shell".to_owned()).spawn(wait).map_err(fault)?;
    Ok(folder)
}

fn run_shell(folder: &Path) -> io::Result<()> {
    let read = |name: &str| fs::read(folder.join(name));
    let (words, environment) = (read("words")?, read("environment")?);
    let words = words.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    let words: Vec<_> = words.map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    // A step in a container has its shell there, too.
    let (shell, words) = container::shell(&words, folder).unwrap_or((vec![shell], words));
    let words: Vec<_> = words.iter().map(|word| shell_word(word)).collect();
    let step = folder.join(STEP);
    fs::write(&step, format!("#!/bin/sh\nexec {}\n", words.join(" ")))?;
    fs::set_permissions(&step, fs::Permissions::from_mode(0o755))?;

    let entries = environment.split(|byte| *byte == 0).filter_map(|entry| {
        let equals = entry.iter().position(|byte| *byte == b'=')?;
        Some((OsStr::from_bytes(&entry[..equals]), OsStr::from_bytes(&entry[equals + 1..])))
    });
    let mut path = folder.as_os_str().to_owned();
    let known = entries.clone().find(|(name, _)| *name == "PATH").map(|(_, value)| value);
    path.push(":");
    path.push(known.unwrap_or(OsStr::new("/usr/local/bin:/usr/bin:/bin")));
    eprintln!("type `{STEP}` to run the command of the step, and `exit` to leave");
    let directory = read("directory")?;
    let directory = OsStr::from_bytes(directory.strip_suffix(b"\n").unwrap_or(&directory));
    let mut command = Command::new(&shell[0]);
    command.args(&shell[1..]).env_clear().envs(entries).env("PATH", path);
    command.current_dir(directory).status().map(|_| ())
}
