//! The engine's handles, from a session and from a process without a node.

use highwater::{ErrorKind, Group, GroupEvent, Queue, Record, Remote, Result, Session, Topic, Transaction};

use super::{Script, Served, receive};
use crate::cluster::highwater;

/// Writes a record to "new" in a transaction, and reads it as a member and as a worker.
async fn round_trip(mut transaction: Transaction, mut group: Group, queue: Queue) -> Result<()> {
    transaction.publish("new", Record::new("once"))?;
    transaction.commit().await?;
    let records = loop {
        if let GroupEvent::Records(records) = group.next().await? {
            break records;
        }
    };
    assert_eq!(records.iter().next().unwrap().value().unwrap(), b"once");
    transaction.consumed(&group, &records)?;
    transaction.commit().await?;
    let jobs = queue.take(1).await?;
    assert_eq!(jobs[0].value.as_deref().unwrap(), b"once");
    queue.accept(&jobs).await?;
    group.leave().await
}

async fn use_all(session: Session) -> Result<()> {
    session.ensure_topic(Topic::new("new").partitions(1)).await?;
    let (group, queue) =
        (session.group("members", "new")?.join()?, session.queue("workers", "new")?.open().await?);
    round_trip(session.transaction("writer").await?, group, queue).await?;
    session.trim("new", 0, 1).await?;
    session.delete_topic("new").await?;
    session.send(b"done");
    Ok(())
}

#[test]
fn a_session_and_a_remote_client_have_what_the_engine_has() {
    let served = Served::start("all-handles", "", Script(use_all));
    let remote = Remote::connect(&served.home.client.to_string()).unwrap();
    remote.create_topic(Topic::new("new").partitions(1)).wait().unwrap();
    assert_eq!(remote.create_topic(Topic::new("new")).wait().unwrap_err().kind(), ErrorKind::Exists);
    remote.ensure_topic(Topic::new("new")).wait().unwrap();
    let queue = remote.queue("far-workers", "new").unwrap().setting("share.auto.offset.reset", "earliest");
    let (queue, group) = (queue.open().wait().unwrap(), remote.group("far-members", "new").join().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(round_trip(remote.transaction("far-writer").wait().unwrap(), group, queue)).unwrap();
    remote.trim("new", 0, 1).wait().unwrap();
    remote.delete_topic("new").wait().unwrap();
    assert_eq!(served.engine.leader("new", 0), None);

    assert_eq!(receive(&served.connect()).unwrap(), "done");
}

async fn try_all(session: Session) -> Result<()> {
    session.privileged().ensure_topic(Topic::new("secret")).await?;
    session.privileged().subscribe("secret").await?;
    let errors = [
        session
            .queue("open", "t")?
            .setting("errors.deadletterqueue.topic.name", "dlq.secret")
            .open()
            .await
            .err(),
        session.subscribe("secret").await.err(),
        session.consumer("t")?.topic("secret").open().err(),
        session.group("secret", "t").err(),
        session.group("open", "secret").err(),
        session.queue("secret", "t").err(),
        session.transaction("secret").await.err(),
        session.transaction("open").await?.publish("secret", Record::new("x")).err(),
        session.create_topic(Topic::new("secret")).await.err(),
        session.delete_topic("secret").await.err(),
        session.trim("secret", 0, 0).await.err(),
    ];
    session.send(format!("{:?}", errors.map(|error| error.map(|error| error.kind()))).as_bytes());
    Ok(())
}

#[test]
fn handles_keep_to_the_acls_of_their_user() {
    let served = Served::start(
        "handle-acls",
        "security: {superusers: [admin], acl: {enabled: true, allow_if_no_acl: true}}",
        Script(try_all),
    );
    let address = served.home.client.to_string();
    for resource in
        ["--topic secret", "--topic dlq.secret", "--group secret", "--transactional-id secret", "--cluster"]
    {
        let words = format!("acl create --principal ann --operation all {resource} -b {address}");
        let (is_ok, said) = highwater(&Vec::from_iter(words.split(' ')));
        assert!(is_ok, "{said}");
    }
    assert_eq!(receive(&served.connect()).unwrap(), format!("{:?}", [Some(ErrorKind::Denied); 11]));
    let remote = Remote::connect(&address).unwrap();
    let errors = [
        remote.delete_topic("secret").wait().unwrap_err(),
        remote.transaction("secret").wait().unwrap_err(),
        remote.group("secret", "t").join().unwrap().next().wait().unwrap_err(),
        remote.queue("secret", "t").unwrap().open().wait().unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.to_string().contains("no ACL allows")), "{errors:?}");
}
