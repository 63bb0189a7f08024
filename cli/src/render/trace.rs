//! The trace of a step, as lines or as JSON. Hashes of variables, secrets and credential files are
//! never shown.
//!
//! A trace records the files and network addresses that an attempt used. Its key holds the other
//! inputs, such as variables. A doubt is a reason not to trust the trace for caching.

use dagmar_storage::trace::{FileState, Observation, Trace, TracedPath};
use dagmar_types::formatting::format_count;
use dagmar_types::inputs::StepInput;
use serde_json::{Value as Json, json};

use super::text::escaped;

/// Project paths that the summary lists for each kind of access.
const PATHS_MAX: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Listed,
    /// A directory whose entries do not matter.
    Found,
    Absent,
    Written,
    Deleted,
}

struct AccessedPath<'a> {
    path: &'a TracedPath,
    access: Access,
    state: Option<&'a FileState>,
}

impl Access {
    const ALL: [Access; 6] = [
        Access::Read,
        Access::Listed,
        Access::Found,
        Access::Absent,
        Access::Written,
        Access::Deleted,
    ];

    fn label(self) -> &'static str {
        match self {
            Access::Read => "read",
            Access::Listed => "listed",
            Access::Found => "found",
            Access::Absent => "absent",
            Access::Written => "written",
            Access::Deleted => "deleted",
        }
    }
}

fn accessed_paths(trace: &Trace) -> impl Iterator<Item = AccessedPath<'_>> {
    let inputs = trace.inputs.iter().map(|input| {
        let (access, state) = match &input.observed {
            Observation::State(FileState::Absent)
            | Observation::AbsentOrEmpty
            | Observation::AbsentOrOwn(_) => (Access::Absent, None),
            Observation::State(FileState::Directory) => (Access::Found, None),
            Observation::State(state) => (Access::Read, Some(state)),
            Observation::Module(_) => (Access::Read, None),
            Observation::Listing(_) => (Access::Listed, None),
        };
        AccessedPath {
            path: &input.path,
            access,
            state,
        }
    });
    let writes = trace.writes.iter().map(|write| {
        let access = if write.state == FileState::Absent {
            Access::Deleted
        } else {
            Access::Written
        };
        AccessedPath {
            path: &write.path,
            access,
            state: Some(&write.state),
        }
    });
    inputs.chain(writes)
}

/// One line for each path, connection, doubt and part of the key. Unless `is_verbose`, paths outside
/// the project and variables are only counted.
pub fn lines(trace: &Trace, is_verbose: bool) -> Vec<String> {
    let mut lines = if is_verbose {
        all_path_lines(trace)
    } else {
        path_summary(trace)
    };
    for pattern in &trace.ignored.declared {
        lines.push(line("ignored", pattern));
    }
    for address in &trace.connections {
        lines.push(line("network", address));
    }
    for doubt in trace.doubts.iter() {
        lines.push(line("doubt", &doubt.to_string()));
    }

    let mut variable_count = 0;
    for part in trace.key.parts.keys() {
        if !is_verbose && matches!(part, StepInput::Variable(_)) {
            variable_count += 1;
        } else {
            lines.push(line("key", &part.to_string()));
        }
    }
    if variable_count > 0 {
        let variables = format_count(variable_count, "environment variable");
        lines.push(line("key", &variables));
    }
    lines
}

fn all_path_lines(trace: &Trace) -> Vec<String> {
    let mut lines = Vec::new();
    for access in Access::ALL {
        let (inside, outside) = paths_inside_and_outside_project(trace, access);
        for path in inside.iter().chain(&outside) {
            lines.push(line(access.label(), &path.to_string()));
        }
    }
    lines
}

fn path_summary(trace: &Trace) -> Vec<String> {
    let mut lines = Vec::new();
    let mut outside_counts = Vec::new();
    for access in Access::ALL {
        if access == Access::Found {
            continue;
        }
        let (inside, outside) = paths_inside_and_outside_project(trace, access);
        for path in inside.iter().take(PATHS_MAX) {
            lines.push(line(access.label(), &path.to_string()));
        }
        if inside.len() > PATHS_MAX {
            let more = format!("and {} more (use -v to see all)", inside.len() - PATHS_MAX);
            lines.push(line(access.label(), &more));
        }
        if !outside.is_empty() {
            outside_counts.push(format!("{} {}", outside.len(), access.label()));
        }
    }

    if !outside_counts.is_empty() {
        let counts = format!("{} (use -v to see all)", outside_counts.join(", "));
        lines.push(line("outside", &counts));
    }
    lines
}

fn paths_inside_and_outside_project(
    trace: &Trace,
    access: Access,
) -> (Vec<&TracedPath>, Vec<&TracedPath>) {
    accessed_paths(trace)
        .filter(|accessed| accessed.access == access)
        .map(|accessed| accessed.path)
        .partition(|path| path.is_in_project())
}

fn line(label: &str, text: &str) -> String {
    format!("{label:<8} {}", escaped(text))
}

fn file_json(accessed: AccessedPath<'_>) -> Json {
    let AccessedPath {
        path,
        access,
        state,
    } = accessed;
    let mut file = json!({
        "path": path.to_string(),
        "access": access.label(),
        "is_in_project": path.is_in_project(),
    });
    if let Some(FileState::File { hash, size, .. }) = state {
        file["sha256"] = hash.to_string().into();
        file["size"] = (*size).into();
    }
    file
}

pub fn json(trace: &Trace) -> Json {
    json!({
        "files": Json::from_iter(accessed_paths(trace).map(file_json)),
        "ignored": {
            "patterns": trace.ignored.declared,
            "read": Json::from_iter(trace.ignored.read.iter().map(ToString::to_string)),
            "written": Json::from_iter(trace.ignored.written.iter().map(ToString::to_string)),
        },
        "connections": trace.connections,
        "doubts": Json::from_iter(trace.doubts.iter().map(ToString::to_string)),
        "key": Json::from_iter(trace.key.parts.keys().map(ToString::to_string)),
    })
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::{Input, Listing, Write};
    use dagmar_types::ids::Digest;

    use super::*;

    fn trace(secret: Digest) -> Trace {
        let file = FileState::File {
            hash: Digest::of(b"a"),
            size: 1,
            is_executable: false,
        };
        let input = |path: &str, observed| Input {
            path: TracedPath::new(path),
            observed,
        };
        let write = |path: &str, state| Write {
            path: TracedPath::new(path),
            state,
            mode: 0o644,
        };

        let mut trace = Trace {
            inputs: vec![
                input("/bin/sh", Observation::State(file.clone())),
                input(".env", Observation::State(FileState::Credential(secret))),
                input("data", Observation::Listing(Listing::default())),
                input("local.cfg", Observation::State(FileState::Absent)),
            ],
            writes: vec![write("new", file), write("old", FileState::Absent)],
            connections: vec!["10.0.0.7:5432".to_owned()],
            ..Trace::default()
        };
        trace
            .key
            .parts
            .insert(StepInput::Parameter("n".to_owned()), secret);
        trace
            .key
            .parts
            .insert(StepInput::Variable("TOKEN".to_owned()), secret);
        trace
    }

    #[test]
    fn the_summary_lists_project_files_and_counts_the_others() {
        let expected = [
            "read     .env",
            "listed   data",
            "absent   local.cfg",
            "written  new",
            "deleted  old",
            "outside  1 read (use -v to see all)",
            "network  10.0.0.7:5432",
            "key      parameter n",
            "key      1 environment variable",
        ];
        assert_eq!(lines(&trace(Digest::of(b"x")), false), expected);
    }

    #[test]
    fn the_full_forms_have_all_names_and_no_salted_hashes() {
        let secret = Digest::of(b"secret");
        for text in [
            lines(&trace(secret), true).join("\n"),
            json(&trace(secret)).to_string(),
        ] {
            assert!(
                text.contains("/bin/sh") && text.contains("variable TOKEN"),
                "{text}"
            );
            assert!(!text.contains(&secret.to_string()), "{text}");
        }
    }
}
