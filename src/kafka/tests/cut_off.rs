//! Tests that a node closes client connections after losing contact with the controller, so that clients try another
//! node.

use super::*;
use crate::controller_contact::{BURST, GRACE};
use crate::messages::coordinator::FindCoordinatorRequest;
use crate::messages::metadata::MetadataRequest;

const LEASE: Duration = Duration::from_secs(3);

fn is_metadata_answered(client: &mut Client) -> bool {
    client.request(1, 1, &MetadataRequest::default());
    client.frames().len() == 1
}

#[test]
fn a_node_that_is_cut_off_answers_one_burst_of_lookups_and_closes_at_the_next() {
    for finds_coordinator in [false, true] {
        let mut client = Client::new();
        client.kafka.on_lease(client.now + LEASE);
        assert!(is_metadata_answered(&mut client));
        client.advance(LEASE + GRACE);
        for _ in 0..2 {
            assert!(is_metadata_answered(&mut client));
            client.advance(BURST / 2);
        }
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
    let is_served = |client: &mut Client| {
        (0..3).all(|_| {
            client.advance(BURST);
            is_metadata_answered(client)
        })
    };
    let mut client = Client::new();
    client.advance(10 * LEASE);
    assert!(is_served(&mut client), "a standalone node has no lease");

    client.kafka.on_lease(client.now + LEASE);
    client.advance(LEASE);
    assert!(is_served(&mut client), "an election may be going on");

    client.advance(GRACE);
    assert!(is_metadata_answered(&mut client));
    client.kafka.on_lease(client.now + LEASE);
    assert!(is_served(&mut client));
}
