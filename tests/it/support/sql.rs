//! A pipeline, and the rows that every SQL database must have after it ran.

pub const STEPS: &str = "
parameters: {rates: [0.5, 0.25], note: \"tab\\tand\\nline\"}
steps:
  each:
    type: map
    iterate_on: rates
    iterate_as: rate
    branch: {steps: {fit: {command: 'export DAGMAR_TRACK_score=$rate'}}}
  load: {command: 'echo x > out.txt', catalog: {put: [out.txt]}}
  last:
    needs: [each]
    command: echo loss=2 >> $DAGMAR_METRICS; echo loss=nan >> $DAGMAR_METRICS; exit 3
    retry: 2
";

/// Queries on the tables of docs/guides/integrations.md, and their results (`|` separates columns).
pub const QUERIES: [(&str, &str); 7] = [
    (
        "SELECT run, pipeline, status, ended >= started FROM runs",
        "r|pipeline.yaml|FAIL|1",
    ),
    (
        "SELECT step, attempts FROM steps WHERE status = 'FAIL'",
        "last|2",
    ),
    (
        "SELECT attempt, reason FROM attempts WHERE step = 'last' ORDER BY 1",
        "1|exit 3\n2|exit 3",
    ),
    (
        "SELECT step, value FROM metrics WHERE name = 'score' ORDER BY 2",
        "each[1].fit|0.25\neach[0].fit|0.5",
    ),
    (
        "SELECT attempt, position, COALESCE(text, 'number') FROM metrics WHERE step = 'last' \
         ORDER BY 1, 2",
        "1|0|number\n1|1|NaN\n2|0|number\n2|1|NaN",
    ),
    ("SELECT path, bytes FROM files", "out.txt|2"),
    (
        "SELECT at_start FROM parameters WHERE name = 'note'",
        "tab\tand\nline",
    ),
];
