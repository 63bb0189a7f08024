//! Diagrams of pipelines and runs, and the commands that find and wait for runs.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, until};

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
    let drawn = |arguments: &[&str]| {
        let said = project.dagmar(arguments);
        assert_eq!((said.code, said.err.as_str()), (Some(0), ""), "{arguments:?}");
        said.out
    };
    let file = drawn(&["graph", "pipeline.yaml"]);
    assert!(file.starts_with("flowchart LR\n  s0_0[\"load\"]\n"), "{file}");
    let picture = drawn(&["graph", "pipeline.yaml", "-o", "svg"]);
    assert!(picture.starts_with("<svg") && picture.contains("each.*.work &amp; rest"), "{picture}");
    assert!(drawn(&["graph", "pipeline.yaml", "-o", "dot"]).starts_with("digraph"));

    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let picture = drawn(&["graph", "r", "-o", "svg"]);
    let says = "1 failed, 1 done\neach.1.work &amp; rest: exit 1: &lt;n&gt; is 5";
    assert!(picture.contains(&format!("each.*.work &amp; rest: {says}")), "{picture}");
    let timeline = drawn(&["graph", "--timeline", "r"]);
    assert!(timeline.contains("<title>each: failed</title>"), "{timeline}");
    let items = drawn(&["graph", "--timeline", "r/each"]);
    assert!(items.contains("1: 5") && items.contains("class=\"bar failed\""), "{items}");
    let page = drawn(&["graph", "--timeline", "r", "-o", "html"]);
    assert_eq!(page.matches("<svg").count(), 2, "{page}");
    assert!(page.contains("&lt;n> is 5") && page.ends_with("</html>\n"), "{page}");
    assert!(page.contains("<li>each.1.work &amp; rest: failed: exit 1"), "{page}");
    assert!(page.contains("<title>each.1.work &amp; rest: failed</title>"), "{page}");
    let missing = project.dagmar(&["graph", "--timeline", "r/no"]);
    assert_eq!((missing.code, missing.out.as_str()), (Some(7), ""), "{}", missing.err);

    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1));
    let timeline = drawn(&["graph", "--timeline", "r"]);
    let load = timeline.split("<g><title>").find(|row| row.starts_with("load: done"));
    let load = load.expect("the step has a row");
    assert!(load.contains("<title>before the run was retried: attempt 1: "), "{load}");

    let red = r"a: {command: [printf, '\033[31mred\033[0m']}";
    project.write("red.yaml", &format!("steps:\n  {red}\n  tell: {{type: stub, when: failure()}}"));
    assert_eq!(project.dagmar(&["run", "red.yaml", "--run-id", "red"]).code, Some(0));
    let page = drawn(&["graph", "red", "-o", "html"]);
    assert!(page.contains("a | red\n") && page.contains(">when failure()<"), "{page}");
}

#[test]
fn programs_get_the_graph_of_a_file_and_of_a_run_as_a_message() {
    let project = TestProject::with(MIXED);
    assert_eq!(project.dagmar(&["run", "--run-id", "r", "-q"]).code, Some(1));
    let message = |of: &str| {
        let mut graph = project.command(&["graph", of, "-o", "proto"]);
        let bytes = graph.output().expect("the program starts").stdout;
        dagmar_common::graph::decode(&bytes).expect("the message is whole")
    };
    let graph = message("r");
    assert_eq!(graph.tasks.len(), 2);
    assert_eq!(message("pipeline.yaml"), graph);
}

#[test]
fn wait_reports_how_runs_ended() {
    let waits = "steps: {one: {command: 'until [ -e go ]; do sleep 0.01; done; exit $(cat go)'}}";
    let project = TestProject::with(waits);
    let (good, bad) = (project.begin("good"), project.begin("bad"));
    let late = project.dagmar(&["wait", "good", "--timeout", "100ms"]);
    assert_eq!((late.code, late.out.as_str()), (Some(6), ""), "{}", late.err);
    assert!(late.err.contains("E0304"), "{}", late.err);
    let waiting = project.start(&["wait", "good", "bad"]);
    assert_eq!(project.dagmar(&["cancel", "bad"]).code, Some(0));
    assert_eq!(bad.end().code, Some(3));
    project.write("go", "0");
    assert_eq!(good.end().code, Some(0));
    let waited = waiting.end();
    assert_eq!(waited.code, Some(3), "{}", waited.err);
    assert!(waited.out.contains("good done") && waited.out.contains("bad cancelled"), "{waited:?}");
    assert_eq!(project.dagmar(&["wait", "good", "-q"]).out, "good\n");

    project.remove("go");
    let killed = project.begin("gone");
    killed.signal(Signal::KILL);
    killed.end();
    until("its run is interrupted", || {
        let said = project.dagmar(&["wait", "gone", "--timeout", "5s"]);
        (said.code == Some(1) && said.err.contains("dagmar resume gone")).then_some(())
    });
}

#[test]
fn bash_completes_runs_and_their_steps() {
    let cluster = Cluster::with(MIXED);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "report-2", "--detach"]).code, Some(0));
    let project = &cluster.project;
    assert_eq!(project.dagmar(&["run", "--run-id", "report-1"]).code, Some(1));
    std::fs::create_dir(project.path("bin")).expect("the room can be written");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    std::os::unix::fs::symlink(program, project.path("bin/dagmar")).expect("it is new");
    let completed = |words: &str| {
        // The variables that bash sets when Tab is pressed.
        let script = format!(
            "export PATH=$PWD/bin:$PATH; source <(dagmar completion bash); COMP_WORDS=({words}); \
             COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); COMP_TYPE=9; \
             _clap_complete_dagmar dagmar \"${{COMP_WORDS[-1]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        let mut bash = std::process::Command::new("bash");
        let said = bash.args(["-c", &script]).current_dir(project.path("")).output();
        let said = said.expect("there is a bash");
        let (out, err) =
            (String::from_utf8_lossy(&said.stdout), String::from_utf8_lossy(&said.stderr));
        assert_eq!(err, "", "{words}");
        out.trim().to_owned()
    };
    assert_eq!(completed("dagmar show rep"), "report-1");
    assert_eq!(completed("dagmar logs report-1/"), "report-1/load report-1/each report-1/after");
    assert_eq!(completed("dagmar logs report-1/each[1].w"), r"report-1/each[1].work\ \&\ rest");
    assert_eq!(completed("dagmar graph rep"), "report-1");
    assert_eq!(completed("dagmar graph pipe"), "pipeline.yaml");
    let on = cluster.address.replace(':', " : ");
    assert_eq!(completed(&format!("dagmar show --on {on} --token-file c/token rep")), "report-2");
    assert_eq!(completed("dagmar metr"), "metrics");
}

#[test]
fn top_doctor_and_man_print_the_expected_output() {
    let project = TestProject::with(MIXED);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    let top = project.dagmar(&["top", "--once"]);
    assert!(top.out.starts_with("0 runs under way") && top.out.contains("✗ failed"), "{top:?}");
    let well = project.dagmar(&["doctor"]);
    assert_eq!(well.code, Some(0), "{well:?}");
    assert!(well.out.contains("runs         1 run\n"), "{}", well.out);
    assert_eq!(project.dagmar(&["man", "pages"]).code, Some(0));
    assert!(project.read("pages/dagmar-run.1").contains(".TH"), "{:?}", project.names("pages"));
}

#[test]
fn lists_show_the_runs_that_were_asked_for() {
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    project.write("bad.yaml", "steps: {one: {command: 'false'}}");
    assert_eq!(project.dagmar(&["run", "--run-id", "a", "--tag", "t"]).code, Some(0));
    assert_eq!(project.dagmar(&["run", "--run-id", "b"]).code, Some(0));
    assert_eq!(project.dagmar(&["run", "bad.yaml", "--run-id", "c", "--tag", "t"]).code, Some(1));
    let listed = |filter: &[&str]| {
        let said = project.dagmar(&[&["ls", "-q"], filter].concat());
        assert_eq!(said.code, Some(0), "{filter:?}: {}", said.err);
        said.out.replace('\n', " ")
    };
    assert_eq!(listed(&["--tag", "t"]), "c a ");
    assert_eq!(listed(&["--state", "failed"]), "c ");
    assert_eq!(listed(&["--state", "failed", "--state", "done"]), "c b a ");
    assert_eq!(listed(&["--state", "succeeded"]), "b a ");
    assert_eq!(listed(&["--pipeline", "bad"]), "c ");
    assert_eq!(listed(&["--pipeline", "pipeline.yaml", "--tag", "t"]), "a ");
    assert_eq!(listed(&["--since", "1h"]), "c b a ");
    assert_eq!(listed(&["--since", "2199-01-01"]), "");
    let none = project.dagmar(&["ls", "--tag", "no"]);
    assert!(none.err.contains("no run matches"), "{none:?}");
    assert_eq!(project.dagmar(&["ls", "--since", "soon"]).code, Some(2));
}
