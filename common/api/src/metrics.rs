//! Reassembles the metrics of a run, which the server sends as a stream of pages.

use dagmar_proto::v1;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;

pub type MetricPages = Box<dyn Iterator<Item = Result<v1::GetMetricsResponse, Error>> + Send>;

/// Reads all pages, and joins the parts of each attempt.
pub fn collect_metrics(pages: MetricPages) -> Result<v1::GetMetricsResponse, Error> {
    let mut whole = v1::GetMetricsResponse::default();
    // An attempt with many points arrives in consecutive parts, all but the last with `has_more`.
    // Collect the points by metric, and attach them to the last part, which lists every metric.
    let mut pending_points = SortedMap::<String, Vec<v1::MetricPoint>>::new();
    for page in pages {
        let page = page?;
        whole.parameters_json.extend(page.parameters_json);
        for mut attempt in page.attempts {
            for metric in &mut attempt.metrics {
                let points = pending_points.entry(metric.name.clone()).or_default();
                points.append(&mut metric.points);
                if !attempt.has_more {
                    metric.points = std::mem::take(points);
                }
            }
            if !attempt.has_more {
                whole.attempts.push(attempt);
            }
        }
    }
    Ok(whole)
}
