//! `highwater acl`: creates, lists and deletes ACLs.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::IpAddr;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use highwater_metadata::collect::Collect as _;
use serde_json::Value;

use super::NodeArgs;
use super::connect::KafkaConnection;
use super::output::{TextTable, check_code, pretty, print, refused};
use highwater_base::error::{ExitStatus, Failure};
use highwater_kafka::messages::security::*;
use highwater_kafka::security::acls::ANY;
use highwater_metadata::security::acl::{
    Acl, Operation, Pattern, Permission, Resource, ResourceType, WILDCARD,
};

pub(super) const HELP: &str = "\
Examples:
  highwater acl create --principal shop --operation write --topic orders
  highwater acl create --principal billing --operation read --topic orders --group billing
  highwater acl create --principal team-a --operation all --topic team-a. --group team-a. --prefixed
  highwater acl create --principal '*' --operation delete --topic orders --deny
  highwater acl list --topic orders
  highwater acl delete --principal billing --execute

A producer needs `write` on its topics, and a consumer needs `read` on its topics and its group.
A deny overrides every allow.
";

/// The subcommands of `highwater acl`.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// Create an allow or deny ACL for each combination of principal, operation and resource
    #[command(mut_arg("principal", |arg| arg.required(true)), mut_arg("operation", |arg| arg.required(true)))]
    #[command(group(ArgGroup::new("resource").args(["topic", "group", "transactional_id", "cluster"]).multiple(true).required(true)))]
    Create(AclArgs),
    /// List the ACLs that match the flags. A resource name also matches the prefixed and wildcard ACLs that cover it
    List(AclArgs),
    /// Show the ACLs that match the flags exactly. With --execute, delete them
    Delete {
        /// Delete the ACLs instead of only showing them
        #[arg(long)]
        execute: bool,
        /// The ACLs to delete.
        #[command(flatten)]
        acls: AclArgs,
    },
}

/// The flags that describe ACLs. For `list` and `delete`, an omitted flag matches everything.
#[derive(Debug, Args)]
pub struct AclArgs {
    /// A user, with or without `User:`, or '*' for everybody
    #[arg(long, value_name = "USER", value_parser = principal)]
    principal: Vec<String>,
    /// Operations, separated by commas
    #[arg(long, value_delimiter = ',', ignore_case = true, value_parser = operation())]
    operation: Vec<Operation>,
    /// A topic, or '*' for all
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// A consumer group, or '*' for all
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// A transactional id, or '*' for all
    #[arg(long, value_name = "NAME")]
    transactional_id: Vec<String>,
    /// Select the cluster itself as the resource
    #[arg(long)]
    cluster: bool,
    /// Treat the resource names as prefixes
    #[arg(long)]
    prefixed: bool,
    /// Apply only to clients at this IP address
    #[arg(long, value_name = "IP")]
    host: Option<IpAddr>,
    /// Deny instead of allow
    #[arg(long)]
    deny: bool,
    #[command(flatten)]
    node: NodeArgs,
}

fn principal(text: &str) -> Result<String, &'static str> {
    match text.strip_prefix("User:").unwrap_or(text) {
        "" => Err("the user's name is empty"),
        name => Ok(format!("User:{name}")),
    }
}

fn operation() -> impl TypedValueParser<Value = Operation> {
    let all = || Operation::ALL.iter().copied();
    PossibleValuesParser::new(all().map(Operation::name)).map(move |name| {
        all().find(|known| known.name().eq_ignore_ascii_case(&name)).expect("it is a possible value")
    })
}

impl AclCommand {
    /// Carries out the command, and prints its result to `out`.
    ///
    /// # Errors
    /// When the node cannot be reached or refuses.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Create(args) => {
                let acls = args.combinations()?;
                let request = CreateAclsRequest { creations: acls.iter().cloned().map(creation).collect() };
                let results = args.node.connect()?.call(1, &request)?.results;
                let errors = results.into_iter().map(|r| (r.error_code, r.error_message));
                args.report("created", acls, errors, out)
            }
            Self::List(args) => args.show("", &args.find(&mut args.node.connect()?, Acl::covers)?, out),
            Self::Delete { execute, acls: args } => {
                let mut client = args.node.connect()?;
                let acls = args.find(&mut client, |acl, name| {
                    acl.name == name && acl.pattern == args.pattern(acl.resource_type)
                })?;
                if acls.is_empty() {
                    return Err(refused("no ACL matches; `highwater acl list` shows all"));
                }
                if !execute {
                    return args.show("--execute would delete:\n", &acls, out);
                }
                let request = DeleteAclsRequest { filters: acls.iter().cloned().map(deletion).collect() };
                let results = client.call(1, &request)?.filter_results;
                let errors = results.into_iter().map(|r| (r.error_code, r.error_message));
                args.report("deleted", acls, errors, out)
            }
        }
    }
}

impl AclArgs {
    fn resources(&self) -> Vec<Resource<'_>> {
        let topics = self.topic.iter().map(|name| Resource::Topic(name));
        let groups = self.group.iter().map(|name| Resource::Group(name));
        let ids = self.transactional_id.iter().map(|name| Resource::TransactionalId(name));
        topics.chain(groups).chain(ids).chain(self.cluster.then_some(Resource::Cluster)).collect()
    }

    fn pattern(&self, resource_type: ResourceType) -> Pattern {
        if self.prefixed && resource_type != ResourceType::Cluster {
            Pattern::Prefixed
        } else {
            Pattern::Literal
        }
    }

    /// Returns one ACL per combination of principal, operation and resource. Skips operations that do
    /// not apply to the resource.
    fn combinations(&self) -> Result<BTreeSet<Acl>, Failure> {
        let usage = |why| Err(Failure::new(ExitStatus::Usage, why));
        let mut acls = BTreeSet::new();
        for resource in self.resources() {
            let (resource_type, name) = resource.parts();
            if name.ends_with(WILDCARD) && (self.prefixed || name != WILDCARD) {
                return usage(format!(
                    "{resource}: `*` is a wildcard only on its own; for a prefix, leave it out and use --prefixed"
                ));
            }
            let applies = |operation: &&Operation| {
                (resource.operations() | Operation::All.bit()) & operation.bit() != 0
            };
            if !self.operation.iter().any(|operation| applies(&operation)) {
                return usage(format!("none of these operations applies to {resource}"));
            }
            for &operation in self.operation.iter().filter(applies) {
                acls.extend(self.principal.iter().map(|principal| Acl {
                    principal: principal.clone(),
                    resource_type,
                    name: name.to_owned(),
                    pattern: self.pattern(resource_type),
                    host: self.host.map_or(WILDCARD.to_owned(), |host| host.to_string()),
                    operation,
                    permission: if self.deny { Permission::Deny } else { Permission::Allow },
                }));
            }
        }
        Ok(acls)
    }

    /// Returns the ACLs that match all command-line filters. The filter on resource names is checked with
    /// `fits(acl, name)`.
    fn find(
        &self,
        client: &mut KafkaConnection,
        fits: impl Fn(&Acl, &str) -> bool,
    ) -> Result<BTreeSet<Acl>, Failure> {
        let all = DescribeAclsRequest {
            resource_type_filter: ANY,
            pattern_type_filter: ANY,
            operation: ANY,
            permission_type: ANY,
            ..Default::default()
        };
        let response = client.call(1, &all)?;
        check_code(response.error_code, response.error_message.as_deref())?;
        let resources: Vec<_> = self.resources().into_iter().map(Resource::parts).collect();
        let matches = |acl: &Acl| {
            (resources.is_empty()
                || resources.iter().any(|(kind, name)| acl.resource_type == *kind && fits(acl, name)))
                && (self.principal.is_empty() || self.principal.contains(&acl.principal))
                && (self.operation.is_empty() || self.operation.contains(&acl.operation))
                && (!self.prefixed
                    || acl.pattern == Pattern::Prefixed
                    || self.cluster && acl.resource_type == ResourceType::Cluster)
                && (!self.deny || acl.permission == Permission::Deny)
                && self.host.is_none_or(|host| acl.host.parse() == Ok(host))
        };
        Ok(response.resources.iter().flat_map(described).filter(matches).collect_tree())
    }

    /// Prints the ACLs that were created or deleted, and returns the first failure. `errors` yields the node's error
    /// code and message for each entry of `acls`, in order.
    fn report(
        &self,
        done: &str,
        mut acls: BTreeSet<Acl>,
        mut errors: impl Iterator<Item = (i16, Option<String>)>,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let mut failures = Vec::new();
        acls.retain(|_| {
            let (code, message) = errors.next().unwrap_or((-1, None));
            failures.extend(check_code(code, message.as_deref()).err());
            code == 0
        });
        if !acls.is_empty() {
            self.show(&format!("{done}:\n"), &acls, out)?;
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    fn show(&self, heading: &str, acls: &BTreeSet<Acl>, out: &mut dyn Write) -> Result<(), Failure> {
        const COLUMNS: [&str; 7] =
            ["PRINCIPAL", "PERMISSION", "OPERATION", "RESOURCE", "NAME", "PATTERN", "HOST"];
        let rows = acls.iter().map(|acl| {
            [
                &*acl.principal,
                acl.permission.name(),
                acl.operation.name(),
                acl.resource_type.name(),
                &acl.name,
                acl.pattern.name(),
                &acl.host,
            ]
        });
        if self.node.json {
            let objects =
                rows.map(|row| Value::from_iter(COLUMNS.map(str::to_lowercase).into_iter().zip(row)));
            return print(out, &pretty(&objects.collect()));
        }
        let mut table = TextTable::text(&COLUMNS);
        rows.for_each(|row| table.row(row.map(str::to_owned)));
        print(out, &format!("{heading}{}", table.render("")))
    }
}

fn described(resource: &DescribeAclsResource) -> impl Iterator<Item = Acl> {
    resource.acls.iter().filter_map(|entry| {
        Some(Acl {
            principal: entry.principal.clone(),
            resource_type: ResourceType::from_wire(resource.resource_type)?,
            name: resource.resource_name.clone(),
            pattern: Pattern::from_wire(resource.pattern_type)?,
            host: entry.host.clone(),
            operation: Operation::from_wire(entry.operation)?,
            permission: Permission::from_wire(entry.permission_type)?,
        })
    })
}

fn creation(acl: Acl) -> AclCreation {
    AclCreation {
        resource_type: acl.resource_type as i8,
        resource_name: acl.name,
        resource_pattern_type: acl.pattern as i8,
        principal: acl.principal,
        host: acl.host,
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
    }
}

fn deletion(acl: Acl) -> DeleteAclsFilter {
    DeleteAclsFilter {
        resource_type_filter: acl.resource_type as i8,
        resource_name_filter: Some(acl.name),
        pattern_type_filter: acl.pattern as i8,
        principal_filter: Some(acl.principal),
        host_filter: Some(acl.host),
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
    }
}
