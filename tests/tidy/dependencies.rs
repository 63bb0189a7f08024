//! Which crate may depend on which, and which crates may use a library.
//!
//! Crates are named by their directory, and `a/*` stands for `a` and every crate below it.
//! Dev-dependencies are not restricted.

use std::path::Path;
use std::process::Command;

use dagmar_common::collections::SortedSet;
use toml::{Table, Value};

use super::assert_none;
use super::cores::CORES;
use crate::support::repository;

/// Crates, and the crates that they may depend on. The first matching row applies.
const LAYERS: &[(&str, &str)] = &[
    ("common/collections", ""),
    ("common", "common/collections"),
    ("common/record provenance/results", "common"),
    ("proto", "common common/record"),
    ("common/api common/client", "common/* proto"),
    ("common/storage", "common"),
    ("common/*", "common/*"),
    ("language/*", "common/* language/*"),
    (
        "provenance/tracer",
        "common common/storage worker/supervisor",
    ),
    (
        "provenance/catalog provenance/diff",
        "common/* proto provenance/*",
    ),
    ("provenance/*", "common/* provenance/*"),
    (
        "coordinator/replica worker/core worker/supervisor",
        "common",
    ),
    (
        "coordinator/core/common",
        "common common/record provenance/results",
    ),
    (
        "coordinator/core/interpreter",
        "common common/record coordinator/core/common",
    ),
    (
        "coordinator/core/scheduler",
        "common common/record coordinator/core/common coordinator/core/interpreter",
    ),
    (
        "coordinator/core/automation",
        "common common/record provenance/results coordinator/core/common \
         coordinator/core/interpreter coordinator/core/scheduler",
    ),
    (
        "coordinator/core/reconciler",
        "common common/record provenance/results coordinator/core/automation",
    ),
    (
        "coordinator/core",
        "common common/record provenance/results coordinator/core/common \
         coordinator/core/interpreter coordinator/core/scheduler coordinator/core/automation",
    ),
    (
        "coordinator/member",
        "common coordinator/core coordinator/core/common coordinator/core/interpreter \
         coordinator/core/scheduler coordinator/replica",
    ),
    (
        "coordinator/*",
        "common/* proto language/* provenance/* coordinator/*",
    ),
    ("worker/autoscaler", "common/* proto"),
    ("worker/host", "common/* worker/supervisor"),
    ("worker/python", "common/* worker/supervisor worker/host"),
    (
        "worker/task",
        "common/* provenance/* worker/supervisor worker/host worker/python",
    ),
    (
        "worker/container worker/local worker/logs",
        "common/* provenance/* worker/core worker/supervisor worker/host worker/task",
    ),
    (
        "worker/stages",
        "common/* provenance/* worker/core worker/supervisor worker/host worker/python \
         worker/task worker/container worker/local worker/logs",
    ),
    (
        "worker worker/executor",
        "common/* proto provenance/* worker/*",
    ),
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

/// The crates below `coordinator` that make up the daemon, and which of these each may depend on.
/// The other crates below `coordinator` may depend on none of them.
const COORDINATOR_LAYERS: &[(&str, &str)] = &[
    ("limits", ""),
    ("consensus", ""),
    ("access", "limits consensus"),
    ("stores", "limits consensus"),
    ("engine", "limits consensus stores"),
    ("pipelines", "limits consensus stores engine"),
    ("transport", "limits consensus access stores engine"),
    ("cluster", "limits consensus access stores engine pipelines"),
];

/// Libraries, and the only crates that may use them, so that replacing one stays a local change.
const OWNERS: &[(&str, &str)] = &[
    ("raft protobuf", "coordinator/replica"),
    ("granit-parser", "language/compiler"),
    (
        "ruff_python_ast ruff_python_parser",
        "provenance/fingerprint",
    ),
    ("redb", "coordinator/consensus"),
    ("bollard", "worker/container common/integrations"),
    ("git2", "language/submission"),
    ("object_store", "common/storage common/integrations"),
    (
        "tokio tonic",
        "proto common/api common/client common/daemon common/storage common/integrations \
         common/monitoring coordinator coordinator/access coordinator/cluster \
         coordinator/consensus coordinator/limits coordinator/stores coordinator/transport \
         worker worker/container standalone cli sdk/rust tests",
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

fn follows_coordinator_layers(member: &str, dependency: &str) -> bool {
    let row = |directory: &str| {
        let name = directory.strip_prefix("coordinator/")?;
        COORDINATOR_LAYERS.iter().find(|(layer, _)| *layer == name)
    };
    match (row(member), row(dependency)) {
        (_, None) => true,
        (Some((_, allowed)), Some((used, _))) => matches(allowed, used),
        (None, Some(_)) => !member.starts_with("coordinator/"),
    }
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
            if !follows_coordinator_layers(member, directory) {
                return Some(format!("{member} may not depend on {directory}"));
            }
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
        let is_core = CORES.iter().any(|core| Path::new(member).starts_with(core));
        (is_core && !matches(PURE, name))
            .then(|| format!("{member} is sans-I/O, and {name} is not listed as free of I/O"))
    };
    dependencies(crate_manifest).filter_map(violation).collect()
}

fn members() -> Vec<(String, Table)> {
    let root = manifest("Cargo.toml");
    let members = root["workspace"]["members"]
        .as_array()
        .expect("the workspace has members");
    let members = members.iter().filter_map(Value::as_str);
    members
        .map(|member| (member.to_owned(), manifest(&format!("{member}/Cargo.toml"))))
        .collect()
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
            "coordinator/core",
            "dependencies.dagmar-common.workspace = true"
        ),
        ""
    );
    assert_eq!(check("worker/core", "dev-dependencies.tokio = '1'"), "");

    for (member, manifest, expected) in [
        (
            "common",
            "dependencies.dagmar-cli.workspace = true",
            "may not depend on cli",
        ),
        (
            "worker",
            "dependencies.raft.workspace = true",
            "reserved for: coordinator/replica",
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
            "coordinator/core",
            "target.'cfg(unix)'.dependencies.rustix = '1'",
            "is sans-I/O",
        ),
        (
            "coordinator/transport",
            "dependencies.dagmar-coordinator-pipelines.workspace = true",
            "may not depend on coordinator/pipelines",
        ),
        ("attic", "", "has no row"),
    ] {
        let found = check(member, manifest);
        assert!(found.contains(expected), "{member}: {found}");
    }
}
