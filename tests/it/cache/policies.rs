//! The options of `cache`: `ignore_env`, `network` and `ttl`.

use std::net::TcpListener;

use crate::support::cache::EditedProject;

#[test]
fn variables_count_unless_they_are_ignored_or_belong_to_the_session() {
    let pipeline =
        "steps: {s: {cache: {ignore_env: [BUILD_*]}, command: echo $FLAVOR $BUILD_NUMBER}}";
    EditedProject::new(pipeline).check(&[
        ("echo FLAVOR=a BUILD_NUMBER=1 > $OUT/variables", "s", "a 1"),
        (
            "echo FLAVOR=a BUILD_NUMBER=2 SSH_TTY=/dev/pts/77 SHLVL=77 > $OUT/variables",
            "",
            "a 1",
        ),
        (
            "echo FLAVOR=a JPY_PARENT_PID=77 > $OUT/variables",
            "",
            "a 1",
        ),
        ("echo FLAVOR=b BUILD_NUMBER=2 > $OUT/variables", "s", "b 2"),
    ]);
}

#[test]
fn a_step_that_uses_the_network_is_cached_only_on_request() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let port = server.local_addr().expect("it is bound").port();
    let pipeline = format!(
        "
steps:
  default:
    cache: true
    command: &connect python3 -c 'import socket; socket.socket().connect((\"127.0.0.1\", {port}))'
  ignored: {{cache: {{network: ignore}}, command: *connect}}
  limited: {{cache: {{ttl: 1d}}, command: *connect}}
"
    );
    let project = EditedProject::new(&pipeline);
    let first = project.run();
    assert_eq!(
        first.stderr.matches(" was not cached: ").count(),
        1,
        "{}",
        first.stderr
    );

    for expected in ["default was not cached: ", "set its `network` to `ignore`"] {
        assert!(first.stderr.contains(expected), "{}", first.stderr);
    }
    assert_eq!(project.run().executed(), ["default"]);
}

#[test]
fn a_result_expires() {
    let pipeline = "
steps:
  short: {cache: {ttl: 1ms}, command: echo short}
  s: {cache: {ttl: 1d}, command: echo long}
";
    EditedProject::new(pipeline).check(&[("", "s short", "long"), ("", "short", "long")]);
}

#[test]
fn an_ignored_variable_is_not_taken_for_an_unset_one() {
    let pipeline = "steps: {s: {cache: {ignore_env: [FLAVOR]}, command: echo $FLAVOR}}";
    EditedProject::new(pipeline).check(&[
        ("echo FLAVOR=a > $OUT/variables", "s", "a"),
        (
            "rm $OUT/variables; sed -i s/FLAVOR/OTHER/ pipeline.yaml",
            "s",
            "",
        ),
    ]);
}
