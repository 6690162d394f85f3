//! The [`Reason`] that needs a second node.

use highwater::{ErrorKind, Reason, Record};

use super::nodes::each_way_to_a_copy;
use crate::programs::rig::done;

#[test]
fn a_write_to_a_copy_has_its_reason() {
    each_way_to_a_copy(|way| {
        let (producer, mut writer) = (way.producer().open().unwrap(), done(way.transaction()).unwrap());
        let committed = writer.publish(&way.name, Record::new("x")).and_then(|()| done(writer.commit()));
        for error in [done(producer.publish(Record::new("x"))).unwrap_err(), committed.unwrap_err()] {
            assert_eq!(
                (error.kind(), error.reason()),
                (ErrorKind::Invalid, Some(Reason::ReadOnly)),
                "{error}"
            );
        }
    });
}
