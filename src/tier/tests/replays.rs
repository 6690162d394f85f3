//! One consumer reads many partitions through a cache that is much smaller than they are.

use futures_util::future::join_all;
use highwater_shards::batch::parse_header;
use highwater_shards::ids::Offset;
use highwater_shards::mail::Answer;
use highwater_shards::mail::tier::TierJob;

use super::cluster::{Cluster, NODES};
use super::driver::{Driver, SECOND, read};

#[test]
fn a_replay_downloads_each_byte_about_once_within_the_cache() {
    const CACHE_BYTES: u64 = 2 << 20;
    for (partitions, seconds) in [(1, 60), (16, 12), (200, 2)] {
        let mut driver = Driver::with(1, SECOND, 1 << 20);
        driver.create("t", partitions, &[]);
        driver.sim.cluster().value_bytes_more = 12_000;
        driver.run(seconds * SECOND, 100);
        driver.run(20 * SECOND, 0);
        let all = Cluster::partitions(&driver.sim.cluster().image);
        let total: u64 = all.iter().map(|of| driver.history(*of).bytes()).sum();
        // Fetches that take less than a chunk, and more.
        for fetch_bytes in [32 << 10, 300 << 10] {
            driver.settings.cache_bytes = CACHE_BYTES;
            driver.kill(NODES[0]);
            driver.start(NODES[0]);
            let mut left =
                Vec::from_iter(all.iter().map(|of| (*of, Offset::ZERO..driver.history(*of).end())));
            let downloaded = driver.block_on(async move |tier| {
                while !left.is_empty() {
                    left.rotate_left(1);
                    let fetch = left.iter_mut().enumerate().map(async |(at, (partition, unread))| {
                        let mut job = read(unread.start, fetch_bytes);
                        if let TierJob::Read { first_whole, .. } = &mut job {
                            *first_whole = at == 0;
                        }
                        if let Answer::Read(Ok(out)) = tier.clone().answer(*partition, job).await
                            && let Some(last) = out.records.last().map(|batch| parse_header(batch).unwrap())
                        {
                            unread.start = last.base().unwrap().plus(last.offsets());
                        }
                        assert!(tier.status().cache_bytes <= CACHE_BYTES);
                    });
                    join_all(fetch).await;
                    left.retain(|(_, unread)| !unread.is_empty());
                }
                tier.status().downloaded_bytes
            });
            assert!(
                total > 2 * CACHE_BYTES && downloaded < total * 6 / 5,
                "{partitions} by {fetch_bytes}: {downloaded} for {total}"
            );
        }
    }
}
