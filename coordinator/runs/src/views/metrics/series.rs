//! The values of one metric, downsampled as they arrive.
//!
//! The series is cut into intervals of equal length, each of which keeps only its minimum, its
//! maximum and its first non-finite value. The length doubles until few enough points are left.
//! Unlike taking every n-th point, this keeps a spike or a NaN in a loss curve visible.

use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_run_log::metric_series::MetricValue;
use dagmar_types::step_metrics;

/// The `max_points` of a request that wants no downsampling.
pub(super) const ALL_POINTS: u32 = 0;
/// Downsampling cannot go lower: it keeps both ends of the series, and three points of an interval.
const POINTS_MIN: usize = 5;

#[derive(Default)]
pub(super) struct Series {
    last_json: String,
    count: u64,
    points: Vec<v1::MetricPoint>,
    /// An interval covers `1 << interval_bits` consecutive indices.
    interval_bits: u32,
}

impl Series {
    pub fn set_last(&mut self, json: &str, count: u64) {
        json.clone_into(&mut self.last_json);
        // After a restored checkpoint, the count from the logs includes earlier attempts, but the
        // count in the summary does not.
        self.count = self.count.max(count);
    }

    /// Adds a point. Unless `max_points` is `ALL_POINTS`, no more than twice as many are held.
    pub fn push(&mut self, value: MetricValue<'_>, max_points: u32) {
        self.points.push(v1::MetricPoint {
            step: value.step,
            time: Some(timestamp(value.time)),
            value_json: value.json.to_owned(),
            index: value.index,
        });
        if self.points.len() / 2 >= limit(max_points) {
            self.downsample(limit(max_points));
        }
    }

    /// The metric with the points that were added since the last call.
    pub fn take(&mut self, name: &str, max_points: u32) -> v1::Metric {
        self.downsample(limit(max_points));
        let last_json = self.last_json.clone();
        let points = std::mem::take(&mut self.points);
        v1::Metric {
            name: name.to_owned(),
            last_json,
            count: self.count,
            points,
        }
    }

    fn downsample(&mut self, limit: usize) {
        while self.points.len() > limit {
            self.keep_notable_points();
            if self.points.len() > limit {
                self.interval_bits += 1;
            }
        }
    }

    /// Keeps the notable points of each interval, and both ends of the non-empty series.
    fn keep_notable_points(&mut self) {
        let bits = self.interval_bits;
        let mut keep = Vec::with_capacity(self.points.len());
        let intervals = self
            .points
            .chunk_by(|a, b| a.index >> bits == b.index >> bits);
        for interval in intervals {
            let notable = notable_points(interval);
            keep.extend((0..interval.len()).map(|at| notable.contains(&Some(at))));
        }

        let last = keep.len() - 1;
        keep[0] = true;
        keep[last] = true;
        // `retain` visits the points in order, so each meets its own flag.
        let mut keep = keep.into_iter();
        self.points.retain(|_| keep.next() == Some(true));
    }
}

fn limit(max_points: u32) -> usize {
    if max_points == ALL_POINTS {
        usize::MAX
    } else {
        POINTS_MIN.max(max_points as usize)
    }
}

/// The positions of the minimum, of the maximum, and of the first value that is no finite number.
fn notable_points(points: &[v1::MetricPoint]) -> [Option<usize>; 3] {
    let mut low = None::<(usize, f64)>;
    let mut high = None::<(usize, f64)>;
    let mut non_finite = None;
    for (at, point) in points.iter().enumerate() {
        let Some(number) =
            step_metrics::number(&point.value_json).filter(|number| number.is_finite())
        else {
            non_finite = non_finite.or(Some(at));
            continue;
        };
        if low.is_none_or(|(_, low)| number < low) {
            low = Some((at, number));
        }
        if high.is_none_or(|(_, high)| number > high) {
            high = Some((at, number));
        }
    }
    [low.map(|(at, _)| at), high.map(|(at, _)| at), non_finite]
}

#[cfg(test)]
mod tests {
    use dagmar_types::time::WallTime;

    use super::*;

    fn kept(count: u64, max_points: u32) -> Vec<u64> {
        let mut series = Series::default();
        for index in 0..count {
            let json = match index {
                1_234 => "1e9".to_owned(),
                1_235 => "\"NaN\"".to_owned(),
                7_777 => "-5".to_owned(),
                _ => (index % 7).to_string(),
            };

            let value = MetricValue {
                name: "m",
                json: &json,
                step: None,
                time: WallTime(0),
                index,
            };
            series.push(value, max_points);
            assert!(series.points.len() / 2 <= limit(max_points));
        }

        series
            .take("m", max_points)
            .points
            .iter()
            .map(|point| point.index)
            .collect()
    }

    #[test]
    fn downsampling_keeps_both_ends_the_extremes_and_nan() {
        assert_eq!(kept(10_000, 1), [0, 1_234, 1_235, 7_777, 9_999]);
        let indices = kept(10_000, 100);
        assert!(
            (40..=100).contains(&indices.len()) && indices.is_sorted(),
            "{indices:?}"
        );
        assert!(
            [0, 1_234, 1_235, 7_777, 9_999]
                .iter()
                .all(|index| indices.contains(index))
        );
    }

    #[test]
    fn a_series_within_the_limit_is_whole() {
        assert_eq!((kept(100, 100).len(), kept(3_000, 0).len()), (100, 3_000));
    }
}
