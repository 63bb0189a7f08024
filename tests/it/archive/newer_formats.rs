//! Files in a newer format: every command reports them as such and leaves them unchanged.

use std::fs;

use dagmar_common::envelope::{Kind, open_first, seal};

use crate::support::project::{TWO_STEPS, TestProject};

/// A version far above every known one.
const LATER: u16 = 900;

/// The same file with a later version in every envelope, with valid checksums.
fn raised(bytes: &[u8], kind: Kind) -> Vec<u8> {
    let (mut at, mut out) = (0, bytes.to_vec());
    while at < out.len() {
        let Ok((_, body, behind)) = open_first(kind, LATER, &bytes[at..]) else {
            at += 1;
            continue;
        };
        let end = bytes.len() - behind.len();
        out[at..end].copy_from_slice(&seal(kind, LATER, body));
        at = end;
    }
    assert_ne!(out, bytes, "it holds nothing of this kind");
    out
}

/// Raises the version of one file, runs the commands, and checks that the file is unchanged.
fn check(project: &TestProject, file: &str, kind: Kind, commands: &[&[&str]]) {
    let path = project.path(file);
    let before = fs::read(&path).expect("the file is there");
    let later = raised(&before, kind);
    let put = |bytes: &[u8]| {
        // The file is replaced and not rewritten, since it may have other hard links.
        fs::remove_file(&path).expect("it can be removed");
        fs::write(&path, bytes).expect("it can be written");
    };
    put(&later);
    for arguments in commands {
        let said = project.dagmar(arguments);
        let what = format!("{arguments:?} with a newer {file}: {said:?}");
        assert_eq!(said.code, Some(1), "{what}");
        assert!(said.err.contains("E0903"), "{what}");
        assert!(said.err.contains("a newer one"), "what to type: {what}");
        assert!(said.err.contains("version 900"), "{what}");
        assert!(said.err.contains(".dagmar/"), "which file: {what}");
        assert!(fs::read(&path).is_ok_and(|now| now == later), "it is touched: {what}");
    }
    let ls = project.dagmar(&["ls"]);
    assert!(ls.code == Some(0) && ls.out.contains("other  "), "{ls:?}");
    put(&before);
}

#[test]
fn a_newer_archive_is_reported_and_unchanged() {
    let project = TestProject::with(TWO_STEPS);
    project.write("go", "");
    for run in ["other", "r"] {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
    }
    let truth = project.dagmar(&["show", "r", "-o", "json"]).out;
    let home = ".dagmar/runs/r/0";
    let show: &[&str] = &["show", "r", "-o", "json"];
    check(&project, &format!("{home}/manifest"), Kind::Manifest, &[show, &["logs", "r"]]);
    check(&project, &format!("{home}/graph"), Kind::Graph, &[show]);
    // Segments are named by their digest, so a newer segment needs a newer manifest.
    for log in project.names(&format!("{home}/logs")) {
        check(&project, &format!("{home}/logs/{log}"), Kind::LogChunk, &[&["logs", "r"]]);
    }
    assert_eq!(project.dagmar(show).out, truth);
}

#[test]
fn a_newer_interrupted_run_is_reported_and_unchanged() {
    let project = TestProject::interrupted(TWO_STEPS);
    let home = ".dagmar/live/r";
    let all: &[&[&str]] = &[&["resume", "r"], &["show", "r"], &["logs", "r"]];
    check(&project, &format!("{home}/records"), Kind::WorkerRecord, all);
    check(&project, &format!("{home}/log/highest_durable"), Kind::Watermark, all);
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);
}
