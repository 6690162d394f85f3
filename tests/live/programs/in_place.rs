//! Values that are written into their batch, read a few at a time, and kept.

use std::panic::{AssertUnwindSafe, catch_unwind};

use highwater::api::Compression;
use highwater::{Reason, Record, Start};

use super::rig::{HOUR, SMALL_BATCHES, done, each_way, read, values};

#[test]
fn only_a_committed_claim_changes_its_batch_and_an_open_one_holds_nothing_up() {
    each_way(1, |way| {
        let way = way.other("small", 1, &[SMALL_BATCHES]);
        let producer = way.producer().linger(HOUR).open().unwrap();
        let claim = |value: &str| {
            let mut claim =
                producer.try_claim(Record::default().key("k").header("h", "v"), value.len()).unwrap();
            claim.value_mut().copy_from_slice(value.as_bytes());
            claim
        };
        claim("a").commit();
        drop(claim("abandoned"));
        catch_unwind(AssertUnwindSafe(|| claim("panics").value_mut()[9] = 0)).unwrap_err();
        claim("").commit();
        let (last, overtaken) = (claim("d"), claim("c"));
        producer.try_enqueue(Record::new("b")).unwrap();
        overtaken.commit();
        done(producer.flush()).unwrap();
        let (last, too_large) = (last.commit(), claim(&"x".repeat(20_000)).commit());
        done(producer.flush()).unwrap_err();
        assert_eq!(last.try_recv().unwrap().unwrap().offset, 4);
        assert_eq!(done(too_large).unwrap_err().reason(), Some(Reason::RecordTooLarge));
        assert_eq!(
            read(&mut way.consumer().from(Start::Earliest).open().unwrap(), 5),
            ["a", "", "b", "c", "d"]
        );
    });
}

#[test]
fn a_bounded_read_goes_on_where_the_last_one_ended_and_a_copy_holds_only_its_value() {
    each_way(1, |way| {
        let value = |number: u64| format!("{number:0100}");
        for (codec, numbers) in
            [(Compression::None, 0..7), (Compression::Lz4, 7..15), (Compression::None, 15..16)]
        {
            let producer = way.producer().linger(HOUR).compression(codec).open().unwrap();
            numbers.for_each(|number| _ = producer.try_enqueue(Record::new(&value(number))).unwrap());
            done(producer.flush()).unwrap();
        }
        for most in [1, 3, 5] {
            let (mut consumer, mut next) =
                (way.consumer().from(Start::Offset(2)).records_max(most).open().unwrap(), 2);
            while next < 16 {
                let records = done(consumer.next()).unwrap();
                assert_eq!(values(&records), Vec::from_iter((next..records.next_offset()).map(value)));
                assert!(records.iter().count() <= most);
                next = records.next_offset();
                assert_eq!(consumer.position(0), Some(next));
                let kept = records.iter().next().unwrap().value_copy().unwrap();
                assert_eq!(kept.try_into_mut().unwrap().capacity(), 100);
            }
        }
    });
}
