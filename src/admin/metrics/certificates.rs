//! The metrics of the listeners' certificates.

use super::{Exposition, MetricKind};
use crate::runtime::CertificateStats;

pub(super) fn render(out: &mut Exposition, all: &[CertificateStats]) {
    if all.is_empty() {
        return;
    }
    let name = "highwater_tls_certificate_expiry_seconds";
    out.family(
        name,
        MetricKind::Gauge,
        "Time until the listener's certificate expires; negative after that.",
    );
    for one in all {
        out.sample(name, &[("listener", &one.listener)], one.expiry_s);
    }
    let name = "highwater_tls_certificate_stale";
    out.family(
        name,
        MetricKind::Gauge,
        "1 while the listener's files cannot be used and its old certificate serves.",
    );
    for one in all {
        out.sample(name, &[("listener", &one.listener)], u8::from(one.is_stale));
    }
}
