//! Checks of a state directory that may have arrived with a cloned or unpacked project.
//!
//! Dagmar executes, writes and deletes files in `.dagmar`. A hostile project could ship one in
//! which `live` is a link to the user's home, for example. `Project::open` runs these checks before
//! any path in it is used.

use std::fs;
use std::path::Path;

use dagmar_storage::files;
use dagmar_submission::git;
use dagmar_types::error::{Code, Error, shell_quote};

use super::Project;
use crate::directories::canonical;
use crate::project::{CATALOG, DEV};

/// Refuses a state directory that git tracks, or that contains symbolic links.
pub fn check(project: &Project) -> Result<(), Error> {
    let state = project.state_dir();
    let name = shell_quote(&state.file_name().unwrap_or_default().to_string_lossy());
    if git::tracks(project.root(), state) {
        return Err(
            Error::new(Code::Forbidden, format!("{name} is tracked by git"))
                .with_detail(
                    "Dagmar executes and deletes files in its state directory, so it must not come \
                 from a repository",
                )
                .with_help(format!(
                    "git rm -r {name}    if it came with the repository"
                ))
                .with_help(format!(
                    "git rm -r --cached {name}    if you added it yourself"
                )),
        );
    }

    if !state.is_symlink() {
        return files::refuse_links(state, is_searched);
    }

    // Users may keep the whole directory on another disk.
    if !is_empty(state) && !has_state_layout(project) {
        let message =
            format!("{name} is a symbolic link to something other than a state directory");
        return Err(Error::new(Code::Forbidden, message)
            .with_detail("Dagmar deletes files in its state directory")
            .with_help(format!("rm {name}    removes only the link"))
            .with_help(format!(
                "ln -sfn EMPTY_DIRECTORY {name}    keeps runs on another disk"
            )));
    }

    files::refuse_links(&canonical(state)?, is_searched)
}

pub(crate) fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// Whether the state directory looks like one that Dagmar made. A file named `index` is not enough:
/// `.git` has one too.
fn has_state_layout(project: &Project) -> bool {
    let history = project.history();
    let Ok(index) = fs::symlink_metadata(history.index_path()) else {
        return false;
    };
    // The empty index is the first file of a new state directory.
    index.is_file()
        && (index.len() == 0 || (history.runs_dir().is_dir() && project.live().is_dir()))
}

/// Whether a subdirectory is searched for links before every command. `components` is its path
/// below the state directory, such as `["live", RUN, "logs"]`.
fn is_searched(components: &[&str]) -> bool {
    match components {
        // These grow without bound. They are checked when a run or the catalog is opened.
        ["runs" | CATALOG] => false,
        // Nothing is written through a link in it.
        ["results"] => false,
        // These hold files of steps, and are used only if they have a stamp.
        ["spare-inputs" | DEV] => false,
        // A copy of the project, which may contain links.
        ["live", _, crate::fresh_directory::DIRECTORY] => false,
        // Files of steps and their virtual environments, which may contain links. They are used only
        // by the steps of that run.
        [
            "live" | "bench",
            _,
            ..,
            "workspaces" | "scratch" | "inputs" | "tasks" | "dagmar",
        ] => false,
        _ => true,
    }
}
