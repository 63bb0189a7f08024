//! The sections whose commands need only a directory.

use super::Scenario;

/// A pipeline for the sections that assume one.
pub const STEPS: &str = "
cat > pipeline.yaml <<'END'
parameters: {items: [1, 2]}
steps:
  load: {command: 'echo rows=1 >> $DAGMAR_OUTPUT'}
  clean: {needs: [load], command: 'echo clean'}
  each:
    type: map
    needs: [load]
    iterate_on: items
    iterate_as: item
    branch: {steps: {ask: {command: 'echo $item'}}}
  fit: {needs: [load], command: 'echo fit $rows'}
  tell: {needs: [clean], command: 'echo told'}
END
";

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        page: "docs/tour.md",
        section: "The first run",
        setup: "rm pipeline.yaml",
        substitutions: &[],
    },
    Scenario { page: "docs/tour.md", section: "A step fails", setup: "", substitutions: &[] },
    Scenario {
        page: "docs/tour.md",
        section: "Every day on a cluster",
        setup: "printf 'bin\\n.*\\n' > .gitignore",
        substitutions: &[],
    },
    Scenario { page: "docs/tour.md", section: "Mistakes", setup: "", substitutions: &[] },
    Scenario { page: "README.md", section: "Your first pipeline", setup: "", substitutions: &[] },
    Scenario { page: "README.md", section: "Parameters and outputs", setup: "", substitutions: &[] },
    Scenario {
        page: "README.md",
        section: "When a step fails",
        setup: "
            printf '#!/bin/sh\\necho no; exit 3\\n' > load.sh
            echo true > publish.sh; echo true > tell.sh; chmod +x *.sh
            sed -i 's/backoff: 10s/backoff: 10ms/' load.yaml
            dagmar run load.yaml -q || true",
        substitutions: &[],
    },
    Scenario { page: "README.md", section: "When everything is killed", setup: "", substitutions: &[] },
    Scenario {
        page: "README.md",
        section: "Try again after a failure",
        setup: "
            echo 'steps: {a: {command: echo}, load: {needs: [a], command: cat input.csv}}' > etl.yaml
            dagmar run etl.yaml --run-id etl-7 -q || touch input.csv",
        substitutions: &[("998 steps keep their results", "1 step keeps its result")],
    },
    Scenario {
        page: "README.md",
        section: "On several machines",
        setup: "echo 'steps: {a: {command: echo}}' > report.yaml",
        substitutions: &[
            (
                "coordinator --data coordinator\n",
                "coordinator --data coordinator --listen 127.0.0.1:0 >log 2>&1 &
                until [ -s coordinator/address ]; do sleep 0.05; done\n",
            ),
            (
                "--join 127.0.0.1 --data worker\n",
                "--join $(cat coordinator/address) --data worker >log 2>&1 &\n",
            ),
            (
                "report.yaml --on 127.0.0.1\n",
                "report.yaml --on $(cat coordinator/address) --token-file coordinator/token\n",
            ),
        ],
    },
    Scenario {
        page: "docs/cli.md",
        section: "Diagrams",
        setup: "dagmar run pipeline.yaml -q",
        substitutions: &[("graph RUN", "graph @latest"), ("timeline RUN", "timeline @latest")],
    },
    Scenario {
        page: "docs/cli.md",
        section: "Retry a run",
        setup: "
            echo 'steps:
              load: {command: echo}
              report: {needs: [load], command: sh report.sh}
              send: {needs: [report], command: echo}' > night.yaml
            printf '#\\n#\\nexit 1\\n' > report.sh
            dagmar run night.yaml --isolated --run-id night-3 -q || sed -i s/1/0/ report.sh",
        substitutions: &[("41 steps keep their results", "1 step keeps its result")],
    },
    Scenario {
        page: "docs/cli.md",
        section: "Reuse the results of another run",
        setup: "dagmar run pipeline.yaml -q; sed -i 's/echo clean/echo cleaner/' pipeline.yaml",
        substitutions: &[("700 results", "2 results")],
    },
    Scenario {
        page: "docs/cli.md",
        section: "Comparing runs",
        setup: "
            echo '
            parameters: {region: eu}
            steps:
              load: {command: \"test $region = eu && rows=120 || rows=80\", returns: [rows]}
              check: {needs: [load], command: test $rows = 120}' > pipeline.yaml
            dagmar run --run-id one -q; dagmar run --run-id four -p region=us -q || true",
        substitutions: &[],
    },
    Scenario {
        page: "docs/cli.md",
        section: "Removing runs",
        setup: "dagmar run pipeline.yaml -q --run-id hello-3",
        substitutions: &[],
    },
    Scenario {
        page: "docs/cli.md",
        section: "One step alone",
        setup: "dagmar run pipeline.yaml -q",
        substitutions: &[],
    },
    Scenario {
        page: "docs/cluster.md",
        section: "Try one on your machine",
        setup: "echo 'steps: {a: {command: echo}}' > report.yaml",
        substitutions: &[],
    },
    Scenario {
        page: "docs/configuration.md",
        section: "Configuration files",
        setup: "
            mv file1.yaml prod.yaml; touch prod.env
            echo 'steps: {a: {command: echo}}' > pipeline.yaml",
        substitutions: &[],
    },
    Scenario {
        page: "docs/from-magnus.md",
        section: "From Magnus or runnable",
        setup: "
            steps='{a: {command: test $n = 4, next: success}}'
            echo \"dag: {start_at: a, steps: $steps}\" > pipeline.yaml
            echo 'n: 4' > parameters.yaml
            echo 'run_log_store: {type: file-system}' > config.yaml",
        substitutions: &[],
    },
    Scenario {
        page: "docs/pipelines.md",
        section: "Results that are taken again",
        setup: "
            for text in one two; do echo $text > raw.txt; dagmar run file1.yaml -q; done",
        substitutions: &[],
    },
];
