//! Tests of the autoscaling decisions.

use super::*;

fn pool() -> Pool {
    let lifetime = Span::from_secs(3_600);
    Pool { name: "p".to_owned(), max_workers: 5, steps_each: 1, lifetime, ..Pool::default() }
}

fn waits(steps: u64, cpu_millis: u32) -> Waiting {
    Waiting { steps, cpu_millis, ..Waiting::default() }
}

struct World {
    scaler: Scaler,
    seen: Look,
    names: u32,
    /// Larger jobs are refused.
    cpus_max: u32,
    /// The results of the last poll.
    review: PoolReview,
    asked: Vec<Job>,
    now: BootTime,
}

impl World {
    fn new(pool: Pool) -> Self {
        let (scaler, now) = (Scaler::new(pool), BootTime(0));
        let (seen, review, asked) = Default::default();
        World { scaler, seen, names: 0, cpus_max: 100, review, asked, now }
    }

    /// Polls once, and returns the CPUs of each requested job.
    fn look(&mut self, waiting: &[Waiting]) -> Vec<u32> {
        self.seen.waiting = waiting.to_vec();
        self.review = self.scaler.review(self.now, &self.seen);
        self.seen.jobs.retain(|job, _| self.review.hopeless.iter().all(|it| it.0 != *job));
        self.names += 100;
        self.asked.clear();
        self.scaler.start(self.now, &self.seen, self.names, &mut |job| {
            self.asked.push(job.clone());
            job.cpus <= self.cpus_max
        });
        let taken = self.asked.iter().filter(|job| job.cpus <= self.cpus_max);
        self.seen.jobs.extend(taken.map(|job| (job.name.clone(), None)));
        self.asked.iter().map(|job| job.cpus).collect()
    }

    fn join(&mut self, worker: &JoinedWorker) {
        let jobs = self.seen.jobs.keys();
        self.seen.workers = jobs.map(|job| (job.clone(), worker.clone())).collect();
    }
}

#[test]
fn a_worker_is_started_once_for_each_step_up_to_the_bound() {
    let mut world = World::new(pool());
    let waiting = [waits(2, 4_000), waits(9, 1_000)];
    assert_eq!(world.look(&waiting), [4, 4, 1, 1, 1]);
    assert_eq!(world.look(&waiting), [0; 0]);
    world.seen.jobs.clear();
    world.seen.workers.clear();
    // The earlier steps have started, and new ones are queued.
    world.scaler.starting.clear();
    assert_eq!(world.look(&[waits(1, 4_000), waits(3, 2_000)]), [4]);
    assert_eq!(world.look(&[waits(1, 4_000), waits(3, 2_000)]), [2, 2, 2]);
}

#[test]
fn steps_share_a_worker_if_they_need_fractional_cpus_or_the_pool_allows_it() {
    assert_eq!(World::new(pool()).look(&[waits(8, 250)]), [1, 1]);
    let mut several = World::new(Pool { steps_each: 8, ..pool() });
    assert_eq!(several.look(&[waits(17, 2_000), waits(3, 500)]), [16, 16, 16, 2]);
}

#[test]
fn a_job_asks_for_what_its_steps_ask_for() {
    let amounts = vec![("gpus".to_owned(), 2), ("memory".to_owned(), 4_000_000_000)];
    let requires = vec![("zone".to_owned(), "a".to_owned())];
    let placement = Placement { amounts, requires, priority: 0 };
    let time_limit = Some(Span::from_secs(600));
    let waiting = [Waiting { placement, time_limit, ..waits(1, 1_500) }];
    let mut unfit = World::new(pool());
    assert_eq!(unfit.look(&waiting), [0; 0]);
    assert_eq!(unfit.review.unfit, ["1.5 cpus, 2 gpus, 4.0 GB of memory and zone=a"]);
    let labels = vec![("zone".to_owned(), "a".to_owned())];
    let mut world = World::new(Pool { labels, ..pool() });
    world.look(&waiting);
    let job = world.asked.pop().expect("there is one");
    assert!(job.name.starts_with("p-") && job.name.ends_with("-00000065"), "{job:?}");
    assert!(is_of_pool("p", &job.name) && !is_of_pool("p", "p-worker-1"));
    let time_limit = Some(Span::from_secs(3_600 + 600 + 120));
    let name = job.name.clone();
    assert_eq!(job, Job { name, cpus: 2, memory_mib: 3_815, gpus: 2, time_limit });
}

#[test]
fn jobs_whose_workers_never_join_back_off() {
    let mut world = World::new(Pool { max_workers: 1, ..pool() });
    let mut begun = Vec::new();
    for second in 0..200 {
        world.now = BootTime(second * 1_000_000);
        if !world.look(&[waits(1, 1_000)]).is_empty() {
            begun.push(second);
        }
        world.seen.jobs.clear();
    }
    assert_eq!(begun, [0, 11, 32, 73, 154]);
    world.now = BootTime(400_000_000);
    world.look(&[waits(1, 1_000)]);
    world.join(&JoinedWorker::default());
    world.look(&[waits(1, 1_000)]);
    assert!(world.scaler.rests.is_empty(), "it has joined");
}

#[test]
fn jobs_that_can_never_start_free_their_slots() {
    let mut world = World::new(Pool { max_workers: 2, ..pool() });
    let waiting = [waits(2, 9_000), waits(1, 1_000)];
    assert_eq!(world.look(&waiting), [9, 9]);
    let why = "PartitionNodeLimit".to_owned();
    world.seen.jobs.values_mut().for_each(|reason| *reason = Some(why.clone()));
    let given_back: Vec<_> = world.seen.jobs.clone().into_iter().collect();
    assert_eq!(world.look(&waiting), [1], "the other kind rests");
    assert_eq!(world.review.hopeless, given_back);
    world.seen.jobs.clear();
    world.scaler.starting.clear();
    world.now = world.now + Span::from_secs(11);
    assert_eq!(world.look(&waiting), [9, 1], "somebody may have changed the cluster");
}

#[test]
fn a_rejected_kind_backs_off_and_frees_its_slots() {
    let mut world = World::new(pool());
    let waiting = [waits(9, 200_000), waits(2, 1_000)];
    assert_eq!(world.look(&waiting), [200, 1, 1]);
    assert_eq!(world.look(&waiting), [0; 0]);
    assert_eq!(world.review, PoolReview::default());
    world.now = world.now + REST;
    assert_eq!(world.look(&waiting), [200]);
}

#[test]
fn jobs_that_are_too_large_for_any_node_are_followed_by_smaller_ones() {
    let mut world = World::new(Pool { steps_each: 16, ..pool() });
    let waiting = [waits(12, 1_000)];
    world.cpus_max = 8;
    assert_eq!(world.look(&waiting), [12]);
    world.now = world.now + REST;
    assert_eq!(world.look(&waiting), [6]);
    world.seen.jobs.values_mut().for_each(|why| *why = Some("PartitionConfig".to_owned()));
    assert_eq!(world.look(&waiting), [0; 0]);
    world.now = world.now + REST + REST;
    assert_eq!(world.look(&waiting), [3]);
    world.join(&JoinedWorker::default());
    assert_eq!(world.look(&waiting), [3; 4]);
}

#[test]
fn steps_with_another_time_limit_do_not_wait_for_a_job() {
    let mut world = World::new(pool());
    let lasts = |time| Waiting { time_limit: Some(Span::from_secs(time)), ..waits(1, 1_000) };
    assert_eq!(world.look(&[lasts(9_000)]), [1]);
    assert_eq!(world.look(&[lasts(9_000), lasts(10)]), [0; 0]);
    assert_eq!(world.look(&[lasts(9_000), lasts(10)]), [1]);
    assert_eq!(world.asked[0].time_limit, Some(Span::from_secs(3_730)));
}

#[test]
fn workers_that_cannot_take_their_steps_are_named_and_tried_one_by_one() {
    let labels = Vec::from_iter(SecretLocation::Variable.label("KEY"));
    let placement = Placement { requires: labels.clone(), ..Placement::default() };
    let time_limit = Some(Span::from_secs(50));
    let waiting = [Waiting { placement, time_limit, ..waits(2, 1_000) }];
    let good = JoinedWorker { labels: labels.clone(), ends_in: None, is_idle: true };
    let bare = JoinedWorker { labels: Vec::new(), ..good.clone() };
    let brief = JoinedWorker { ends_in: Some(Span::from_secs(30)), ..good.clone() };
    for (worker, why) in [(bare, "no variable `KEY`"), (brief, "ends in 30")] {
        let mut world = World::new(Pool { labels: labels.clone(), ..pool() });
        assert_eq!(world.look(&waiting), [1, 1]);
        world.join(&worker);
        assert_eq!(world.look(&waiting), [0; 0]);
        assert!(world.review.useless[0].1.contains(why), "{:?}", world.review);
        world.now = world.now + REST;
        assert_eq!(world.look(&waiting), [0; 0], "the idle workers are still there");
        assert_eq!(world.review, PoolReview::default());
        world.seen.jobs.clear();
        assert_eq!(world.look(&waiting), [1]);
        world.join(&good);
        assert_eq!(world.look(&waiting), [1, 1]);
    }
}

#[test]
fn a_job_stays_pending_until_the_configured_timeout() {
    let start_within = Some(Span::from_secs(60));
    let mut world = World::new(Pool { start_within, ..pool() });
    let mut given_back = Vec::new();
    assert_eq!(world.look(&[waits(1, 1_000)]), [1]);
    for second in 0..130 {
        world.now = BootTime(second * 1_000_000);
        for (job, why) in world.scaler.review(world.now, &world.seen).hopeless {
            assert_eq!(why, None);
            given_back.push(second);
            world.scaler.stays(world.now, &job);
        }
    }
    assert_eq!(given_back, [60, 120], "the first attempt to end it had no effect");
}
