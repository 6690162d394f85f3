//! Submits user and ACL changes to the control core, and builds the responses from its replies. This module does no
//! I/O.

use highwater_shards::front::Cx;

use crate::messages::security::*;
use crate::partial_response::PartialResponse;
use crate::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::security::acl::Acl;

/// A request that waits for the control core's reply. It holds the part of the response that is already known.
#[derive(Debug)]
pub(crate) enum PendingSecurityChange {
    CreateAcls(PartialResponse<AclCreationResult>),
    DeleteAcls(PartialResponse<DeleteAclsFilterResult>),
    AlterUsers(PartialResponse<AlterUserScramCredentialsResult>),
}

impl PendingSecurityChange {
    /// Sends the valid changes to the control core, or answers at once if there are none.
    pub(super) fn submit(
        self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        changes: Vec<SecurityChange>,
    ) -> RequestStep<Self> {
        if changes.is_empty() {
            return RequestStep::Answer(self.on_reply(kafka, header, Reply::Security(Vec::new())));
        }
        cx.ask(header.request_token(), Request::Security(changes));
        RequestStep::Wait(self)
    }

    pub fn on_reply(self, kafka: &mut Kafka, header: &RequestContext, reply: Reply) -> ResponseParts {
        let Reply::Security(results) = reply else { unreachable!("the reply is that of the request's name") };
        match self {
            Self::CreateAcls(partial) => {
                let results = partial.fill(kafka, header, results, |_, _, _| {});
                header.answer(&CreateAclsResponse { results, ..Default::default() })
            }
            Self::DeleteAcls(partial) => {
                let filter_results = partial.fill(kafka, header, results, |_, result, acls| {
                    result.matching_acls = acls.into_iter().map(deleted).collect();
                });
                header.answer(&DeleteAclsResponse { filter_results, ..Default::default() })
            }
            Self::AlterUsers(partial) => {
                let results = partial.fill(kafka, header, results, |_, _, _| {});
                header.answer(&AlterUserScramCredentialsResponse { results, ..Default::default() })
            }
        }
    }
}

fn deleted(acl: Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl {
        resource_type: acl.resource_type as i8,
        resource_name: acl.name,
        pattern_type: acl.pattern as i8,
        principal: acl.principal,
        host: acl.host,
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
        ..Default::default()
    }
}
