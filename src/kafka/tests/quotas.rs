//! Tests of client quotas and replication throttles.

use highwater_metadata::image::FeatureLevel;
use highwater_metadata::quotas::EntityType::{self, ClientId, Ip, User};
use highwater_metadata::quotas::{Quota, Rate};
use highwater_metadata::{node_config, snapshot, topic_config};

use super::*;
use crate::messages::admin::{CreatableTopic, CreateTopicsRequest};
use crate::messages::api_versions::ApiVersionsRequest;
use crate::messages::fetch::FetchRequest;
use crate::messages::produce::ProduceRequest;

fn limit(client: &mut Client, entity: &[(EntityType, Option<&str>)], quota: Quota, rate: f64) {
    let entity = entity.iter().map(|&(kind, name)| (kind, name.map(str::to_owned))).collect();
    Arc::make_mut(&mut client.view).quotas.insert(entity, [(quota, Rate::new(rate).unwrap())].into());
}

/// Sends a 1,200-byte Produce request with the client id `id`, and returns the throttle time.
fn produce(client: &mut Client, id: &str) -> i32 {
    let mut body = produce::request(7, 1, &[0]);
    body.topic_data[0].partition_data[0].records = Some(vec![0; 1158 - id.len()].into());
    client.frame(request_frame(7, 1, id, &body).slice(4..));
    let token = client.op().token;
    client.answer(token, appended(0));
    client.response::<ProduceRequest>(7).1.throttle_time_ms
}

fn pause(client: &Client) -> Duration {
    client.timers.values().next().map_or(Duration::ZERO, |&at| at - client.now)
}

#[test]
fn a_quota_applies_to_either_spelling_of_a_certificates_subject() {
    use highwater_shards::front::{ClientCertificate, VerifiedCertificate};
    let mut client = Client::new();
    let certificate = ClientCertificate { subject: "CN=a=b".into() };
    let certified = VerifiedCertificate { certificate, java_subject: r"CN=a\=b".into() };
    client.call(|kafka, cx, session| kafka.on_certified(cx, session, &certified));
    for (user, seconds) in [(None, 2), (Some(r"CN=a\=b"), 6), (Some("CN=a=b"), 3)] {
        limit(&mut client, &[(User, user)], Quota::Produce, f64::from(1200 / seconds));
        assert_eq!(produce(&mut client, "app"), (seconds - 1) * 1000, "{user:?}");
        client.advance(pause(&client));
    }
}

#[test]
fn the_most_specific_quota_applies() {
    let mut client = Client::new();
    limit(&mut client, &[(User, Some("other"))], Quota::Produce, 1.0);
    assert_eq!(produce(&mut client, "app"), 0);
    let (user, any_user, id, any_id) =
        ((User, Some("ANONYMOUS")), (User, None), (ClientId, Some("app")), (ClientId, None));
    let ascending: [&[_]; 8] = [
        &[any_id],
        &[id],
        &[any_user],
        &[any_user, any_id],
        &[any_user, id],
        &[user],
        &[user, any_id],
        &[user, id],
    ];
    for (entity, seconds) in ascending.into_iter().zip([2, 6, 3, 8, 4, 10, 5, 12]) {
        limit(&mut client, entity, Quota::Produce, f64::from(1200 / seconds));
        assert_eq!(produce(&mut client, "app"), (seconds - 1) * 1000, "{entity:?}");
        assert_eq!(client.in_flight(), usize::MAX, "the connection is not read");
        client.advance(pause(&client));
    }
    Arc::make_mut(&mut client.view).feature_level = FeatureLevel::KAFKA_SETTINGS;
    assert_eq!(snapshot::decode(&snapshot::encode(&client.view)).unwrap().quotas, client.view.quotas);
}

#[test]
fn a_throttled_producer_that_wants_no_answers_loses_nothing_by_closing() {
    for (acks, appends) in [(0, 3), (1, 1)] {
        let mut client = Client::new();
        limit(&mut client, &[(User, None)], Quota::Produce, 1.0);
        let frame = request_frame(7, 1, "app", &produce::request(7, acks, &[0])).slice(4..);
        client.frame(frame.clone());
        client.frame(frame.clone());
        client.call(|kafka, cx, session| kafka.on_hang_up(cx, session, vec![frame]));
        client.hang_up();
        assert_eq!((client.ops.len(), client.timers.len()), (appends, 0));
    }
}

#[test]
fn shards_share_a_quota_and_a_default_counts_for_each_name() {
    let config = KafkaConfig::default();
    let throttles = ["a", "a", "b", "a"].map(|id| {
        let mut client = Client::with(config.clone());
        limit(&mut client, &[(ClientId, None)], Quota::Produce, 1200.0);
        produce(&mut client, id)
    });
    assert_eq!(throttles, [0, 1000, 0, 2000]);
}

#[test]
fn a_consumer_gets_its_rate_in_every_version() {
    for version in versions(ApiKey::Fetch) {
        let mut client = Client::new();
        limit(&mut client, &[(User, None)], Quota::Fetch, 500.0);
        let mut bytes = 0;
        for _ in 0..100 {
            client.request(version, 1, &fetch::request(version, &[(0, 0)]));
            for read in client.take_ops() {
                assert!(matches!(read.op, Op::Read { bytes_max: 500, .. }));
                client.answer(read.token, read_out(9, &[&[0; 500]], false));
                bytes += client.sent[0].concat().len();
            }
            let response = client.response::<FetchRequest>(version).1;
            assert_eq!(response.throttle_time_ms as u128, pause(&client).as_millis());
            assert_eq!(response.responses.is_empty(), response.throttle_time_ms > 0);
            client.advance(pause(&client));
        }
        let rate = bytes as f64 / (client.now - Instant::ZERO).as_secs_f64();
        assert!((500.0..520.0).contains(&rate), "{rate}");
    }
}

#[test]
fn consumers_that_share_a_quota_all_get_their_turn() {
    let config = KafkaConfig::default();
    let mut clients = [(); 2].map(|()| (Client::with(config.clone()), 0));
    clients.iter_mut().for_each(|(client, _)| limit(client, &[(User, None)], Quota::Fetch, 500.0));
    let round_trips = [0, 2].map(Duration::from_millis);
    for _ in 0..200 {
        let next = usize::from(clients[1].0.now < clients[0].0.now);
        let (client, bytes) = &mut clients[next];
        client.request(11, 1, &fetch::request(11, &[(0, 0)]));
        for read in client.take_ops() {
            client.answer(read.token, read_out(9, &[&[0; 500]], false));
            *bytes += client.sent[0].concat().len();
        }
        client.frames();
        client.advance(pause(client) + round_trips[next]);
    }
    let rates = clients.map(|(client, bytes)| bytes as f64 / (client.now - Instant::ZERO).as_secs_f64());
    assert!(rates.iter().all(|rate| (230.0..270.0).contains(rate)), "{rates:?}");
}

#[test]
fn partitions_requests_and_connections_are_charged() {
    let mut client = Client::new();
    limit(&mut client, &[(User, None)], Quota::Mutations, 10.0);
    let topics = vec![CreatableTopic {
        name: "new".into(),
        num_partitions: 50,
        replication_factor: 1,
        ..Default::default()
    }];
    let create = CreateTopicsRequest { topics, ..Default::default() };
    client.request(7, 1, &create);
    assert_eq!(pause(&client), Duration::from_secs(4));
    let reconnect =
        |client: &Client| Client { view: client.view.clone(), ..Client::with(client.kafka.config.clone()) };
    assert_eq!(reconnect(&client).ask(&create).topics[0].error_code, 89);
    limit(&mut client, &[(Ip, None)], Quota::Connections, 1.0);
    for is_closed in [false, false, true] {
        let mut next = reconnect(&client);
        next.request(0, 1, &ApiVersionsRequest::default());
        assert_eq!(next.closed.is_some(), is_closed);
    }
    for (entity, quota, rate, pauses_ms) in [
        ((User, None), Quota::Requests, 0.005, [0, 1000]),
        ((Ip, Some("127.0.0.1")), Quota::Connections, 0.8, [250, 0]),
    ] {
        let mut client = Client::new();
        limit(&mut client, &[entity], quota, rate);
        for pause_ms in pauses_ms {
            client.request(0, 1, &ApiVersionsRequest::default());
            assert_eq!(pause(&client).as_millis(), pause_ms, "{quota:?}");
            client.advance(pause(&client));
        }
    }
}

#[test]
fn replication_rates_are_divided_among_those_who_send() {
    let rates = |leaders: &str, followers: &str| {
        let mut image = image();
        for (id, name, rate) in
            [(1, node_config::LEADER_RATE, "1000"), (3, node_config::FOLLOWER_RATE, "600")]
        {
            let config = Arc::new([(name.to_owned(), rate.to_owned())].into());
            image
                .nodes
                .insert(NodeId(id), Arc::new(NodeInfo { id: NodeId(id), config, ..NodeInfo::default() }));
        }
        let mut topic = Topic::clone(image.topic("events").unwrap());
        topic.partitions.iter_mut().for_each(|state| state.replicas.push(NodeId(3)));
        topic.partitions[3].isr.push(NodeId(3));
        let lists =
            [(topic_config::LEADER_THROTTLED, leaders), (topic_config::FOLLOWER_THROTTLED, followers)];
        topic.config = Arc::new(lists.map(|(name, list)| (name.to_owned(), list.to_owned())).into());
        image.put_topic(topic);
        let throttles = Client::new().kafka.throttles(&Arc::new(image));
        throttles
            .into_iter()
            .map(|((id, _), rate)| (id.index.0, rate.leader, rate.follower))
            .collect::<Vec<_>>()
    };
    assert_eq!(rates("0:2,3:1", ""), []);
    assert_eq!(rates("0:1,2:1", ""), [0, 2].map(|index| (index, Some(1000), None)), "one shard sends");
    assert_eq!(rates("*", ""), [0, 1, 2].map(|index| (index, Some(500), None)), "two shards send");
    assert_eq!(rates("0:1", "0:3"), [(0, Some(1000), Some(600))]);
    assert_eq!(rates("", "0:3,4:3"), [(0, None, Some(300))], "two nodes send");
}
