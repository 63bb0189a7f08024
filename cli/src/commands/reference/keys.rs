//! Generates the reference pages for pipeline files and configuration files.
//!
//! The compiler has a table of [`Keys`] for each kind of YAML mapping, such as a task or a map
//! step. Each table becomes a section with one row for each key.

use dagmar_compiler::reference::{CONFIGURATION_TABLES, Key, Keys, Presence, pipeline_tables};

use super::markdown::{Page, anchor, code_list, escape, join, link};
use super::variables::VARIABLES;

const SOURCE: &str = "language/compiler/src/spec/key_tables";

const PIPELINE_INTRODUCTION: &str = "\
A pipeline is a YAML file with the keys on this page. `dagmar lint FILE` checks a file, `dagmar help KEY` explains
a key, and `dagmar compile --schema` prints a JSON Schema for completion in editors.

- Unknown keys are errors, unless they start with `x-`. Use such keys for notes and YAML anchors. A program that
  generates YAML can start a mapping with `x-written-at: FILE:LINE`, so that errors point to its own source.
- A **duration** is a number with a unit: `500ms`, `90s`, `5m`, `2h` or `1d`. A bare number means seconds, and the
  maximum is 366 days.
- A **size** is a number with a unit: `MB`, `GB` or `TB`, or `MiB`, `GiB` or `TiB` for powers of 1024.
- A **boolean** is `true` or `false`. `yes`, `no`, `on` and `off` are strings.";

const CONFIGURATION_INTRODUCTION: &str = "\
Dagmar needs no configuration. An optional YAML file selects the services of a run, such as its executor, secret
provider and notifier, so that the same pipeline runs in different environments. Configuration files of Magnus and
runnable are accepted. For coordinators and workers, see [Daemons](daemons.md).

Dagmar reads the first of these files, and `dagmar lint -c FILE` shows what a file selects:

1. the file given with `-c FILE`
2. the file named in `DAGMAR_CONFIGURATION_FILE`
3. `runnable-config.yaml` in the current directory

Services that it does not select are taken from `magnus-config.yaml` in the current directory, if that exists. In
values, `$name` and `${name}` are replaced with the environment variable `DAGMAR_VAR_name`, and `$$` with `$`.";

pub fn pipeline() -> Page {
    let mut page = Page::new("Pipeline YAML reference", SOURCE);
    page.paragraph(PIPELINE_INTRODUCTION);
    for table in pipeline_tables() {
        section(&mut page, table);
    }
    page
}

pub fn configuration() -> Page {
    let mut page = Page::new("Configuration reference", SOURCE);
    page.paragraph(CONFIGURATION_INTRODUCTION);
    for table in CONFIGURATION_TABLES.iter() {
        section(&mut page, table);
    }

    page.heading(2, "Environment variables");
    page.paragraph(
        "The `dagmar` command reads these variables. For those that a step receives, see \
         [Step environment](step-environment.md).",
    );
    let rows = VARIABLES
        .iter()
        .map(|(name, text)| [code_list([name]), escape(text)]);
    page.table(["Variable", "Description"], rows);
    page
}

fn section(page: &mut Page, table: &Keys) {
    page.heading(2, table.title);
    let types: Vec<_> = table
        .types
        .iter()
        .map(|kind| format!("type: {kind}"))
        .collect();
    let types = (!types.is_empty()).then(|| format!("{}.", code_list(types)));
    let base = table
        .base
        .map(|base| format!("It also has the [common keys](#{}).", anchor(base.title)));
    let description = Some(escape(table.description));
    page.paragraph(&join(
        [types, description, base, table.guide.map(see)]
            .into_iter()
            .flatten(),
    ));

    // The introduction of the section gives the value of `type`.
    let keys = table
        .own
        .iter()
        .filter(|key| key.name != "type" || table.types.is_empty());
    page.table(
        ["Key", "Type", "Default", "Description"],
        keys.map(|key| row(table, key)),
    );

    // The step types, which share a base table, reserve the same keys. List them only for tasks.
    let repeats_task_keys = table.base.is_some() && table.id != "task";
    if !table.planned.is_empty() && !repeats_task_keys {
        page.paragraph(&format!(
            "Reserved, and not supported yet: {}.",
            code_list(table.planned)
        ));
    }
}

fn row(table: &Keys, key: &Key) -> [String; 4] {
    let is_in_pipeline = |table: &Keys| pipeline_tables().any(|other| other.id == table.id);
    let link_to_table = |nested: &Keys| {
        let link = link(nested.title);
        if is_in_pipeline(nested) == is_in_pipeline(table) {
            link
        } else {
            // Only the configuration refers to tables of the other page, never a pipeline.
            link.replace("](#", "](pipeline.md#")
        }
    };

    let default = match key.presence {
        Presence::Required => "required",
        Presence::Optional => "",
        Presence::Default(default) => default,
    };

    let aliases =
        (!key.aliases.is_empty()).then(|| format!("Also written {}.", code_list(key.aliases)));
    let guide = key
        .guide
        .filter(|guide| Some(*guide) != table.guide)
        .map(see);
    let description = join(
        [escape(key.description)]
            .into_iter()
            .chain(aliases)
            .chain(guide),
    );
    [
        code_list([key.name]),
        key.value.describe(&link_to_table),
        escape(default),
        description,
    ]
}

/// A sentence that links to a page such as `guides/retries`.
fn see(guide: &str) -> String {
    let stem = guide.rsplit('/').next().unwrap_or(guide);
    format!("See [{stem}](../{guide}.md).")
}
