//! Tests of how a node that has lost contact with the controller sends clients away.

use super::*;
use crate::cut_off::GRACE;
use crate::messages::coordinator::FindCoordinatorRequest;
use crate::messages::metadata::MetadataRequest;

const LEASE: Duration = Duration::from_secs(3);

fn is_metadata_answered(client: &mut Client) -> bool {
    client.request(1, 1, &MetadataRequest::default());
    client.frames().len() == 1
}

#[test]
fn a_node_that_is_cut_off_answers_one_lookup_and_closes_at_the_next() {
    for finds_coordinator in [false, true] {
        let mut client = Client::new();
        client.kafka.on_lease(client.now, client.now + LEASE);
        assert!(is_metadata_answered(&mut client));
        client.advance(LEASE + GRACE);
        assert!(is_metadata_answered(&mut client));
        if finds_coordinator {
            client.request(1, 2, &FindCoordinatorRequest { key: "g".into(), ..Default::default() });
        } else {
            client.request(1, 2, &MetadataRequest::default());
        }
        assert_eq!((client.frames().len(), client.closed), (0, Some(CloseReason::Superseded)));
    }
}

#[test]
fn clients_stay_without_leases_during_a_short_lapse_and_after_a_renewal() {
    let mut client = Client::new();
    client.advance(10 * LEASE);
    assert!((0..3).all(|_| is_metadata_answered(&mut client)), "a standalone node has no lease");

    client.kafka.on_lease(client.now, Instant::ZERO);
    client.advance(GRACE / 2);
    assert!((0..3).all(|_| is_metadata_answered(&mut client)), "the first lease may be on its way");

    client.advance(GRACE);
    assert!(is_metadata_answered(&mut client));
    client.kafka.on_lease(client.now, client.now + LEASE);
    assert!((0..3).all(|_| is_metadata_answered(&mut client)));
}
