//! Where the offsets of groups go in this cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_metadata::request::Request;
use highwater_metadata::slots::{OFFSETS_TOPIC, new_internal_topic};
use highwater_shards::ids::{NodeId, Offset};

use crate::{Result, World};

/// Where the copied records of a partition end. Offsets are lowered to it.
pub struct End {
    pub offset: Offset,
    /// Otherwise it is promoted, and takes no offsets any more.
    pub is_copying: bool,
}

pub type Ends<'a> = BTreeMap<(&'a str, i32), End>;

/// Returns the group's coordinator in this cluster.
pub async fn coordinator(world: &impl World, group: &str) -> Result<NodeId> {
    let image = world.image();
    if image.offsets_topic().is_none() {
        let (topics, timeout) = (vec![new_internal_topic(OFFSETS_TOPIC, &image)], Duration::from_secs(10));
        world.request(Request::CreateTopics { topics, validate_only: false, timeout }).await;
    }
    let slot = world.image().slot_of_group(group);
    Ok(slot.and_then(|slot| slot.coordinator).ok_or("it has no coordinator in this cluster")?)
}
