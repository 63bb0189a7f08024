//! The gauges of a coordinator's connections and of their limits.

use dagmar_daemon::budgets::connection_limits::{ConnectionKind, ConnectionLimiter};
use dagmar_daemon::monitoring::Gauges;

pub fn write_gauges(out: &mut Gauges, limiter: &ConnectionLimiter) {
    out.declare("dagmar_connections", "Open connections");
    for kind in ConnectionKind::ALL {
        out.sample(&[("kind", kind.as_str())], limiter.count(kind) as f64);
    }

    out.declare("dagmar_connections_limit", "Limit of open connections");
    for kind in ConnectionKind::ALL {
        out.sample(&[("kind", kind.as_str())], limiter.limit(kind) as f64);
    }
}
