//! `dagmar convert`: converts Magnus and runnable files to Dagmar's syntax.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_compiler::{Conversion, ConversionNote, convert};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::render::text::escaped;
use crate::session::BaseSession;
use crate::terminal::stdout;

#[derive(Clone, Debug, Args)]
pub struct ConvertArguments {
    /// Pipelines, configuration files and Python programs to convert
    #[arg(required = true)]
    pub files: Vec<PathBuf>,
    /// Write the converted files to this directory. If omitted, only report the changes
    #[arg(short, long, value_name = "DIRECTORY")]
    pub output: Option<PathBuf>,
}

/// Reports the conversion of each file, and writes the result if an output directory is given.
pub fn execute(session: &BaseSession, arguments: &ConvertArguments) -> CommandResult {
    // Check all inputs and targets first, so that a wrong argument leaves no partial output.
    let texts = arguments
        .files
        .iter()
        .map(|file| read(file))
        .collect::<Result<Vec<_>, _>>()?;
    let targets = match &arguments.output {
        Some(dir) => Some(targets(dir, &arguments.files)?),
        None => None,
    };
    let mut out = stdout();
    let mut exit = Exit::Success;
    for (number, (file, text)) in arguments.files.iter().zip(&texts).enumerate() {
        let conversion = convert(file, text);
        print_notes(&mut out, file, &conversion)?;
        if conversion.is_unreadable {
            exit = Exit::Usage;
        } else if let Some(targets) = &targets {
            write(&targets[number], &conversion.text)?;
        }
    }

    out.flush()?;
    if arguments.output.is_none() {
        session.hint("no files were written; use -o DIRECTORY to write the converted files");
    }
    Ok(exit)
}

/// Marks what was converted with `+`, and what the user has to resolve with `!`.
fn print_notes(out: &mut impl Write, file: &Path, conversion: &Conversion) -> std::io::Result<()> {
    writeln!(out, "{}", escaped(&file.display().to_string()))?;
    for note in &conversion.translated {
        writeln!(out, "  + {}", format_note(note))?;
    }
    for note in &conversion.unresolved {
        writeln!(out, "  ! {}", format_note(note))?;
    }
    if conversion.translated.is_empty() && conversion.unresolved.is_empty() {
        writeln!(out, "  nothing to change")?;
    }
    Ok(())
}

fn read(file: &Path) -> Result<String, Error> {
    std::fs::read_to_string(file).map_err(|error| match error.kind() {
        std::io::ErrorKind::IsADirectory => directory_error(file),
        _ => Error::storage("read", file, &error),
    })
}

/// The output paths in `dir`, which mirror the input paths below their common ancestor. Fails
/// before anything is written if one of them exists.
fn targets(dir: &Path, files: &[PathBuf]) -> Result<Vec<PathBuf>, Error> {
    let absolute = files
        .iter()
        .map(|file| with_canonical_parent(file))
        .collect::<Result<Vec<_>, _>>()?;
    let mut common_ancestor = absolute
        .first()
        .and_then(|file| file.parent())
        .unwrap_or(Path::new("/"));
    while !absolute
        .iter()
        .all(|file| file.starts_with(common_ancestor))
    {
        common_ancestor = common_ancestor.parent().unwrap_or(Path::new("/"));
    }

    let targets: Vec<_> = absolute
        .iter()
        .map(|file| dir.join(file.strip_prefix(common_ancestor).unwrap_or(file)))
        .collect();
    match targets.iter().find(|target| target.exists()) {
        Some(target) => Err(exists_error(target)),
        None => Ok(targets),
    }
}

fn with_canonical_parent(file: &Path) -> Result<PathBuf, Error> {
    let parent = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let canonical =
        std::fs::canonicalize(parent).map_err(|error| Error::storage("read", file, &error))?;
    Ok(canonical.join(file.file_name().unwrap_or_default()))
}

fn directory_error(path: &Path) -> Error {
    let dir = shell_quote(&path.to_string_lossy());
    Error::new(
        Code::Usage,
        format!("{dir} is a directory, but `convert` expects files"),
    )
    .with_help(format!(
        "dagmar convert $(find {dir} -name '*.py' -o -name '*.y*ml')"
    ))
}

fn exists_error(target: &Path) -> Error {
    Error::new(
        Code::Storage,
        format!("{} already exists", target.display()),
    )
    .with_help("-o with a new directory")
}

/// Writes a new file; never overwrites.
fn write(path: &Path, text: &str) -> Result<(), Error> {
    let dir = path.parent().unwrap_or(path);
    std::fs::create_dir_all(dir).map_err(|error| Error::storage("create", dir, &error))?;
    let new = OpenOptions::new().write(true).create_new(true).open(path);
    let written = new.and_then(|mut new| new.write_all(text.as_bytes()));
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => exists_error(path),
        _ => Error::storage("write", path, &error),
    })
}

/// `line 3, 8: the text`
fn format_note(note: &ConversionNote) -> String {
    let lines: Vec<_> = note.lines.iter().map(usize::to_string).collect();
    match lines.as_slice() {
        [] => note.text.clone(),
        _ => format!("line {}: {}", lines.join(", "), note.text),
    }
}
