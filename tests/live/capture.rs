//! Records the packets that the nodes of a test's [`Network`] send to each other.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::harness::load::Stop;
use crate::network::Network;

const ETHERTYPE_IPV4: u16 = 0x0800;
const TCP: u8 = 6;
const UDP: u8 = 17;

#[derive(Default)]
pub struct Capture {
    /// The bytes of each TCP connection, by source and destination.
    pub streams: BTreeMap<(SocketAddr, SocketAddr), Vec<u8>>,
    /// Each UDP datagram with its destination.
    pub datagrams: Vec<(SocketAddr, Vec<u8>)>,
}

impl Capture {
    /// Records everything that reaches the network's router while `work` runs.
    pub fn during<T>(network: &Network, work: impl FnOnce() -> T) -> (Self, T) {
        let protocol = Some(i32::from(ETHERTYPE_IPV4.to_be()).into());
        let mut socket = network.inside(0, || Socket::new(Domain::PACKET, Type::DGRAM, protocol).unwrap());
        socket.set_recv_buffer_size(4 << 20).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
        let (mut capture, stop) = (Self::default(), AtomicBool::new(false));
        let result = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut packet = vec![0; 1 << 16];
                loop {
                    let is_over = stop.load(Ordering::Relaxed);
                    match socket.read(&mut packet) {
                        Ok(len) => capture.add(&packet[..len]),
                        Err(_) if is_over => return,
                        Err(_) => {}
                    }
                }
            });
            let _stop = Stop(&stop);
            work()
        });
        (capture, result)
    }

    fn add(&mut self, packet: &[u8]) {
        let (ip, rest) = packet.split_at(usize::from(packet[0] & 15) * 4);
        let address = |host: usize, port: usize| {
            SocketAddr::from((
                *ip[host..].first_chunk::<4>().unwrap(),
                u16::from_be_bytes([rest[port], rest[port + 1]]),
            ))
        };
        let (from, to) = (address(12, 0), address(16, 2));
        match ip[9] {
            TCP => {
                self.streams.entry((from, to)).or_default().extend(&rest[usize::from(rest[12] >> 4) * 4..])
            }
            UDP => self.datagrams.push((to, rest[8..].to_vec())),
            _ => {}
        }
    }

    pub fn shows(&self, text: &str) -> bool {
        let mut all = self.streams.values().chain(self.datagrams.iter().map(|(_, bytes)| bytes));
        all.any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
    }
}
