//! The web UI in a real browser, for the runs of a directory and of a cluster.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::assertions::succeeds;
use crate::support::cluster::{Cluster, WAITS};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{RunningCommand, TestProject, signal, until};
use crate::support::ui::page;
use crate::tools::browser::Browser;

const TALKER: &str = "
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
    branch: {steps: {work: {command: 'test $n = 3'}}}
  after: {needs: [talk], command: 'echo done'}
";

#[test]
fn a_local_run_is_followed_in_the_web_ui() {
    let browser = Browser::open();
    let project = TestProject::with(TALKER);
    let run = project.begin("one");
    let (page, address) = page(&project, &[]);
    browser.go(&address);
    browser.until_text("running");
    browser.click("one");
    browser.until_text("first line");
    browser.click("after");
    browser.until_text("it waits for talk");
    project.write("go", "");
    assert_eq!(run.end().code, Some(1));
    // The web UI updates on its own when the run ends.
    browser.until_text("after\n✓ done");
    browser.until_text("each\n✗ failed");
    browser.check_access();
    browser.click("each");
    browser.until_text("each.1.work: failed: exit 1");
    browser.click("one");
    browser.until_text("last line");
    browser.until_text("green");
    browser.go(&format!("{}/run/one/each.1.work", address));
    browser.until_text("failed: exit 1");
    browser.click("Graph");
    browser.click("✗ each");
    browser.until_text("1 of 2 items failed");
    browser.click("pipeline.yaml");
    browser.until_text("1 run, the newest on the right");
    browser.check_access();
    assert_eq!(browser.errors(), [""; 0]);
    // The step reads a value that no retry changes, so it fails again.
    browser.go(&format!("{address}/run/one"));
    browser.click("Retry");
    browser.until_text("attempt 2 on local: failed");
    page.signal(Signal::INT);
    assert_eq!(page.end().code, Some(0));
    project.until_nothing_runs();
}

#[test]
fn a_coordinator_serves_the_web_ui_and_asks_for_a_token() {
    let browser = Browser::open();
    let mut cluster = Cluster::with(WAITS);
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    browser.go(&format!("http://{}/", cluster.address));
    browser.until_text("the call carries no valid token");
    let token = cluster.project.read("c/token");
    browser.go(&format!("http://{}/#token={}/run/r", cluster.address, token.trim()));
    browser.until_text("said by one");
    // The web UI also survives a restart of the coordinator that serves it.
    Cluster::kill(&mut cluster.coordinator);
    browser.until_text("E0501");
    cluster.start_coordinator();
    until("no fault is left", || (!browser.text().contains("E0501")).then_some(()));
    browser.until_text("said by one");
    browser.click("Cancel");
    browser.click("Cancel the run");
    browser.until_text("cancelled on the page");
}

#[test]
fn the_web_ui_of_a_cluster_needs_no_token_with_dagmar_ui() {
    let browser = Browser::open();
    let mut cluster = Cluster::with(WAITS);
    let project = format!("room={}", cluster.project.path("").display());
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &project]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let on = ["r", "--on", &cluster.address, "--token-file", "c/token"];
    let (_page, address) = page(&cluster.project, &on);
    browser.go(&address);
    browser.until_text("said by one");
    // The web UI survives the death of a coordinator, and misses no update.
    Cluster::kill(&mut cluster.coordinator);
    browser.until_text("E0501");
    cluster.project.write("go", "");
    cluster.start_coordinator();
    browser.until_text("two\n✓ done");
    until("no fault is left", || (!browser.text().contains("E0501")).then_some(()));
    browser.until_text("one said by one");
}

#[test]
fn the_web_ui_shows_the_queue_and_the_schedules() {
    let browser = Browser::open();
    let cluster =
        Cluster::with("schedule: 0 2 * * *\nsteps: {a: {command: echo, resources: {cpus: 999}}}\n");
    let added = cluster.dagmar(&["schedule", "add", "--name", "nightly"]);
    assert_eq!(added.code, Some(0), "{added:?}");
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let address = format!("http://{}/", cluster.address);
    browser.go(&format!("{address}#token={}/workers", cluster.project.read("c/token").trim()));
    browser.until_text("1\t999 cpus\t1 too small\tno worker can run them");
    browser.check_access();
    browser.click("Schedules");
    browser.until_text("nightly\t");
    browser.check_access();
    browser.click("Remove");
    browser.click("Remove nightly");
    browser.until_text("Nothing begins by itself yet");
    browser.go(&format!("{address}#/?since=2020-01-01&until=2020-01-02"));
    browser.until_text("No run is like that.");
    browser.click("all runs");
    browser.click("r");
    browser.click("Pause");
    browser.until_text("paused");
    browser.check_access();
    browser.click("Continue");
    browser.until_text("Pause");
    assert_eq!(browser.errors(), [""; 0]);
}

/// Browsers cache pages after navigation, and share six connections per server among them.
#[test]
fn hidden_pages_hold_no_connection() {
    let browser = Browser::open();
    let project = TestProject::with(TALKER);
    let run = project.begin("one");
    let (page, address) = page(&project, &[]);
    let begun = Instant::now();
    for _ in 0..8 {
        browser.go(&format!("{address}/run/one"));
        browser.until_text("first line");
        browser.go("about:blank");
    }
    assert!(begun.elapsed() < Duration::from_secs(40), "{:?}", begun.elapsed());
    project.write("go", "");
    assert_eq!(run.end().code, Some(1));
    page.signal(Signal::INT);
    assert_eq!(page.end().code, Some(0));
    project.until_nothing_runs();
}

#[test]
fn a_step_is_approved_in_the_web_ui() {
    let browser = Browser::open();
    let sure = "sure: {type: approval, needs: [first], message: 'Ship it?'}";
    let sure = format!("first: {{type: approval}}\n  {sure}");
    let project =
        TestProject::with(&format!("steps:\n  {sure}\n  ship: {{needs: [sure], command: echo}}\n"));
    let run = project.begin("one");
    let (page, address) = page(&project, &[]);
    browser.go(&format!("{address}/run/one"));
    browser.click("Approve");
    browser.until_text("Ship it?");
    browser.click("Approve");
    browser.until_text("ship\n✓ done");
    assert_eq!(browser.errors(), [""; 0]);
    assert_eq!(run.end().code, Some(0));
    page.signal(Signal::INT);
    assert_eq!(page.end().code, Some(0));
    project.until_nothing_runs();
}

#[test]
fn a_step_is_shown_as_running_as_soon_as_it_runs() {
    let browser = Browser::open();
    let until_there = |file| format!("command: 'until [ -e {file} ]; do sleep 0.01; done'");
    let (a, b) = (until_there("go-a"), until_there("go-b"));
    let project = TestProject::with(&format!("steps: {{a: {{{a}}}, b: {{needs: [a], {b}}}}}"));
    let run = project.begin("one");
    let (page, address) = page(&project, &[]);
    browser.go(&format!("{address}/run/one"));
    browser.until_text("a\n● running");
    project.write("go-a", "");
    browser.until_text("b\n● running");
    project.write("go-b", "");
    assert_eq!(run.end().code, Some(0));
    page.signal(Signal::INT);
    assert_eq!(page.end().code, Some(0));
    project.until_nothing_runs();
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
    let run = project.begin("one");
    let (_page, address) = page(&project, &[]);
    browser.go(&format!("{address}/run/one"));
    browser.until_text("a bar 2");
    run.signal(Signal::KILL);
    run.end();
    browser.until_text("a\n⏸ interrupted");
    let resumed = project.start(&["resume", "one"]);
    browser.until_text("a\n● running");
    project.write("go", "10");
    assert_eq!(resumed.end().code, Some(1));
    browser.until_text("a the end");
    browser.until_text("b\n✗ failed");
    project.write("fixed", "");
    assert_eq!(project.dagmar(&["retry", "one"]).code, Some(0));
    browser.until_text("b\n✓ done");
    browser.until_text("raw.csv of a\n8 bytes");
    browser.click("pipeline.yaml");
    browser.until_text("1 run,");
    project.write("go", "100");
    project.remove("fixed");
    assert_eq!(project.dagmar(&["run", "--run-id", "two"]).code, Some(1));
    browser.until_text("2 runs,");
    // A new tab needs no token.
    browser.open_tab();
    let (server, _) = address.split_once('#').expect("the address has a token");
    browser.go(&format!("{server}#/compare/two"));
    browser.until_text("rows = 100");
    project.write("pipeline.yaml", "steps: {c: {command: echo}}");
    browser.click("two");
    browser.click("Retry");
    // The web UI retries with the recorded pipeline.
    until("the retry has ended", || project.path(".dagmar/runs/two/1").exists().then_some(()));
    assert!(project.record("two").expect("a run log")["steps"]["c"].is_null());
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
    let (page, address) = page(&project, &[]);
    browser.go(&format!("{address}/run/one"));
    browser.click("each.250.s");
    browser.until_text("250: 250\n✗ failed");
    browser.until_text("s\n✗ failed");
    browser.go(&format!("{address}/run/one/talk"));
    browser.until_text("18001 earlier lines");
    browser.fill("search in the output", "needle");
    browser.until_text("1 of 20001 lines");
    browser.until_text("needle");
    // Large values are stored in the catalog.
    browser.go(&format!("{address}/run/one/long"));
    browser.until_text("all 20002 characters");
    assert_eq!(browser.errors(), [""; 0]);
    page.signal(Signal::INT);
    assert_eq!(page.end().code, Some(0));
    project.until_nothing_runs();
}

#[test]
fn the_web_ui_links_to_other_coordinators_when_its_own_has_died() {
    let browser = Browser::open();
    let three = DevCluster::with("steps: {one: {command: 'echo said by one'}}");
    let (address, process) = three.coordinator("coordinator-1");
    three.until_all_voters(&address);
    assert_eq!(three.dagmar(&["run", "--run-id", "r"], &address).code, Some(0));
    let create = ["token", "create", "viewer", "--for", "anna", "--quiet"];
    let token = three.dagmar(&create, &address).out;
    browser.go(&format!("http://{address}/#token={}/run/r", token.trim()));
    browser.until_text("said by one");
    let (other, _) = three.coordinator("coordinator-2");
    let leader_last = format!("{other},{address}");
    let (_page, link) = page(&three.project, &DevCluster::arguments(&["r"], &leader_last));
    signal(process, Signal::KILL);
    browser.click("Schedules");
    browser.until_text("Other coordinators have the same page");
    browser.click(&other);
    browser.until_text("Nothing begins");
    browser.click("Runs");
    browser.click("r");
    browser.until_text("said by one");
    // `dagmar ui` finds another coordinator by itself.
    browser.go(&link);
    browser.until_text("said by one");
}

#[test]
fn viewers_have_no_buttons_that_would_be_refused() {
    let browser = Browser::open();
    let cluster = Cluster::with(WAITS);
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let create = ["token", "create", "viewer", "--for", "anna", "--quiet"];
    let viewer = cluster.dagmar(&create);
    assert_eq!(viewer.code, Some(0), "{viewer:?}");
    let look = |token: &str| {
        browser.go("about:blank");
        browser.go(&format!("http://{}/#token={}/run/r", cluster.address, token.trim()));
        browser.until_text("said by one");
    };
    look(&viewer.out);
    browser.click("Workers");
    browser.until_text("1 run under way");
    browser.click("Runs");
    browser.click("r");
    browser.until_text("said by one");
    assert!(!browser.text().contains("Cancel"), "{}", browser.text());
    look(&cluster.project.read("c/token"));
    browser.until_text("Cancel");
}

#[test]
fn the_browser_gets_the_token_through_a_private_file() {
    let project = TestProject::with("steps: {a: {command: echo said by a}}");
    succeeds(project.dagmar(&["run", "--run-id", "r"]));
    project.write("xdg-open", "#!/bin/sh\necho \"$@\" > arguments\n");
    fs::set_permissions(project.path("xdg-open"), Permissions::from_mode(0o755))
        .expect("it is ours");
    let mut command = project.command(&["ui", "r"]);
    command.env("DISPLAY", ":0").env("PATH", project.path(""));
    command.stdout(File::create(project.path("address")).expect("the directory can be written"));
    let ui = RunningCommand::start(command);
    let arguments = until("a browser starts", || {
        Some(project.read("arguments")).filter(|it| it.ends_with('\n'))
    });
    let (link, file) = (project.read("address"), arguments.trim());
    let (_, token) = link.split_once("#token=").expect("the link has a token");
    assert!(!arguments.contains(&token[..32]), "{arguments}");
    assert!(fs::read_to_string(file).expect("it is a file").contains(link.trim()));
    assert_eq!(fs::metadata(file).expect("it is there").permissions().mode() & 0o077, 0);
    let browser = Browser::open();
    browser.go(&format!("file://{file}"));
    browser.until_text("said by a");
    ui.signal(Signal::INT);
    succeeds(ui.end());
    assert!(fs::metadata(file).is_err(), "the file is removed");
}
