//! Schedules, triggers, a backfill and a repair while the leader is killed again and again.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::Duration;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::time::{Span, WallTime};
use serde_json::{Value as Json, json};

use crate::support::dev_cluster::DevCluster;
use crate::support::project::{poll_until, wait_until};

const COORDINATORS: [&str; 3] = ["coordinator-1", "coordinator-2", "coordinator-3"];
/// The default of `DAGMAR_LEADER_KILLS`.
const KILLS: usize = 3;
const BACKFILL_MAX: usize = 3;
const DOWNSTREAM_MAX_RUNS: usize = 2;
const POOL_SIZE: usize = 2;
/// 2025-01-01, in days since 1970.
const FIRST_DAY: i64 = 20_089;
const MINUTE: i64 = 60_000_000;
const DAY: i64 = 24 * 60 * MINUTE;

/// Appends a line to `marks` when it starts and when it ends. It waits while the test has not
/// released its day, so that every kill hits a backfill in progress.
const QUERY: &str = r#"
  query:
    pool: warehouse
    resources: {cpus: 0.1}
    command: |
      echo "start $$ $kind $day" >> "$dir/marks"
      until [ -e "$dir/released/$day" ]; do sleep 0.05; done
      sleep 0.1
      echo "end $$ $kind $day" >> "$dir/marks"
"#;

fn partitioned(name: &str, settings: &str) -> String {
    format!(
        "name: {name}\npartition: {{day: {{every: day, from: 2025-01-01}}}}\n\
         parameters: {{kind: {name}, dir: {{type: text}}}}\n{settings}\nsteps:{QUERY}"
    )
}

const CLOCK: &str = "
name: clock
on: {schedule: {cron: '* * * * *', catch_up: 1d}}
steps: {tick: {command: 'true', resources: {cpus: 0.1}}}
";

#[test]
fn leader_kills_miss_and_double_no_partition_and_exceed_no_limit() {
    let configured = std::env::var("DAGMAR_LEADER_KILLS").ok();
    let kills = configured.map_or(KILLS, |text| {
        text.parse().expect("DAGMAR_LEADER_KILLS is a number")
    });
    let day_count = (kills * 365 / 100).clamp(20, 365);
    let day = |number| WallTime((FIRST_DAY + number as i64) * DAY).rfc3339()[..10].to_owned();
    let days: Vec<String> = (0..day_count).map(day).collect();

    let cluster = DevCluster::with(CLOCK);
    let project = &cluster.project;
    let on = COORDINATORS
        .map(|name| cluster.coordinator(name).0)
        .join(",");
    cluster.wait_for_voters(&on);
    let dagmar = |arguments: &[&str]| {
        let output = cluster.dagmar(arguments, &on);
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
    };
    let downstream = format!("on: {{success: [ingest]}}\nmax_runs: {DOWNSTREAM_MAX_RUNS}");
    project.write("ingest.yaml", &partitioned("ingest", ""));
    project.write("report.yaml", &partitioned("report", &downstream));
    std::fs::create_dir(project.path("released")).expect("the directory is writable");
    let dir = format!("dir={}", project.path("").display());
    dagmar(&["pool", "set", "warehouse", &POOL_SIZE.to_string()]);
    dagmar(&["deploy", "pipeline.yaml"]);
    let deployed_at = now();
    dagmar(&["deploy", "ingest.yaml", "-p", &dir]);
    dagmar(&["deploy", "report.yaml", "-p", &dir]);
    let range = format!("{}..{}", days[0], days[day_count - 1]);
    dagmar(&[
        "backfill",
        "ingest",
        &range,
        "--max",
        &BACKFILL_MAX.to_string(),
    ]);

    let release = |count: usize| {
        for day in days[..count].iter() {
            project.write(&format!("released/{day}"), "");
        }
    };

    for kill in 1..=kills {
        release(day_count * kill / (kills + 1));
        // Varies what the leader is doing when it dies.
        sleep(Duration::from_millis(100 + (kill as u64 * 370) % 900));
        kill_and_restart_leader(&cluster);
        cluster.wait_for_voters(&on);
    }
    release(day_count);

    let timeout = Duration::from_secs(120 + day_count as u64);
    for (name, limit) in [("ingest", BACKFILL_MAX), ("report", DOWNSTREAM_MAX_RUNS)] {
        poll_until("every partition has succeeded", timeout, || {
            sleep(Duration::from_millis(200));
            let request = json!({"name": name, "partitions": range});
            let pipeline = post(&cluster, "PipelineService/GetPipeline", &request)?;
            let partitions = pipeline["partitions"].as_array()?.iter();
            let succeeded =
                partitions.filter(|partition| partition["state"] == "PARTITION_STATE_SUCCEEDED");
            (succeeded.count() == day_count).then_some(())
        });
        let runs = wait_until("all runs are listed as ended", || {
            list_runs(&cluster, name)
                .filter(|runs| runs.values().all(|run| run["endTime"].is_string()))
        });
        let expected: Vec<String> = days.iter().map(|day| format!("{name}-{day}")).collect();
        assert_eq!(runs.keys().cloned().collect::<Vec<_>>(), expected);

        let overlap = most_at_once(runs.values().map(|run| {
            let time = |field: &str| sortable(run[field].as_str().expect("a time"));
            (time("submitTime"), time("endTime"))
        }));
        assert!(
            overlap <= limit,
            "{overlap} runs of {name} were active at once"
        );
    }

    check_pool(&project.read("marks"), 2 * day_count);
    check_repair(&cluster, &on, &days);
    let minutes = check_schedule(&cluster, deployed_at);
    println!("{day_count} days and {minutes} scheduled times outlived {kills} leaders");
}

/// Repairs the first day and what depends on it, and kills the leader in the middle of that.
fn check_repair(cluster: &DevCluster, on: &str, days: &[String]) {
    let day = &days[0];
    let wait_for_report = |state: &str| {
        let request = json!({"name": "report", "partitions": day});
        wait_until(state, || {
            let pipeline = post(cluster, "PipelineService/GetPipeline", &request)?;
            (pipeline["partitions"][0]["state"] == state).then_some(())
        });
    };

    let release = format!("released/{day}");
    std::fs::remove_file(cluster.project.path(&release)).expect("the day was released");
    let output = cluster.dagmar(&["backfill", "ingest", day, "--downstream"], on);
    assert_eq!(output.code, Some(0), "{output:?}");
    wait_for_report("PARTITION_STATE_STALE");

    kill_and_restart_leader(cluster);
    cluster.wait_for_voters(on);
    wait_for_report("PARTITION_STATE_STALE");
    cluster.project.write(&release, "");
    wait_for_report("PARTITION_STATE_SUCCEEDED");
    for name in ["ingest", "report"] {
        let runs = wait_until("the runs are listed", || list_runs(cluster, name));
        assert_eq!(runs.len(), days.len() + 1, "the runs of {name}");
    }
}

fn now() -> WallTime {
    let elapsed = std::time::UNIX_EPOCH.elapsed().expect("it is after 1970");
    WallTime(0).plus(Span::from(elapsed))
}

fn kill_and_restart_leader(cluster: &DevCluster) {
    let output = cluster.dev(&["kill", "leader", "--signal", "KILL"]);
    let name = COORDINATORS
        .iter()
        .find(|name| output.contains(*name))
        .expect("it is named");
    let process = format!("/proc/{}/cmdline", cluster.coordinator(name).1);
    let is_running = || std::fs::read(&process).is_ok_and(|command_line| !command_line.is_empty());
    wait_until("the leader has ended", || (!is_running()).then_some(()));
    cluster.dev(&["start", name]);
}

/// Asserts that the steps never exceeded the pool. A step that has lost its lease is killed without
/// an end mark and runs again, so only complete executions count.
fn check_pool(marks: &str, steps: usize) {
    let mut starts = SortedMap::new();
    let mut executions = Vec::new();
    let mut ended = SortedSet::new();
    for (position, line) in marks.lines().enumerate() {
        let (mark, execution) = line.split_once(' ').expect("a mark");
        if mark == "start" {
            starts.insert(execution, position);
        } else {
            executions.push((starts[execution], position));
            ended.insert(execution.split_once(' ').expect("a process id").1);
        }
    }

    assert_eq!(ended.len(), steps, "a step of a successful run never ran");
    assert_eq!(
        most_at_once(executions.into_iter()),
        POOL_SIZE,
        "the most steps in the pool"
    );
}

/// Asserts that every minute since the deployment has one run, and returns their number.
fn check_schedule(cluster: &DevCluster, deployed_at: WallTime) -> usize {
    let id = |minute: i64| {
        let (year, month, day, hour, minute, ..) = WallTime(minute * MINUTE).civil();
        format!("clock-{year}{month:02}{day:02}-{hour:02}{minute:02}")
    };
    let first = deployed_at.0 / MINUTE + 1;
    let last = id((now().0 / MINUTE).max(first));
    let runs = poll_until(
        "the last scheduled time has its run",
        Duration::from_secs(120),
        || {
            sleep(Duration::from_millis(200));
            list_runs(cluster, "clock").filter(|runs| runs.contains_key(&last))
        },
    );

    // A minute may have started between the deployment and its response.
    let first = first - i64::from(runs.contains_key(&id(first - 1)));
    let expected: Vec<String> = (first..).map(id).take(runs.len()).collect();
    assert_eq!(runs.into_keys().collect::<Vec<_>>(), expected);
    expected.len()
}

/// The most of these half-open intervals that overlap.
fn most_at_once<T: Ord>(intervals: impl Iterator<Item = (T, T)>) -> usize {
    let intervals: Vec<_> = intervals.collect();
    let count = |at: &T| {
        intervals
            .iter()
            .filter(|(start, end)| start <= at && at < end)
            .count()
    };
    intervals
        .iter()
        .map(|(start, _)| count(start))
        .max()
        .unwrap_or(0)
}

/// A time in UTC with any number of decimals, as text that sorts by time.
fn sortable(time: &str) -> String {
    format!(
        "{:0<23}",
        time.replace(|character: char| !character.is_ascii_digit(), "")
    )
}

/// All runs of a pipeline, by id.
fn list_runs(cluster: &DevCluster, pipeline: &str) -> Option<SortedMap<String, Json>> {
    let mut runs = SortedMap::new();
    let mut token = String::new();
    loop {
        let request = json!({"pipeline": pipeline, "pageSize": 1_000, "pageToken": token});
        let page = post(cluster, "RunService/ListRuns", &request)?;
        for run in page["runs"].as_array().into_iter().flatten() {
            runs.insert(run["runId"].as_str()?.to_owned(), run.clone());
        }
        token = page["nextPageToken"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        if token.is_empty() {
            return Some(runs);
        }
    }
}

/// Calls a method as JSON over HTTP. None while the cluster is unavailable.
fn post(cluster: &DevCluster, method: &str, request: &Json) -> Option<Json> {
    let (address, _) = cluster.coordinator(COORDINATORS[0]);
    let body = request.to_string();
    let token = cluster.project.read("d/coordinator-1/token");

    // HTTP/1.0, so that the response is not chunked.
    let head = format!(
        "POST /dagmar.v1.{method} HTTP/1.0\r\nhost: {address}\r\nauthorization: Bearer {}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n",
        token.trim(),
        body.len()
    );
    let mut stream = TcpStream::connect(&address).ok()?;
    let mut response = String::new();
    stream.write_all((head + &body).as_bytes()).ok()?;
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    match head.split(' ').nth(1)? {
        "200" => Some(serde_json::from_str(body).expect("the response is JSON")),
        "503" => None,
        _ => panic!("{method}: {response}"),
    }
}
