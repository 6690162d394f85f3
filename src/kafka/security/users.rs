//! This module handles DescribeUserScramCredentials and AlterUserScramCredentials (KIP-554). It does no I/O.

use std::collections::BTreeMap;

use highwater_shards::front::Cx;

use super::changes::PendingSecurityChange;
use super::{Operation, Resource, scram};
use crate::errors::ErrorCode;
use crate::messages::security::*;
use crate::partial_response::{PartialResponse, counted};
use crate::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use crate::wire::{DecodeError, Reader};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::security::acl::ResourceType;
use highwater_metadata::security::users::{Credential, Scram};

pub(crate) fn describe(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: DescribeUserScramCredentialsRequest = header.body(r)?;
    let users = &image.security.users;
    let mut counts = counted(request.users.iter().flatten().map(|user| user.name.as_str()));
    if counts.is_empty() {
        counts.extend(users.keys().map(|name| (name.as_str(), 1)));
    }
    let info = |(scram, credential): (&Scram, &Credential)| CredentialInfo {
        mechanism: *scram as i8,
        iterations: credential.iterations.cast_signed(),
    };
    let results = counts.into_iter().map(|(name, count)| {
        let (code, words, credential_infos) = match users.get(name) {
            _ if count > 1 => {
                (ErrorCode::DuplicateResource, Some("the user is in the request twice"), Vec::new())
            }
            None => (ErrorCode::ResourceNotFound, Some("there is no user of this name"), Vec::new()),
            Some(user) => (ErrorCode::None, None, user.iter().map(info).collect()),
        };
        let (error_code, error_message) = (kafka.error_code(header, code), words.map(str::to_owned));
        DescribeUserScramCredentialsResult {
            user: name.to_owned(),
            error_code,
            error_message,
            credential_infos,
        }
    });
    Ok(header
        .answer(&DescribeUserScramCredentialsResponse { results: results.collect(), ..Default::default() }))
}

/// One change to a user's credentials: `(SCRAM mechanism code, new credential)`. `None` deletes the credential.
type Alteration<'a> = (i8, Option<&'a ScramCredentialUpsertion>);

pub(crate) fn alter(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingSecurityChange>, DecodeError> {
    let request: AlterUserScramCredentialsRequest = header.body(r)?;
    let mut users: BTreeMap<&String, Vec<Alteration<'_>>> = BTreeMap::new();
    for deletion in &request.deletions {
        users.entry(&deletion.name).or_default().push((deletion.mechanism, None));
    }
    for upsertion in &request.upsertions {
        users.entry(&upsertion.name).or_default().push((upsertion.mechanism, Some(upsertion)));
    }
    let (mut partial, mut changes) = (PartialResponse::new(), Vec::new());
    for (name, alterations) in users {
        let change = authorize(kafka, cx.view, header, name)
            .and_then(|()| alterations.into_iter().map(credential).collect())
            .map(|credentials| SecurityChange::AlterUser { name: name.clone(), credentials });
        let result = AlterUserScramCredentialsResult { user: name.clone(), ..Default::default() };
        partial.put(kafka, header, result, change, &mut changes);
    }
    Ok(PendingSecurityChange::AlterUsers(partial).submit(kafka, cx, header, changes))
}

fn authorize(kafka: &Kafka, image: &Image, header: &RequestContext, user: &str) -> Result<(), Refusal> {
    kafka.authorize(image, header, Operation::Alter, Resource::Cluster)?;
    // This holds even without ACLs, because a superuser's password also opens the admin port.
    if kafka.config.security.superusers.contains(user) && !kafka.clients.of(header.conn).is_superuser {
        let words = "only a superuser may change the password of a superuser; `security.first_user_file` sets the first";
        return Err(Refusal::new(Why::Denied(ResourceType::Cluster), words));
    }
    Ok(())
}

fn credential((mechanism, new): Alteration<'_>) -> Result<(Scram, Option<Credential>), Refusal> {
    let unknown =
        || Refusal::new(Why::UnsupportedMechanism, "the mechanisms are SCRAM-SHA-256 and SCRAM-SHA-512");
    let mechanism = Scram::from_wire(mechanism).ok_or_else(unknown)?;
    let derive = |new: &ScramCredentialUpsertion| {
        scram::credential(mechanism, &new.salted_password, &new.salt, new.iterations.cast_unsigned())
    };
    Ok((mechanism, new.map(derive)))
}
