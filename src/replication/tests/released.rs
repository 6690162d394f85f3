//! The bytes that release 0.1.7 stores and sends.

use highwater_net::body::{open, seal};

use super::*;
use crate::KIND;
use crate::wire::SINGLE;

#[test]
fn assignment_keeps_its_encoding() {
    let stored = [1, 1, 1, 3, 0, 1, 2, 2, 1, 2, 2];
    let assignment = first().without(NODES[0]).unwrap();
    assert_eq!(postcard::from_bytes(&stored), Ok(assignment.clone()));
    assert_eq!(postcard::to_stdvec(&assignment).unwrap(), stored);
}

/// A fetch of partition 0 in epoch 0, from an empty log.
const FETCH: [u8; 5] = [0; 5];
/// The answer with one entry of epoch 0, and a high watermark of 0.
const ENTRIES: [u8; 8] = [0, 1, 0, 3, b'o', b'l', b'd', 0];

#[test]
fn leader_answers_a_single_fetch() {
    run(async {
        let rig = Rig::start(&[Memory::with(0, &[(0, 1)])], &first());
        let (call, answer) = Incoming::new(NODES[1], KIND, seal(SINGLE, &FETCH).into());
        rig.manager(0).serve(call);
        assert_eq!(answer.await.unwrap().unwrap(), seal(SINGLE, &ENTRIES));
    });
}

#[test]
fn follower_sends_single_fetches_to_a_leader_without_sessions() {
    #[derive(Clone)]
    struct OldLeader;

    impl Network for OldLeader {
        async fn call(
            &self,
            _: NodeId,
            _: Class,
            _: u16,
            body: Bytes,
            _: Duration,
        ) -> Result<Bytes, CallError> {
            match open::<[u8; 5]>(SINGLE, &body) {
                Ok(FETCH) => Ok(seal(SINGLE, &ENTRIES).into()),
                other => Err(CallError::Refused(format!("{other:?}"))),
            }
        }
    }

    run(async {
        let (manager, log) = (Manager::new(NODES[1], OldLeader, LAG_MAX), Memory::default());
        manager.open(0, log.clone(), first()).unwrap();
        until(|| log.end() == 1).await;
    });
}
