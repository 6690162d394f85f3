//! Decides whether a failed copy can be given up for a new one.

use std::slice::from_ref;

use highwater_metadata::image::{Image, Topic};
use highwater_shards::ids::{Offset, PartitionIndex};

use crate::history::{Fingerprint, check_epoch_end, epoch_to_ask, is_same_topic};
use crate::offsets::{Bound, Place, bounds, epoch_ends};
use crate::reader::Fetches;
use crate::source::Layout;
use crate::throttle::Throttle;
use crate::{Node, Result, World};

/// Returns why a partition of the copy has records that the source has lost, if it has any.
pub async fn loss<W: World>(
    node: &Node<W>,
    (image, layout): (&Image, &Layout),
    topic: &Topic,
    index: PartitionIndex,
) -> Result<Option<String>> {
    let (world, ours) = (&node.world, Place::local(topic, index)?);
    let bound = async |place: &Place, bound| bounds(world, from_ref(place), bound).await.remove(0);
    let (start, end) = (bound(&ours, Bound::Start).await?, bound(&ours, Bound::HighWatermark).await?);
    if start >= end {
        return Ok(None);
    }
    let source = layout.topic(&topic.name)?;
    if !is_same_topic(&image.mirrors.topics[&topic.id], source) || source.leaders.len() <= index.0 as usize {
        return Ok(Some(format!(
            "the source has another topic '{}' than the one that was copied",
            topic.name
        )));
    }
    let theirs = layout.place(&topic.name, index)?;
    let their_start = bound(&theirs, Bound::Start).await?;
    if their_start > start {
        return Ok(Some(format!(
            "the source has deleted the records of {ours} from offset {start} to {their_start}"
        )));
    }
    let epoch = epoch_to_ask(image.mirrors.partition(topic.partition_id(index)), end, &theirs);
    let answer = epoch_ends(world, from_ref(&theirs), &[epoch]).await.remove(0)?;
    if let Err(why) = check_epoch_end(&theirs, epoch, answer, end) {
        return Ok(Some(why));
    }
    let (fetches, last) = (Fetches { node, throttle: &Throttle::default() }, Offset(end.0 - 1));
    let mut both = [None; 2];
    for (place, found) in [&ours, &theirs].into_iter().zip(&mut both) {
        let batch = fetches.batches(place, last).await?.swap_remove(0);
        *found = Fingerprint::of(&batch.bytes).filter(|_| batch.base <= last);
    }
    let is_other = both[0].zip(both[1]).is_some_and(|(ours, theirs)| ours.differs_from(theirs));
    Ok(is_other.then(|| format!("the source has another batch of {ours} at offset {last} than the copy")))
}
