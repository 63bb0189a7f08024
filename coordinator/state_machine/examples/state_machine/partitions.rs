//! The cost of deriving the status of partitions: 10,000 pipelines, of which 1,000 have been built
//! daily for a year.

use std::sync::Arc;
use std::time::Instant;

use dagmar_automation::deployment::{
    Activation, Launch, NewVersion, PipelineChange, PipelineVersion, parameters_digest,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_run_log::Submission;
use dagmar_scheduler::command::{HistoryLookup, SubmitRun};
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::TriggerKind;
use dagmar_types::graph::{self, Graph, NodeKind, ScheduleTrigger, SectionBuilder};
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{
    Dependency, Mapping, PartitionId, PartitionNo, Partitioning, Period,
};
use dagmar_types::time::Span;

use crate::harness::{Bench, resident_kib};

const PIPELINES: usize = 10_000;
const PARTITIONED: usize = 1_000;
const DAYS: i32 = 365;
/// These many pipelines depend on `p0` and on their own previous day. A repair of `p0` that goes back
/// `REPAIRED_AGE` days therefore makes 10,000 partitions stale.
const CUMULATIVE: usize = 100;
const REPAIRED_AGE: i32 = 100;
/// The day on which the clock of a `Bench` starts.
const FIRST_DAY: PartitionNo = PartitionNo(19_675);
const DAY: Span = Span::from_secs(24 * 3_600);

struct Leader {
    bench: Bench,
    reconciler: Reconciler,
    graphs: SortedMap<Arc<str>, Graph>,
    last_request: u128,
}

pub fn measure() {
    let mut leader = Leader {
        bench: Bench::new(&[]),
        reconciler: Reconciler::default(),
        graphs: (0..PIPELINES)
            .map(|index| (format!("p{index}").into(), pipeline(index)))
            .collect(),
        last_request: 0,
    };
    let baseline_kib = resident_kib();
    for index in 0..PIPELINES {
        leader.deploy(&format!("p{index}"));
    }
    for _ in 0..DAYS {
        leader.bench.wall = leader.bench.wall.plus(DAY);
        leader.build_everything();
    }
    let done: u32 = leader
        .reconciler
        .all_counts()
        .map(|(_, counts)| counts.done)
        .sum();
    println!("{PIPELINES} pipelines with {done} partitions:");
    println!(
        "  resident memory grew by {} MiB",
        resident_kib().saturating_sub(baseline_kib) >> 10
    );

    leader.reconciler = Reconciler::default();
    leader.report_round("first round of a new leader");
    leader.report_round("idle round");

    leader.bench.wall = leader.bench.wall.plus(DAY);
    leader.report_round("round after midnight");
    leader.build_first_pipeline(FIRST_DAY.plus(DAYS));
    leader.report_round("round after a success");
    leader.build_everything();

    leader.build_first_pipeline(FIRST_DAY.plus(DAYS + 1 - REPAIRED_AGE));
    leader.report_round("round after a repair");
    let stale: u32 = leader
        .reconciler
        .all_counts()
        .map(|(_, counts)| counts.stale)
        .sum();
    println!("  the repair made {stale} partitions stale");
}

/// A pipeline with one stub, so that its runs end without a worker.
fn pipeline(index: usize) -> Graph {
    let mut section = SectionBuilder::default();
    section.node("step", NodeKind::Stub, true);
    let mut graph = Graph {
        name: format!("p{index}"),
        sections: vec![section.finish()],
        ..Graph::default()
    };
    if index >= PARTITIONED {
        return graph.finish();
    }

    graph.settings.partition = Some(Partitioning {
        name: "day".into(),
        period: Period::Day,
        first: FIRST_DAY,
        time_zone: "UTC".into(),
        max_per_run: 1,
        dimension: None,
    });
    let triggers = &mut graph.settings.triggers;
    if (1..=CUMULATIVE).contains(&index) {
        let previous_day = Dependency {
            pipeline: format!("p{index}"),
            mapping: Mapping::PREVIOUS,
        };
        triggers.success = vec![Dependency::on("p0"), previous_day];
    } else if index == 0 || index % 10 == 1 {
        triggers.schedule = Some(ScheduleTrigger {
            cron: "0 2 * * *".into(),
            time_zone: None,
        });
    } else {
        triggers.success = vec![Dependency::on(format!("p{}", index - 1))];
    }
    graph.finish()
}

impl Leader {
    fn deploy(&mut self, name: &str) {
        self.last_request += 1;
        let settings = self.graphs[name].settings.clone();
        let activation = Activation {
            request: RequestId(self.last_request),
            replaces: None,
            version: NewVersion::Deployed(PipelineVersion {
                parameters: parameters_digest(&settings, &[]),
                ..PipelineVersion::default()
            }),
            description: String::new(),
            settings,
            children: Vec::new(),
            next_time: None,
            objects: None,
            reset: false,
            first_expected: Some(FIRST_DAY),
        };
        let command = PipelineChange::Activate(activation)
            .into_command(Namespace::DEFAULT, name)
            .into();
        self.bench.apply(vec![command]);
    }

    fn round(&mut self) -> Vec<Launch> {
        let changes = self
            .bench
            .state
            .within_default()
            .automation()
            .changes_since(self.reconciler.seen());
        self.reconciler.update(changes, self.bench.wall);
        std::hint::black_box(self.reconciler.commands(&Namespace::DEFAULT));
        self.reconciler.launches()
    }

    fn report_round(&mut self, name: &str) {
        let started_at = Instant::now();
        let count = self.round().len();
        println!(
            "  {name}: {:.1?}, {count} runs to start",
            started_at.elapsed()
        );
    }

    fn build_everything(&mut self) {
        loop {
            let launches = self.round();
            if launches.is_empty() {
                return;
            }
            for launch in &launches {
                self.run(launch);
            }
        }
    }

    fn build_first_pipeline(&mut self, day: PartitionNo) {
        let rules = self
            .reconciler
            .rules("p0")
            .expect("UTC exists")
            .expect("it has partitions");
        let launch = rules.launch(PartitionId::from(day).into(), TriggerKind::Schedule, None);
        self.run(&launch.expect("UTC exists"));
    }

    /// Submits a run, and archives it when it has ended.
    fn run(&mut self, launch: &Launch) {
        let submit = self.submission(launch);
        self.bench.apply(vec![Command::Submit(submit)]);
        let run = loop {
            let ended = self
                .bench
                .applied
                .effects
                .iter()
                .find_map(|effect| match effect {
                    Effect::Event(RunEvent::RunEnded { run, .. }) => Some(*run),
                    _ => None,
                });
            if let Some(run) = ended {
                break run;
            }
            assert!(self.bench.state.has_agenda(), "{:?}", self.bench.applied);
            self.bench.apply(vec![Command::Continue]);
        };
        self.bench.apply(vec![Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![run],
        }]);
    }

    fn submission(&mut self, launch: &Launch) -> SubmitRun {
        self.last_request += 1;
        let graph = &self.graphs[&launch.name];
        let mut submission = Submission {
            request: RequestId(self.last_request),
            run: RunId::new(&launch.name),
            is_id_generated: true,
            tag: String::new(),
            graph: Default::default(),
            parameters: Vec::new(),
            context: Default::default(),
        };
        launch
            .prepare(&mut submission, graph, self.bench.wall)
            .expect("UTC exists");
        SubmitRun {
            request: submission.request,
            run: submission.run,
            is_generated_id: true,
            tag: submission.tag,
            graph: Payload::Inline(graph::encode(graph)),
            parameters: Payload::Inline(encode_parameters(&submission.parameters)),
            context: submission.context.to_bytes().to_vec(),
            history: HistoryLookup {
                position: self.bench.state.within_default().history_position(),
                ..HistoryLookup::default()
            },
        }
    }
}
