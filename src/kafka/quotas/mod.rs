//! Client quotas. This file has DescribeClientQuotas and AlterClientQuotas (KIP-546), [`meter`] charges a connection's
//! requests to its quotas, and `quota_usage` tracks quota usage across the whole node.
//!
//! This module is pure and runs on the shard core that has the client's connection.

mod meter;

use std::collections::BTreeMap;
use std::net::IpAddr;

use highwater_metadata::image::Image;
use highwater_metadata::quotas::{Entity, EntityType, Quota, QuotaChange, Rate};
use highwater_metadata::request::{Refusal, Reply, Request};
use highwater_shards::front::Cx;
use litemap::LiteMap;

pub(super) use self::meter::{QuotaClient, QuotaMeter};
use super::errors::ErrorCode;
use super::messages::quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredEntryData, ComponentData,
    DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData, OpData,
    RequestedEntryData, ValueData,
};
use super::partial_response::{PartialResponse, counted, invalid};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};

const TYPES: [(EntityType, &str); 3] =
    [(EntityType::User, "user"), (EntityType::ClientId, "client-id"), (EntityType::Ip, "ip")];

/// Each quota with its Kafka name and its maximum value. Only integer quotas have a maximum.
const QUOTAS: [(Quota, &str, Option<f64>); 5] = [
    (Quota::Produce, "producer_byte_rate", Some(i64::MAX as f64)),
    (Quota::Fetch, "consumer_byte_rate", Some(i64::MAX as f64)),
    (Quota::Requests, "request_percentage", None),
    (Quota::Mutations, "controller_mutation_rate", None),
    (Quota::Connections, "connection_creation_rate", Some(i32::MAX as f64)),
];

/// An AlterClientQuotas request that waits for the control core.
pub(super) type PendingQuotaChange = PartialResponse<AlteredEntryData>;

fn entity_type(name: &str) -> Result<EntityType, Refusal> {
    let found = TYPES.iter().find(|(_, known)| *known == name);
    found
        .map(|&(kind, _)| kind)
        .ok_or_else(|| invalid(format!("entity type '{name}' is not user, client-id or ip")))
}

/// Checks that an entity or filter names each entity type at most once, and does not combine `ip` with another type.
/// `types` is the number of distinct types. `count` is the number of components that were sent, including duplicates.
fn check_parts(types: usize, has_ip: bool, count: usize) -> Result<(), Refusal> {
    if types < count || (count > 1 && has_ip) {
        return Err(invalid("name each entity type once, and ip only by itself"));
    }
    Ok(())
}

/// The filter of a DescribeClientQuotas request. A quota matches only if it has every entity type in the map. The map's
/// value restricts the name:
///
/// - `None`: any name, including the default.
/// - `Some(None)`: only the default, as in "the default user quota".
/// - `Some(Some(name))`: exactly that name.
type QuotaFilter<'a> = LiteMap<EntityType, Option<&'a Option<String>>>;

fn filter(components: &[ComponentData]) -> Result<QuotaFilter<'_>, (ErrorCode, Refusal)> {
    let mut parts = LiteMap::new();
    for ComponentData { entity_type: kind, match_type, r#match: name } in components {
        let kind = entity_type(kind).map_err(|refusal| (ErrorCode::UnsupportedVersion, refusal))?;
        if !matches!((match_type, name), (0, Some(_)) | (1 | 2, None)) {
            return Err((
                ErrorCode::InvalidRequest,
                invalid("match type 0 needs a name; 1 (default) and 2 (any) take none"),
            ));
        }
        parts.insert(kind, (*match_type != 2).then_some(name));
    }
    check_parts(parts.len(), parts.contains_key(&EntityType::Ip), components.len())
        .map_err(|refusal| (ErrorCode::InvalidRequest, refusal))?;
    Ok(parts)
}

pub(super) fn describe(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: DescribeClientQuotasRequest = header.body(r)?;
    let wanted = match filter(&request.components) {
        Ok(wanted) => wanted,
        Err((code, refusal)) => {
            let error_code = kafka.error_code(header, code);
            let (_, error_message) = super::errors::refused(refusal);
            let response = DescribeClientQuotasResponse { error_code, error_message, ..Default::default() };
            return Ok(header.answer(&response));
        }
    };
    let matches = |entity: &Entity| {
        (!request.strict || entity.len() == wanted.len())
            && wanted
                .iter()
                .all(|(kind, name)| entity.get(kind).is_some_and(|has| name.is_none_or(|name| name == has)))
    };
    let entries = image.quotas.iter().filter(|(entity, _)| matches(entity)).map(|(entity, rates)| {
        let part = |(kind, name): (_, &str)| {
            Some(EntityData { entity_name: entity.get(&kind)?.clone(), entity_type: name.to_owned() })
        };
        let value = |(quota, key, _): (_, &str, _)| {
            Some(ValueData { value: rates.get(&quota)?.value(), key: key.to_owned() })
        };
        EntryData {
            entity: TYPES.into_iter().filter_map(part).collect(),
            values: QUOTAS.into_iter().filter_map(value).collect(),
        }
    });
    Ok(header
        .answer(&DescribeClientQuotasResponse { entries: Some(entries.collect()), ..Default::default() }))
}

pub(super) fn alter(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingQuotaChange>, DecodeError> {
    let AlterClientQuotasRequest { entries, validate_only } = header.body(r)?;
    let (mut partial, mut changes) = (PartialResponse::new(), Vec::new());
    let permitted =
        kafka.authorize(cx.view, header, Operation::AlterConfigs, Resource::Cluster).map_err(Refusal::from);
    for entry in entries {
        let change = permitted.clone().and_then(|()| change(&entry));
        let result = AlteredEntryData { entity: entry.entity, ..Default::default() };
        partial.put(kafka, header, result, change, &mut changes);
    }
    if changes.is_empty() {
        return Ok(RequestStep::Answer(altered(header, partial.known())));
    }
    cx.ask(header.request_token(), Request::AlterQuotas { changes, validate_only });
    Ok(RequestStep::Wait(partial))
}

fn change(entry: &RequestedEntryData) -> Result<QuotaChange, Refusal> {
    let mut entity = Entity::new();
    for part in &entry.entity {
        entity.insert(entity_type(&part.entity_type)?, part.entity_name.clone());
    }
    let is_ip = entity.contains_key(&EntityType::Ip);
    check_parts(entity.len(), is_ip, entry.entity.len())?;
    if entity.is_empty() || counted(entry.ops.iter().map(|op| op.key.as_str())).len() < entry.ops.len() {
        return Err(invalid("name a user, a client-id or an ip, and each quota once"));
    }
    if let Some(Some(name)) = entity.get_mut(&EntityType::Ip) {
        let address: IpAddr = name.parse().map_err(|_| invalid(format!("'{name}' is not an IP address")))?;
        *name = address.to_canonical().to_string();
    }
    let mut rates = BTreeMap::new();
    for OpData { key, value, remove } in &entry.ops {
        let Some(&(quota, _, whole_max)) =
            QUOTAS.iter().find(|(quota, name, _)| name == key && is_ip == (*quota == Quota::Connections))
        else {
            if *remove {
                continue;
            }
            return Err(invalid(format!("this entity type has no quota '{key}'")));
        };
        let rate =
            Rate::new(*value).filter(|_| whole_max.is_none_or(|max| value.fract() == 0.0 && *value <= max));
        if rate.is_none() && !remove {
            let rule = whole_max
                .map_or("a positive number".to_owned(), |max| format!("a whole number from 1 to {max}"));
            return Err(invalid(format!("quota '{key}' must be {rule}")));
        }
        rates.insert(quota, rate.filter(|_| !remove));
    }
    Ok(QuotaChange { entity, rates })
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    header: &RequestContext,
    partial: PendingQuotaChange,
    reply: Reply,
) -> ResponseParts {
    let Reply::AlterQuotas(results) = reply else { unreachable!("the reply is that of the request's name") };
    altered(header, partial.fill(kafka, header, results, |_, _, ()| {}))
}

fn altered(header: &RequestContext, entries: Vec<AlteredEntryData>) -> ResponseParts {
    header.answer(&AlterClientQuotasResponse { throttle_time_ms: 0, entries })
}
