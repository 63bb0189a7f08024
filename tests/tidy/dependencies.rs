//! Which crate may depend on which, and which crates may use a library.
//!
//! Crates are named by their directory, and `a/*` stands for every crate in `a`.
//! Dev-dependencies are not restricted.

use std::process::Command;

use dagmar_types::collections::SortedSet;
use toml::{Table, Value};

use super::assert_none;
use super::cores::CORES;
use crate::support::repository;

/// Crates, and the crates that they may depend on. The first matching row applies.
const LAYERS: &[(&str, &str)] = &[
    ("common/collections", ""),
    ("common/types", "common/collections"),
    (
        "common/run_log common/storage provenance/results worker/leases worker/supervisor",
        "common/types",
    ),
    ("proto", "common/types common/run_log"),
    ("common/api common/daemon", "common/* proto"),
    ("common/*", "common/*"),
    ("language/*", "common/* language/*"),
    (
        "provenance/tracer",
        "common/types common/storage worker/supervisor",
    ),
    ("provenance/*", "common/* proto provenance/*"),
    (
        "coordinator/state_types",
        "common/types common/run_log provenance/results",
    ),
    (
        "coordinator/interpreter",
        "common/types common/run_log coordinator/state_types",
    ),
    (
        "coordinator/scheduler",
        "common/types common/run_log coordinator/state_types coordinator/interpreter",
    ),
    (
        "coordinator/automation coordinator/state_machine coordinator/raft",
        "common/types common/run_log provenance/results coordinator/state_types \
         coordinator/interpreter coordinator/scheduler coordinator/automation \
         coordinator/state_machine",
    ),
    (
        "coordinator/*",
        "common/* proto language/* provenance/* coordinator/*",
    ),
    ("worker/autoscaler", "common/* proto"),
    ("worker/*", "common/* proto provenance/* worker/*"),
    (
        "standalone",
        "common/* proto language/* provenance/* coordinator/* worker/*",
    ),
    (
        "cli",
        "common/* proto language/* provenance/* coordinator/* worker/* standalone",
    ),
    ("sdk/rust", "common/* proto language/*"),
    (
        "tests/*",
        "common/* proto language/* provenance/* coordinator/* worker/* standalone cli sdk/rust",
    ),
];

/// Libraries, and the only crates that may use them, so that replacing one stays a local change.
const OWNERS: &[(&str, &str)] = &[
    ("raft protobuf", "coordinator/raft"),
    ("granit-parser", "language/compiler"),
    ("ruff_python_ast ruff_python_parser", "provenance/inputs"),
    ("redb", "coordinator/raft_io"),
    ("bollard", "worker/environment common/integrations"),
    ("git2", "language/submission"),
    ("object_store", "common/storage common/integrations"),
    (
        "tokio tonic",
        "proto common/api common/daemon common/storage common/integrations coordinator/access \
         coordinator/history coordinator/raft_io coordinator/server worker/agent \
         worker/environment standalone cli sdk/rust tests/suites",
    ),
];

/// The libraries that the sans-I/O cores may use.
const PURE: &str = "aws-lc-rs bincode bytes crc32c protobuf raft serde serde_json slog thiserror";

fn matches(patterns: &str, name: &str) -> bool {
    patterns
        .split_whitespace()
        .any(|pattern| match pattern.strip_suffix("/*") {
            Some(parent) => name.split('/').next() == Some(parent),
            None => name == pattern,
        })
}

fn manifest(path: &str) -> Table {
    repository::text(path)
        .parse()
        .unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The packages in the normal and build dependencies of a manifest, for all platforms.
fn dependencies(manifest: &Table) -> impl Iterator<Item = &str> {
    let platforms = manifest
        .get("target")
        .and_then(Value::as_table)
        .into_iter()
        .flatten();
    let sections = platforms
        .filter_map(|(_, platform)| platform.as_table())
        .chain([manifest]);
    sections
        .flat_map(|section| ["dependencies", "build-dependencies"].map(|kind| section.get(kind)))
        .filter_map(|table| table?.as_table())
        .flatten()
        .map(|(name, value)| value.get("package").and_then(Value::as_str).unwrap_or(name))
}

fn violations(member: &str, crate_manifest: &Table) -> Vec<String> {
    let Some((_, allowed)) = LAYERS.iter().find(|(crates, _)| matches(crates, member)) else {
        return vec![format!("{member} has no row in {}", file!())];
    };
    let root = manifest("Cargo.toml");
    let directory = |name| {
        root["workspace"]["dependencies"]
            .get(name)?
            .get("path")?
            .as_str()
    };

    let violation = |name| {
        if let Some(directory) = directory(name) {
            return (!matches(allowed, directory))
                .then(|| format!("{member} may not depend on {directory}, only on: {allowed}"));
        }
        if let Some((_, owners)) = OWNERS
            .iter()
            .find(|(libraries, _)| matches(libraries, name))
            && !matches(owners, member)
        {
            return Some(format!(
                "{member} may not use {name}, which is reserved for: {owners}"
            ));
        }
        let is_core = CORES.contains(&member);
        (is_core && !matches(PURE, name))
            .then(|| format!("{member} is sans-I/O, and {name} is not listed as free of I/O"))
    };
    dependencies(crate_manifest).filter_map(violation).collect()
}

fn members() -> Vec<(String, Table)> {
    repository::files("")
        .filter_map(|(path, _)| {
            Some((path.strip_suffix("/Cargo.toml")?.to_owned(), manifest(path)))
        })
        .filter(|(_, manifest)| !manifest.contains_key("workspace"))
        .collect()
}

#[test]
fn crates_are_named_for_their_directories_and_lie_side_by_side() {
    let members = members();
    let mut problems = Vec::new();
    for (member, manifest) in &members {
        let directory = member.rsplit('/').next().unwrap_or(member);
        let expected = match member.as_str() {
            // The name under which users depend on it.
            "sdk/rust" => "dagmar".to_owned(),
            _ => format!("dagmar-{}", directory.replace('_', "-")),
        };
        if manifest["package"]["name"].as_str() != Some(&expected) {
            problems.push(format!("{member}: name the package {expected}"));
        }
        for (outer, _) in &members {
            if member.starts_with(&format!("{outer}/")) {
                problems.push(format!("{member} lies inside the crate {outer}"));
            }
        }
    }
    assert_none(problems);
}

#[test]
fn crates_follow_the_dependency_rules() {
    assert_none(
        members()
            .iter()
            .flat_map(|(member, manifest)| violations(member, manifest)),
    );
}

#[test]
fn crates_inherit_the_workspace_lints() {
    let members = members().into_iter();
    let missing = members.filter(|(_, manifest)| {
        manifest
            .get("lints")
            .and_then(|lints| lints.get("workspace"))
            .is_none()
    });
    assert_none(missing.map(|(member, _)| format!("{member}: add `[lints] workspace = true`")));
}

/// Each package of a build, with its features.
fn resolved(selection: &[&str]) -> SortedSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
        .args(selection);
    let output = cargo
        .current_dir(repository::path(""))
        .output()
        .expect("cargo starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

/// Otherwise `cargo test` would compile dependencies again that `cargo run` has just compiled.
#[test]
fn tests_enable_no_other_features_than_the_binary() {
    let binary = resolved(&["--edges=no-dev"]);
    let tests = resolved(&["--workspace"]);
    assert_none(
        binary
            .difference(&tests)
            .map(|package| format!("tests add features to: {package}")),
    );
}

#[test]
fn forbidden_dependencies_are_found() {
    let check = |member, manifest: &str| violations(member, &manifest.parse().unwrap()).join("\n");
    assert_eq!(
        check(
            "coordinator/state_machine",
            "dependencies.dagmar-types.workspace = true"
        ),
        ""
    );
    assert_eq!(check("worker/leases", "dev-dependencies.tokio = '1'"), "");

    for (member, manifest, expected) in [
        (
            "common/types",
            "dependencies.dagmar-cli.workspace = true",
            "may not depend on cli",
        ),
        (
            "worker/agent",
            "dependencies.raft.workspace = true",
            "reserved for: coordinator/raft",
        ),
        (
            "cli",
            "dependencies.yaml.package = 'granit-parser'",
            "may not use granit-parser",
        ),
        (
            "worker/supervisor",
            "build-dependencies.tokio = '1'",
            "may not use tokio",
        ),
        (
            "coordinator/state_machine",
            "target.'cfg(unix)'.dependencies.rustix = '1'",
            "is sans-I/O",
        ),
        (
            "coordinator/scheduler",
            "dependencies.dagmar-automation.workspace = true",
            "may not depend on coordinator/automation",
        ),
        ("attic", "", "has no row"),
    ] {
        let found = check(member, manifest);
        assert!(found.contains(expected), "{member}: {found}");
    }
}
