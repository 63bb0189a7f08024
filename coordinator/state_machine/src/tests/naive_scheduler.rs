//! The scheduler is judged by a naive one, which has no index and remembers no search. For each
//! lease, it sorts all waiting steps and tries each on every worker. Both must grant the same leases
//! in the same order.
//!
//! The naive scheduler knows one namespace, and no time passes. For the other rules, `State::check`
//! scans for a step that waits beside an idle worker.

use std::cmp::Reverse;

use dagmar_scheduler::command::WorkerHello;
use dagmar_support::size::is_full;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::WorkerId;
use dagmar_types::lease::TrialStatus;

use super::builder::{Step, graph, task};
use super::harness::{Harness, hello};
use super::random::{Rng, seeds};
use crate::command::Command;

/// CPUs, and then these resources.
type Amounts = [u64; 4];
const RESOURCES: [&str; 3] = ["gpus", "licences", "memory"];

#[derive(Clone, Copy, PartialEq)]
struct Shape {
    amounts: Amounts,
    zone: Option<u64>,
    priority: i32,
}

#[derive(Clone)]
struct Job {
    name: String,
    run: u32,
    shape: Shape,
    /// It runs, but has released its CPUs.
    is_waiting: bool,
}

struct Machine {
    amounts: Amounts,
    zone: u64,
    is_draining: bool,
    jobs: Vec<Job>,
}

#[derive(Default)]
struct NaiveScheduler {
    machines: Vec<Machine>,
    /// In the order of their submission.
    waiting: Vec<Job>,
    reserved: SortedMap<usize, Shape>,
}

impl Machine {
    fn free(&self, resource: usize) -> u64 {
        self.left_by(resource, |job| resource > 0 || !job.is_waiting)
    }

    fn left_by(&self, resource: usize, counts: impl Fn(&Job) -> bool) -> u64 {
        let jobs = self.jobs.iter().filter(|job| counts(job));
        let used: u64 = jobs.map(|job| job.shape.amounts[resource]).sum();
        self.amounts[resource].saturating_sub(used)
    }

    fn fits_beside_waiting(&self, shape: Shape) -> bool {
        (1..4)
            .all(|resource| shape.amounts[resource] <= self.left_by(resource, |job| job.is_waiting))
    }

    fn suits(&self, shape: Shape) -> bool {
        !self.is_draining
            && shape.zone.is_none_or(|zone| zone == self.zone)
            && (0..4).all(|resource| shape.amounts[resource] <= self.amounts[resource])
    }
}

impl NaiveScheduler {
    /// Returns the name and the machine of each job that starts.
    fn schedule(&mut self) -> Vec<(String, usize)> {
        let mut started = Vec::new();
        self.reserved
            .retain(|machine, _| !self.machines[*machine].is_draining);
        loop {
            self.end_surplus_reservations();
            let mut queue = self.waiting.clone();
            queue.sort_by_cached_key(|job| {
                (
                    Reverse(job.shape.priority),
                    self.running(job.run),
                    job.run,
                    self.has_waiting_like(job),
                )
            });
            let first = queue
                .iter()
                .find_map(|job| Some((job, self.machine_for(job.shape)?)));
            let Some((job, machine)) = first else {
                // Futile reservations end after a round, and another round offers their room.
                let count = self.reserved.len();
                self.reserved
                    .retain(|machine, shape| self.machines[*machine].fits_beside_waiting(*shape));
                if self.reserved.len() < count {
                    continue;
                }
                return started;
            };

            let mut ahead = queue
                .iter()
                .filter(|other| other.shape.priority > job.shape.priority);
            if let Some(other) = ahead.find(|other| self.may_reserve(other.shape, machine)) {
                self.reserve(other.shape);
                continue;
            }

            if self.kept_from(job.shape, machine).is_none() {
                self.reserved.remove(&machine);
            }
            self.waiting.retain(|other| other.name != job.name);
            self.machines[machine].jobs.push(job.clone());
            started.push((job.name.clone(), machine));
        }
    }

    fn running(&self, run: u32) -> usize {
        let jobs = self.machines.iter().flat_map(|machine| &machine.jobs);
        jobs.filter(|job| job.run == run).count()
    }

    fn has_waiting_like(&self, job: &Job) -> bool {
        let mut jobs = self.machines.iter().flat_map(|machine| &machine.jobs);
        jobs.any(|other| other.is_waiting && other.run == job.run && other.shape == job.shape)
    }

    fn kept_from(&self, shape: Shape, machine: usize) -> Option<Amounts> {
        let holder = self.reserved.get(&machine)?;
        (holder.priority > shape.priority).then_some(holder.amounts)
    }

    fn machine_for(&self, shape: Shape) -> Option<usize> {
        self.machines
            .iter()
            .enumerate()
            .position(|(number, machine)| {
                let kept = self.kept_from(shape, number).unwrap_or_default();
                let left = |resource: usize| machine.free(resource).saturating_sub(kept[resource]);
                machine.suits(shape)
                    && (0..4).all(|resource| shape.amounts[resource] <= left(resource))
            })
    }

    fn limit(&self) -> usize {
        let open = self.machines.iter().filter(|machine| !machine.is_draining);
        (open.count() / 4).max(1)
    }

    fn jobs_of(&self, shape: Shape) -> usize {
        self.waiting.iter().filter(|job| job.shape == shape).count()
    }

    fn reservations_of(&self, shape: Shape) -> usize {
        self.reserved
            .values()
            .filter(|other| **other == shape)
            .count()
    }

    fn may_take(&self, shape: Shape, machine: usize) -> bool {
        let holder = self.reserved.get(&machine);
        self.machines[machine].suits(shape)
            && self.machines[machine].fits_beside_waiting(shape)
            && holder.is_none_or(|other| other.priority < shape.priority)
    }

    fn may_reserve(&self, shape: Shape, machine: usize) -> bool {
        let has_weaker = self
            .reserved
            .values()
            .any(|other| other.priority < shape.priority);
        self.may_take(shape, machine)
            && self.reservations_of(shape) < self.jobs_of(shape)
            && (self.reserved.len() < self.limit() || has_weaker)
    }

    fn reserve(&mut self, shape: Shape) {
        let best = (0..self.machines.len())
            .filter(|machine| self.may_take(shape, *machine))
            .min_by_key(|machine| {
                (
                    self.reserved.contains_key(machine),
                    Reverse(self.machines[*machine].free(0)),
                )
            });
        self.reserved.insert(best.unwrap(), shape);
    }

    fn end_surplus_reservations(&mut self) {
        let mut weakest_first = Vec::from_iter(self.reserved.clone());
        weakest_first.sort_by_key(|(_, shape)| shape.priority);
        for (machine, shape) in weakest_first {
            if self.reserved.len() > self.limit()
                || self.reservations_of(shape) > self.jobs_of(shape)
            {
                self.reserved.remove(&machine);
            }
        }
    }
}

/// Both schedulers, which get the same random events.
struct Comparison {
    harness: Harness,
    naive: NaiveScheduler,
    rng: Rng,
}

impl Comparison {
    fn add_worker(&mut self) {
        let rng = &mut self.rng;
        let machine = Machine {
            amounts: [
                2 + rng.below(4),
                rng.below(3),
                rng.below(3),
                4 + rng.below(8),
            ],
            zone: rng.below(3),
            is_draining: false,
            jobs: Vec::new(),
        };
        let id = WorkerId(self.naive.machines.len() as u128);
        let names = RESOURCES.into_iter().map(str::to_owned);
        self.harness.apply(vec![Command::Hello(WorkerHello {
            resources: names.zip(machine.amounts.into_iter().skip(1)).collect(),
            labels: vec![("zone".to_owned(), machine.zone.to_string())],
            ..hello(id, 1, machine.amounts[0] as u32)
        })]);
        self.naive.machines.push(machine);
    }

    fn toggle_drain(&mut self) {
        let number = self.rng.below(self.naive.machines.len() as u64);
        let machine = &mut self.naive.machines[number as usize];
        machine.is_draining = !machine.is_draining;
        self.harness.apply(vec![Command::Drain {
            worker: WorkerId(number.into()),
            enabled: machine.is_draining,
        }]);
    }

    fn submit(&mut self, run: u32, shapes: &[Shape]) {
        let mut steps = Vec::new();
        for index in 0..=self.rng.below(8) {
            let job = Job {
                name: format!("r{run}s{index}"),
                run,
                is_waiting: false,
                shape: shapes[self.rng.below(shapes.len() as u64) as usize],
            };
            steps.push(step_of(&job));
            self.naive.waiting.push(job);
        }
        self.harness.submit(&graph(&steps), &[]);
    }

    fn finish_one(&mut self) {
        let position = self.rng.below(self.harness.running.len() as u64) as usize;
        let (fence, start) = self.harness.running.iter().nth(position).unwrap();
        for machine in &mut self.naive.machines {
            machine.jobs.retain(|job| *job.name != *start.name.path);
        }
        self.harness.finish(*fence, TrialStatus::Succeeded, &[]);
    }

    /// Lets a job wait or resume. No command can do that for a step that is not a function.
    fn toggle_waiting(&mut self) {
        let position = self.rng.below(self.harness.running.len() as u64) as usize;
        let mut jobs = self
            .naive
            .machines
            .iter_mut()
            .flat_map(|machine| &mut machine.jobs);
        let job = jobs.nth(position).unwrap();
        job.is_waiting = !job.is_waiting;

        let fence = self.harness.fence(&job.name);
        self.harness
            .state
            .scheduler
            .set_waiting(fence, job.is_waiting);
        self.harness
            .replica
            .scheduler
            .set_waiting(fence, job.is_waiting);
        self.harness.apply(vec![Command::Continue]);
    }

    fn started_after(&self, last_fence: u64) -> Vec<(String, usize)> {
        let mut started = Vec::new();
        for (fence, start) in &self.harness.running {
            if fence.0 > last_fence {
                let worker = self.harness.state.leases.live(*fence).unwrap().worker;
                started.push((start.name.path.to_string(), worker.0 as usize));
            }
        }
        started
    }
}

fn step_of(job: &Job) -> Step {
    let [cpus, others @ ..] = job.shape.amounts;
    let mut step = task(&job.name)
        .non_idempotent()
        .cpus(cpus as u32 * 1_000)
        .priority(job.shape.priority);
    for (name, amount) in RESOURCES.into_iter().zip(others) {
        if amount > 0 {
            step = step.resource(name, amount);
        }
    }
    match job.shape.zone {
        Some(zone) => step.requires("zone", &zone.to_string()),
        None => step,
    }
}

fn random_shape(rng: &mut Rng) -> Shape {
    Shape {
        amounts: [
            1 + rng.below(3) * rng.below(3),
            rng.below(4) / 3,
            rng.below(4) / 3,
            rng.below(7),
        ],
        zone: rng.chance(30).then(|| rng.below(4)),
        priority: rng.below(3) as i32,
    }
}

#[test]
fn the_scheduler_grants_what_a_naive_one_does() {
    let mut most_reserved = 0;
    for seed in 0..seeds() {
        let mut rng = Rng(seed << 32);
        let shapes: Vec<Shape> = (0..12).map(|_| random_shape(&mut rng)).collect();
        let mut both = Comparison {
            harness: Harness::empty(),
            naive: NaiveScheduler::default(),
            rng,
        };
        both.harness.apply(vec![Command::leader_up()]);
        for _ in 0..=seed % 12 {
            both.add_worker();
        }

        for event in 0..80 {
            let last_fence = both.harness.state.leases.last_fence;
            match both.rng.below(20) {
                0 => both.add_worker(),
                1 => both.toggle_drain(),
                16.. if !both.harness.running.is_empty() => both.toggle_waiting(),
                6.. if !both.harness.running.is_empty() => both.finish_one(),
                _ => both.submit(event, &shapes),
            }
            both.harness.settle();
            assert_eq!(
                both.started_after(last_fence),
                both.naive.schedule(),
                "seed {seed}, event {event}"
            );
            most_reserved = most_reserved.max(both.naive.reserved.len());
        }
    }
    if is_full() {
        assert!(most_reserved > 1, "reservations were hardly tested");
    }
}
