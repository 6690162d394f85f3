// Written by `names.py f722126c`.
use highwater::api::Claim as _;
const _: () = { fn f(a0: &highwater::Delivery) { let _: std::option::Option<highwater::Result<highwater::Placed>> = <highwater::Delivery>::try_recv(a0); } };
const _: () = { fn f<'a>(a0: &'a highwater::Producer, a1: highwater::Record<'a>, a2: usize) { let _: highwater::Result<highwater::api::Claim<'a>, highwater::api::Full<'a>> = <highwater::Producer>::try_claim(a0, a1, a2); } };
const _: () = { fn f<'a>(a0: highwater::Record<'a>, a1: &'a [(&'a [u8], std::option::Option<&'a [u8]>)]) { let _: highwater::Record<'a> = <highwater::Record<'a>>::raw_headers(a0, a1); } };
const _: () = { fn f<'a>(a0: highwater::api::Claim<'a>) { let _: highwater::Delivery = <highwater::api::Claim<'a>>::commit(a0); } };
const _: () = { fn f<'a>(a0: &mut highwater::api::Claim<'a>) { let _: &mut [u8] = <highwater::api::Claim<'a>>::value_mut(a0); } };
const _: () = { fn f(a0: highwater::api::ConsumerBuilder, a1: usize) { let _: highwater::api::ConsumerBuilder = <highwater::api::ConsumerBuilder>::records_max(a0, a1); } };
const _: () = { fn f<T>(a0: usize) { let _: highwater::api::Deliveries<T> = <highwater::api::Deliveries<T>>::with_capacity(a0); } };
const _: () = { fn f(a0: highwater::api::GroupBuilder, a1: usize) { let _: highwater::api::GroupBuilder = <highwater::api::GroupBuilder>::records_max(a0, a1); } };
const _: () = { fn f(a0: highwater::api::ProducerBuilder) { let _: highwater::api::ProducerBuilder = <highwater::api::ProducerBuilder>::never_hold(a0); } };
const _: () = { fn f<'a>(a0: &highwater::api::Read<'a>) { let _: std::option::Option<bytes::Bytes> = <highwater::api::Read<'a>>::value_copy(a0); } };
const _: () = { fn f(a0: highwater::api::RemoteBuilder, a1: u16) { let _: highwater::api::RemoteBuilder = <highwater::api::RemoteBuilder>::client_core(a0, a1); } };
const _: () = { fn f(a0: highwater::api::RemoteBuilder) { let _: highwater::api::RemoteBuilder = <highwater::api::RemoteBuilder>::poll_client(a0); } };
const _: () = { fn f(it: &highwater::config::Cores) { if let highwater::config::Cores { control: f0, shards: f1, shard_count: f2, pin: f3, spin: f4, runtime: f5, io: f6, balance: f7, reserved: f8, program: f9, client: f10, poll_shards: f11, poll_client: f12, .. } = it { let all = (f0, f1, f2, f3, f4, f5, f6, f7, f8, f9, f10, f11, f12,); let _: (&std::option::Option<highwater::config::CoreId>, &std::option::Option<std::vec::Vec<highwater::config::CoreId>>, &std::option::Option<u32>, &std::option::Option<bool>, &std::option::Option<std::time::Duration>, &highwater::config::Runtime, &highwater::config::Io, &std::option::Option<bool>, &std::vec::Vec<highwater_control::Reservation>, &std::option::Option<std::vec::Vec<highwater::config::CoreId>>, &std::option::Option<highwater::config::CoreId>, &bool, &bool,) = all; } } };
const _: () = { fn f(a0: highwater::net::peers::Config, a1: highwater::net::auth::Secret, a2: highwater_shards::ids::NodeId, a3: std::net::SocketAddr) { let _: _ = <highwater::net::peers::Peers>::bind(a0, a1, a2, a3); } };
const _: () = { fn f(a0: highwater::net::peers::Config, a1: highwater::net::auth::Secret, a2: highwater_shards::ids::NodeId, a3: std::net::SocketAddr) { let _: _ = <highwater::net::peers::Peers>::bind_quic(a0, a1, a2, a3); } };
const _: () = { fn f(it: &highwater::runtime::DataDirError) { if let highwater::runtime::DataDirError::NotMounted { folder: f0, .. } = it { let all = (f0,); let _: (&std::path::PathBuf,) = all; } } };
const _: () = { fn f(it: highwater_shards::mail::PartitionError) { if let highwater_shards::mail::PartitionError::FoundedByMistake = it {} } };
