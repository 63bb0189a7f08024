use dagmar_fixtures::{NOON, summary};
use dagmar_run_log::RunHold;

use super::*;

fn at(seconds: u32) -> WallTime {
    NOON.plus(Span(u64::from(seconds) * SECOND))
}

/// A run whose map of 200 items has finished six items a second, of which three have failed.
fn progress_at(seconds: u32) -> RunProgress {
    let mut progress = dagmar_fixtures::progress();
    progress.summary.submitted_at = NOON;
    let map = &mut progress.steps[1];
    map.frame_count = 200;
    map.failed_frame_count = seconds.min(3);
    map.succeeded_frame_count = seconds * 6 - map.failed_frame_count;
    progress
}

/// The display after watching that run for 14 seconds.
fn watched(eta: Option<Eta>, screen: Screen, change: impl Fn(&mut RunProgress)) -> Vec<String> {
    let mut view = ProgressView::default();
    let mut lines = Vec::new();
    for second in 0..=14 {
        let mut progress = progress_at(second);
        change(&mut progress);
        lines = view.lines(progress, eta, at(second), &screen);
    }
    lines
}

fn between(earliest: u32, latest: u32) -> Option<Eta> {
    Some(Eta::Between {
        earliest: at(earliest),
        latest: at(latest),
        runs: 5,
    })
}

fn add_nested_maps(progress: &mut RunProgress) {
    let map = |item: u32| StepProgress {
        name: format!("square.{item}.folds").into(),
        frame_count: 4,
        succeeded_frame_count: item % 4,
        failed_frame_count: 0,
        ..progress.steps[1].clone()
    };
    progress.nested_maps = (9..12).map(map).collect();
}

#[test]
fn a_map_has_a_bar_with_counts_and_time_left() {
    assert_eq!(
        watched(between(40, 90), Screen::plain(), |_| {}),
        [
            "● greedy-yonath-1608  14s elapsed, 26s to 1m16s left",
            "  ✓ extract   0.4s",
            "  ● square   ━━━━━━━━━━──────────────   84/200  3 failed  20s left",
            "  ◐ total",
        ]
    );
}

#[test]
fn a_narrow_screen_abbreviates_the_labels() {
    let narrow = Screen {
        width: 40,
        ..Screen::plain()
    };
    assert_eq!(
        watched(between(40, 40), narrow, |_| {}),
        [
            "● greedy-y…ath-1608  14s, about 26s left",
            "  ✓ extract   0.4s",
            "  ● square  ━━━━───────  84/200 ✗3 20s",
            "  ◐ total",
        ]
    );
    assert_eq!(
        watched(
            between(40, 40),
            Screen {
                has_symbols: false,
                ..narrow
            },
            |_| {}
        ),
        [
            "run  greedy~th-1608  14s, about 26s left",
            "  ok   extract   0.4s",
            "  run  square  ###-----  84/200 !3 20s",
            "  wait total",
        ]
    );
}

#[test]
fn the_header_has_an_estimate_only_while_it_is_plausible() {
    let check = |eta, expected: &str| {
        let header = watched(eta, Screen::plain(), |_| {}).remove(0);
        assert_eq!(
            header,
            format!("● greedy-yonath-1608  14s elapsed{expected}")
        );
    };

    check(None, "");
    check(between(10, 60), ", up to 46s left");
    check(between(5, 10), "");

    // The map alone needs 20 more seconds.
    check(between(15, 20), "");
    check(
        Some(Eta::Late {
            longest: Span(SECOND),
            runs: 5,
        }),
        ", longer than usual",
    );
}

#[test]
fn a_paused_run_has_no_estimates() {
    let lines = watched(between(40, 90), Screen::plain(), |progress| {
        progress.summary.hold = Some(RunHold::Paused);
        progress.summary.reason = "paused by anna".to_owned();
    });
    assert!(!lines.concat().contains("left"), "{lines:#?}");
    assert_eq!(
        lines[4],
        "  paused by anna: dagmar resume greedy-yonath-1608"
    );
}

#[test]
fn nested_maps_follow_their_step() {
    let lines = watched(None, Screen::plain(), add_nested_maps);
    assert_eq!(
        lines[3..],
        [
            "  ● square[9].folds   ━━━━━━──────────────────  1/4",
            "  ● square[10].folds  ━━━━━━━━━━━━────────────  2/4",
            "  ● square[11].folds  ━━━━━━━━━━━━━━━━━━──────  3/4",
            "  ◐ total",
        ]
    );
}

#[test]
fn a_nested_map_keeps_its_index_on_a_narrow_screen() {
    let lines = watched(
        None,
        Screen {
            width: 40,
            ..Screen::plain()
        },
        add_nested_maps,
    );
    assert!(lines[4].starts_with("  ● …re[10].folds ━"), "{lines:#?}");
}

#[test]
fn only_the_outermost_map_has_an_estimate() {
    let has_estimate = |is_outer_map| {
        let lines = watched(None, Screen::plain(), |progress| {
            let inner = StepProgress {
                name: "square.0.folds".into(),
                ..progress.steps[1].clone()
            };
            progress.nested_maps = vec![inner];
            progress.steps[1].is_map = is_outer_map;
        });
        [2, 3].map(|row| lines[row].ends_with(" left"))
    };
    assert_eq!(has_estimate(true), [true, false]);
    assert_eq!(has_estimate(false), [false, true]);
}

#[test]
fn an_ended_run_keeps_its_steps_without_a_header() {
    let lines = watched(None, Screen::plain(), |progress| {
        progress.summary.status = RunStatus::Failed;
        progress.steps[0].attempt = 2;
        progress.steps[1].status = NodeStatus::Failed;
        progress.steps[1].reason = "3 of 200 items failed".into();
        progress.steps[2].status = NodeStatus::Skipped;
        progress.steps[2].reason = "upstream failed: square\u{1b}[2J".into();
        progress.omitted_step_count = 97;
    });
    assert_eq!(
        lines,
        [
            "  ✓ extract   0.4s  attempt 2",
            "  ✗ square   ━━━━━━━━━━──────────────   84/200  3 failed",
            "  – total    skipped: upstream failed: square\\u{1b}[2J",
            "  97 more steps (total: 2 done, 1 running, 1 waiting)",
        ]
    );
}

#[test]
fn the_display_fits_every_screen() {
    let crowd = |progress: &mut RunProgress| {
        add_nested_maps(progress);
        progress.steps[0].name = "a step with a very long name, 日本語 included".into();
        progress.steps[1].frame_count = 1_000_000;
        progress.omitted_step_count = 5;
    };
    for (width, height) in (20..100).zip((6..12).cycle()) {
        for (has_symbols, has_color) in [(false, false), (true, false), (true, true)] {
            let screen = Screen {
                width,
                height,
                has_symbols,
                has_color,
                is_live: true,
            };
            let lines = watched(between(900_000, 990_000), screen, crowd);
            assert!(lines.len() < height, "{screen:?}: {lines:#?}");
            assert!(
                lines.iter().all(|line| visible_width(line) <= width),
                "{screen:?}: {lines:#?}"
            );
            assert_eq!(lines.concat().contains('\u{1b}'), has_color);
        }
    }
}

#[test]
fn erasing_includes_the_rows_that_a_resize_has_wrapped() {
    let wide = Screen {
        has_color: true,
        ..Screen::plain()
    };
    let lines = watched(None, wide, |_| {});
    assert_eq!(
        terminal::shown(&erase(&lines, &wide)),
        "\r\u{1b}[4A\u{1b}[J"
    );
    assert_eq!(
        terminal::shown(&erase(&lines, &Screen { width: 30, ..wide })),
        "\r\u{1b}[7A\u{1b}[J"
    );
    assert_eq!(erase(&[], &wide), "");
}

#[test]
fn the_end_is_one_line() {
    let check = |status, expected: &str| {
        assert_eq!(
            end_line(&summary("hello-1", status), &Screen::plain()),
            expected
        );
    };
    check(RunStatus::Succeeded, "✓ hello-1 done in 1.2s");
    check(RunStatus::Failed, "✗ hello-1 failed in 1.2s");
    let mut stopped = summary("hello-1", RunStatus::Cancelled);
    stopped.reason = "cancelled by anna".to_owned();
    let line = end_line(&stopped, &Screen::plain());
    assert_eq!(line, "⊘ hello-1 cancelled in 1.2s: cancelled by anna");
}
