//! `dagmar init`: writes an example pipeline, and the schema with which editors check it.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use clap::Args;
use dagmar_storage::files;
use dagmar_types::error::{Code, Error, shell_quote};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

/// The example pipeline. Its first comment is replaced when it is written.
const EXAMPLE: &str = include_str!("../../../examples/hello.yaml");

/// The schema file. It is in the state directory, so it does not need to be committed.
const SCHEMA: &str = "schema.json";

#[derive(Clone, Debug, Args)]
pub struct InitArguments {
    /// Pipeline file to create
    #[arg(default_value = "pipeline.yaml")]
    file: PathBuf,
}

pub fn execute(session: &Session, arguments: &InitArguments) -> CommandResult {
    let path = session.project.working_dir().join(&arguments.file);
    let quoted_name = shell_quote(&arguments.file.display().to_string());
    let command = if quoted_name == "pipeline.yaml" {
        "dagmar run".to_owned()
    } else {
        format!("dagmar run {quoted_name}")
    };

    let created = OpenOptions::new().write(true).create_new(true).open(&path);
    let mut pipeline_file = created.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Error::new(
            Code::Usage,
            format!("{} already exists", arguments.file.display()),
        )
        .with_help(&command)
        .with_help("dagmar init other.yaml"),
        _ => Error::storage("write", &path, &error),
    })?;

    session.state()?.prepare()?;
    let schema = session.state()?.state_dir().join(SCHEMA);
    files::replace(
        &schema,
        format!("{:#}\n", dagmar_compiler::schema()).as_bytes(),
    )?;

    // Editors resolve the schema path relative to the pipeline file. So a path from the project's
    // root works only for a file in that root, and any other file gets the absolute path.
    let is_in_root = path.parent() == Some(session.project.root());
    let relative = schema
        .strip_prefix(session.project.root())
        .unwrap_or(&schema);
    let schema_path = if is_in_root { relative } else { &schema };
    let (_first_comment, example) = EXAMPLE.split_once("\n\n").unwrap_or_default();
    let text = format!(
        "# yaml-language-server: $schema={}\n#\n\
         #   {command}\n\
         #   {command} -p greeting=Hi -p 'people=[\"Alan\", \"Barbara\"]'\n\n{example}",
        schema_path.display(),
    );
    let written = pipeline_file.write_all(text.as_bytes());
    written.map_err(|error| Error::storage("write", &path, &error))?;
    print_line(format!(
        "created the example pipeline {quoted_name}\n  next   {command}"
    ))?;
    Ok(Exit::Success)
}
