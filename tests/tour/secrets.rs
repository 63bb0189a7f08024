//! Secrets end to end: passed to the steps that declare them, and never shown.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{CommandOutput, RunningCommand, TestProject, wait_until};
use crate::support::secrets::{
    KEY, assert_not_stored, assert_secret_is_passed, pipeline_with_secret,
};

/// Values that must not appear in any file or output.
const TOKEN: &str = "canary-7f3a9c/\u{e9}+x";

const PIPELINE: &str = r#"
secrets: {type: dotenv}
steps:
  use:
    secrets: [API_TOKEN, KEY]
    command: |
      [ ${#API_TOKEN} -gt 10 ] && [ "$KEY" = "$(sed -n 's/^KEY=//p' .env)" ]
      echo "token $API_TOKEN"
      printf '%s' "$KEY" | head -c 8
      sleep 0.2
      printf '%s' "$KEY" | tail -c +9
      printf 'user:%s' "$API_TOKEN" | base64 >&2
      echo "leak=$API_TOKEN" >> "$DAGMAR_OUTPUT"
  other: {needs: [use], command: 'cat .env; echo "$leak ${KEY-unset}"'}
  bad: {needs: [other], secrets: [KEY], command: 'echo "bad $KEY" >&2; exit 3'}
"#;

#[test]
fn a_secret_reaches_its_step_and_nothing_else() {
    let project = TestProject::with(PIPELINE);
    project.write(".env", &format!("API_TOKEN={TOKEN}\nKEY={KEY}\n"));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);

    let logs = project.dagmar(&["logs", "r/use"]);
    assert!(logs.out.starts_with("token ***\n***"), "{}", logs.out);
    assert_eq!(
        project.dagmar(&["logs", "r/other"]).out,
        "API_TOKEN=***\nKEY=***\n*** unset\n"
    );

    let show = project.dagmar(&["show", "r", "-o", "json"]);
    assert!(show.out.contains("bad ***"), "{}", show.out);
    let forms = [TOKEN, KEY, "YW5hcnkt", "c2Vjb25k"];
    for CommandOutput { out, err, .. } in [run, logs, show, project.dagmar(&["show", "r"])] {
        for form in forms {
            assert!(
                !out.contains(form) && !err.contains(form),
                "{form}: {out}{err}"
            );
        }
    }
    assert_not_stored(&project.path(".dagmar"), &forms);
}

/// A nested pipeline file has a different source, and the environment has a third value.
#[test]
fn a_section_that_a_step_writes_has_the_secrets_of_its_file() {
    let project = TestProject::with(
        r#"
secrets: {type: dotenv, location: prod.env}
steps:
  other: {type: dag, dag_definition: other.yaml}
  plan:
    command: |
      echo 'made={"steps": {"a": {"secrets": ["K"], "command": "grep \"=$K\" *.env"}}}' \
        >> $DAGMAR_OUTPUT
  made: {type: section, from: made, needs: [plan, other]}
  after: {needs: [made], command: cat *.env}
"#,
    );
    let other =
        "secrets: {type: dotenv, location: o.env}\nsteps: {z: {secrets: [K], command: ls}}\n";
    project.write("other.yaml", other);
    project.write("o.env", "K=canary of another\n");
    project.write("prod.env", "K=canary of production\n");
    let mut run = project.command(&["run", "--run-id", "r"]);
    run.env("K", "canary of this shell");
    let run = RunningCommand::start(run).wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(
        project.dagmar(&["logs", "r/made.dag.a"]).out,
        "prod.env:K=***\n"
    );
    assert_eq!(project.dagmar(&["logs", "r/after"]).out, "K=***\nK=***\n");
    assert_not_stored(&project.path(".dagmar"), &["canary"]);
}

/// Names appear in the run log, just as values do.
#[test]
fn a_secret_is_masked_in_names_and_in_what_shells_print() {
    let project = TestProject::with(
        r#"
secrets: {type: dotenv}
steps:
  a:
    secrets: [K]
    shell: bash
    catalog: {put: ['of-*']}
    command: |
      export -p | grep ' K='
      set -x
      : "$K"
      set +x
      touch "of-$K"
      echo "name-$K=1" | tr -d " '" >> $DAGMAR_OUTPUT
      export "DAGMAR_TRACK_${K%%\'*}=2"
  b: {needs: [a], command: 'echo of-* && rm of-*'}
"#,
    );
    project.write(".env", "K=\"canary_o'clock\"\n");
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    let logs = project.dagmar(&["logs", "r/a"]);
    assert_eq!(logs.out, "declare -x K=\"***\"\n+ : '***'\n+ set +x\n");
    assert_eq!(project.dagmar(&["logs", "r/b"]).out, "of-***\n");

    let show = project.dagmar(&["show", "r", "-o", "json"]);
    assert!(show.out.contains("of-***"), "{}", show.out);
    assert!(!show.out.contains("canary_o'"), "{}", show.out);
    assert_not_stored(&project.path(".dagmar"), &["canary_o'", "canary_o\\'"]);
}

#[test]
fn a_secret_that_was_replaced_stays_masked_in_the_step_that_has_it() {
    let settings = ClusterSettings {
        variables: vec![("API_TOKEN".to_owned(), KEY.to_owned())],
        ..ClusterSettings::default()
    };
    let pipeline = "
steps:
  a:
    secrets: [API_TOKEN]
    command: |
      touch $dir/began; until [ -e $dir/go ]; do sleep 0.01; done
      echo \"leak=$API_TOKEN\" >> $DAGMAR_OUTPUT
";
    let mut cluster = Cluster::with_settings(TestProject::with(pipeline), settings);
    let start = ["--data", "v", "--name", "second", "--secret", "API_TOKEN"];
    let mut second = Some(cluster.spawn_worker(&start));
    let dir_param = format!("dir={}", cluster.project.path("").display());
    assert_eq!(
        cluster
            .dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param])
            .code,
        Some(0)
    );

    wait_until("the step runs", || {
        cluster.project.path("began").exists().then_some(())
    });
    let is_ready = |cluster: &Cluster| {
        let listed = cluster.dagmar(&["worker", "ls"]).out;
        listed
            .lines()
            .any(|line| line.contains("second") && line.contains("ready"))
    };

    Cluster::kill(&mut second);
    wait_until("the worker is disconnected", || {
        (!is_ready(&cluster)).then_some(())
    });
    cluster.settings.variables[0].1 = "another value".to_owned();
    let _second = cluster.spawn_worker(&start);
    wait_until("the worker is back", || is_ready(&cluster).then_some(()));
    cluster.project.write("go", "");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));

    let show = cluster.dagmar(&["show", "r", "-o", "json"]).out;
    assert!(show.contains("***") && !show.contains(KEY), "{show}");
}

#[test]
fn steps_do_not_see_the_variables_of_their_worker() {
    let settings = ClusterSettings {
        variables: vec![("STORE_KEY".to_owned(), KEY.to_owned())],
        ..ClusterSettings::default()
    };
    // A privileged step finds the supervisor's environment empty, and others cannot open it.
    let pipeline = r"
steps:
  a:
    command: |
      printenv STORE_KEY || true
      if error=$(LC_ALL=C cp /proc/$PPID/environ copy 2>&1); then
        tr '\0' '\n' < copy
      else
        echo $error | grep -q 'Permission denied'
      fi
      echo seen
";
    let cluster = Cluster::with_settings(TestProject::with(pipeline), settings);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/a"]).out, "seen\n");
}

#[test]
fn a_step_without_its_secret_does_not_start() {
    let project =
        TestProject::with("steps: {a: {secrets: [NO_SUCH_TOKEN], command: 'echo > ran'}}\n");
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let expected = "cannot read secret `NO_SUCH_TOKEN`: `NO_SUCH_TOKEN` is not set";
    assert!(run.err.contains(expected), "{}", run.err);
    assert!(!project.path("ran").exists());
}

#[test]
fn secrets_can_come_from_a_program() {
    let command = "{type: command, command: 'cat of-$DAGMAR_SECRET'}";
    let project = TestProject::with(&pipeline_with_secret(command, "KEY"));
    project.write(".gitignore", "of-*");
    project.write("of-KEY", "a canary\n");
    assert_secret_is_passed(&project, &[]);

    let project = TestProject::with(&pipeline_with_secret("{type: 'exec:test'}", "KEY"));
    let response = r#"echo '{"protocol": 1, "result": {"secrets": {"KEY": "a canary"}}}'"#;
    project.write(".gitignore", "dagmar-test");
    project.write(
        "dagmar-test",
        &format!("#!/bin/sh\nread question\n{response}\n"),
    );
    fs::set_permissions(
        project.path("dagmar-test"),
        fs::Permissions::from_mode(0o755),
    )
    .expect("it is ours");
    let path = format!(
        "{}:{}",
        project.path("").display(),
        std::env::var("PATH").expect("it is set")
    );
    assert_secret_is_passed(&project, &[("PATH", &path)]);
}

const QUOTED: &str = r#"
A="ab\"cd\nef" # comment
KEY="-----BEGIN
A=inside
-----END"
PART=canary/81x
export SPLIT=${PART}=${UNSET:-Kp77}
RAW='${PART}\n'
OPEN="never closed
"#;

#[test]
fn quoted_secrets_are_passed_intact_and_fully_masked() {
    let project = TestProject::with(
        r#"
secrets: {type: dotenv}
steps:
  a:
    secrets: [A, KEY, SPLIT, RAW]
    command: |
      printf '%s|' "$A" "$KEY" "$SPLIT" "$RAW" > got
      printf '%s\n' "$SPLIT" "url=db:$SPLIT" >> "$DAGMAR_OUTPUT"
  b: {needs: [a], secrets: [OPEN], command: ls}
"#,
    );
    project.write(".env", QUOTED);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert!(
        run.err
            .contains("the value in `.env` has an unmatched quote"),
        "{}",
        run.err
    );

    let expected = "ab\"cd\nef|-----BEGIN\nA=inside\n-----END|canary/81x=Kp77|${PART}\\n|";
    assert_eq!(project.read("got"), expected);
    let logs = project.dagmar(&["logs", "r/a"]);
    assert!(
        logs.out.contains("dagmar: `url` contains a secret"),
        "{logs:?}"
    );
    assert_not_stored(&project.path(".dagmar"), &["canary/81x", "Kp77"]);
}
