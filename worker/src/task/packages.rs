//! Fingerprints of installed Python packages, in a virtual environment or an interpreter in PATH.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use dagmar_common::ids::Digest;
use dagmar_daemon::subprocess;
use dagmar_storage::hash;
use dagmar_supervisor::sync::lock;

use crate::{run_as, untrusted_files};

/// Hashes by package. Another version of a package has another one.
pub type Packages = BTreeMap<String, Digest>;

/// Prints the Python version, then one package directory per line.
const PROBE_SCRIPT: &str = "import sys
print(sys.version.split()[0])
print('\\n'.join(path for path in sys.path if path.endswith('-packages')))";
/// How long a probe is valid: a shim in PATH may switch to another interpreter.
const PROBE_TTL: Duration = Duration::from_secs(10);
/// The file in which an installer records the hash of each file of a package.
const RECORD: &str = "RECORD";
/// Only this much of such a file is hashed. Real ones have a few megabytes at most.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// The version of an interpreter, and the directories of its packages.
type Probe = (String, Vec<PathBuf>);

/// The time at which something was last installed in a directory, and all packages there.
type Installed = ((i64, i64), Packages);

static PROBES: Mutex<BTreeMap<PathBuf, (Instant, Option<Probe>)>> = Mutex::new(BTreeMap::new());
static INSTALLED_BY_DIR: Mutex<BTreeMap<PathBuf, Installed>> = Mutex::new(BTreeMap::new());

/// The version and the packages of the interpreter that `name` is in this environment.
pub fn of_interpreter(
    name: &str,
    environment: &[(OsString, OsString)],
) -> Option<(String, Packages)> {
    // Run only Python interpreters, and never one from a submitter's project.
    if name.contains('/') || !name.starts_with("python") {
        return None;
    }
    let variable = |key: &str| {
        environment.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_os_str())
    };
    let active = variable("VIRTUAL_ENV").map(|dir| Path::new(dir).join("bin"));
    let others = variable("PATH").into_iter().flat_map(std::env::split_paths);
    let program = active.into_iter().chain(others).map(|dir| dir.join(name));
    let program = run_as::impersonate(|| program.into_iter().find(|program| program.is_file()))?;
    let (version, dirs) = probe(&program, environment)?;
    let mut packages = Packages::new();
    // The first directory wins, as for an import.
    dirs.iter().rev().for_each(|dir| packages.extend(run_as::impersonate(|| installed(dir))));
    Some((version, packages))
}

fn probe(program: &Path, environment: &[(OsString, OsString)]) -> Option<Probe> {
    // The lock is not held while the interpreter runs: a slow one must not delay other steps.
    if let Some((at, result)) = lock(&PROBES).get(program)
        && at.elapsed() < PROBE_TTL
    {
        return result.clone();
    }
    // The interpreter runs whatever steps have left in their home directory.
    let mut command = run_as::helper_command(program);
    let directory = match run_as::current() {
        Some(_) => Path::new("/"),
        None => {
            command.env_clear().envs(environment.iter().cloned());
            Path::new(".")
        }
    };
    let stdout = subprocess::run(
        command.args(["-c", PROBE_SCRIPT]).current_dir(directory),
        b"",
        subprocess::TIMEOUT,
    )
    .ok();
    let stdout = stdout.and_then(|stdout| String::from_utf8(stdout).ok()).unwrap_or_default();
    let mut lines = stdout.lines().filter(|line| !line.is_empty());
    let result = lines.next().map(|version| (version.to_owned(), lines.map(Into::into).collect()));
    lock(&PROBES).insert(program.to_owned(), (Instant::now(), result.clone()));
    result
}

/// The packages in a directory, read again when something was installed there.
fn installed(dir: &Path) -> Packages {
    let Ok(metadata) = fs::metadata(dir) else { return Packages::new() };
    let changed = (metadata.mtime(), metadata.mtime_nsec());
    if let Some((_, packages)) = lock(&INSTALLED_BY_DIR).get(dir).filter(|(at, _)| *at == changed) {
        return packages.clone();
    }
    let packages = fingerprint_by_content(&[dir.to_owned()]);
    lock(&INSTALLED_BY_DIR).insert(dir.to_owned(), (changed, packages.clone()));
    packages
}

/// The directories of packages in a virtual environment.
pub fn site_packages_dirs(environment: &Path) -> Vec<PathBuf> {
    let libraries = entries(&environment.join("lib")).into_iter();
    let names = ["site-packages", "dist-packages"];
    libraries.flat_map(|python| names.map(|name| python.join(name))).collect()
}

/// Fingerprints packages by the names, sizes and times of their files. This detects every change,
/// but is specific to one machine.
pub fn fingerprint_by_mtime(dirs: &[PathBuf]) -> Packages {
    fingerprint(dirs, &|path, metadata| {
        let changed = (metadata.mtime(), metadata.mtime_nsec());
        metadata.is_file().then(|| format!("{} {} {changed:?}\n", path.display(), metadata.len()))
    })
}

/// Fingerprints packages by the names and sizes of their files and by the installer's record, so
/// that identical packages match across machines.
pub fn fingerprint_by_content(dirs: &[PathBuf]) -> Packages {
    fingerprint(dirs, &|path, metadata| {
        let inside = dirs.iter().find_map(|dir| path.strip_prefix(dir).ok())?;
        if metadata.is_dir() {
            // The name of a metadata directory contains the version.
            return (inside.components().count() == 1).then(|| format!("{}\n", inside.display()));
        }
        let record = path.ends_with(RECORD).then(|| untrusted_files::open(path).ok()).flatten();
        let recorded = record.and_then(|file| hash(file.take(RECORD_BYTES_MAX)).ok());
        let recorded = recorded.map(|hash| hash.to_string()).unwrap_or_default();
        Some(format!("{} {} {recorded}\n", inside.display(), metadata.len()))
    })
}

fn fingerprint(dirs: &[PathBuf], line: &dyn Fn(&Path, &Metadata) -> Option<String>) -> Packages {
    let line = |path: PathBuf| line(&path, &fs::metadata(&path).ok()?);
    let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let all = dirs.iter().flat_map(|dir| entries(dir));
    for package in all.filter(|path| !path.ends_with("__pycache__")) {
        // `six.py` and `six-1.16.dist-info` belong together.
        let name = package.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let name = name.split(['-', '.']).next().unwrap_or_default();
        let inside = if package.is_dir() { entries(&package) } else { Vec::new() };
        let lines: Vec<_> = inside.into_iter().chain([package]).filter_map(line).collect();
        if !lines.is_empty() {
            packages.entry(name.to_owned()).or_default().extend(lines);
        }
    }
    let hashed = packages.into_iter().map(|(name, lines)| {
        let lines: String = lines.into_iter().collect();
        (name, Digest::of(lines.as_bytes()))
    });
    hashed.collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn an_interpreter_in_path_reports_its_version_and_packages() {
        let directory = TempDir::new().unwrap();
        let root = fs::canonicalize(directory.path()).unwrap();
        let dir = root.join("lib/site-packages");
        let install = |version: &str| {
            let _ = fs::remove_dir_all(&dir);
            let info = dir.join(format!("tiny-{version}.dist-info"));
            fs::create_dir_all(&info).unwrap();
            fs::write(info.join(RECORD), format!("tiny.py,sha256={version},9")).unwrap();
            fs::write(dir.join("tiny.py"), "V = 1").unwrap();
            fs::write(dir.join("same.py"), "").unwrap();
        };
        install("1.0");
        let program = root.join("bin/python3");
        fs::create_dir(root.join("bin")).unwrap();
        let text = format!("#!/bin/sh\necho 3.12.4\necho '{}'\n", dir.display());
        fs::write(&program, text).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        for variable in [("PATH", root.join("bin")), ("VIRTUAL_ENV", root.clone())] {
            let environment = [(variable.0.into(), variable.1.into_os_string())];
            let lookup = |name| of_interpreter(name, &environment);
            install("1.0");
            let (version, before) = lookup("python3").unwrap();
            assert_eq!((&*version, before.len()), ("3.12.4", 2), "{before:?}");
            install("2.0");
            let (_, after) = lookup("python3").unwrap();
            let changed = after.iter().filter(|(name, hash)| before.get(*name) != Some(*hash));
            assert_eq!(changed.map(|(name, _)| &**name).collect::<Vec<_>>(), ["tiny"]);
            assert_eq!(
                [lookup("python9"), lookup("bin/python3"), lookup("sh")],
                [None, None, None]
            );
        }
    }
}
