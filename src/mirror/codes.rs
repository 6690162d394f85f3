//! Puts Kafka's error codes into words.

use highwater_kafka::errors::ErrorCode;

use crate::Result;

pub fn check(code: i16) -> Result<()> {
    Err(match ErrorCode::ALL.iter().find(|known| known.wire() == code) {
        Some(ErrorCode::None) => return Ok(()),
        Some(ErrorCode::TopicAuthorizationFailed) => {
            "its user needs the rights Read and DescribeConfigs on the topic".into()
        }
        Some(ErrorCode::GroupAuthorizationFailed) => "its user needs the right Describe on the group".into(),
        Some(known) => format!("{} (error {code})", known.name()),
        None => format!("error {code}"),
    })
}
