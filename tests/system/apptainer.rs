//! Steps in containers of Apptainer.

use std::process::Command;

use crate::containers::ROOT_FILE_SYSTEM;
use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};
use crate::support::workers::attempts;
use crate::tools::require_program;

const STEPS: &str = r#"
secrets: {type: dotenv}
parameters: {city: '$(Oslo), "Norway"'}
container: tools.sif
steps:
  inside:
    env: {LEVEL: 3}
    secrets: [KEY]
    command: |
      cat /image .env
      [ ! -e .dagmar/live ] && [ ! -e /usr/bin/env ]
      echo "$city $LEVEL ${#KEY} ${OUTSIDE:-none}"
      echo text > /tmp/made && cat /tmp/made > made
      export DAGMAR_PRM_second=two
      echo n=4 > $DAGMAR_OUTPUT
  outside: {needs: [inside], container: false, command: 'cat made; echo "$second $n"'}
  fails: {needs: [outside], command: 'exit 3'}
"#;

/// Builds `tools.sif` in the project.
fn build_image(project: &TestProject) {
    require_program("apptainer", "apptainer");
    let script = format!("{ROOT_FILE_SYSTEM}apptainer build --force tools.sif root; rm -r root");
    let built = Command::new("sh")
        .args(["-c", &script])
        .current_dir(project.path(""))
        .output();
    assert!(
        built.as_ref().is_ok_and(|built| built.status.success()),
        "{built:?}"
    );
}

#[test]
fn a_step_runs_in_an_image_file() {
    let project = TestProject::with(STEPS);
    project.write(".env", "KEY=a-secret\n");
    build_image(&project);
    let run = project
        .command(&["run", "--run-id", "r"])
        .env("OUTSIDE", "here")
        .output();
    let log = |step| project.dagmar(&["logs", step]).out;
    assert_eq!(
        log("r/inside"),
        "made of tools\n$(Oslo), \"Norway\" 3 8 none\n",
        "{run:?}"
    );
    assert_eq!(log("r/outside"), "text\ntwo 4\n");

    let steps = project.run_log("r").expect("the run has a log")["steps"].take();
    assert_eq!(steps["fails"]["attempts"][0]["message"], "exit 3");
    let image = steps["inside"]["code_identities"][1]["code_identifier"].as_str();
    assert!(
        image.is_some_and(|image| image.starts_with("sif:")),
        "{steps}"
    );

    // A step gets SIGTERM and time to handle it, and leaves no process.
    let script = "trap \"echo bye; exit\" TERM; : > began; sleep 1000 & wait";
    project.write(
        "pipeline.yaml",
        &format!("steps: {{a: {{container: tools.sif, command: '{script}'}}}}"),
    );
    let running = project.start(&["run", "--run-id", "stopped"]);
    wait_until("the step runs", || {
        project.path("began").exists().then_some(())
    });
    project.dagmar(&["cancel", "stopped"]);
    running.wait();
    assert!(log("stopped/a").contains("bye\n"), "{}", log("stopped/a"));
    project.wait_until_idle();
}

#[test]
fn a_cached_step_runs_again_in_a_rebuilt_image() {
    let images = TestProject::new();
    let project = TestProject::new();
    let image = images.path("tools.sif");
    let step = format!(
        "container: {}, cache: true, command: 'cat /image'",
        image.display()
    );
    project.write("pipeline.yaml", &format!("steps: {{a: {{{step}}}}}"));
    let is_hit = |run: &str| {
        assert_eq!(project.dagmar(&["run", "--run-id", run]).code, Some(0));
        let record = project.run_log(run).expect("the run has a log");
        record["steps"]["a"]["attempts"][0]["usage"].is_null()
    };

    build_image(&images);
    assert_eq!([is_hit("first"), is_hit("second")], [false, true]);
    build_image(&images);
    assert!(!is_hit("third"));
}

#[test]
fn a_container_has_the_memory_limit_of_its_step() {
    let _alone = crate::out_of_memory::oom_killer();
    let cluster = Cluster::with(
        r#"
steps:
  a:
    container: tools.sif
    resources: {memory: 100MB}
    command: |
      x=12345678 i=0
      while [ $i -lt 24 ]; do x=$x$x; i=$((i + 1)); done
      [ $DAGMAR_ATTEMPT = 2 ] || sleep 1000
"#,
    );
    build_image(&cluster.project);
    let run = cluster.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");

    let attempts = attempts(&cluster, "r");
    assert_eq!(attempts[0]["message"], "killed: out of memory");
    assert!(
        attempts[1]["usage"]["peak_memory_bytes"].as_u64() > Some(128 << 20),
        "{attempts:?}"
    );
}
