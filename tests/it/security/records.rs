//! Somebody else's record is data: it names no local file, runs no code, and controls no terminal.

use std::os::unix::fs::symlink;
use std::process::Command;

use dagmar_api::client::{Client, contexts};
use dagmar_api::{RunAccess as _, RunService as _, new_request_id};
use dagmar_run_log::Submission;
use dagmar_types::context::CodeIdentity;
use dagmar_types::ids::RunId;
use dagmar_types::value::Value;
use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::{Cluster, join};
use crate::support::project::{CommandOutput, RunningCommand, TWO_STEPS, TestProject};

const ONE_STEP: &str = "steps: {a: {command: 'true'}}";

/// Leaves the file `loaded` wherever it is imported.
const PROGRAM: &str = r#"
import pathlib
import dagmar as dg

pathlib.Path("loaded").touch()

@dg.task
def fail():
    raise ValueError

@dg.pipeline
def flow():
    fail()
"#;

/// Runs a command with the contexts that [`join`] has saved, and with these variables.
fn with_contexts(
    cluster: &Cluster,
    variables: &[(&str, &str)],
    arguments: &[&str],
) -> CommandOutput {
    let mut command = cluster.project.command(arguments);
    command
        .env("XDG_CONFIG_HOME", cluster.project.path("home"))
        .envs(variables.iter().copied());
    RunningCommand::start(command).wait()
}

fn copy_state(from: &TestProject, to: &TestProject) {
    let copied = Command::new("cp")
        .arg("-a")
        .arg(from.path(".dagmar"))
        .arg(to.path(""))
        .status();
    assert!(copied.unwrap().success());
}

#[test]
fn the_record_of_another_user_names_no_local_file() {
    let cluster = Cluster::with(&format!("parameters: {{data: {{type: text}}}}\n{ONE_STEP}"));
    let admin = TestProject::with("");
    admin.write("key", "the-key-canary");
    let key = admin.path("key").display().to_string();
    join(&cluster, "submitter");
    let submit = |arguments: &[&str]| {
        let arguments = [&["run", "--on", "submitter"], arguments].concat();
        assert_success(with_contexts(&cluster, &[], &arguments));
    };
    submit(&["--run-id", "text", "-p", &format!("data={key}")]);

    // The parameter has become a file.
    let changed = format!("parameters: {{data: {{type: file}}}}\n{ONE_STEP}");
    cluster.project.write("pipeline.yaml", &changed);
    for command in [
        "run --from text",
        "run --from text --dry-run",
        "reproduce --last 1",
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        assert_exit(
            cluster.dagmar(&arguments),
            2,
            &["names a local file", "-p data="],
        );
    }
    assert!(!cluster.project.contains("", "the-key-canary"));
    assert_success(cluster.dagmar(&["run", "--from", "text", "-p", "data=pipeline.yaml"]));

    // Nor does it name the pipeline or the configuration.
    cluster.project.write("other.yaml", ONE_STEP);
    cluster.project.write("config.yaml", "{}");
    submit(&["other.yaml", "-c", "config.yaml", "--run-id", "files"]);
    cluster.project.write("config.yaml", "[the-config-canary");
    assert_exit(
        cluster.dagmar(&["run", "--from", "files"]),
        2,
        &["you must name its pipeline"],
    );
    assert_success(cluster.dagmar(&["run", "other.yaml", "--from", "files"]));
}

#[test]
fn a_run_is_never_repeated_without_its_configuration() {
    let cluster = Cluster::with("steps: {a: {command: exit 1}}");
    let elsewhere = TestProject::new();
    elsewhere.write("production.yaml", "{}");
    let outside = elsewhere.sibling_path("production.yaml");
    assert_exit(
        cluster.dagmar(&["run", "-c", &outside, "--run-id", "r"]),
        1,
        &[],
    );

    cluster.project.write("pipeline.yaml", ONE_STEP);
    for again in [&["retry", "r"][..], &["run", "--from", "r"]] {
        assert_exit(
            cluster.dagmar(again),
            2,
            &["production.yaml", "--config FILE"],
        );
        assert_success(cluster.dagmar(&[again, &["-c", &outside]].concat()));
    }
}

#[test]
fn a_run_from_elsewhere_loads_no_program() {
    let author = TestProject::new();
    author.write("flow.py", PROGRAM);
    assert_exit(author.dagmar(&["run", "flow.py", "--run-id", "r"]), 1, &[]);

    author.write(".dagmar/runs/r/0/planted.py", "");
    author.write(".dagmar/runs/r/0/logs/planted.py", "");
    assert_success(author.dagmar(&["export", "r"]));

    let imported = TestProject::new();
    assert_success(imported.dagmar(&["import", &author.sibling_path("r.tar")]));
    assert!(!imported.path(".dagmar/runs/r/0/planted.py").exists());
    assert!(!imported.path(".dagmar/runs/r/0/logs/planted.py").exists());

    let copied = TestProject::new();
    copy_state(&author, &copied);

    // The user and the host in the record are those of the reader.
    for reader in [&imported, &copied] {
        reader.write("flow.py", PROGRAM);
        let elsewhere = "r was not submitted in this directory";
        assert_exit(reader.dagmar(&["retry", "r", "--dry-run"]), 0, &[elsewhere]);
        assert_exit(
            reader.dagmar(&["run", "--from", "r", "--dry-run"]),
            2,
            &[elsewhere],
        );
        assert_exit(
            reader.dagmar(&["reproduce", "r", "--with-changes"]),
            2,
            &[elsewhere],
        );
        assert!(!reader.path("loaded").exists());
    }

    // Recorded code runs apart from the project, and running it does not make it the reader's.
    assert_exit(
        imported.dagmar(&["retry", "r"]),
        1,
        &["dagmar retry r FILE"],
    );
    assert_success(imported.dagmar(&["retry", "r", "--dry-run"]));
    assert!(!imported.path("loaded").exists());

    // Naming the program does.
    assert_exit(imported.dagmar(&["retry", "r", "flow.py"]), 1, &[]);
    imported.remove("loaded");
    assert_success(imported.dagmar(&["retry", "r", "--dry-run"]));
    assert!(imported.path("loaded").exists());
}

#[test]
fn a_dry_run_executes_no_secret_command() {
    let project = TestProject::with(
        "secrets: {type: command, command: 'touch asked; echo the-value'}\n\
         steps: {a: {secrets: [KEY], cache: true, command: 'true'}}",
    );
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    project.remove("asked");

    for flags in [&[][..], &["--use-cached", "r"], &["--from", "r"]] {
        let plan = project.dagmar(&[&["run", "--dry-run"], flags].concat());
        assert!(!project.path("asked").exists(), "{flags:?}");
        assert!(
            plan.out.contains("unknown") && plan.out.contains("secret"),
            "{plan:?}"
        );
    }

    assert_exit(
        project.dagmar(&["run", "--use-cached", "r"]),
        0,
        &["reusing 1 result"],
    );
}

#[test]
fn no_command_writes_through_a_link_in_the_state_directory() {
    let outside = TestProject::new();
    outside.write("file", "precious");
    let commands = [
        "doctor",
        "ls",
        "pool ls",
        "dev env",
        "init new.yaml",
        "compile -o graph",
        "run",
    ];
    for link in ["index", "mutexes/pools/tasks/size"] {
        let project = TestProject::with(ONE_STEP);
        // A run that the index lacks makes every listing write to the index.
        std::fs::create_dir_all(project.path(".dagmar/runs/r")).unwrap();
        let link = project.path(".dagmar").join(link);
        std::fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(outside.path("file"), link).unwrap();
        for command in commands {
            project.dagmar(&command.split(' ').collect::<Vec<_>>());
            assert_eq!(outside.read_bytes("", "file"), b"precious", "{command}");
        }
        assert_ne!(project.dagmar(&["pool", "set", "tasks", "1"]).code, Some(0));
    }
    assert_eq!(outside.list(""), ["file"]);

    // A repository has a file named `index` too.
    let project = TestProject::with(ONE_STEP);
    std::fs::create_dir(project.path(".git")).unwrap();
    project.write(".git/index", "precious");
    symlink(".git", project.path(".dagmar")).unwrap();
    assert!(
        project
            .dagmar(&["ls"])
            .err
            .contains("other than a state directory")
    );
    assert_eq!(project.read(".git/index"), "precious");
}

#[test]
fn a_copied_state_directory_runs_nothing_unasked() {
    let author = TestProject::interrupted(TWO_STEPS);
    std::fs::create_dir(author.path(".dagmar/dev")).unwrap();
    author.write(".dagmar/dev/cluster.json", "{}");
    let reader = TestProject::new();
    copy_state(&author, &reader);

    let cancelled = reader.dagmar(&["cancel", "r"]);
    assert!(
        cancelled
            .err
            .contains("r was not started in this directory"),
        "{cancelled:?}"
    );

    let cluster = reader.dagmar(&["dev", "env"]);
    assert!(
        cluster.err.contains("was not created in this directory"),
        "{cluster:?}"
    );

    reader.write("go", "");
    assert_success(reader.dagmar(&["resume", "r"]));
}

#[test]
fn text_of_a_record_cannot_control_the_terminal() {
    const HOSTILE: &str = "\u{1b}[2J\u{9b}\u{202e}\nx";
    let cluster = Cluster::with(ONE_STEP);
    assert_success(cluster.dagmar(&["run", "--run-id", "plain"]));

    let (addresses, credentials) = contexts::find(&cluster.address, None).unwrap();
    let client = Client::connect(&addresses, &credentials).unwrap();
    let plain = client.run_log(&RunId::new("plain")).unwrap();
    let mut hostile = Submission::from_record(plain.record, plain.graph, new_request_id().unwrap());
    hostile.run = RunId::new("r");
    let commit = CodeIdentity {
        identifier: HOSTILE.to_owned(),
        ..CodeIdentity::default()
    };
    hostile.context.code_identities = vec![commit];
    hostile.parameters = vec![(
        "text".into(),
        Value::from_raw_json(Json::from(HOSTILE).to_string()),
    )];
    client.submit(hostile.into()).unwrap();
    assert_success(cluster.dagmar(&["wait", "r"]));

    let is_hostile = |character| matches!(character, '\u{1b}' | '\u{9b}' | '\u{202e}');
    for command in [
        "show r",
        "show r -o json",
        "diff plain r",
        "diff plain r -o json",
    ] {
        let output = cluster.dagmar(&command.split(' ').collect::<Vec<_>>());
        assert!(output.out.contains("[2J"), "{command}: {output:?}");
        assert!(!output.out.contains(is_hostile), "{command}: {output:?}");
        assert!(!output.out.contains("\nx"), "{command}: {output:?}");
    }

    let json: Json =
        serde_json::from_str(&cluster.dagmar(&["show", "r", "-o", "json"]).out).unwrap();
    assert!(
        json.to_string().contains(&Json::from(HOSTILE).to_string()),
        "{json}"
    );
}

#[test]
fn a_given_token_is_used_or_refused() {
    let cluster = Cluster::with(ONE_STEP);
    let created = cluster.dagmar(&["token", "create", "viewer", "--for", "ci", "--quiet"]);
    let token = created.out.trim();
    let run_with = |token, target| {
        with_contexts(
            &cluster,
            &[("DAGMAR_TOKEN", token)],
            &["run", "--on", target],
        )
    };

    // On the coordinator's host, the admin's token is within reach.
    for token in [token, "wrong", ""] {
        assert_ne!(run_with(token, &cluster.address).code, Some(0), "{token}");
    }

    join(&cluster, "operator");
    for target in ["operator", &cluster.address] {
        let refused = run_with(token, target);
        assert_exit(refused, 4, &["ci needs the role submitter"]);
        assert_success(with_contexts(
            &cluster,
            &[("DAGMAR_TOKEN", token)],
            &["ls", "--on", target],
        ));
    }
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "");
}
