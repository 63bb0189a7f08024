//! The test programs of the copy, built once for all mutants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value as Json;

use super::table::Mutant;

/// A test program: the folder of its package, and its name (`None` for the tests within `src`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Program {
    pub package: String,
    target: Option<String>,
}

impl Program {
    /// The program with the test `file.rs::name`.
    pub fn of(tree: &Path, test: &str) -> Result<Program, String> {
        let file = Path::new(test.split("::").next().unwrap_or_default());
        let mut folders = file.ancestors().skip(1).filter(|folder| !folder.as_os_str().is_empty());
        let package = folders.find(|folder| tree.join(folder).join("Cargo.toml").exists());
        let package = package.ok_or_else(|| format!("no package has the test {test}"))?;
        let inside = file.strip_prefix(package).unwrap_or(file);
        let inside = inside.strip_prefix("tests").unwrap_or(inside);
        let first = match tree.join(package).join("main.rs").exists() {
            // The whole package is one test program.
            true => package.file_name(),
            false => Path::new(inside.iter().next().unwrap_or_default()).file_stem(),
        };
        let name = first.unwrap_or_default().to_string_lossy().into_owned();
        let target = Some(name).filter(|name| name != "src");
        Ok(Program { package: package.to_string_lossy().into_owned(), target })
    }

    fn manifest(&self, tree: &Path) -> PathBuf {
        tree.join(&self.package).join("Cargo.toml")
    }

    /// True for the message of cargo that names the executable of this program.
    fn is_in(&self, message: &Json, tree: &Path) -> bool {
        let kind = if self.target.is_some() { "test" } else { "lib" };
        let name = &message["target"]["name"];
        message["manifest_path"].as_str().map(Path::new) == Some(&self.manifest(tree))
            && message["target"]["kind"][0] == kind
            && self.target.as_ref().is_none_or(|target| name == target.as_str())
    }
}

/// Builds the programs that the tests of these mutants need, in one go: cargo would build shared
/// libraries again for each package by itself.
pub fn build(
    tree: &Path,
    (target, shared): (&Path, &Path),
    mutants: &[Mutant],
) -> Result<BTreeMap<Program, PathBuf>, String> {
    let programs = mutants.iter().map(|mutant| Program::of(tree, &mutant.test));
    let programs: BTreeSet<Program> = programs.collect::<Result<_, _>>()?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    // As JSON, since woven code has needless brackets that nobody wants to be warned of.
    cargo.args(["test", "--locked", "--no-run", "--message-format=json"]);
    cargo.args(["--config", concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/optimized.toml")]);
    // Libraries of others are built already; newer versions of cargo take them from there.
    cargo.env("CARGO_TARGET_DIR", target).env("CARGO_BUILD_BUILD_DIR", shared).current_dir(tree);
    for program in &programs {
        cargo.arg("--package").arg(name_of(&program.manifest(tree))?);
        if let Some(name) = &program.target {
            cargo.args(["--test", name]);
        }
    }
    if programs.iter().any(|program| program.target.is_none()) {
        cargo.arg("--lib");
    }
    let forget = || {
        forget_members(shared).map_err(|why| format!("an earlier build cannot be forgotten: {why}"))
    };
    forget()?;
    let output = cargo.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    forget()?;
    let output = output.map_err(|why| format!("cargo does not start: {why}"))?;
    let messages = String::from_utf8_lossy(&output.stdout).into_owned();
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok());
    let messages: Vec<Json> = messages.collect();
    if !output.status.success() {
        let errors = messages.iter().filter(|message| message["message"]["level"] == "error");
        let errors: String =
            errors.filter_map(|message| message["message"]["rendered"].as_str()).collect();
        return Err(format!("{errors}the copy in {} does not compile", tree.display()));
    }
    let made = messages.iter().filter(|message| message["executable"].is_string());
    let made: Vec<&Json> = made.collect();
    let path_of = |program: Program| {
        let message = made.iter().find(|message| program.is_in(message, tree));
        let path = message.and_then(|message| message["executable"].as_str()).map(PathBuf::from);
        let path = path.ok_or_else(|| format!("cargo built no tests for {program:?}"))?;
        Ok((program, path))
    };
    programs.into_iter().map(path_of).collect()
}

/// Makes cargo build the members of the workspace again. It takes those of the copy for those of
/// the repository, and the other way round, since both lie at the same place in their workspace.
fn forget_members(shared: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(shared.join("debug/.fingerprint"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("dagmar") {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

fn name_of(manifest: &Path) -> Result<String, String> {
    let text = std::fs::read_to_string(manifest).map_err(|why| why.to_string())?;
    let table: toml::Table =
        text.parse().map_err(|why| format!("{}: {why}", manifest.display()))?;
    let name = table["package"]["name"].as_str().unwrap_or_default();
    Ok(name.to_owned())
}
