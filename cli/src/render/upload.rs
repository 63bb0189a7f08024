//! The progress bar of a `file` or `dir` parameter that is being uploaded.

use dagmar_api::DataProgress;
use dagmar_types::formatting::format_bytes;

use super::screen::Screen;
use super::text::escaped;

const BAR_WIDTH: u64 = 20;

/// `uploading data  ━━━━━───────────────  500 MB of 2.0 GB`, cut so that it does not wrap.
pub fn progress_line(progress: &DataProgress, screen: &Screen) -> String {
    let DataProgress {
        parameter,
        done_bytes,
        total_bytes,
        is_dry_run,
        ..
    } = progress;
    let filled = (done_bytes.min(total_bytes) * BAR_WIDTH)
        .checked_div(*total_bytes)
        .unwrap_or(0);
    let (full, empty) = if screen.has_symbols {
        ("━", "─")
    } else {
        ("#", "-")
    };

    let line = format!(
        "{} {}  {}{}  {} of {}",
        if *is_dry_run { "hashing" } else { "uploading" },
        escaped(parameter),
        full.repeat(filled as usize),
        empty.repeat((BAR_WIDTH - filled) as usize),
        format_bytes(*done_bytes),
        format_bytes(*total_bytes),
    );
    line.chars().take(screen.width - 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_shows_the_share_that_is_done_and_fits_the_screen() {
        let parameter = "data".to_owned();
        let done_bytes = 100;
        let total_bytes = 400;
        let progress = DataProgress {
            parameter,
            done_bytes,
            total_bytes,
            ..Default::default()
        };
        let screen = Screen {
            has_symbols: false,
            width: 38,
            ..Screen::plain()
        };
        assert_eq!(
            progress_line(&progress, &screen),
            "uploading data  #####--------------- "
        );
    }
}
