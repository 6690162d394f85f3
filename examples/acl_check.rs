//! Measures the time of one ACL check: `cargo run --release --example acl_check`.
//!
//! The test data models up to 10,000 teams with nine topics each. Each team has one prefixed ACL, and one literal ACL
//! per topic. One more wildcard ACL covers all topics.

#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::hint::black_box;
use std::net::Ipv4Addr;
use std::time::Instant;

use highwater::metadata::security::acl::{Acl, Operation, Pattern, Permission, Resource, ResourceType};
use highwater::metadata::security::authorizer::{Acls, Subject};

const CHECKS: usize = 2_000_000;
/// Number of clients that take turns.
const CLIENTS: usize = 100;

fn allow(user: &str, operation: Operation, pattern: Pattern, name: String) -> Acl {
    let (principal, host) = (format!("User:{user}"), "*".to_owned());
    Acl {
        principal,
        resource_type: ResourceType::Topic,
        name,
        pattern,
        host,
        operation,
        permission: Permission::Allow,
    }
}

fn main() {
    for teams in [10, 1000, 10_000] {
        let mut acls = Acls::from_iter([allow("monitor", Operation::Describe, Pattern::Literal, "*".into())]);
        for team in (0..teams).map(|team| format!("team-{team}")) {
            acls.insert(allow(&team, Operation::Read, Pattern::Prefixed, format!("{team}.")));
            for topic in 0..9 {
                acls.insert(allow(
                    &team,
                    Operation::Write,
                    Pattern::Literal,
                    format!("{team}.orders-{topic}"),
                ));
            }
        }
        let client = |number: usize| {
            let team = format!("team-{}", number * 7919 % teams);
            (Subject::new(&team, Ipv4Addr::LOCALHOST.into(), false), format!("{team}.orders-{}", number % 9))
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        let start = Instant::now();
        for (subject, topic) in clients.iter().cycle().take(CHECKS) {
            assert!(black_box(&acls).allows(subject, Operation::Write, Resource::Topic(topic)));
        }
        println!("{} ACLs: {} ns per check", acls.len(), start.elapsed().as_nanos() / CHECKS as u128);
    }
}
