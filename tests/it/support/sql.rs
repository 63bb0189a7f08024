//! A pipeline, and the rows that every SQL database must have after it ran.

use super::project::TestProject;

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

/// Queries on the tables of docs/reference/sinks.md, and their results (`|` separates columns).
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

const ODD_TEXTS: &str = r#"
steps:
  odd:
    command: |
      mkdir -p out
      touch "$(printf 'out/\377')" 'out/\xff' "$(printf 'out/a\tb')"
      printf '%s\n' 'note="a\u0000"' 'note="a\ufffd"' >> "$DAGMAR_METRICS"
    catalog: {put: [out]}
"#;

/// Checks that two projects can share an empty database. `query` also executes changes.
pub fn check_shared_database(url: &str, query: &dyn Fn(&str) -> String) {
    let succeed = |project: &TestProject, arguments: &[&str]| {
        let output = project.dagmar(arguments);
        assert!(
            output.code == Some(0) && !output.err.contains("database"),
            "{output:?}"
        );
    };

    let projects = [TestProject::with(ODD_TEXTS), TestProject::with(ODD_TEXTS)];
    for project in &projects {
        let config = format!("run_log_store: {{type: database, url: '{url}'}}");
        project.write("config.yaml", &config);
        succeed(project, &["run", "-c", "config.yaml", "--run-id", "r"]);
    }
    succeed(&projects[0], &["retry", "r", "--step", "odd"]);
    assert_eq!(query("SELECT retries FROM runs ORDER BY 1"), "0\n1");
    assert_eq!(query("SELECT step FROM steps ORDER BY 1"), "odd\nodd");
    assert_eq!(query("SELECT count(DISTINCT path) FROM files"), "3");
    assert_eq!(
        query("SELECT count(*) FROM files WHERE path = 'out/a\tb'"),
        "2"
    );
    assert_eq!(query("SELECT count(DISTINCT text) FROM metrics"), "2");

    // A later generation is never replaced.
    query("UPDATE runs SET retries = 9 WHERE retries = 1");
    succeed(&projects[0], &["retry", "r", "--step", "odd"]);
    assert_eq!(query("SELECT retries FROM runs ORDER BY 1"), "0\n9");
}
