//! InitProducerId: obtains a unique id for each idempotent producer from the control core.
//!
//! Pure. Runs on the shard core that has the client's connection.

use highwater_shards::front::Cx;

use super::api::ApiKey;
use super::errors::ErrorCode;
use super::messages::offsets::{InitProducerIdRequest, InitProducerIdResponse};
use super::request::{Header, Kafka, Parts, Step};
use super::wire::{DecodeError, Reader};
use highwater_metadata::request::{Refusal, Reply, Request, Why};

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &Header,
    r: &mut Reader<'_>,
) -> Result<Step<()>, DecodeError> {
    let request: InitProducerIdRequest = header.body(r)?;
    if request.transactional_id.is_some() {
        // There are no transactions. Among the codes that fit, this one makes every
        // client give up immediately. After most others, librdkafka tries again forever.
        return Ok(Step::Answer(refuse(kafka, header, ErrorCode::TransactionalIdAuthorizationFailed)));
    }
    if let Err(denied) = kafka.authorize_idempotence(cx.view, header) {
        return Ok(Step::Answer(refuse(kafka, header, denied.into())));
    }
    // A producer that names its previous id gets a new one, too. It sends no more records under the previous one.
    cx.ask(header.whole(), Request::NewProducerId);
    Ok(Step::Wait(()))
}

pub(super) fn on_reply(kafka: &mut Kafka, header: &Header, reply: Reply) -> Parts {
    let Reply::NewProducerId(result) = reply else { unreachable!("the reply is that of the request's name") };
    match result {
        Ok((id, epoch)) => header.answer(&InitProducerIdResponse {
            producer_id: i64::try_from(id.0).expect("producer ids are counted up from 0"),
            producer_epoch: i16::try_from(epoch.0).expect("a new producer is at epoch 0"),
            ..InitProducerIdResponse::default()
        }),
        // Kafka's brokers use this code while they wait for new ids, so every client asks again.
        Err(Refusal { why: Why::NoController, .. }) => {
            refuse(kafka, header, ErrorCode::CoordinatorLoadInProgress)
        }
        Err(refusal) => refuse(kafka, header, refusal.why.into()),
    }
}

fn refuse(kafka: &mut Kafka, header: &Header, code: ErrorCode) -> Parts {
    kafka.stats.error(ApiKey::InitProducerId, code);
    header.answer(&InitProducerIdResponse {
        error_code: code.wire(),
        producer_epoch: -1,
        ..InitProducerIdResponse::default()
    })
}
