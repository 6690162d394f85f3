//! The types that the control planes of a cluster exchange with their shards and with the simulation.

use std::sync::Arc;

use highwater::metadata::image::Image;
use highwater::metadata::request::Reply;
use highwater::metadata::topic_config::{TopicDefaults, partition_config};
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Assignment, FromControl, LogConfig, PartitionConfig};

use super::config::Config;
use super::controls::ControlPlanes;
use crate::front::SimWire;
use crate::plane;
use crate::wire::SimView;

pub type ToShard = plane::ToShard<SimWire>;
pub type FromShard = plane::FromShard<SimWire>;
pub type ClusterCx<'a> = plane::PlaneCx<'a, SimWire, ControlPlanes>;

/// Returns a partition's assignment from `image`, with the topic settings from `config` if that has them.
pub fn assignment(image: &Image, id: PartitionId, config: &Config) -> Option<Assignment> {
    let state = image.partition(id)?;
    let config = match config.topic(id) {
        Some(made) => PartitionConfig {
            durability: made.durability,
            isr_min: made.isr_min,
            batch_bytes_max: config.batch_bytes_max,
            log: config.log(id),
            ..PartitionConfig::default()
        },
        None => partition_config(image.topic_by_id(id.topic)?, image, &TopicDefaults::default()),
    };
    Some(Assignment {
        partition: id,
        leader: state.leader,
        leader_epoch: state.leader_epoch,
        partition_epoch: state.partition_epoch,
        replicas: state.replicas.clone(),
        isr: state.isr.clone(),
        config,
    })
}

fn simplified(view: &Arc<Image>, config: &Config) -> Arc<SimView> {
    let local = view.local_shards();
    let partitions = local.filter_map(|(id, shard)| {
        Some((id, (shard, config.topic(id).and_then(|_| assignment(view, id, config))?)))
    });
    Arc::new(SimView { revision: view.revision, partitions: partitions.collect(), image: Arc::clone(view) })
}

/// Converts a control plane message for delivery to a simulated shard.
/// The conversion replaces the full cluster metadata (`Image`) with the simulator's simpler form.
pub fn translated(message: FromControl<Arc<Image>, Reply>, config: &Config) -> ToShard {
    match message {
        FromControl::Delta { revision, view, mut assign, unassign } => {
            if config.repairs() || config.space.is_some() {
                // A topic's settings do not go as low.
                for Assignment { partition, config: PartitionConfig { log, .. }, .. } in &mut assign {
                    *log = match config.topic(*partition) {
                        Some(_) => config.log(*partition),
                        None => LogConfig {
                            segment_bytes: if log.retention_bytes.is_some() || log.compact {
                                600
                            } else {
                                5000
                            },
                            ..*log
                        },
                    };
                }
            }
            FromControl::Delta { revision, view: simplified(&view, config), assign, unassign }
        }
        FromControl::Placed(handoff, view) => FromControl::Placed(handoff, simplified(&view, config)),
        FromControl::Handoff(handoff, order) => FromControl::Handoff(handoff, order),
        FromControl::Nodes(nodes) => FromControl::Nodes(nodes),
        FromControl::IsrRefused { partition, partition_epoch, refusal } => {
            FromControl::IsrRefused { partition, partition_epoch, refusal }
        }
        FromControl::CatchUpLimit(limit) => FromControl::CatchUpLimit(limit),
        FromControl::FoundedByMistake(is_so) => FromControl::FoundedByMistake(is_so),
        FromControl::Repair(directive) => FromControl::Repair(directive),
        FromControl::Lease { until } => FromControl::Lease { until },
        FromControl::Verified { numbers, verdict } => FromControl::Verified { numbers, verdict },
        FromControl::Stats { id } => FromControl::Stats { id },
        FromControl::Op { number, partition, op } => FromControl::Op { number, partition, op },
        FromControl::Stop { deadline } => FromControl::Stop { deadline },
        FromControl::Reply { conn, token, reply } => FromControl::Reply { conn, token, reply },
    }
}
