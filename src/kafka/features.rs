//! Handles UpdateFeatures, and lists the features that ApiVersions reports (KIP-584).
//!
//! Kafka's features, such as `group.version`, have fixed levels here. They only tell clients and tools how the cluster
//! behaves. Highwater has one feature of its own, `highwater.version`, whose level can be raised.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use highwater_metadata::image::{FeatureLevel, Image};
use highwater_metadata::request::{Refusal, Request, Why};

use super::admin::timeout;
use super::errors::ErrorCode;
use super::messages::api_versions::{ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey};
use super::messages::controller::{UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse};

const OWN: &str = "highwater.version";

/// The Kafka features whose level is constant, as `(name, level, required Highwater feature level)`.
///
/// Clients see a feature as finalized once all nodes support the required Highwater level.
const FIXED: [(&str, i16, FeatureLevel); 5] = [
    ("eligible.leader.replicas.version", 1, FeatureLevel::FIRST),
    ("group.version", 1, FeatureLevel::GROUPS),
    // Kafka's tools show this level as 4.1-IV1.
    ("metadata.version", 27, FeatureLevel::FIRST),
    ("share.version", 2, FeatureLevel::QUEUES),
    ("transaction.version", 2, FeatureLevel::TRANSACTIONS),
];

fn finalized(image: &Image) -> impl Iterator<Item = (&'static str, i16)> {
    let supported = image.supported_level();
    let fixed = FIXED.into_iter().filter(move |&(.., needs)| needs <= supported);
    fixed.map(|(name, level, _)| (name, level)).chain([(OWN, image.feature_level.0.cast_signed())])
}

/// Returns an ApiVersions response with only the feature fields filled in.
pub(super) fn describe(image: &Image) -> ApiVersionsResponse {
    let own = (OWN, FeatureLevel::FIRST.0.cast_signed(), FeatureLevel::HIGHEST.0.cast_signed());
    let ranges = FIXED.into_iter().map(|(name, level, _)| (name, level, level)).chain([own]);
    ApiVersionsResponse {
        supported_features: ranges
            .map(|(name, min_version, max_version)| SupportedFeatureKey {
                name: name.to_owned(),
                min_version,
                max_version,
            })
            .collect(),
        finalized_features_epoch: image.revision.0.cast_signed(),
        finalized_features: finalized(image)
            .map(|(name, level)| FinalizedFeatureKey {
                name: name.to_owned(),
                max_version_level: level,
                min_version_level: level,
            })
            .collect(),
        ..ApiVersionsResponse::default()
    }
}

/// Checks all updates. Returns the request for the control core, or `None` if nothing changes.
pub(super) fn update(image: &Image, request: &UpdateFeaturesRequest) -> Result<Option<Request>, Refusal> {
    let highest = image.supported_level().0.cast_signed();
    let levels: Vec<_> = finalized(image).collect();
    let mut raised = None;
    for update in &request.feature_updates {
        let (name, wanted) = (update.feature.as_str(), update.max_version_level);
        let level = levels.iter().find(|(known, _)| *known == name).map_or(0, |&(_, level)| level);
        let words = match name {
            _ if wanted == level => continue,
            OWN if (level..=highest).contains(&wanted) => {
                raised = Some(wanted.cast_unsigned());
                continue;
            }
            OWN => {
                format!("{OWN} is {level} and cannot be lowered; the nodes support levels up to {highest}")
            }
            _ => format!("feature '{name}' is fixed at level {level}: only {OWN} can be changed"),
        };
        return Err(Refusal::new(Why::Conflict, words));
    }
    let raise = |level| Request::SetFeatureLevel { level, timeout: timeout(request.timeout_ms) };
    Ok(raised.filter(|_| !request.validate_only).map(raise))
}

/// Builds the UpdateFeatures response. All updates in a request succeed or fail together.
pub(super) fn updated(
    request: UpdateFeaturesRequest,
    error_code: i16,
    error_message: Option<String>,
) -> UpdateFeaturesResponse {
    let done = request.feature_updates.into_iter().filter(|_| error_code == ErrorCode::None.wire());
    let results = done.map(|update| UpdatableFeatureResult { feature: update.feature, ..Default::default() });
    UpdateFeaturesResponse { throttle_time_ms: 0, error_code, error_message, results: results.collect() }
}
