//! The [`Reason`] that needs a second node.

use highwater::{ErrorKind, Reason, Record};

use super::nodes::each_way_to_a_copy;
use crate::programs::rig::done;

#[test]
fn a_write_to_a_copy_has_its_reason() {
    each_way_to_a_copy(|way| {
        let (producer, mut writer) = (way.producer().open().unwrap(), done(way.transaction()).unwrap());
        let committed = writer.publish(&way.name, Record::new("x")).and_then(|()| done(writer.commit()));
        let published = done(producer.publish(Record::new("x"))).map(drop);
        let trim = way.remote.map_or_else(|| way.engine.trim("t", 0, 0), |remote| remote.trim("t", 0, 0));
        for error in [published, committed, done(trim)].map(Result::unwrap_err) {
            assert_eq!(
                (error.kind(), error.reason()),
                (ErrorKind::Invalid, Some(Reason::ReadOnly)),
                "{error}"
            );
        }
    });
}
