//! Forges datagrams with the cluster's key, for black-box tests of a [`Membership`].
//!
//! Production code does not use this module.

use super::Membership;
use super::auth::{FRAME_BYTES, TO_ANY};
use super::identity::GossipId;
use super::keyring::{Keyring, TAG_BYTES};
use super::wire;

/// Recomputes the authentication tag of a modified datagram, so that member `to` accepts the datagram. The tag is made
/// with the keyring's primary key. A datagram that is too short for a tag is left unchanged.
pub fn reseal(keys: &Keyring, to: &Membership, datagram: &mut [u8]) {
    if datagram.len() <= FRAME_BYTES {
        return;
    }
    datagram[1] = keys.primary();
    let (id, boot) = if datagram[0] == TO_ANY { (GossipId::NOBODY, 0) } else { (to.id, to.boot) };
    let (sealed, tag) = datagram.split_at_mut(datagram.len() - TAG_BYTES);
    tag.copy_from_slice(&keys.tag(id.0, boot, sealed));
}

/// Returns the number of membership updates in a datagram; `None` if it is malformed.
pub fn news_in(datagram: &[u8]) -> Option<usize> {
    let body = datagram.get(FRAME_BYTES - TAG_BYTES..datagram.len().checked_sub(TAG_BYTES)?)?;
    let (_, news) = wire::read(body).ok()?;
    let mut count = 0;
    for item in news {
        item.ok()?;
        count += 1;
    }
    Some(count)
}
