//! The sections that are played, and the tests of all others with commands.

use super::Scene;

pub const PAGES: [&str; 23] = [
    "README.md",
    "docs/argo-tutorial.md",
    "docs/argo.md",
    "docs/cli.md",
    "docs/cluster.md",
    "docs/commands.md",
    "docs/compared.md",
    "docs/configuration.md",
    "docs/contract.md",
    "docs/deploy.md",
    "docs/errors.md",
    "docs/from-magnus.md",
    "docs/leases.md",
    "docs/page.md",
    "docs/pipelines.md",
    "docs/python-reference.md",
    "docs/python.md",
    "docs/rust.md",
    "docs/scale.md",
    "docs/sdk.md",
    "docs/security.md",
    "docs/step-functions.md",
    "docs/tour.md",
];

/// A pipeline for the sections that take one for granted.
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

pub const SCENES: &[Scene] = &[
    Scene {
        page: "docs/tour.md",
        section: "The first run",
        before: "rm pipeline.yaml",
        words: &[],
    },
    Scene { page: "docs/tour.md", section: "A step fails", before: "", words: &[] },
    Scene {
        page: "docs/tour.md",
        section: "Every day on a cluster",
        before: "
            printf 'bin\\n.*\\n' > .gitignore
            git init -q; git add train.yaml; git -c user.name=a -c user.email=a@b commit -qm first",
        words: &[],
    },
    Scene { page: "docs/tour.md", section: "Mistakes", before: "", words: &[] },
    Scene { page: "README.md", section: "Your first pipeline", before: "", words: &[] },
    Scene { page: "README.md", section: "Parameters and outputs", before: "", words: &[] },
    Scene {
        page: "README.md",
        section: "When a step fails",
        before: "
            printf '#!/bin/sh\\necho no; exit 3\\n' > load.sh
            echo true > publish.sh; echo true > tell.sh; chmod +x *.sh
            sed -i 's/backoff: 10s/backoff: 10ms/' load.yaml
            dagmar run load.yaml -q || true",
        words: &[],
    },
    Scene { page: "README.md", section: "When everything is killed", before: "", words: &[] },
    Scene {
        page: "README.md",
        section: "Try again after a failure",
        before: "
            echo 'steps: {a: {command: echo}, b: {needs: [a], command: test -e fixed}}' > etl.yaml
            dagmar run etl.yaml --run-id etl-7 -q || touch fixed",
        words: &[("998 steps keep their results", "1 step keeps its result")],
    },
    Scene {
        page: "README.md",
        section: "On several machines",
        before: "echo 'steps: {a: {command: echo}}' > report.yaml",
        words: &[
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
    Scene {
        page: "docs/cli.md",
        section: "Pictures",
        before: "dagmar run pipeline.yaml -q",
        words: &[("graph RUN", "graph @latest"), ("timeline RUN", "timeline @latest")],
    },
    Scene {
        page: "docs/cli.md",
        section: "A changed pipeline for a run",
        before: "
            echo 'steps:
              load: {command: echo}
              report: {needs: [load], command: exit 1}
              send: {needs: [report], command: echo}' > night.yaml
            dagmar run night.yaml --run-id night-3 -q || sed -i 's/exit 1/exit 0/' night.yaml",
        words: &[("41 steps keep their results", "1 step keeps its result")],
    },
    Scene {
        page: "docs/cli.md",
        section: "The results of an earlier run",
        before: "dagmar run pipeline.yaml -q; sed -i 's/echo clean/echo cleaner/' pipeline.yaml",
        words: &[("700 results", "2 results")],
    },
    Scene {
        page: "docs/cli.md",
        section: "Two runs compared",
        before: "
            echo '
            parameters: {region: eu}
            steps:
              load: {command: \"test $region = eu && rows=120 || rows=80\", returns: [rows]}
              check: {needs: [load], command: test $rows = 120}' > pipeline.yaml
            dagmar run --run-id one -q; dagmar run --run-id four -p region=us -q || true",
        words: &[],
    },
    Scene {
        page: "docs/cli.md",
        section: "Removing runs",
        before: "dagmar run pipeline.yaml -q --run-id hello-3",
        words: &[],
    },
    Scene {
        page: "docs/cli.md",
        section: "One step alone",
        before: "dagmar run pipeline.yaml -q",
        words: &[],
    },
    Scene {
        page: "docs/cluster.md",
        section: "Try one on your machine",
        before: "echo 'steps: {a: {command: echo}}' > report.yaml",
        words: &[],
    },
    Scene {
        page: "docs/configuration.md",
        section: "Configuration files",
        before: "
            mv file1.yaml prod.yaml; touch prod.env
            echo 'steps: {a: {command: echo}}' > pipeline.yaml",
        words: &[],
    },
    Scene {
        page: "docs/from-magnus.md",
        section: "From Magnus or runnable",
        before: "
            steps='{a: {command: test $n = 4, next: success}}'
            echo \"dag: {start_at: a, steps: $steps}\" > pipeline.yaml
            echo 'n: 4' > parameters.yaml
            echo 'run_log_store: {type: file-system}' > config.yaml",
        words: &[],
    },
    Scene {
        page: "docs/pipelines.md",
        section: "Results that are taken again",
        before: "
            for text in one two; do echo $text > raw.txt; dagmar run file1.yaml -q; done",
        words: &[],
    },
];

/// Sections whose commands need more than a directory, and the tests that run the same.
pub const ELSEWHERE: &[(&str, &str, &str)] = &[
    ("README.md", "Dagmar", "../.ci/run"),
    ("docs/argo-tutorial.md", "1. A pipeline", "it/argo/tutorial.rs"),
    ("docs/argo-tutorial.md", "2. Kubernetes with Argo and a bucket", "it/argo/tutorial.rs"),
    ("docs/argo-tutorial.md", "3. The way to the bucket", "it/argo/tutorial.rs"),
    ("docs/argo-tutorial.md", "4. The run", "it/argo/tutorial.rs"),
    ("docs/argo-tutorial.md", "5. A run that fails", "it/argo/tutorial.rs"),
    ("docs/argo.md", "Pipelines on Argo", "it/argo.rs"),
    ("docs/argo.md", "Runs of the past", "it/argo.rs"),
    ("docs/cli.md", "A shell in a step", "it/shells.rs"),
    ("docs/cli.md", "An old run again", "it/reproducing.rs"),
    ("docs/cli.md", "Metrics compared", "it/comparing.rs"),
    ("docs/cli.md", "A run in one file", "it/parcels.rs"),
    ("docs/cli.md", "A run that moves", "it/sending.rs"),
    ("docs/cli.md", "Metrics compared", "it/comparing.rs"),
    ("docs/cluster.md", "Start one", "it/cluster.rs"),
    ("docs/cluster.md", "On three machines, from nothing", "deploy/run"),
    ("docs/cluster.md", "Run a pipeline on it", "it/cluster.rs"),
    ("docs/cluster.md", "Three coordinators", "it/three.rs"),
    ("docs/cluster.md", "The day after", "it/restoring.rs"),
    ("docs/cluster.md", "From a program", "it/secure.rs"),
    ("docs/cluster.md", "Look after the workers", "it/placement.rs"),
    ("docs/cluster.md", "What waits for workers", "it/placement.rs"),
    ("docs/cluster.md", "Workers and people on other machines", "it/secure.rs"),
    ("docs/configuration.md", "SQL", "it/tables.rs"),
    ("docs/deploy.md", "With Ansible", "deploy/run"),
    ("docs/deploy.md", "With the Debian package", "deploy/run"),
    ("docs/deploy.md", "With systemd alone", "deploy/run"),
    ("docs/deploy.md", "In containers", "deploy/run"),
    ("docs/deploy.md", "On Nomad", "deploy/run"),
    ("docs/deploy.md", "Watch over it", "it/services.rs"),
    ("docs/configuration.md", "SQL", "it/tables.rs"),
    ("docs/from-magnus.md", "Rewrite your files", "it/dialects.rs"),
    ("docs/page.md", "The page", "it/ui.rs"),
    ("docs/pipelines.md", "Which worker runs a step", "it/placement.rs"),
    ("docs/pipelines.md", "Out of memory", "it/starving.rs"),
    ("docs/pipelines.md", "What a step writes", "it/values.rs"),
    ("docs/pipelines.md", "Every night", "it/schedules.rs"),
    ("docs/pipelines.md", "Schedules on a cluster", "it/schedules.rs"),
    ("docs/pipelines.md", "Out of memory", "it/starving.rs"),
    ("docs/scale.md", "Slurm", "it/scale.rs"),
    ("docs/scale.md", "Nomad", "it/scale.rs"),
    ("docs/scale.md", "Kubernetes", "it/scale.rs"),
    ("docs/scale.md", "Any other scheduler", "it/scale.rs"),
    ("docs/sdk.md", "Pipelines in Python", "it/sdk.rs"),
    ("docs/security.md", "Let a worker in", "it/secure.rs"),
    ("docs/security.md", "Let a person in", "it/secure.rs"),
    ("docs/security.md", "Let a program in", "it/secure.rs"),
    ("docs/security.md", "Keep steps away from a worker's files", "it/users.rs"),
    ("docs/security.md", "Remove a member", "it/secure.rs"),
    ("docs/step-functions.md", "Pipelines on AWS Step Functions", "it/argo.rs"),
];
