//! The trace of a step, as lines or as JSON. Hashes of variables, secrets and credential files are
//! never shown.
//!
//! A trace records the files and network addresses that an attempt used. Its key holds the other
//! inputs, such as variables. A doubt is a reason not to trust the trace for caching.

use dagmar_common::record::display::format_count;
use dagmar_storage::trace::{FileState, KeyPart, Observation, Trace, TracedPath};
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

/// One line for each path. Unless `is_verbose`, paths outside the project and variables are only
/// counted.
pub fn lines(trace: &Trace, is_verbose: bool) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |label: &str, text: &str| lines.push(format!("{label:<8} {}", escaped(text)));
    let mut outside = Vec::new();
    for access in Access::ALL {
        if access == Access::Found && !is_verbose {
            continue;
        }
        let paths = accessed_paths(trace)
            .filter(|accessed| accessed.access == access)
            .map(|accessed| accessed.path);
        let (mut listed, others): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_in_project());
        if is_verbose {
            listed.extend(others);
        } else if !others.is_empty() {
            outside.push(format!("{} {}", others.len(), access.label()));
        }

        let limit = if is_verbose { listed.len() } else { PATHS_MAX };
        for path in listed.iter().take(limit) {
            add(access.label(), &path.to_string());
        }
        if listed.len() > limit {
            add(
                access.label(),
                &format!("and {} more (use -v to see all)", listed.len() - limit),
            );
        }
    }

    if !outside.is_empty() {
        add(
            "outside",
            &format!("{} (use -v to see all)", outside.join(", ")),
        );
    }

    for address in trace.connections.iter() {
        add("network", address);
    }
    for doubt in trace.doubts.iter() {
        add("doubt", &doubt.to_string());
    }

    let is_counted = |part: &&KeyPart| !is_verbose && matches!(part, KeyPart::Variable(_));
    let (counted, named): (Vec<_>, Vec<_>) = trace.key.parts.keys().partition(is_counted);
    for part in named.iter() {
        add("key", &part.to_string());
    }

    if !counted.is_empty() {
        add(
            "key",
            &format_count(counted.len() as u64, "environment variable"),
        );
    }
    lines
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
        "connections": trace.connections,
        "doubts": Json::from_iter(trace.doubts.iter().map(ToString::to_string)),
        "key": Json::from_iter(trace.key.parts.keys().map(ToString::to_string)),
    })
}

#[cfg(test)]
mod tests {
    use dagmar_common::ids::Digest;
    use dagmar_storage::trace::{Input, Listing, Write};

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
            .insert(KeyPart::Value("n".to_owned()), secret);
        trace
            .key
            .parts
            .insert(KeyPart::Variable("TOKEN".to_owned()), secret);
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
