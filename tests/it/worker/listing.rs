//! Pages and filters of the list of workers, and of the queue.

use dagmar_api::WorkerRegistry as _;
use dagmar_proto::v1;
use dagmar_types::error::Code;

use crate::support::cluster::Cluster;
use crate::support::workers::{ready_worker, wait_for_status, without_workers};

const TOO_LARGE: &str = "
steps:
  a: {command: 'true', resources: {cpus: 900}}
  b: {command: 'true', resources: {cpus: 900}}
  c: {command: 'true', resources: {cpus: 901}}
";

fn listed_names(cluster: &Cluster, filter: &str) -> Vec<serde_json::Value> {
    let listed = cluster.dagmar(&["worker", "ls", filter, "-o", "json"]);
    let workers: Vec<serde_json::Value> =
        serde_json::from_str(&listed.out).expect("stdout is JSON");
    workers
        .iter()
        .map(|worker| worker["name"].clone())
        .collect()
}

#[test]
fn workers_are_listed_by_name_in_pages() {
    let cluster = without_workers(TOO_LARGE);
    let mut workers = ["gpu-2", "cpu", "gpu-1"].map(|name| Some(ready_worker(&cluster, name)));
    Cluster::kill(&mut workers[0]);
    wait_for_status(&cluster, "gpu-2", "disconnected");
    assert_eq!(listed_names(&cluster, "gpu"), ["gpu-1", "gpu-2"]);
    assert_eq!(listed_names(&cluster, "--unavailable"), ["gpu-2"]);

    let client = cluster.client();
    let page_after = |token: &str| {
        client.worker_page(v1::ListWorkersRequest {
            page_size: 2,
            page_token: token.to_owned(),
            ..v1::ListWorkersRequest::default()
        })
    };
    let first = page_after("").unwrap();
    assert_eq!(first.workers.len(), 2);
    assert_eq!(first.totals.unwrap().worker_count, 3);
    assert_eq!(first.totals.unwrap().unavailable_count, 1);

    let last = page_after(&first.next_page_token).unwrap();
    assert_eq!(last.workers[0].name, "gpu-2");
    assert_eq!(last.next_page_token, "");
    assert_eq!(page_after("nonsense").unwrap_err().code, Code::Usage);
}

#[test]
fn a_page_of_the_queue_has_the_largest_groups_and_counts_all() {
    let cluster = Cluster::with(TOO_LARGE);
    let started = cluster.dagmar(&["run", "--detach"]);
    assert_eq!(started.code, Some(0), "{started:?}");

    let request = v1::GetQueueRequest {
        page_size: 1,
        ..v1::GetQueueRequest::default()
    };
    let queue = cluster.client().queue(request).unwrap();
    assert_eq!(queue.group_count, 2);
    assert_eq!(queue.step_count, 3);
    assert_eq!(queue.groups.len(), 1);
    assert_eq!(queue.groups[0].cpu_millis, 900_000);
}
