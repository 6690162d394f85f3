//! Programs as they were written against a release, from its documentation. They are not changed to fit a newer build.

/// Types that have another name now.
#[expect(unused_imports, reason = "the test is that they resolve")]
mod names {
    use highwater::control::metadata::command::{SettingChange, SettingOp};
    use highwater_shards::log::reader::Stretch;
    use highwater_shards::log::storage::Wanted;
    use highwater_shards::partition::follower::{Learnt, Mend};
    use highwater_shards::partition::isr::{Bar, Standing};
    use highwater_shards::stream::Ends;
}

/// Variants by their released names. The test is that they resolve.
const _: () = {
    use highwater::control::{Input, forming::Fatal, metadata::command::SettingOp};
    use highwater_shards::partition::follower::Mend;

    let _: fn(Mend) -> _ = |(Mend::Cut { end: offset } | Mend::Anew { start: offset })| offset;
    let _: fn(SettingOp) -> _ = |op| matches!(op, SettingOp::Unset);
    let _: fn(Input) -> _ = |input| matches!(input, Input::Lease { .. });
    let _: fn(Fatal) -> _ = |fatal| matches!(fatal, Fatal::DiskReplaced { .. });
};

/// Fields by their released names. The test is that they resolve.
const _: () = {
    use highwater_shards::partition::{Audience, Member, Partition};

    let _: fn(Partition) -> Audience = |partition| partition.audience;
    let _: fn(Audience) -> _ = |Audience { members, is_marked }| (members, is_marked);
    let _: fn(Member) -> _ = |Member { node, conn, handle }| (node, conn, handle);
};

/// The engine inside a broker, as README shows it.
#[test]
fn a_program_that_embeds_the_engine_still_works() -> Result<(), Box<dyn std::error::Error>> {
    use highwater::api::{Engine, EngineBuilder};
    use highwater::control::request::{AlterConfig, NewTopic, Reply, Request, TopicRef};

    let home = crate::node::Home::new("embedded");
    let builder: EngineBuilder = EngineBuilder::new().data_dir(&home.data).set("cores.shard_count", "2")?;
    let engine: Engine = builder
        .set("cluster.client_addr", &home.client.to_string())?
        .set("admin.addr", "none")?
        .set("storage.journal_file_bytes", "8MiB")?
        .start()?;
    let client = engine.client();
    let topic = NewTopic { name: "orders".into(), partitions: Some(8), ..NewTopic::default() };
    let timeout = std::time::Duration::from_secs(60);
    let reply =
        client.ask_blocking(Request::CreateTopics { topics: vec![topic], validate_only: false, timeout });
    let Some(Reply::CreateTopics(created)) = reply else { panic!("{reply:?}") };
    assert_eq!(created[0].as_ref().unwrap().partitions, 8);
    let _ = (AlterConfig::clone, TopicRef::clone);
    assert!(engine.addresses().clients.is_some_and(|at| at.port() > 0));
    engine.stop()?;
    Ok(())
}

/// A broker with a protocol of its own on real shards: each frame is sent back.
#[test]
fn a_program_with_a_protocol_of_its_own_still_works() {
    use std::io::{Read as _, Write as _};
    use std::net::{SocketAddr, TcpStream};
    use std::time::Duration;

    use bytes::Bytes;
    use highwater_shards::front::{Cx, Front};
    use highwater_shards::ids::{NodeId, Revision, ShardId};
    use highwater_shards::log::journal::JournalConfig;
    use highwater_shards::log::storage::StorageConfig;
    use highwater_shards::mail::{Answer, FromControl, Token};
    use highwater_shards::reactor::boot::{Listen, OPEN_FILES_MAX, ShardSetup, start};
    use highwater_shards::reactor::uring::{KernelUse, LinkConfig, Spin};
    use highwater_shards::shard::{ReplicationConfig, Shard, ShardConfig};

    struct Echo;

    impl Front for Echo {
        type Session = ();
        type View = ();
        type Request = ();
        type Reply = ();

        fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) {}

        fn on_frame(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), frame: Bytes) {
            let length = u32::try_from(frame.len()).unwrap();
            cx.send(vec![Bytes::copy_from_slice(&length.to_be_bytes()), frame]);
        }

        fn on_answer(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, _: Answer) {}

        fn on_reply(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, (): ()) {}

        fn on_timeout(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token) {}

        fn on_closed(&mut self, _: &mut Cx<'_, Self>, (): &mut ()) {}

        fn in_flight(&self, (): &()) -> usize {
            0
        }
    }

    let home = crate::node::Home::new("protocol");
    let shard = ShardId(0);
    let config = ShardConfig {
        node: NodeId(1),
        shard,
        storage: StorageConfig { wall_ms_at_zero: 0, ..StorageConfig::new(JournalConfig::new(shard, 7)) },
        unsent_bytes_max: 1 << 20,
        in_flight_max: 16,
        remote_ops_max: 16,
        replication: ReplicationConfig::default(),
    };
    let setup = ShardSetup {
        shard,
        core: None,
        journal_dir: home.root.join("journal"),
        partitions_dir: home.root.join("partitions"),
        open_files_max: OPEN_FILES_MAX,
        listen: vec![Listen::Shared(SocketAddr::from(([127, 0, 0, 1], 0)))],
        link: LinkConfig::default(),
        spin: Spin::Auto,
        kernel_use: KernelUse::default(),
        make: Box::new(move || Shard::new(config, Echo)),
    };
    let shards = start(vec![setup]).unwrap();
    let view =
        FromControl::Delta { revision: Revision(1), view: (), assign: Vec::new(), unassign: Vec::new() };
    shards.links[0].send(view).unwrap_or_else(|e| panic!("{e}"));
    let mut client = TcpStream::connect(shards.addresses[0][0]).unwrap();
    client.write_all(b"\0\0\0\x05hello").unwrap();
    let mut answer = [0; 9];
    client.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"\0\0\0\x05hello");
    shards.links[0].send(FromControl::Stop { deadline: Duration::ZERO }).unwrap_or_else(|e| panic!("{e}"));
    shards.join();
}

#[test]
fn methods_of_a_release_are_still_there() {
    use highwater::control::{Control, lease};
    use highwater::net::auth::ClusterId;

    let _: fn(&Control, lease::Times, lease::Standing, lease::Asking) -> bool = Control::counts_on;
    for text in ["MDEyMzQ1Njc4OWFiY2RlZg", "AAAAAAAAAAAAAAAAAAAAAA"].repeat(2) {
        assert_eq!(text.parse::<ClusterId>().unwrap().as_str(), text);
    }
}
