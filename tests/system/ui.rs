//! The web UI in a real browser, for the runs of a directory and of a cluster.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, WAITING_PIPELINE};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{RunningCommand, TestProject, signal, wait_until};
use crate::support::ui::start_ui;
use crate::tools::browser::Browser;

const PIPELINE: &str = "
parameters: {colour: green, numbers: [3, 5]}
steps:
  talk:
    command: |
      echo first line
      until [ -e go ]; do sleep 0.01; done
      echo last line
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    branch: {steps: {work: {description: '<b>Checks</b> n', command: 'test $n = 3'}}}
  after: {needs: [talk], command: 'echo done'}
";

#[test]
fn a_local_run_is_followed_in_the_web_ui() {
    let browser = Browser::open();
    let project = TestProject::with(PIPELINE);
    let run = project.start_run("one");
    let (ui, address) = start_ui(&project, &[]);
    browser.navigate(&address);
    browser.wait_for_text("running");
    browser.click("one");
    browser.wait_for_text("first line");
    browser.click("after");
    browser.wait_for_text("waiting for talk");
    project.write("go", "");
    assert_eq!(run.wait().code, Some(1));
    // The web UI updates on its own when the run ends.
    browser.wait_for_text("after\n✓ done");
    browser.wait_for_text("each\n✗ failed");
    browser.check_accessibility();
    browser.click("each");
    browser.wait_for_text("each[1].work: failed: exit 1");
    browser.click("one");
    browser.wait_for_text("last line");
    browser.wait_for_text("green");
    browser.navigate(&format!("{}/run/one/each[1].work", address));
    browser.wait_for_text("failed: exit 1");
    browser.wait_for_text("<b>Checks</b> n");
    browser.click("Graph");
    browser.click("✗ each");
    browser.wait_for_text("1 of 2 items failed");
    browser.click("pipeline.yaml");
    browser.wait_for_text("1 run, newest on the right");
    browser.check_accessibility();
    assert_eq!(browser.errors(), [""; 0]);
    // The step reads a value that no retry changes, so it fails again.
    browser.navigate(&format!("{address}/run/one"));
    browser.click("Retry");
    browser.wait_for_text("attempt 2 on local: failed");
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    project.wait_until_idle();
}

#[test]
fn a_coordinator_serves_the_web_ui_and_asks_for_a_token() {
    let browser = Browser::open();
    let mut cluster = Cluster::with(WAITING_PIPELINE);
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    browser.navigate(&format!("http://{}/", cluster.address));
    browser.wait_for_text("the request has no valid token");
    let token = cluster.project.read("c/token");
    browser.navigate(&format!("http://{}/#token={}/run/r", cluster.address, token.trim()));
    browser.wait_for_text("said by one");
    // The web UI also survives a restart of the coordinator that serves it.
    Cluster::kill(&mut cluster.coordinator);
    browser.wait_for_text("E0501");
    cluster.start_coordinator();
    wait_until("no fault is left", || (!browser.text().contains("E0501")).then_some(()));
    browser.wait_for_text("said by one");
    browser.click("Cancel");
    browser.click("Cancel run");
    browser.wait_for_text("cancelled from the web UI");
}

#[test]
fn the_web_ui_of_a_cluster_needs_no_token_with_dagmar_ui() {
    let browser = Browser::open();
    let mut cluster = Cluster::with(WAITING_PIPELINE);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir_param]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let on = ["r", "--on", &cluster.address, "--token-file", "c/token"];
    let (_ui, address) = start_ui(&cluster.project, &on);
    browser.navigate(&address);
    browser.wait_for_text("said by one");
    // The web UI survives the death of a coordinator, and misses no update.
    Cluster::kill(&mut cluster.coordinator);
    browser.wait_for_text("E0501");
    cluster.project.write("go", "");
    cluster.start_coordinator();
    browser.wait_for_text("two\n✓ done");
    wait_until("no fault is left", || (!browser.text().contains("E0501")).then_some(()));
    browser.wait_for_text("one said by one");
}

#[test]
fn the_web_ui_shows_the_queue_and_the_pipelines() {
    let browser = Browser::open();
    let cluster = Cluster::with(
        "partition: {day: {every: day, from: 2026-01-01}}
on: {schedule: 0 2 * * *}
steps: {a: {command: echo, resources: {cpus: 999}}}",
    );
    let added = cluster.dagmar(&["deploy", "--name", "nightly"]);
    assert_eq!(added.code, Some(0), "{added:?}");
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let address = format!("http://{}/", cluster.address);
    browser
        .navigate(&format!("{address}#token={}/workers", cluster.project.read("c/token").trim()));
    browser.wait_for_text("1\t999 CPUs\t1 too small\tunschedulable");
    browser.check_accessibility();
    browser.click("Pipelines");
    browser.wait_for_text("nightly\t");
    browser.check_accessibility();
    browser.click("nightly");
    browser.wait_for_text("1 (current)");
    browser.wait_for_text("missing");
    browser.click("Pause");
    browser.wait_for_text("Paused by");
    browser.check_accessibility();
    browser.navigate(&format!("{address}#/?since=2020-01-01&until=2020-01-02"));
    browser.wait_for_text("No runs match these filters.");
    browser.click("Clear filters");
    browser.click("r");
    browser.click("Pause");
    browser.wait_for_text("paused");
    browser.check_accessibility();
    browser.click("Resume");
    browser.wait_for_text("Pause");
    assert_eq!(browser.errors(), [""; 0]);
}

/// Browsers cache pages after navigation, and share six connections per server among them.
#[test]
fn hidden_pages_hold_no_connection() {
    let browser = Browser::open();
    let project = TestProject::with(PIPELINE);
    let run = project.start_run("one");
    let (ui, address) = start_ui(&project, &[]);
    let started_at = Instant::now();
    for _ in 0..8 {
        browser.navigate(&format!("{address}/run/one"));
        browser.wait_for_text("first line");
        browser.navigate("about:blank");
    }
    assert!(started_at.elapsed() < Duration::from_secs(40), "{:?}", started_at.elapsed());
    project.write("go", "");
    assert_eq!(run.wait().code, Some(1));
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    project.wait_until_idle();
}

#[test]
fn a_step_is_approved_in_the_web_ui() {
    let browser = Browser::open();
    let approvals = "sure: {type: approval, needs: [first], message: 'Ship it?'}";
    let approvals = format!("first: {{type: approval}}\n  {approvals}");
    let project = TestProject::with(&format!(
        "steps:\n  {approvals}\n  ship: {{needs: [sure], command: echo}}\n"
    ));
    let run = project.start_run("one");
    let (ui, address) = start_ui(&project, &[]);
    browser.navigate(&format!("{address}/run/one"));
    browser.click("Approve");
    browser.wait_for_text("Ship it?");
    browser.click("Approve");
    browser.wait_for_text("ship\n✓ done");
    assert_eq!(browser.errors(), [""; 0]);
    assert_eq!(run.wait().code, Some(0));
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    project.wait_until_idle();
}

#[test]
fn a_step_is_shown_as_running_as_soon_as_it_runs() {
    let browser = Browser::open();
    let wait_for_file = |file| format!("command: 'until [ -e {file} ]; do sleep 0.01; done'");
    let (a, b) = (wait_for_file("go-a"), wait_for_file("go-b"));
    let project = TestProject::with(&format!("steps: {{a: {{{a}}}, b: {{needs: [a], {b}}}}}"));
    let run = project.start_run("one");
    let (ui, address) = start_ui(&project, &[]);
    browser.navigate(&format!("{address}/run/one"));
    browser.wait_for_text("a\n● running");
    project.write("go-a", "");
    browser.wait_for_text("b\n● running");
    project.write("go-b", "");
    assert_eq!(run.wait().code, Some(0));
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    project.wait_until_idle();
}

#[test]
fn the_web_ui_follows_changes_from_the_cli() {
    let browser = Browser::open();
    let project = TestProject::with(
        r"
steps:
  a:
    command: |
      printf '\rbar 1\rbar 2'
      until [ -s go ]; do sleep 0.01; done
      echo rows=$(cat go) | tee raw.csv >> $DAGMAR_OUTPUT
      echo; echo the end
    catalog: {put: [raw.csv]}
  b: {needs: [a], command: test -e fixed}
",
    );
    let run = project.start_run("one");
    let (_ui, address) = start_ui(&project, &[]);
    browser.navigate(&format!("{address}/run/one"));
    browser.wait_for_text("a bar 2");
    run.signal(Signal::KILL);
    run.wait();
    browser.wait_for_text("a\n⏸ interrupted");
    let resumed = project.start(&["resume", "one"]);
    browser.wait_for_text("a\n● running");
    project.write("go", "10");
    assert_eq!(resumed.wait().code, Some(1));
    browser.wait_for_text("a the end");
    browser.wait_for_text("b\n✗ failed");
    project.write("fixed", "");
    assert_eq!(project.dagmar(&["retry", "one"]).code, Some(0));
    browser.wait_for_text("b\n✓ done");
    browser.wait_for_text("raw.csv\n8 bytes");
    browser.click("pipeline.yaml");
    browser.wait_for_text("1 run,");
    project.write("go", "100");
    project.remove("fixed");
    assert_eq!(project.dagmar(&["run", "--run-id", "two"]).code, Some(1));
    browser.wait_for_text("2 runs,");
    // A new tab needs no token.
    browser.open_tab();
    let (server, _) = address.split_once('#').expect("the address has a token");
    browser.navigate(&format!("{server}#/compare/two"));
    browser.wait_for_text("rows = 100");
    project.write("pipeline.yaml", "steps: {c: {command: echo}}");
    browser.click("two");
    browser.click("Retry");
    // The web UI retries with the recorded pipeline.
    wait_until("the retry has ended", || project.path(".dagmar/runs/two/1").exists().then_some(()));
    assert!(project.run_log("two").expect("a run log")["steps"]["c"].is_null());
}

/// Far more lines of output and map items than the web UI renders at once.
#[test]
fn distant_output_lines_and_map_items_are_reachable() {
    let browser = Browser::open();
    let items: Vec<String> = (0..300).map(|item| item.to_string()).collect();
    let project = TestProject::with(&format!(
        "
parameters: {{items: [{}]}}
steps:
  talk: {{command: 'echo needle; seq 20000'}}
  long: {{command: 'echo text=$(printf x%.0s $(seq 20000)) >> $DAGMAR_OUTPUT'}}
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch: {{steps: {{s: {{command: 'test $item != 250'}}}}}}
",
        items.join(", ")
    ));
    assert_eq!(project.dagmar(&["run", "--run-id", "one"]).code, Some(1));
    let (ui, address) = start_ui(&project, &[]);
    browser.navigate(&format!("{address}/run/one"));
    browser.click("each[250].s");
    browser.wait_for_text("each[250]: 250\n✗ failed");
    browser.wait_for_text("s\n✗ failed");
    browser.navigate(&format!("{address}/run/one/talk"));
    browser.wait_for_text("18001 earlier lines");
    browser.fill("search logs", "needle");
    browser.wait_for_text("1 of 20001 lines");
    browser.wait_for_text("needle");
    // Large values are stored in the catalog.
    browser.navigate(&format!("{address}/run/one/long"));
    browser.wait_for_text("all 20002 characters");
    assert_eq!(browser.errors(), [""; 0]);
    ui.signal(Signal::INT);
    assert_eq!(ui.wait().code, Some(0));
    project.wait_until_idle();
}

#[test]
fn the_web_ui_links_to_other_coordinators_when_its_own_has_died() {
    let browser = Browser::open();
    let cluster = DevCluster::with("steps: {one: {command: 'echo said by one'}}");
    let (address, process) = cluster.coordinator("coordinator-1");
    cluster.wait_for_voters(&address);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"], &address).code, Some(0));
    let create = ["token", "create", "viewer", "--for", "anna", "--quiet"];
    let token = cluster.dagmar(&create, &address).out;
    browser.navigate(&format!("http://{address}/#token={}/run/r", token.trim()));
    browser.wait_for_text("said by one");
    let (other, _) = cluster.coordinator("coordinator-2");
    let leader_last = format!("{other},{address}");
    let (_ui, link) = start_ui(&cluster.project, &DevCluster::arguments(&["r"], &leader_last));
    signal(process, Signal::KILL);
    browser.click("Pipelines");
    browser.wait_for_text("Open this page on another coordinator");
    browser.click(&other);
    browser.wait_for_text("No pipelines yet");
    browser.click("Runs");
    browser.click("r");
    browser.wait_for_text("said by one");
    // `dagmar ui` finds another coordinator by itself.
    browser.navigate(&link);
    browser.wait_for_text("said by one");
}

#[test]
fn viewers_have_no_buttons_that_would_be_refused() {
    let browser = Browser::open();
    let cluster = Cluster::with(WAITING_PIPELINE);
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let create = ["token", "create", "viewer", "--for", "anna", "--quiet"];
    let viewer = cluster.dagmar(&create);
    assert_eq!(viewer.code, Some(0), "{viewer:?}");
    let open_run = |token: &str| {
        browser.navigate("about:blank");
        browser.navigate(&format!("http://{}/#token={}/run/r", cluster.address, token.trim()));
        browser.wait_for_text("said by one");
    };
    open_run(&viewer.out);
    browser.click("Workers");
    browser.wait_for_text("1 active run,");
    browser.click("Runs");
    browser.click("r");
    browser.wait_for_text("said by one");
    assert!(!browser.text().contains("Cancel"), "{}", browser.text());
    open_run(&cluster.project.read("c/token"));
    browser.wait_for_text("Cancel");
}

#[test]
fn the_browser_gets_the_token_through_a_private_file() {
    let project = TestProject::with("steps: {a: {command: echo said by a}}");
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    project.write("xdg-open", "#!/bin/sh\necho \"$@\" > arguments\n");
    fs::set_permissions(project.path("xdg-open"), Permissions::from_mode(0o755))
        .expect("it is ours");
    let mut command = project.command(&["ui", "r"]);
    command.env("DISPLAY", ":0").env("PATH", project.path(""));
    command.stdout(File::create(project.path("address")).expect("the directory can be written"));
    let ui = RunningCommand::start(command);
    let arguments = wait_until("a browser starts", || {
        Some(project.read("arguments")).filter(|it| it.ends_with('\n'))
    });
    let (link, file) = (project.read("address"), arguments.trim());
    let (_, token) = link.split_once("#token=").expect("the link has a token");
    assert!(!arguments.contains(&token[..32]), "{arguments}");
    assert!(fs::read_to_string(file).expect("it is a file").contains(link.trim()));
    assert_eq!(fs::metadata(file).expect("it exists").permissions().mode() & 0o077, 0);
    let browser = Browser::open();
    browser.navigate(&format!("file://{file}"));
    browser.wait_for_text("said by a");
    ui.signal(Signal::INT);
    assert_success(ui.wait());
    assert!(fs::metadata(file).is_err(), "the file is removed");
}
