//! Files in a newer format: every command reports them as such and leaves them unchanged.

use std::fs;

use dagmar_types::envelope::{EnvelopeKind, open_first, peek_version, seal};

use crate::support::project::{TWO_STEPS, TestProject};

/// A version far above every known one.
const NEWER_VERSION: u16 = 900;

/// The same file with another version in every envelope of `kind`, with valid checksums.
pub fn with_version(bytes: &[u8], kind: EnvelopeKind, version: u16) -> Vec<u8> {
    let mut at = 0;
    let mut out = bytes.to_vec();
    while at < out.len() {
        let found = peek_version(&bytes[at..]).unwrap_or_default();
        let Ok((body, rest)) = open_first(kind, found, &bytes[at..]) else {
            at += 1;
            continue;
        };
        let end = bytes.len() - rest.len();
        out[at..end].copy_from_slice(&seal(kind, version, body));
        at = end;
    }
    assert_ne!(out, bytes, "it holds nothing of this kind");
    out
}

/// Raises the version of one file, runs the commands, and checks that the file is unchanged.
fn check(project: &TestProject, file: &str, kind: EnvelopeKind, commands: &[&[&str]]) {
    let path = project.path(file);
    let before = fs::read(&path).expect("the file exists");
    let newer = with_version(&before, kind, NEWER_VERSION);
    let replace = |bytes: &[u8]| {
        // The file is replaced and not rewritten, since it may have other hard links.
        fs::remove_file(&path).expect("it can be removed");
        fs::write(&path, bytes).expect("it can be written");
    };

    replace(&newer);
    for arguments in commands {
        let output = project.dagmar(arguments);
        let context = format!("{arguments:?} with a newer {file}: {output:?}");
        assert_eq!(output.code, Some(1), "{context}");
        assert!(output.err.contains("E0903"), "{context}");
        assert!(
            output.err.contains("a newer one"),
            "what to type: {context}"
        );
        assert!(output.err.contains("version 900"), "{context}");
        assert!(output.err.contains(".dagmar/"), "which file: {context}");
        assert!(
            fs::read(&path).is_ok_and(|current| current == newer),
            "it is touched: {context}"
        );
    }

    let ls = project.dagmar(&["ls"]);
    assert!(ls.code == Some(0) && ls.out.contains("other  "), "{ls:?}");
    replace(&before);
}

#[test]
fn a_newer_archive_is_reported_and_unchanged() {
    let project = TestProject::with(TWO_STEPS);
    project.write("go", "");
    for run in ["other", "r"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }

    let expected = project.dagmar(&["show", "r", "-o", "json"]).out;
    let dir = ".dagmar/runs/r/0";
    let show: &[&str] = &["show", "r", "-o", "json"];
    check(
        &project,
        &format!("{dir}/manifest"),
        EnvelopeKind::Manifest,
        &[show, &["logs", "r"]],
    );
    check(
        &project,
        &format!("{dir}/graph"),
        EnvelopeKind::Graph,
        &[show],
    );

    // Segments are named by their digest, so a newer segment needs a newer manifest.
    for log in project.list(&format!("{dir}/logs")) {
        check(
            &project,
            &format!("{dir}/logs/{log}"),
            EnvelopeKind::LogChunk,
            &[&["logs", "r"]],
        );
    }
    assert_eq!(project.dagmar(show).out, expected);
}

#[test]
fn a_newer_interrupted_run_is_reported_and_unchanged() {
    let project = TestProject::interrupted(TWO_STEPS);
    let dir = ".dagmar/live/r";
    let commands: &[&[&str]] = &[&["resume", "r"], &["show", "r"], &["logs", "r"]];
    check(
        &project,
        &format!("{dir}/records"),
        EnvelopeKind::WorkerRecord,
        commands,
    );
    check(
        &project,
        &format!("{dir}/log/highest_durable"),
        EnvelopeKind::Watermark,
        commands,
    );
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
}
