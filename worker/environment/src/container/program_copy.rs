//! A copy of this program that runs in any image, because it brings its dynamic loader and its
//! libraries along. It is the init of a container, and its tracer.
//!
//! The originals are not mounted: an upgrade may have deleted the program, and an engine or a task
//! user may see nothing of this machine but the worker's directory.

use std::ffi::{CStr, OsStr, c_int, c_void};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use dagmar_storage::files::{self, AtomicFile, Durability};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::host::supervisor::current_exe;

/// The directory of the copy, in a tenant's directory.
pub const PROGRAM_DIR: &str = "program";
const PROGRAM: &str = "dagmar";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProgramCopy {
    pub(crate) directory: PathBuf,
    /// None if the program is linked statically.
    loader: Option<PathBuf>,
}

/// Makes the copy when the first step needs it.
pub struct ProgramInstaller {
    directory: PathBuf,
    installed: OnceLock<ProgramCopy>,
}

/// A shared object that this process has loaded.
struct Library {
    path: PathBuf,
    is_loader: bool,
}

impl ProgramInstaller {
    pub fn new(root: &Path) -> ProgramInstaller {
        ProgramInstaller {
            directory: root.join(PROGRAM_DIR),
            installed: OnceLock::new(),
        }
    }

    /// None if the copy cannot be made, so that the step runs without it. Call it outside of
    /// `run_as::impersonate`.
    pub fn get(&self) -> Option<&ProgramCopy> {
        if let Some(copy) = self.installed.get() {
            return Some(copy);
        }
        match ProgramCopy::create(&self.directory) {
            Ok(copy) => Some(self.installed.get_or_init(|| copy)),
            Err(error) => {
                let directory = self.directory.display();
                warn!("cannot copy this program for containers to {directory}: {error}");
                None
            }
        }
    }
}

impl ProgramCopy {
    fn create(directory: &Path) -> io::Result<ProgramCopy> {
        fs::create_dir_all(directory)?;
        files::remove_stale_temp_files(directory);
        copy_executable(&current_exe(), &directory.join(PROGRAM))?;

        let mut loader = None;
        for library in loaded_libraries() {
            let copy = directory.join(library.path.file_name().unwrap_or_default());
            copy_executable(&library.path, &copy)?;
            if library.is_loader {
                loader = Some(copy);
            }
        }
        Ok(ProgramCopy {
            directory: directory.to_owned(),
            loader,
        })
    }

    /// The command line that starts the program. Unlike `LD_LIBRARY_PATH`, the option of the loader
    /// does not affect the step.
    pub fn argv(&self) -> Vec<String> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let program = text(&self.directory.join(PROGRAM));
        match &self.loader {
            Some(loader) => vec![
                text(loader),
                "--library-path".to_owned(),
                // The directory of the program. The loader would split its name at a colon.
                "$ORIGIN".to_owned(),
                program,
            ],
            None => vec![program],
        }
    }
}

/// Replaces `target` by renaming, since the steps of an earlier daemon may still be running it.
fn copy_executable(source: &Path, target: &Path) -> io::Result<()> {
    let copy = AtomicFile::create(target)?;
    let mut file = copy.as_file();
    io::copy(&mut File::open(source)?, &mut file)?;
    file.set_permissions(Permissions::from_mode(0o755))?;
    copy.commit(Durability::None)?;
    Ok(())
}

/// The libraries under the names by which the loader has looked for them. /proc shows only the
/// targets of those links.
fn loaded_libraries() -> Vec<Library> {
    unsafe extern "C" fn add(info: *mut libc::dl_phdr_info, _: usize, list: *mut c_void) -> c_int {
        // SAFETY: the C library passes a valid description, and `list` is the vector below.
        unsafe {
            let name = CStr::from_ptr((*info).dlpi_name).to_bytes();
            // The program itself and the kernel's vDSO have no path.
            if name.contains(&b'/') {
                (*list.cast::<Vec<Library>>()).push(Library {
                    path: OsStr::from_bytes(name).into(),
                    is_loader: (*info).dlpi_addr == libc::getauxval(libc::AT_BASE),
                });
            }
        }
        0
    }

    let mut libraries: Vec<Library> = Vec::new();
    // SAFETY: `add` uses the pointer only during this call.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut libraries).cast()) };
    libraries
}
