//! Handles DescribeAcls, CreateAcls and DeleteAcls requests. This module does no I/O.

use std::collections::BTreeMap;

use highwater_shards::front::Cx;

use super::changes::PendingSecurityChange;
use crate::messages::security::*;
use crate::partial_response::{PartialResponse, invalid};
use crate::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use crate::wire::{DecodeError, Reader, Wire as _};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Why};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::security::acl::{
    Acl, AclFilter, Operation, Pattern, PatternFilter, Permission, Resource, ResourceType,
};

/// The wildcard value in an ACL filter. It matches every resource type, pattern type, operation or permission.
pub const ANY: i8 = 1;
/// The filter pattern type that selects every ACL covering a resource name: literal, prefixed or wildcard.
pub const MATCH: i8 = 2;

pub(crate) fn describe(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    // The request has the same fields as one filter of DeleteAcls.
    let request = DeleteAclsFilter::decode(r, header.v)?;
    let mut response = DescribeAclsResponse::default();
    match check_enabled(kafka).and_then(|()| filter(request).ok_or_else(unknown_number)) {
        Ok(filter) => response.resources = by_resource(image.security.acls.matching(&filter)),
        Err(refusal) => (response.error_code, response.error_message) = kafka.refuse(header, refusal),
    }
    Ok(header.answer(&response))
}

fn by_resource<'a>(acls: impl Iterator<Item = &'a Acl>) -> Vec<DescribeAclsResource> {
    let mut resources: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for acl in acls {
        resources.entry((acl.resource_type as i8, &acl.name, acl.pattern as i8)).or_default().push(
            AclDescription {
                principal: acl.principal.clone(),
                host: acl.host.clone(),
                operation: acl.operation as i8,
                permission_type: acl.permission as i8,
            },
        );
    }
    let resources = resources.into_iter().map(|((resource_type, name, pattern_type), acls)| {
        DescribeAclsResource { resource_type, resource_name: name.clone(), pattern_type, acls }
    });
    resources.collect()
}

pub(crate) fn create(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingSecurityChange>, DecodeError> {
    let request: CreateAclsRequest = header.body(r)?;
    let permitted = check_may_alter(kafka, cx.view, header);
    let (mut partial, mut changes) = (PartialResponse::new(), Vec::new());
    for creation in request.creations {
        let acl = permitted.clone().and_then(|()| acl(creation).ok_or_else(unknown_number));
        let change = acl.map(SecurityChange::CreateAcl);
        partial.put(kafka, header, AclCreationResult::default(), change, &mut changes);
    }
    Ok(PendingSecurityChange::CreateAcls(partial).submit(kafka, cx, header, changes))
}

pub(crate) fn delete(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingSecurityChange>, DecodeError> {
    let request: DeleteAclsRequest = header.body(r)?;
    let permitted = check_may_alter(kafka, cx.view, header);
    let (mut partial, mut changes) = (PartialResponse::new(), Vec::new());
    for asked in request.filters {
        let filter = permitted.clone().and_then(|()| filter(asked).ok_or_else(unknown_number));
        let change = filter.map(SecurityChange::DeleteAcls);
        partial.put(kafka, header, DeleteAclsFilterResult::default(), change, &mut changes);
    }
    Ok(PendingSecurityChange::DeleteAcls(partial).submit(kafka, cx, header, changes))
}

fn check_enabled(kafka: &Kafka) -> Result<(), Refusal> {
    if kafka.config.security.acls {
        return Ok(());
    }
    Err(Refusal::new(
        Why::SecurityDisabled,
        "ACLs are switched off: set `security.acl.enabled: true` on every node",
    ))
}

fn check_may_alter(kafka: &Kafka, image: &Image, header: &RequestContext) -> Result<(), Refusal> {
    check_enabled(kafka)?;
    Ok(kafka.authorize(image, header, Operation::Alter, Resource::Cluster)?)
}

fn unknown_number() -> Refusal {
    invalid("the resource type, pattern type, operation or permission is not valid here")
}

fn acl(creation: AclCreation) -> Option<Acl> {
    Some(Acl {
        principal: creation.principal,
        resource_type: ResourceType::from_wire(creation.resource_type)?,
        name: creation.resource_name,
        pattern: Pattern::from_wire(creation.resource_pattern_type)?,
        host: creation.host,
        operation: Operation::from_wire(creation.operation)?,
        permission: Permission::from_wire(creation.permission_type)?,
    })
}

fn filter(asked: DeleteAclsFilter) -> Option<AclFilter> {
    fn any_or<T>(number: i8, from_wire: fn(i8) -> Option<T>) -> Option<Option<T>> {
        if number == ANY { Some(None) } else { from_wire(number).map(Some) }
    }
    Some(AclFilter {
        principal: asked.principal_filter,
        resource_type: any_or(asked.resource_type_filter, ResourceType::from_wire)?,
        name: asked.resource_name_filter,
        pattern: match asked.pattern_type_filter {
            ANY => PatternFilter::Any,
            MATCH => PatternFilter::Match,
            number => PatternFilter::Only(Pattern::from_wire(number)?),
        },
        host: asked.host_filter,
        operation: any_or(asked.operation, Operation::from_wire)?,
        permission: any_or(asked.permission_type, Permission::from_wire)?,
    })
}
