use dagmar_fixtures::trials;
use dagmar_types::graph::{Function, GPUS, MEMORY, ProcessReuse, PythonFunction, TaskCommand};
use dagmar_types::lease::AddedWork;

use super::*;

/// A worker with two CPUs, two GPUs and 8 bytes of memory.
struct Worker {
    residents: Residents,
    stages: Stages,
    _directory: tempfile::TempDir,
}

fn trial(fence: u64, path: &str, amounts: &[(&str, u64)]) -> StartTrial {
    let function = PythonFunction {
        path: path.into(),
        reuse: ProcessReuse::Always,
        ..Default::default()
    };
    let mut start = trials::start(fence, "");
    let task = Arc::make_mut(&mut start.task);
    task.function = Function::Process(TaskCommand::Python(function));
    task.placement.amounts = amounts
        .iter()
        .map(|(name, amount)| (name.to_string(), *amount))
        .collect();
    start
}

fn short_function(path: &str) -> Function {
    Function::Process(TaskCommand::Python(PythonFunction {
        path: path.into(),
        ..Default::default()
    }))
}

impl Worker {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let stages = Stages::in_place(root, &root.join("workspaces"), &root.join("blobs"));
        let totals = vec![(GPUS.to_owned(), 2), (MEMORY.to_owned(), 8)];
        Worker {
            residents: Residents::new(2_000, totals, GpuAllocator::default()),
            stages,
            _directory: directory,
        }
    }

    /// The set of a new trial; None if it waits.
    fn admit(&mut self, fence: u64, path: &str, amounts: &[(&str, u64)]) -> Option<u64> {
        let start = trial(fence, path, amounts);
        match self.residents.admit(start, &self.stages)? {
            Admitted::Resident(assignment) => Some(assignment.files.process_set),
            Admitted::Fresh(_) => panic!("the trial has `reuse`"),
        }
    }

    /// The set of a new trial without `reuse`; None if it gets a process of its own.
    fn admit_short(&mut self, fence: u64, change: impl FnOnce(&mut StartTrial)) -> Option<u64> {
        let mut start = trials::start(fence, "");
        start.name.attempt = 1;
        Arc::make_mut(&mut start.task).function = short_function("f");
        change(&mut start);
        match self.residents.admit(start, &self.stages).unwrap() {
            Admitted::Resident(assignment) => Some(assignment.files.process_set),
            Admitted::Fresh(_) => None,
        }
    }

    /// The fence and the set of the trial that is next.
    fn end(&mut self, fence: u64) -> Option<(u64, u64)> {
        let next = self.residents.end(Fence(fence), &self.stages);
        next.map(|Assignment { start, files }| (start.fence.0, files.process_set))
    }

    /// Runs a trial to its end, and returns its set.
    fn run(&mut self, fence: u64, path: &str, amounts: &[(&str, u64)]) -> u64 {
        let set = self.admit(fence, path, amounts).unwrap();
        assert_eq!(self.end(fence), None);
        set
    }

    fn released(&mut self) -> Vec<u64> {
        self.residents
            .take_released()
            .iter()
            .map(|files| files.process_set)
            .collect()
    }
}

#[test]
fn a_waiting_trial_gets_the_process_that_is_free_first() {
    let mut worker = Worker::new();
    let [slow, fast, third, fourth] =
        [1, 2, 3, 4].map(|fence| worker.admit(fence, "f", &[(MEMORY, 1)]));
    assert!(slow.is_some() && slow != fast);
    assert_eq!((third, fourth), (None, None));
    assert!(worker.residents.withdraw(Fence(3)));
    assert_eq!(worker.end(2), Some((4, fast.unwrap())));
}

#[test]
fn only_idle_sets_that_are_in_the_way_make_room() {
    let mut worker = Worker::new();
    worker.run(1, "memory", &[(MEMORY, 8)]);
    let oldest = worker.run(2, "oldest", &[(GPUS, 1)]);
    worker.run(3, "newest", &[(GPUS, 1)]);
    let fresh = trial(4, "fresh", &[(GPUS, 1)]);
    for expected in [vec![oldest], Vec::new()] {
        worker
            .residents
            .make_room(fresh.fence, &fresh.task, std::iter::empty());
        assert_eq!(worker.released(), expected);
    }
}

#[test]
fn a_busy_set_is_released_after_its_trial() {
    let mut worker = Worker::new();
    let [idle, busy] = [1, 2].map(|fence| worker.admit(fence, "f", &[(GPUS, 1)]).unwrap());
    worker.end(1);
    worker.run(3, "other", &[]);
    worker.residents.release(RunNo(7), "f");
    assert_eq!(worker.released(), [idle]);
    worker.end(2);
    assert_eq!(worker.released(), [busy]);
}

#[test]
fn idle_groups_are_limited() {
    let mut worker = Worker::new();
    let fences = 0..=IDLE_RESIDENT_GROUPS_MAX as u64;
    let sets: Vec<u64> = fences
        .map(|fence| worker.run(fence, &format!("f{fence}"), &[]))
        .collect();
    assert_eq!(worker.released(), sets[..1]);
}

#[test]
fn short_calls_do_not_displace_a_function_with_reuse() {
    let mut worker = Worker::new();
    let model = worker.run(100, "model", &[]);
    for fence in 0..=IDLE_RESIDENT_GROUPS_MAX as u64 {
        worker.admit_short(fence, |start| {
            Arc::make_mut(&mut start.task).function = short_function(&format!("f{fence}"));
        });
        worker.end(fence);
    }
    let released = worker.released();
    assert!(released.len() == 1 && released != [model]);
}

#[test]
fn a_call_with_something_that_belongs_to_a_process_gets_its_own() {
    fn task(start: &mut StartTrial) -> &mut Task {
        Arc::make_mut(&mut start.task)
    }
    let changes: [fn(&mut StartTrial); 8] = [
        |start| task(start).trace = true,
        |start| task(start).placement.amounts = vec![(MEMORY.to_owned(), 1)],
        |start| task(start).environment.container = Some("python".into()),
        |start| task(start).guarantees.exclusive = true,
        |start| task(start).guarantees.at_most_once = true,
        |start| task(start).catalog.put.push("*.csv".into()),
        |start| start.added_work = Some(AddedWork::Items),
        |start| start.name.attempt = 2,
    ];
    let mut worker = Worker::new();
    assert!(worker.admit_short(1, |_| ()).is_some());
    for (index, change) in changes.into_iter().enumerate() {
        assert_eq!(worker.admit_short(2, change), None, "{index}");
    }
}

#[test]
fn short_calls_share_only_with_equal_variables_and_until_a_crash() {
    let mut worker = Worker::new();
    let mut in_region = |fence, region: &str| {
        worker.admit_short(fence, |start| {
            let variables = &mut Arc::make_mut(&mut start.task).environment.env;
            variables.push(("REGION".into(), region.into()));
        })
    };
    let [first, second, other] = [in_region(1, "eu"), in_region(2, "eu"), in_region(3, "us")];
    assert!(first == second && first != other);

    assert!(worker.admit_short(4, |_| ()).is_some());
    worker.residents.stop_sharing(Fence(4));
    worker.end(4);
    assert_eq!(worker.admit_short(5, |_| ()), None);
}
