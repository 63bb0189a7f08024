//! Diagrams of pipelines and runs, and the commands that find and wait for runs.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

const MIXED: &str = "
parameters: {items: [3, 5]}
steps:
  load: {command: 'true'}
  each:
    type: map
    needs: [load]
    iterate_on: items
    iterate_as: n
    branch: {steps: {'work & rest': {command: 'echo \"<n> is $n\"; test $n = 3'}}}
  after: {needs: [each], command: 'true'}
";

#[test]
fn a_pipeline_and_its_runs_are_drawn() {
    let project = TestProject::with(MIXED);
    let draw = |arguments: &[&str]| {
        let output = project.dagmar(arguments);
        assert_eq!(
            (output.code, output.err.as_str()),
            (Some(0), ""),
            "{arguments:?}"
        );
        output.out
    };

    let file = draw(&["graph", "pipeline.yaml"]);
    assert!(
        file.starts_with("flowchart LR\n  s0_0[\"load\"]\n"),
        "{file}"
    );

    let svg = draw(&["graph", "pipeline.yaml", "-o", "svg"]);
    assert!(
        svg.starts_with("<svg") && svg.contains("each[*].work &amp; rest"),
        "{svg}"
    );
    assert!(draw(&["graph", "pipeline.yaml", "-o", "dot"]).starts_with("digraph"));

    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let svg = draw(&["graph", "r", "-o", "svg"]);
    let summary = "1 failed, 1 done\neach[1].work &amp; rest: exit 1: &lt;n&gt; is 5";
    assert!(
        svg.contains(&format!("each[*].work &amp; rest: {summary}")),
        "{svg}"
    );

    let timeline = draw(&["graph", "--timeline", "r"]);
    assert!(
        timeline.contains("<title>each: failed</title>"),
        "{timeline}"
    );

    let items = draw(&["graph", "--timeline", "r/each"]);
    assert!(
        items.contains("each[1]: 5") && items.contains("class=\"bar failed\""),
        "{items}"
    );

    let html = draw(&["graph", "--timeline", "r", "-o", "html"]);
    assert_eq!(html.matches("<svg").count(), 2, "{html}");
    assert!(
        html.contains("&lt;n> is 5") && html.ends_with("</html>\n"),
        "{html}"
    );
    assert!(
        html.contains("<li>each[1].work &amp; rest: failed: exit 1"),
        "{html}"
    );
    assert!(
        html.contains("<title>each[1].work &amp; rest: failed</title>"),
        "{html}"
    );

    let missing = project.dagmar(&["graph", "--timeline", "r/no"]);
    assert_eq!(
        (missing.code, missing.out.as_str()),
        (Some(7), ""),
        "{}",
        missing.err
    );

    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1));
    let timeline = draw(&["graph", "--timeline", "r"]);
    let load = timeline
        .split("<g><title>")
        .find(|row| row.starts_with("load: done"));
    let load = load.expect("the step has a row");
    assert!(
        load.contains("<title>before the retry: attempt 1: "),
        "{load}"
    );

    let red = r"a: {command: [printf, '\033[31mred\033[0m']}";
    project.write(
        "red.yaml",
        &format!("steps:\n  {red}\n  tell: {{type: stub, when: failure()}}"),
    );
    assert_eq!(
        project.dagmar(&["run", "red.yaml", "--run-id", "red"]).code,
        Some(0)
    );

    let html = draw(&["graph", "red", "-o", "html"]);
    assert!(
        html.contains("a | red\n") && html.contains(">when failure()<"),
        "{html}"
    );
}

#[test]
fn graph_prints_a_file_or_a_run_as_protobuf() {
    let project = TestProject::with(MIXED);
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", "-q"]).code,
        Some(1)
    );

    let message = |target: &str| {
        let mut graph = project.command(&["graph", target, "-o", "proto"]);
        let bytes = graph.output().expect("the program starts").stdout;
        dagmar_types::graph::decode(&bytes).expect("the message is whole")
    };

    let graph = message("r");
    assert_eq!(graph.tasks.len(), 2);
    assert_eq!(message("pipeline.yaml"), graph);
}

#[test]
fn wait_reports_how_runs_ended() {
    let waits = "steps: {one: {command: 'until [ -e go ]; do sleep 0.01; done; exit $(cat go)'}}";
    let project = TestProject::with(waits);
    let good = project.start_run("good");
    let bad = project.start_run("bad");
    let late = project.dagmar(&["wait", "good", "--timeout", "100ms"]);
    assert_eq!(
        (late.code, late.out.as_str()),
        (Some(6), ""),
        "{}",
        late.err
    );
    assert!(late.err.contains("E0304"), "{}", late.err);

    let waiting = project.start(&["wait", "good", "bad"]);
    assert_eq!(project.dagmar(&["cancel", "bad"]).code, Some(0));
    assert_eq!(bad.wait().code, Some(3));

    project.write("go", "0");
    assert_eq!(good.wait().code, Some(0));
    let waited = waiting.wait();
    assert_eq!(waited.code, Some(3), "{}", waited.err);
    assert!(
        waited.out.contains("good done") && waited.out.contains("bad cancelled"),
        "{waited:?}"
    );
    assert_eq!(project.dagmar(&["wait", "good", "-q"]).out, "good\n");

    project.remove("go");
    let killed = project.start_run("gone");
    killed.signal(Signal::KILL);
    killed.wait();
    wait_until("its run is interrupted", || {
        let output = project.dagmar(&["wait", "gone", "--timeout", "5s"]);
        (output.code == Some(1) && output.err.contains("dagmar resume gone")).then_some(())
    });
}

#[test]
fn bash_completes_runs_and_their_steps() {
    let cluster = Cluster::with(MIXED);
    assert_eq!(
        cluster
            .dagmar(&["run", "--run-id", "report-2", "--detach"])
            .code,
        Some(0)
    );

    let project = &cluster.project;
    assert_eq!(
        project.dagmar(&["run", "--run-id", "report-1"]).code,
        Some(1)
    );

    std::fs::create_dir(project.path("bin")).expect("the directory is writable");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    std::os::unix::fs::symlink(program, project.path("bin/dagmar")).expect("it is new");
    let complete = |words: &str| {
        // The variables that bash sets when Tab is pressed.
        let script = format!(
            "export PATH=$PWD/bin:$PATH; source <(dagmar completion bash); COMP_WORDS=({words}); \
             COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); COMP_TYPE=9; \
             _clap_complete_dagmar dagmar \"${{COMP_WORDS[-1]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        let mut bash = std::process::Command::new("bash");
        let output = bash
            .args(["-c", &script])
            .current_dir(project.path(""))
            .output();
        let output = output.expect("there is a bash");
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(err, "", "{words}");
        out.trim().to_owned()
    };

    assert_eq!(complete("dagmar show rep"), "report-1");
    assert_eq!(
        complete("dagmar logs report-1/"),
        "report-1/load report-1/each report-1/after"
    );
    assert_eq!(
        complete("dagmar logs report-1/each[1].w"),
        r"report-1/each[1].work\ \&\ rest"
    );
    assert_eq!(complete("dagmar graph rep"), "report-1");
    assert_eq!(complete("dagmar graph pipe"), "pipeline.yaml");

    let on = cluster.address.replace(':', " : ");
    assert_eq!(
        complete(&format!("dagmar show --on {on} --token-file c/token rep")),
        "report-2"
    );
    assert_eq!(complete("dagmar metr"), "metrics");
}

#[test]
fn top_doctor_and_man_print_the_expected_output() {
    let project = TestProject::with(MIXED);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let top = project.dagmar(&["top", "--once"]);
    assert!(
        top.out.starts_with("0 runs in progress") && top.out.contains("✗ failed"),
        "{top:?}"
    );

    let doctor = project.dagmar(&["doctor"]);
    assert_eq!(doctor.code, Some(0), "{doctor:?}");
    assert!(
        doctor.out.contains("runs         1 run\n"),
        "{}",
        doctor.out
    );
    assert_eq!(project.dagmar(&["man", "pages"]).code, Some(0));
    assert!(
        project.read("pages/dagmar-run.1").contains(".TH"),
        "{:?}",
        project.list("pages")
    );
}

#[test]
fn ls_filters_runs() {
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    project.write("bad.yaml", "steps: {one: {command: 'false'}}");
    assert_eq!(
        project.dagmar(&["run", "--run-id", "a", "--tag", "t"]).code,
        Some(0)
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "b"]).code, Some(0));
    assert_eq!(
        project
            .dagmar(&["run", "bad.yaml", "--run-id", "c", "--tag", "t"])
            .code,
        Some(1)
    );

    let list = |filter: &[&str]| {
        let output = project.dagmar(&[&["ls", "-q"], filter].concat());
        assert_eq!(output.code, Some(0), "{filter:?}: {}", output.err);
        output.out.replace('\n', " ")
    };

    assert_eq!(list(&["--tag", "t"]), "c a ");
    assert_eq!(list(&["--state", "failed"]), "c ");
    assert_eq!(list(&["--state", "failed", "--state", "done"]), "c b a ");
    assert_eq!(list(&["--state", "succeeded"]), "b a ");
    assert_eq!(list(&["--pipeline", "bad"]), "c ");
    assert_eq!(list(&["--pipeline", "pipeline.yaml", "--tag", "t"]), "a ");
    assert_eq!(list(&["--since", "1h"]), "c b a ");
    assert_eq!(list(&["--since", "2199-01-01"]), "");

    let none = project.dagmar(&["ls", "--tag", "no"]);
    assert!(none.err.contains("no matching runs"), "{none:?}");
    assert_eq!(project.dagmar(&["ls", "--since", "soon"]).code, Some(2));
}
