//! Applies changes of client quotas. This module runs on the control core, and is pure and deterministic.

use crate::delta::Delta;
use crate::image::{FeatureLevel, Image};
use crate::quotas::{ENTITIES_MAX, NAME_BYTES_MAX, QuotaChange};
use crate::request::{Refusal, Why};

impl Image {
    pub(super) fn change_quotas(&mut self, change: &QuotaChange, delta: &mut Delta) -> Result<(), Refusal> {
        if self.feature_level < FeatureLevel::KAFKA_SETTINGS {
            return Err(Refusal::new(
                Why::InvalidRequest,
                "the cluster's feature level is too low for quotas",
            ));
        }
        if change.entity.values().flatten().any(|name| name.is_empty() || name.len() > NAME_BYTES_MAX) {
            return Err(Refusal::new(
                Why::InvalidRequest,
                format!("a name in a quota has 1 to {NAME_BYTES_MAX} bytes"),
            ));
        }
        let mut rates = self.quotas.remove(&change.entity).unwrap_or_default();
        for (&quota, rate) in &change.rates {
            match rate {
                Some(rate) => rates.insert(quota, *rate),
                None => rates.remove(&quota),
            };
        }
        if !rates.is_empty() {
            if self.quotas.len() >= ENTITIES_MAX {
                let words =
                    format!("{ENTITIES_MAX} entities have quotas, which is the limit: use a default instead");
                return Err(Refusal::new(Why::LimitReached, words));
            }
            self.quotas.insert(change.entity.clone(), rates);
        }
        delta.cluster = true;
        Ok(())
    }
}
