//! SVG charts of metrics: one panel for each metric, with a curve or a point for each run or item.

use std::fmt::Write;

use crate::diagram::layout::width_of;
use crate::diagram::svg::{escape_xml, open_svg};

const WIDTH: f64 = 560.0;
const HEIGHT: f64 = 150.0;
/// Space for a panel's title and for its axis.
const TITLE_HEIGHT: f64 = 28.0;
const AXIS_HEIGHT: f64 = 30.0;

/// A colorblind-safe palette that works on light and dark backgrounds.
const COLORS: [&str; 7] = [
    "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#8a8a8a",
];

/// One metric of several runs or items.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricPanel {
    pub title: String,
    /// The label of each curve, and its points: position and value.
    pub curves: Vec<(String, Vec<(f64, f64)>)>,
}

/// Renders the panels in a column, with a legend of the runs.
pub fn metrics_svg(panels: &[MetricPanel]) -> String {
    let mut runs: Vec<&str> = Vec::new();
    for (run, _) in panels.iter().flat_map(|panel| &panel.curves) {
        if !runs.contains(&run.as_str()) {
            runs.push(run);
        }
    }

    // The left margin has room for the widest label that a value axis can have.
    let numbers = panels
        .iter()
        .flat_map(|panel| &panel.curves)
        .flat_map(|(_, points)| points);
    let left = numbers
        .map(|(_, value)| width_of(&format_number(*value)))
        .fold(40.0, f64::max)
        + 10.0;
    let legend_width = runs.iter().map(|run| width_of(run)).fold(0.0, f64::max) + 40.0;
    let panel_height = TITLE_HEIGHT + HEIGHT + AXIS_HEIGHT;
    let height = f64::max(
        panel_height * panels.len() as f64,
        TITLE_HEIGHT + 20.0 * runs.len() as f64,
    );
    let mut out = open_svg(left + WIDTH + legend_width + 20.0, height + 20.0);
    for (panel, index) in panels.iter().zip(0_u32..) {
        draw_panel(
            &mut out,
            panel,
            &runs,
            left,
            panel_height * f64::from(index),
        );
    }

    for (run, index) in runs.iter().zip(0_u32..) {
        let x = left + WIDTH + 16.0;
        let y = TITLE_HEIGHT + 20.0 * f64::from(index) + 6.0;
        let color = color(index as usize);
        let run = escape_xml(run);
        let _ = writeln!(
            out,
            "<circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"4\" fill=\"{color}\"/>\
             <text x=\"{:.0}\" y=\"{:.0}\">{run}</text>",
            x + 10.0,
            y + 4.0
        );
    }
    out.push_str("</g></svg>\n");
    out
}

fn draw_panel(out: &mut String, panel: &MetricPanel, runs: &[&str], left: f64, top: f64) {
    let index_of = |run: &str| {
        runs.iter()
            .position(|candidate| *candidate == run)
            .unwrap_or(0)
    };

    let has_one_value_per_run = panel.curves.iter().all(|(_, points)| points.len() == 1);
    let points = || panel.curves.iter().flat_map(|(_, points)| points);
    let (position_min, position_max) = if has_one_value_per_run {
        range(panel.curves.iter().map(|(run, _)| index_of(run) as f64))
    } else {
        range(points().map(|(position, _)| *position))
    };
    let (low, high) = range(points().map(|(_, value)| *value));
    let plot = Plot {
        left,
        top,
        position_min,
        position_max,
        low,
        high,
        has_one_value_per_run,
    };

    plot.draw_title_and_axes(out, &panel.title);
    for (run, points) in &panel.curves {
        plot.draw_curve(out, run, index_of(run), points);
    }
}

/// Where a panel is, and which positions and values it covers.
struct Plot {
    left: f64,
    top: f64,
    position_min: f64,
    position_max: f64,
    low: f64,
    high: f64,
    /// If so, the runs are plotted side by side: a run's position is its index in the legend.
    has_one_value_per_run: bool,
}

impl Plot {
    fn base(&self) -> f64 {
        self.top + TITLE_HEIGHT + HEIGHT
    }

    fn x_of(&self, position: f64) -> f64 {
        self.left + WIDTH * (position - self.position_min) / (self.position_max - self.position_min)
    }

    fn y_of(&self, value: f64) -> f64 {
        self.base() - HEIGHT * (value - self.low) / (self.high - self.low)
    }

    fn draw_title_and_axes(&self, out: &mut String, title: &str) {
        let left = self.left;
        let base = self.base();
        let ceiling = self.top + TITLE_HEIGHT;
        let title = escape_xml(title);
        let _ = writeln!(
            out,
            "<text x=\"{left:.0}\" y=\"{:.0}\">{title}</text><g class=\"axis\">\
             <path d=\"M{left:.1} {base:.1}h{WIDTH}M{left:.1} {ceiling:.1}h{WIDTH}\"/>",
            self.top + 16.0
        );

        for (value, y) in [(self.high, ceiling), (self.low, base)] {
            let x = left - 6.0;
            let y = y + 4.0;
            let value = format_number(value);
            let _ = write!(
                out,
                "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"end\">{value}</text>"
            );
        }

        if !self.has_one_value_per_run {
            for (position, anchor) in [(self.position_min, "start"), (self.position_max, "end")] {
                let x = self.x_of(position);
                let y = base + 16.0;
                let label = format_number(position);
                let _ = write!(
                    out,
                    "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{label}</text>"
                );
            }
        }
        out.push_str("</g>\n");
    }

    /// `index` is the place of the run in the legend.
    fn draw_curve(&self, out: &mut String, run: &str, index: usize, points: &[(f64, f64)]) {
        let color = color(index);
        let coordinates = points.iter().map(|&(position, value)| {
            let position = if self.has_one_value_per_run {
                index as f64
            } else {
                position
            };
            (self.x_of(position), self.y_of(value))
        });

        let line: Vec<String> = coordinates
            .clone()
            .map(|(x, y)| format!("{x:.1},{y:.1}"))
            .collect();
        let _ = write!(
            out,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>",
            line.join(" ")
        );

        let run = escape_xml(run);
        for ((x, y), (position, value)) in coordinates.zip(points) {
            let value = format_number(*value);
            let tooltip = if self.has_one_value_per_run {
                String::new()
            } else {
                format!(" at {}", format_number(*position))
            };
            let _ = write!(
                out,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{color}\">\
                 <title>{run}: {value}{tooltip}</title></circle>"
            );
        }
        out.push('\n');
    }
}

fn color(index: usize) -> &'static str {
    COLORS[index % COLORS.len()]
}

/// The minimum and maximum, widened if they are equal.
fn range(numbers: impl Iterator<Item = f64>) -> (f64, f64) {
    let start = (f64::INFINITY, f64::NEG_INFINITY);
    let (low, high) = numbers.fold(start, |(low, high), value| {
        (low.min(value), high.max(value))
    });
    if low < high {
        (low, high)
    } else {
        (low - 0.5, low + 0.5)
    }
}

/// A short form of a number: up to four decimals, and one fewer for each further digit before the
/// point. Very small and very large numbers get an exponent, as in `1.20e-5`.
fn format_number(value: f64) -> String {
    if value == 0.0 || (1e-4..1e7).contains(&value.abs()) {
        let magnitude = value.abs().max(1.0).log10().floor() as usize;
        let text = format!("{value:.*}", 4_usize.saturating_sub(magnitude));
        return if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text
        };
    }
    format!("{value:.2e}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        let formatted = [0.25, 12.0, 1234.56, 0.000_012, 3e9, -0.5].map(format_number);
        assert_eq!(
            formatted,
            ["0.25", "12", "1234.6", "1.20e-5", "3.00e9", "-0.5"]
        );
    }

    #[test]
    fn single_values_are_plotted_side_by_side() {
        let curves = vec![
            ("a".to_owned(), vec![(0.0, 1.0)]),
            ("b&b".to_owned(), vec![(0.0, 2.0)]),
        ];
        let svg = metrics_svg(&[MetricPanel {
            title: "loss".to_owned(),
            curves,
        }]);
        assert!(svg.contains("<title>b&amp;b: 2</title>"), "{svg}");

        let polylines: Vec<&str> = svg.split("<polyline points=\"").skip(1).collect();
        assert!(
            polylines[0].starts_with("50.0,178.0") && polylines[1].starts_with("610.0,28.0"),
            "{svg}"
        );
    }
}
