//! Prepares the environment that all tests, and the processes that they start, inherit.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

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
