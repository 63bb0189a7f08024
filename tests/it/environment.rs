//! Prepares the environment that all tests, and the processes that they start, inherit.

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use tempfile::TempDir;

/// Holds the temporary files, tokens and caches of all processes, also of those that are killed.
static ROOT: OnceLock<PathBuf> = OnceLock::new();

/// The test harness has no hook for setup, so the C runtime calls this before `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = prepare;

extern "C" fn prepare() {
    // Tests of clusters wait for elections and timeouts, so one for each core leaves cores idle.
    if env::var_os("RUST_TEST_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // SAFETY: No other thread exists before `main`.
        unsafe { env::set_var("RUST_TEST_THREADS", (cores + 1).to_string()) };
    }
    if let Some(path) = path_without_python_shim() {
        // SAFETY: As above.
        unsafe { env::set_var("PATH", path) };
    }

    let root = ROOT.get_or_init(|| TempDir::new().expect("a temporary directory").keep());
    // Workers that run as root start steps as another user.
    fs::set_permissions(root, Permissions::from_mode(0o1777)).expect("it is ours");
    // SAFETY: As above.
    unsafe { env::set_var("TMPDIR", root) };
    for (variable, name) in [("XDG_RUNTIME_DIR", "run"), ("XDG_CACHE_HOME", "cache")] {
        let directory = root.join(name);
        fs::create_dir(&directory).expect("the directory is writable");
        // SAFETY: As above.
        unsafe { env::set_var(variable, directory) };
    }
    // SAFETY: The function does not unwind.
    unsafe { libc::atexit(remove_root) };
}

extern "C" fn remove_root() {
    if let Some(root) = ROOT.get() {
        let _ = fs::remove_dir_all(root);
    }
}

/// A `PATH` that starts with the real interpreter, if `python3` is a shim of pyenv, asdf or mise.
/// A shim takes longer than Python itself to start, and a cached step traces all that it does.
fn path_without_python_shim() -> Option<OsString> {
    let mut directories = Vec::from_iter(env::split_paths(&env::var_os("PATH")?));
    let python = directories
        .iter()
        .map(|directory| directory.join("python3"))
        .find(|file| file.exists())?;
    let is_shim = [python.canonicalize().ok()?, python.clone()]
        .iter()
        .any(|file| file.ends_with("shims/python3"));
    if !is_shim {
        return None;
    }

    let output = Command::new(python)
        .args(["-c", "import sys; print(sys.executable)"])
        .output()
        .ok()?;
    let interpreter = PathBuf::from(str::from_utf8(&output.stdout).ok()?.trim_end());
    directories.insert(0, interpreter.parent()?.to_owned());
    env::join_paths(directories).ok()
}
