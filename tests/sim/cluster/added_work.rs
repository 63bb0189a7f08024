//! Calls and streams in the cluster with all its faults.

use dagmar_types::time::Span;

use super::environment::SimEnvironment;
use super::node::Node;
use super::simulation::Simulation;
use crate::added_work::judge::AddedWorkJudge;
use crate::added_work::pipelines;
use crate::pipelines::GraphPool;
use crate::seeds::{check_seeds, workload_seed_count};

/// Lets a leader propose the requests that the judge has made up for zombies.
pub fn propose_forgeries(nodes: &mut [Node], env: &mut SimEnvironment) {
    let Some(judge) = &mut env.added_work_judge else {
        return;
    };
    for node in nodes {
        if let Some(process) = &mut node.process
            && process.is_up()
        {
            for command in judge.forgeries.drain(..) {
                process.propose(command);
                node.next_wake = env.now;
            }
        }
    }
}

#[test]
fn calls_and_streams_agree_with_plain_code_under_faults() {
    let cases = [
        "compared streams",
        "early items",
        "requests of zombies",
        "restarted functions",
    ];
    check_seeds(workload_seed_count(), &cases, |seed, is_verbose| {
        let sim = Simulation::new(seed);
        let mut sim = if is_verbose { sim.verbose() } else { sim };
        sim.graphs = GraphPool::of(pipelines::graphs());
        sim.env.added_work_judge = Some(AddedWorkJudge::default());
        sim.run(Span::from_secs(120));
        sim.env.added_work_judge.expect("it was set above").coverage
    });
}
