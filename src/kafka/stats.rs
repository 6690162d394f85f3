//! Statistics of all client sessions of one shard: requests, errors and latencies for each API. The counters are not
//! atomic, because only the shard's core uses them. That core reports them as [`FrontStats`] on request.

use std::time::Duration;

use highwater_shards::stats::{FrontStats, Latencies, RequestStats};
use litemap::LiteMap;

use super::api::ApiKey;
use super::errors::ErrorCode;

/// Counters for all client sessions of one shard since the shard's start.
#[derive(Clone, Debug)]
pub(super) struct KafkaStats {
    by_api: [Latencies; ApiKey::ALL.len()],
    errors: LiteMap<(ApiKey, ErrorCode), u64>,
    /// Requests that could not be decoded, or whose API or version is not supported.
    pub malformed: u64,
    /// Number of times that any client was throttled.
    pub pauses: u64,
}

impl Default for KafkaStats {
    fn default() -> Self {
        Self {
            by_api: std::array::from_fn(|_| Latencies::default()),
            errors: LiteMap::new(),
            malformed: 0,
            pauses: 0,
        }
    }
}

impl KafkaStats {
    pub fn snapshot(&self) -> FrontStats {
        let of_api = |(&api, latencies): (&ApiKey, &Latencies)| RequestStats {
            name: api.name(),
            requests: latencies.count,
            latency: latencies.buckets,
            latency_sum: latencies.sum,
            errors: self
                .errors
                .iter()
                .filter(|((of, _), _)| *of == api)
                .map(|((_, code), n)| (code.name(), *n))
                .collect(),
        };
        let came = |stats: &RequestStats| stats.requests > 0 || !stats.errors.is_empty();
        FrontStats {
            requests: ApiKey::ALL.iter().zip(&self.by_api).map(of_api).filter(came).collect(),
            malformed: self.malformed,
            pauses: self.pauses,
        }
    }

    pub fn answered(&mut self, api: ApiKey, took: Duration) {
        self.by_api[api as usize].record(took);
    }

    /// Counts one error in a response. This is called for each partition, topic or resource that gets an error.
    pub fn error(&mut self, api: ApiKey, code: ErrorCode) {
        if code != ErrorCode::None {
            *self.errors.entry((api, code)).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_is_counted_below_the_next_power_of_two() {
        let mut stats = KafkaStats::default();
        for (nanos, bucket) in [(0, 0), (999, 0), (1_000, 1), (3_999, 2), (4_000, 3), (u64::MAX, 31)] {
            let before = stats.by_api[ApiKey::Fetch as usize].buckets[bucket];
            stats.answered(ApiKey::Fetch, Duration::from_nanos(nanos));
            assert_eq!(stats.by_api[ApiKey::Fetch as usize].buckets[bucket], before + 1, "{nanos} ns");
        }
        let snapshot = stats.snapshot();
        assert_eq!(
            snapshot.requests.iter().map(|s| (s.name, s.requests)).collect::<Vec<_>>(),
            [("Fetch", 6)]
        );
    }

    #[test]
    fn errors_stand_with_their_api_in_a_snapshot() {
        let mut stats = KafkaStats::default();
        stats.error(ApiKey::Produce, ErrorCode::RequestTimedOut);
        stats.error(ApiKey::Fetch, ErrorCode::UnknownServerError);
        stats.error(ApiKey::Fetch, ErrorCode::InvalidRecord);
        stats.error(ApiKey::Fetch, ErrorCode::InvalidRecord);
        stats.error(ApiKey::Metadata, ErrorCode::None);
        let snapshot = stats.snapshot();
        let errors: Vec<_> = snapshot.requests.into_iter().map(|s| (s.name, s.errors)).collect();
        assert_eq!(
            errors,
            [
                ("Produce", vec![("RequestTimedOut", 1)]),
                ("Fetch", vec![("UnknownServerError", 1), ("InvalidRecord", 2)])
            ]
        );
    }
}
