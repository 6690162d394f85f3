//! Wakers, callbacks and destructors of the program that use the session for which they run.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use highwater::api::Subscription;
use highwater::{Record, Result, Session};

use super::{Script, Served, receive, send};

/// With 8 KiB each, these are more records than the cache of a small node holds.
const RECORDS: u32 = 300;

thread_local!(static HANDLES: RefCell<Option<(Session, Subscription)>> = const { RefCell::new(None) });

fn reenter() {
    // A second panic would abort all tests.
    if std::thread::panicking() {
        return;
    }
    let _ = HANDLES.try_with(|handles| {
        let handles = handles.borrow();
        handles.as_ref().map(|(session, other)| (session.has_left(), session.has_room(), other.positions()))
    });
}

struct Reentering(Waker);

impl Wake for Reentering {
    fn wake(self: Arc<Self>) {
        reenter();
        self.0.wake_by_ref();
    }
}

impl Drop for Reentering {
    fn drop(&mut self) {
        reenter();
    }
}

async fn reentering<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let waker = Waker::from(Arc::new(Reentering(cx.waker().clone())));
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

async fn wait_for_each(session: Session) -> Result<()> {
    let (mut subscription, other) = (session.subscribe("t").await?, session.subscribe("t").await?);
    HANDLES.set(Some((session.clone(), other)));
    session.send(b"subscribed");
    reentering(session.next_frame()).await;
    session.send(" ".repeat(100_000).as_bytes());
    reentering(session.room()).await?;

    let handle = session.handle();
    handle.try_send(" ".repeat(100_000).into())?;
    reentering(handle.send("admitted".into())).await?;

    for _ in 0..RECORDS {
        reentering(subscription.next()).await?.derived(|_| Reentering(Waker::noop().clone()));
    }
    subscription.seek(&[]);
    subscription.merge_by(|record| {
        reenter();
        record.timestamp_ms()
    });
    subscription.next().await?;
    drop(HANDLES.take());
    session.send(b"done");
    Ok(())
}

#[test]
fn wakers_ranks_and_derived_values_may_use_their_session() {
    let served = Served::start("reentry", "memory_bytes: 64MiB", Script(wait_for_each));
    let client = served.connect();
    assert_eq!(receive(&client).unwrap(), "subscribed");
    send(&client, "go");
    for frame in ["", "", "admitted"] {
        assert_eq!(receive(&client).unwrap().trim(), frame);
    }
    let producer = served.engine.producer("t").open().unwrap();
    for number in 0..RECORDS {
        producer.publish(Record::new(&[0; 8 << 10]).partition(number % 2)).wait().unwrap();
    }
    assert_eq!(receive(&client).unwrap(), "done");
}
