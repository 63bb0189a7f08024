//! The table of namespaces, their quotas, and dedicated workers.

use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::namespaces::NamespaceSetting::{CpuMillis, Gpus, LiveRuns, Memory, Weight};
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_scheduler::query::{
    QuotaResource, UnschedulableReason, WaitReason, unschedulable_steps,
};
use dagmar_state_types::reply::{NamespaceRefusal, Refusal, Reply};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{RunNo, WorkerId};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::limits::RESERVE_AFTER;
use dagmar_types::namespace::{Namespace, NamespaceSet};

use super::builder::{Step, graph, task};
use super::harness::{Harness, WORKER, hello};
use crate::command::Command;

pub fn named(name: &str) -> Namespace {
    Namespace::parse(name).unwrap()
}

pub fn context_in(namespace: &str) -> Vec<u8> {
    RunContext {
        namespace: named(namespace).to_field(),
        ..RunContext::default()
    }
    .to_bytes()
    .to_vec()
}

/// Independent steps named `s0`, `s1` and so on, which are never prefetched.
pub fn many(count: u32, adjust: impl Fn(Step) -> Step) -> Vec<Step> {
    (0..count)
        .map(|index| adjust(task(&format!("s{index}")).non_idempotent()))
        .collect()
}

impl Harness {
    fn change_namespace(
        &mut self,
        name: &str,
        change: NamespaceChange,
    ) -> Result<(), NamespaceRefusal> {
        let reply = self
            .apply(vec![Command::Namespace {
                namespace: named(name),
                change,
            }])
            .remove(0);
        self.settle();
        match reply {
            Reply::Done => Ok(()),
            Reply::Refused(Refusal::Namespace { reason, .. }) => Err(reason),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    /// Changes the settings of a namespace, and creates it if necessary.
    pub fn configure(&mut self, name: &str, settings: &[NamespaceSetting]) {
        let exists = self.state.namespaces().get(&named(name)).is_some();
        let change = if exists {
            NamespaceChange::Update
        } else {
            NamespaceChange::Create
        };
        self.change_namespace(name, change(settings.to_vec()))
            .unwrap();
    }

    pub fn submit_to(&mut self, namespace: &str, steps: &[Step]) -> RunNo {
        self.configure(namespace, &[]);
        let number = RunNo(self.state.last_run.0 + 1);
        let mut submit = self.submission(&format!("run-{number}"), &graph(steps), &[]);
        submit.context = context_in(namespace);
        let replies = self.apply(vec![Command::Submit(submit)]);
        assert!(
            matches!(replies[..], [Reply::Submitted { .. }]),
            "{replies:?}"
        );
        self.settle();
        number
    }

    pub fn leases_in(&self, namespace: &str) -> usize {
        self.running
            .values()
            .filter(|start| start.name.namespace.as_str() == namespace)
            .count()
    }
}

/// A worker with 8 CPUs, 8 GPUs and 8 GiB of memory.
pub fn with_large_worker() -> Harness {
    let resources = vec![("gpus".to_owned(), 8), ("memory".to_owned(), 8 << 30)];
    let mut harness = Harness::new(8);
    harness.apply(vec![Command::Hello(WorkerHello {
        resources,
        ..hello(WORKER, 1, 8)
    })]);
    harness
}

#[test]
fn only_an_empty_namespace_is_removed_and_its_name_is_not_reused() {
    use NamespaceChange::{Create, Remove, Update};
    let mut harness = Harness::new(1);
    harness.submit_to("busy", &[task("a")]);
    for (name, change, expected) in [
        ("ml", Create(vec![]), Ok(())),
        ("ml", Create(vec![]), Err(NamespaceRefusal::Exists)),
        ("ml", Remove, Ok(())),
        (
            "ml",
            Update(vec![Weight(2)]),
            Err(NamespaceRefusal::NotFound),
        ),
        ("ml", Create(vec![]), Err(NamespaceRefusal::WasRemoved)),
        ("default", Remove, Err(NamespaceRefusal::IsDefault)),
        ("busy", Remove, Err(NamespaceRefusal::NotEmpty)),
    ] {
        assert_eq!(harness.change_namespace(name, change), expected);
    }
}

#[test]
fn each_quota_holds_back_only_its_own_namespace() {
    for (setting, unlimited, resource) in [
        (CpuMillis(Some(2_500)), CpuMillis(None), QuotaResource::Cpus),
        (Gpus(Some(2)), Gpus(None), QuotaResource::Gpus),
        (Memory(Some(200)), Memory(None), QuotaResource::Memory),
    ] {
        let mut harness = with_large_worker();
        harness.configure("ml", &[setting]);
        let steps = many(5, |step| step.resource("gpus", 1).resource("memory", 100));
        let run = harness.submit_to("ml", &steps);
        harness.succeed("s0", &[]);
        assert_eq!(harness.running_paths(), ["s1", "s2"]);
        let reasons = harness.wait_reasons(run, Some("s3"));
        assert!(matches!(&reasons[..], [WaitReason::Quota(usage)] if usage.resource == resource));
        harness.submit_to("etl", &steps[..3]);
        harness.configure("ml", &[unlimited]);
        assert_eq!((harness.leases_in("ml"), harness.leases_in("etl")), (4, 3));
    }
}

#[test]
fn steps_beyond_the_quota_are_no_demand_for_workers() {
    let mut harness = Harness::new(1);
    harness.configure("ml", &[CpuMillis(Some(4_000))]);
    for _ in 0..2 {
        harness.submit_to("ml", &many(9, |step| step));
    }
    let demand = harness
        .state
        .demand()
        .into_iter()
        .map(|demand| (demand.namespace, demand.steps));
    assert_eq!(Vec::from_iter(demand), [(named("ml"), 3)]);
}

#[test]
fn a_step_that_exceeds_its_quota_is_reported_and_blocks_nothing() {
    let mut harness = Harness::new(8);
    harness.configure("ml", &[CpuMillis(Some(2_000))]);
    let run = harness.submit_to("ml", &[task("huge").cpus(4_000)]);
    let reported = unschedulable_steps(&harness.state, run);
    assert!(matches!(&reported[..], [(_, WaitReason::Quota(quota))] if quota.is_too_small()));
    harness.time += RESERVE_AFTER.0;
    harness.submit_to("ml", &many(3, |step| step));
    assert_eq!(harness.running_paths(), ["s0", "s1"]);
}

#[test]
fn small_steps_do_not_keep_a_large_one_from_the_quota() {
    let mut harness = Harness::new(8);
    harness.configure("ml", &[CpuMillis(Some(2_000))]);
    harness.submit_to("ml", &many(9, |step| step));
    harness.submit_to("ml", &[task("large").cpus(2_000)]);
    harness.time += RESERVE_AFTER.0;
    for step in ["s0", "s1", "s2"] {
        harness.succeed(step, &[]);
    }
    assert_eq!(harness.running_paths(), ["large"]);
}

#[test]
fn a_retry_with_more_memory_stays_within_the_quota() {
    let mut harness = with_large_worker();
    harness.configure("ml", &[Memory(Some(3 << 30))]);
    harness.submit_to("ml", &[task("a").resource("memory", 2 << 30).attempts(2)]);
    harness.finish(
        harness.fence("a"),
        TrialStatus::Failed(ExitReason::OutOfMemory),
        &[],
    );
    assert_eq!(harness.state.namespace_statuses()[1].used.memory, 3 << 30);
}

#[test]
fn runs_beyond_the_quota_start_in_order() {
    let mut harness = Harness::new(8);
    harness.configure("default", &[LiveRuns(Some(1))]);
    let [_, b, _, d] = ["a", "b", "c", "d"].map(|name| harness.submit_to("default", &[task(name)]));
    let reasons = harness.wait_reasons(d, None);
    assert!(
        matches!(
            reasons[..],
            [WaitReason::RunQuota {
                limit: 1,
                ahead: 2,
                ..
            }]
        ),
        "{reasons:?}"
    );

    harness.cancel(b);
    assert_eq!(
        (harness.run_result(b), harness.running_paths()),
        ("run ⊘", vec!["a"])
    );

    harness.succeed("a", &[]);
    assert_eq!(harness.running_paths(), ["c"]);
    harness.configure("default", &[LiveRuns(Some(2))]);
    assert_eq!(harness.running_paths(), ["c", "d"]);
}

fn worker_reasons(harness: &Harness, run: RunNo) -> Vec<UnschedulableReason> {
    match harness.wait_reasons(run, Some("a")).remove(0) {
        WaitReason::Unschedulable { workers, .. } => {
            workers.into_iter().map(|(_, reason)| reason).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_dedicated_worker_does_not_exist_for_other_namespaces() {
    let mut harness = Harness::new(2);
    let namespaces = NamespaceSet::single(named("ml"));
    harness.apply(vec![Command::Hello(WorkerHello {
        namespaces,
        ..hello(WORKER, 1, 2)
    })]);
    let run = harness.submit_to("etl", &[task("a")]);
    harness.submit_to("ml", &[task("b")]);
    assert_eq!(harness.running_paths(), ["b"]);
    assert_eq!(worker_reasons(&harness, run), []);
    assert_eq!(unschedulable_steps(&harness.state, run).len(), 1);
    assert_eq!(
        harness
            .state
            .workers_for(&harness.state.demand()[0])
            .unwrap(),
        Default::default()
    );
}

#[test]
fn a_shared_worker_reveals_neither_secrets_nor_faults_of_other_namespaces() {
    let mut harness = Harness::new(0);
    let labels = vec![("secret/KEY".to_owned(), "for:ml".to_owned())];
    let worker = WorkerHello {
        labels,
        ..hello(WorkerId(8), 1, 2)
    };
    harness.apply(vec![Command::Hello(worker.clone())]);
    let step = [task("a").requires("secret/KEY", "yes")];
    let [run, _] = ["etl", "ml"].map(|namespace| harness.submit_to(namespace, &step));
    assert_eq!((harness.leases_in("etl"), harness.leases_in("ml")), (0, 1));

    let missing = UnschedulableReason::LabelMismatch {
        key: "secret/KEY".to_owned(),
        value: None,
    };
    assert_eq!(worker_reasons(&harness, run)[1], missing);

    let unhealthy_reason = Some("cannot write namespaces/ml/canary".to_owned());
    harness.apply(vec![Command::Hello(WorkerHello {
        unhealthy_reason,
        ..worker
    })]);
    let run = harness.submit_to("etl", &[task("a")]);
    let fault = worker_reasons(&harness, run).remove(1);
    assert!(
        matches!(fault, UnschedulableReason::Unhealthy { reason } if !reason.contains("canary"))
    );
}
