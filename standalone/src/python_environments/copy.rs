//! Copies a Python virtual environment from the working tree to the temporary copy of the project
//! in which a run with recorded code executes.
//!
//! Scripts in `bin` name their environment by its absolute path, and editable packages name the
//! project. The copy gets the new paths, so that nothing in it leads back to the working tree.
//! Files are copied and not linked, because a step or an installer may write to them.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dagmar_storage::regular_file;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_types::project_environment::ORIGINALS_DIR;
use walkdir::WalkDir;

/// A larger file is a program or a library, and not something that an installer has generated.
const GENERATED_BYTES_MAX: u64 = 1 << 20;
/// Older versions of Linux cut off the first line of a script at this length.
const SHEBANG_BYTES_MAX: usize = 127;

/// The old and the new place of a directory.
#[derive(Clone, Copy)]
pub(super) struct Relocation<'a> {
    pub(crate) from: &'a Path,
    pub(crate) to: &'a Path,
}

impl Relocation<'_> {
    fn apply(&self, path: &Path) -> Option<PathBuf> {
        Some(self.to.join(path.strip_prefix(self.from).ok()?))
    }
}

pub(super) fn copy_environment(
    environment: Relocation<'_>,
    project: Relocation<'_>,
) -> io::Result<()> {
    // Python would reject the bytecode, because the copied sources have new modification times.
    let entries = WalkDir::new(environment.from).into_iter();
    for entry in entries.filter_entry(|entry| entry.file_name() != BYTECODE_DIR) {
        let entry = entry?;
        let source = entry.path();
        let Some(target) = environment.apply(source) else {
            continue;
        };

        if entry.file_type().is_dir() {
            fs::create_dir_all(target)?;
        } else if entry.file_type().is_symlink() {
            let link = fs::read_link(source)?;
            symlink(environment.apply(&link).unwrap_or(link), target)?;
        } else if entry.file_type().is_file() {
            copy_file(source, &target, environment, project)?;
        }
    }
    Ok(())
}

/// Whether an installer can change the environment at this canonical path without following a link
/// into another one.
pub(super) fn is_self_contained(environment: &Path) -> bool {
    // The deepest directory that matters is that of a package, `lib/python3.12/site-packages/six`.
    let entries = WalkDir::new(environment).max_depth(4).into_iter().flatten();
    entries
        .filter(|entry| entry.path_is_symlink() && entry.path().is_dir())
        .filter_map(|link| link.path().canonicalize().ok())
        .all(|target| target.starts_with(environment))
        && !environment.is_symlink()
}

fn copy_file(
    source: &Path,
    target: &Path,
    environment: Relocation<'_>,
    project: Relocation<'_>,
) -> io::Result<()> {
    let Some(replaced) = relocated_text(source, &[environment, project]) else {
        fs::copy(source, target)?;
        return Ok(());
    };
    fs::write(target, with_short_shebang(replaced))?;
    fs::set_permissions(target, fs::metadata(source)?.permissions())?;

    let relative = source
        .strip_prefix(environment.from)
        .map_err(io::Error::other)?;
    let original = environment.to.join(ORIGINALS_DIR).join(relative);
    fs::create_dir_all(original.parent().unwrap_or(environment.to))?;
    fs::copy(source, original)?;
    Ok(())
}

/// The content of a file with the new paths. None if the file can be copied unchanged.
fn relocated_text(file: &Path, relocations: &[Relocation<'_>]) -> Option<String> {
    let text = generated_text(file)?;
    let replaced = replace_paths(&text, relocations);
    (replaced != text).then_some(replaced)
}

/// Reads a text file, if it is in one of the places where installers write absolute paths.
fn generated_text(file: &Path) -> Option<String> {
    let parent = file.parent()?;
    let may_have_paths = parent.ends_with("bin")
        || parent.ends_with("site-packages")
        || file.ends_with("direct_url.json")
        || file.ends_with("kernel.json");
    if !may_have_paths {
        return None;
    }
    let bytes = regular_file::read(regular_file::open(file).ok()?, GENERATED_BYTES_MAX).ok()?;
    String::from_utf8(bytes).ok()
}

/// Replaces the old directories by the new ones. A new path contains the old one, so text that has
/// been replaced is not searched again.
fn replace_paths(text: &str, relocations: &[Relocation<'_>]) -> String {
    let Some((first, others)) = relocations.split_first() else {
        return text.to_owned();
    };
    let is_in_name = |character: char| character.is_alphanumeric() || "-_.".contains(character);
    let old = first.from.to_string_lossy();

    let mut replaced = String::new();
    let mut position = 0;
    for (start, _) in text.match_indices(&*old) {
        let end = start + old.len();
        // `/app` is not meant in `/srv/app` or in `/application`.
        if text[..start].ends_with(is_in_name) || text[end..].starts_with(is_in_name) {
            continue;
        }
        replaced += &replace_paths(&text[position..start], others);
        replaced += &first.to.to_string_lossy();
        position = end;
    }
    replaced + &replace_paths(&text[position..], others)
}

/// Starts a Python script through the shell if the path of its interpreter has become too long.
fn with_short_shebang(script: String) -> String {
    let Some((line, body)) = script.split_once('\n') else {
        return script;
    };
    match line.strip_prefix("#!") {
        Some(command) if line.len() > SHEBANG_BYTES_MAX && command.contains("/bin/python") => {
            // The shell executes the second line. Python reads it as a comment, because it skips a
            // form feed, which the shell takes for the start of a command that does not exist.
            format!("#!/bin/sh\n\x0c#/ 2>/dev/null; exec {command} \"$0\" \"$@\"\n{body}")
        }
        _ => script,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_are_replaced_and_each_once() {
        let relocations =
            [("/app/.venv", "/app/new/.venv"), ("/app", "/app/new")].map(|(from, to)| Relocation {
                from: Path::new(from),
                to: Path::new(to),
            });
        assert_eq!(
            replace_paths(
                "'/app' /app/.venv/bin /srv/app /apple file:///app/src",
                &relocations
            ),
            "'/app/new' /app/new/.venv/bin /srv/app /apple file:///app/new/src"
        );
    }

    #[test]
    fn an_environment_that_links_to_the_packages_of_another_is_not_changed() {
        let temp = tempfile::TempDir::new().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let environment = root.join("own");
        fs::create_dir_all(environment.join("lib")).unwrap();
        symlink("lib", environment.join("lib64")).unwrap();
        assert!(is_self_contained(&environment));

        symlink(&environment, root.join("link")).unwrap();
        assert!(!is_self_contained(&root.join("link")));
        symlink(&root, environment.join("lib/python3.12")).unwrap();
        assert!(!is_self_contained(&environment));
    }
}
