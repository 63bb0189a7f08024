//! Random histories of about ten days, in which the engine must agree with the model throughout.

use dagmar_results::BuildId;
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_state_machine::command::Command;
use dagmar_support::size::quick_or_full;
use dagmar_types::lease::TrialStatus;
use dagmar_types::namespace::Namespace;

use super::calendar::{DAY, HOUR, MINUTE, Time};
use super::comparison::assert_backfills_have_ended;
use super::users::{Users, resume_all};
use super::world::{FAILURE, World};
use crate::random::Random;
use crate::seeds::{Coverage, check_seeds, seed_count};

const STEPS: usize = 300;
const CLOCK_STEPS: [Time; 10] = [
    5 * MINUTE,
    30 * MINUTE,
    HOUR,
    HOUR,
    6 * HOUR,
    6 * HOUR,
    DAY,
    2 * DAY,
    -HOUR,
    -DAY,
];

struct History {
    world: World,
    users: Users,
    random: Random,
    /// Proposals that are applied later, when they may be outdated.
    delayed: Vec<Command>,
    latest_time: Time,
}

impl History {
    fn step(&mut self) {
        let world = &mut self.world;
        match self.random.below(106) {
            0..32 => self.user_acts(),
            32..45 => world.lead(),
            45..52 => self.overtake_leader(),
            52..70 => self.end_some_steps(),
            70..80 => {
                world.now += self.random.pick(&CLOCK_STEPS);
                self.latest_time = self.latest_time.max(world.now);
            }
            80..85 => self.delayed.extend(world.proposals()),
            85..90 => {
                for command in self.delayed.extract_if(.., |_| self.random.chance(2, 3)) {
                    world.apply(command);
                }
            }
            90..93 => world.settle(),
            93..95 => world.fail_over(),
            95..97 | 102..106 => self.repeat_run(),
            97..99 => {
                if let Some(build) = self.draw_archived_run() {
                    self.world.invalidate(build);
                }
            }
            99 => self.change_quota(),
            _ => {
                if let Some(build) = self.draw_archived_run() {
                    self.world.expire(&build.run);
                }
            }
        }
    }

    fn user_acts(&mut self) {
        let world = &mut self.world;
        // Otherwise the reconciler would never have to catch up with several changes at once.
        if self.random.chance(1, 2) {
            world.reconcile();
        }
        let requests = &mut world.judge.requests;
        if let Some(command) = self
            .users
            .act(requests, &world.state, &world.reconciler, world.now)
        {
            world.apply(command);
        }
    }

    /// Users act after the leader has read the state, but before its proposals are applied.
    fn overtake_leader(&mut self) {
        let proposals = self.world.proposals();
        for _ in 0..3 {
            self.user_acts();
        }
        for command in proposals {
            self.world.apply(command);
        }
    }

    fn end_some_steps(&mut self) {
        for fence in self.world.leases.clone() {
            match self.random.below(12) {
                0 => self.world.end_step(fence, FAILURE),
                1..3 => self
                    .world
                    .end_step_with(fence, TrialStatus::Succeeded, "other"),
                3..9 => self.world.end_step(fence, TrialStatus::Succeeded),
                _ => {}
            }
        }
    }

    /// Retries or reproduces a run, which may have been replaced long ago.
    fn repeat_run(&mut self) {
        let Some(build) = self.draw_archived_run() else {
            return;
        };
        let world = &mut self.world;
        let recorded = &world.history[&build];
        let requests = &mut world.judge.requests;
        if recorded.partition.is_none()
            || recorded.reproduction.is_some()
            || requests.removed.contains(&build.run)
        {
            return;
        }
        if self.random.chance(1, 3) {
            let command = requests.reproduce(&world.state, &build.run, recorded);
            world.apply(command);
            return;
        }
        let command = requests.retry(&world.state, &build, recorded);
        world.apply(command);
        if world.state.within_default().find_run(&build.run).is_some() {
            world.judge.cover("retries");
        }
    }

    /// The latest generation of a run that is not live.
    fn draw_archived_run(&mut self) -> Option<BuildId> {
        let history = &self.world.history;
        let run = &history.keys().nth(self.random.below(history.len()))?.run;
        if self.world.state.within_default().find_run(run).is_some() {
            return None;
        }
        history.keys().rfind(|build| build.run == *run).cloned()
    }

    /// With a quota, even the leader's runs wait between their submission and their start.
    fn change_quota(&mut self) {
        let quota = NamespaceSetting::LiveRuns(self.random.pick(&[None, None, Some(2)]));
        self.world.apply(Command::Namespace {
            namespace: Namespace::DEFAULT,
            change: NamespaceChange::Update(vec![quota]),
        });
    }

    fn finish(mut self) -> Coverage {
        let world = &mut self.world;
        world.now = self.latest_time;
        for command in resume_all(&world.state) {
            world.apply(command);
        }
        world.finish_backfills();
        world.rebuild_stale();
        assert_backfills_have_ended(&world.state);

        world.fail_over();
        assert_eq!(world.proposals(), [], "a new leader finds more to do");
        self.world.judge.coverage
    }
}

#[test]
fn random_histories_agree_with_the_model() {
    let cases = [
        "added inputs",
        "adoptions",
        "alerts",
        "automatic builds",
        "automatic rebuilds",
        "backfilled builds",
        "children",
        "done partitions",
        "invalidations",
        "missing partitions",
        "overwritten partitions",
        "ranges",
        "references",
        "refused launches",
        "refused retries",
        "releases",
        "removed runs",
        "retries",
        "rollbacks",
        "runs that do not count",
        "stale partitions",
    ];
    let seeds = seed_count().max(quick_or_full(2, 8));
    check_seeds(seeds, &cases, |seed, is_verbose| {
        let users = Users::new(seed);
        let mut history = History {
            world: World::new(users.start),
            latest_time: users.start,
            users,
            random: Random::new(seed),
            delayed: Vec::new(),
        };
        history.world.is_verbose = is_verbose;
        for _ in 0..STEPS {
            history.step();
        }
        history.finish()
    });
}
