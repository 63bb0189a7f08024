//! The test binaries of the instrumented copy, built once for all mutants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value as Json;

use super::table::Mutant;

/// A test binary: the directory of its package, and its name (`None` for the tests within `src`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TestBinary {
    pub package: String,
    target: Option<String>,
}

impl TestBinary {
    /// The binary with the test `file.rs::name`.
    pub fn for_test(tree: &Path, test: &str) -> Result<TestBinary, String> {
        let file = Path::new(test.split("::").next().unwrap_or_default());
        let mut dirs = file
            .ancestors()
            .skip(1)
            .filter(|dir| !dir.as_os_str().is_empty());
        let package = dirs.find(|dir| tree.join(dir).join("Cargo.toml").exists());
        // The suites lie beside their package, and not in it.
        let package = package.or(file
            .starts_with("tests")
            .then_some(Path::new("tests/suites")));
        let package = package.ok_or_else(|| format!("no package has the test {test}"))?;
        let relative = file.strip_prefix(package).unwrap_or(file);
        let relative = relative.strip_prefix("tests").unwrap_or(relative);
        let first = if tree.join(package).join("main.rs").exists() {
            package.file_name()
        } else {
            Path::new(relative.iter().next().unwrap_or_default()).file_stem()
        };

        let name = first.unwrap_or_default().to_string_lossy().into_owned();
        let target = Some(name).filter(|name| name != "src");
        Ok(TestBinary {
            package: package.to_string_lossy().into_owned(),
            target,
        })
    }

    fn manifest(&self, tree: &Path) -> PathBuf {
        tree.join(&self.package).join("Cargo.toml")
    }

    /// True for the message of cargo that names the executable of this test binary.
    fn is_built_by(&self, message: &Json, tree: &Path) -> bool {
        let kind = if self.target.is_some() { "test" } else { "lib" };
        let name = &message["target"]["name"];
        message["manifest_path"].as_str().map(Path::new) == Some(&self.manifest(tree))
            && message["target"]["kind"][0] == kind
            && self
                .target
                .as_ref()
                .is_none_or(|target| name == target.as_str())
    }
}

/// Builds the binaries that the tests of these mutants need, in one go: cargo would build shared
/// libraries again for each package by itself.
pub fn build(
    tree: &Path,
    (target, shared): (&Path, &Path),
    mutants: &[Mutant],
) -> Result<BTreeMap<TestBinary, PathBuf>, String> {
    let binaries = mutants
        .iter()
        .map(|mutant| TestBinary::for_test(tree, &mutant.test));
    let binaries: BTreeSet<TestBinary> = binaries.collect::<Result<_, _>>()?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));

    // As JSON, which hides warnings about the redundant parentheses of instrumented code.
    cargo.args(["test", "--locked", "--no-run", "--message-format=json"]);
    cargo.args([
        "--config",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/optimized.toml"),
    ]);

    // Dependencies are built already; newer versions of cargo reuse them.
    cargo
        .env("CARGO_TARGET_DIR", target)
        .env("CARGO_BUILD_BUILD_DIR", shared)
        .current_dir(tree);
    for binary in &binaries {
        cargo
            .arg("--package")
            .arg(package_name(&binary.manifest(tree))?);
        if let Some(name) = &binary.target {
            cargo.args(["--test", name]);
        }
    }

    if binaries.iter().any(|binary| binary.target.is_none()) {
        cargo.arg("--lib");
    }
    let invalidate = || {
        invalidate_members(shared)
            .map_err(|error| format!("cannot invalidate an earlier build: {error}"))
    };
    invalidate()?;
    let output = cargo.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    invalidate()?;
    let output = output.map_err(|error| format!("cannot start cargo: {error}"))?;
    let messages = String::from_utf8_lossy(&output.stdout).into_owned();
    let messages = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Json>(line).ok());
    let messages: Vec<Json> = messages.collect();
    if !output.status.success() {
        let errors = messages
            .iter()
            .filter(|message| message["message"]["level"] == "error");
        let errors: String = errors
            .filter_map(|message| message["message"]["rendered"].as_str())
            .collect();
        return Err(format!(
            "{errors}the copy in {} does not compile",
            tree.display()
        ));
    }

    let artifacts = messages
        .iter()
        .filter(|message| message["executable"].is_string());
    let artifacts: Vec<&Json> = artifacts.collect();
    let path_of = |binary: TestBinary| {
        let message = artifacts
            .iter()
            .find(|message| binary.is_built_by(message, tree));
        let path = message
            .and_then(|message| message["executable"].as_str())
            .map(PathBuf::from);
        let path = path.ok_or_else(|| format!("cargo built no tests for {binary:?}"))?;
        Ok((binary, path))
    };
    binaries.into_iter().map(path_of).collect()
}

/// Makes cargo build the members of the workspace again. It confuses those of the copy with
/// those of the repository, since both have the same paths within their workspace.
fn invalidate_members(shared: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(shared.join("debug/.fingerprint"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("dagmar") {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

fn package_name(manifest: &Path) -> Result<String, String> {
    let text = std::fs::read_to_string(manifest).map_err(|error| error.to_string())?;
    let table: toml::Table = text
        .parse()
        .map_err(|error| format!("{}: {error}", manifest.display()))?;
    let name = table["package"]["name"].as_str().unwrap_or_default();
    Ok(name.to_owned())
}
