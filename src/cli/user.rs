//! `highwater user`: creates, lists and deletes the users that log in with a password.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;
use zeroize::Zeroizing;

use super::NodeArgs;
use super::connect::KafkaConnection;
use super::output::{CommandResults, TextTable, check_code, pretty, print, printable, refused};
use super::progress::warn_of_stray_characters;
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::read_password;
use highwater_kafka::messages::security::*;
use highwater_kafka::security::scram::salt_password;
use highwater_metadata::security::users::{ITERATIONS, Scram};

pub(super) const HELP: &str = "\
Examples:
  highwater user create billing                     prints a random password
  highwater user create billing --new-password-file billing.txt --replace
  highwater user list
  highwater user delete billing

A user logs in with SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN. `highwater acl` says what the user may do.
";

/// The subcommands of `highwater user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, or change a user's password
    Create(CreateUserArgs),
    /// List all users with their mechanisms
    List(NodeArgs),
    /// Delete users; their ACLs stay
    Delete(DeleteUsersArgs),
}

/// The arguments of `highwater user create`.
#[derive(Debug, Args)]
pub struct CreateUserArgs {
    /// Name of the user
    name: String,
    /// Take the password from this file, or from /dev/stdin [default: make one and print it]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Change the password if the user exists
    #[arg(long)]
    replace: bool,
    /// Iterations of PBKDF2
    #[arg(long, value_name = "N", default_value_t = *ITERATIONS.start())]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(*ITERATIONS.start())..=i64::from(*ITERATIONS.end())))]
    iterations: u32,
    #[command(flatten)]
    node: NodeArgs,
}

/// The arguments of `highwater user delete`.
#[derive(Debug, Args)]
pub struct DeleteUsersArgs {
    /// Names of the users
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    node: NodeArgs,
}

impl UserCommand {
    /// Carries out the command, and prints its result to `out`.
    ///
    /// # Errors
    /// When the node cannot be reached or refuses, or the password cannot be read.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Create(args) => create(args, out),
            Self::List(node) => list(node, out),
            Self::Delete(args) => delete(args, out),
        }
    }
}

/// Describes the named users, or all users if there are no names.
fn describe(
    client: &mut KafkaConnection,
    names: &[String],
) -> Result<Vec<DescribeUserScramCredentialsResult>, Failure> {
    let users = Some(names.iter().map(|name| UserName { name: name.clone() }).collect());
    let response = client.call(0, &DescribeUserScramCredentialsRequest { users })?;
    check_code(response.error_code, response.error_message.as_deref())?;
    Ok(response.results)
}

fn random() -> Result<[u8; 16], Failure> {
    highwater_base::entropy::entropy()
        .map_err(|error| Failure::new(ExitStatus::Environment, error.to_string()))
}

fn create(args: &CreateUserArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let password = match &args.new_password_file {
        Some(path) => read_password(path)
            .inspect(|text| warn_of_stray_characters(path, text))
            .map_err(|why| Failure::new(ExitStatus::Usage, why))?,
        None => Zeroizing::new(format!("{:032x}", u128::from_ne_bytes(random()?))),
    };
    let (mut client, name) = (args.node.connect()?, printable(&args.name));
    let exists =
        describe(&mut client, std::slice::from_ref(&args.name))?.iter().any(|user| user.error_code == 0);
    if exists && !args.replace {
        return Err(refused(format!("user {name} exists already; --replace changes its password")));
    }
    let mut request = AlterUserScramCredentialsRequest::default();
    for scram in Scram::ALL {
        let salt = random()?.to_vec();
        request.upsertions.push(ScramCredentialUpsertion {
            name: args.name.clone(),
            mechanism: scram as i8,
            iterations: args.iterations.cast_signed(),
            salted_password: salt_password(scram, password.as_bytes(), &salt, args.iterations)
                .to_vec()
                .into(),
            salt: salt.into(),
        });
    }
    for result in client.call(0, &request)?.results {
        check_code(result.error_code, result.error_message.as_deref())?;
    }
    let made = args.new_password_file.is_none().then_some(password.as_str());
    if args.node.json {
        return print(out, &pretty(&json!({ "user": args.name, "password": made })));
    }
    let done = if exists { "changed the password of" } else { "created" };
    let shown = made.map(|password| format!("password: {password}\n")).unwrap_or_default();
    print(out, &format!("{done} user {name}\n{shown}"))
}

fn list(node: &NodeArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (mut table, mut values) = (TextTable::text(&["USER", "MECHANISMS"]), Vec::new());
    for user in describe(&mut node.connect()?, &[])? {
        let known = user.credential_infos.iter().filter_map(|info| Scram::from_wire(info.mechanism));
        let mechanisms: Vec<_> = known.map(Scram::name).collect();
        table.row([user.user.clone(), mechanisms.join(", ")]);
        values.push(json!({ "user": user.user, "mechanisms": mechanisms }));
    }
    print(out, &if node.json { pretty(&values.into()) } else { table.render("") })
}

fn delete(args: &DeleteUsersArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (mut client, mut outcome) = (args.node.connect()?, CommandResults::new(args.node.json));
    let mut request = AlterUserScramCredentialsRequest::default();
    for found in describe(&mut client, &args.names)? {
        if found.error_code != 0 {
            outcome.failed(&printable(&found.user), found.error_code, found.error_message.as_deref());
        }
        let deletion = |info: &CredentialInfo| ScramCredentialDeletion {
            name: found.user.clone(),
            mechanism: info.mechanism,
        };
        request.deletions.extend(found.credential_infos.iter().map(deletion));
    }
    for result in client.call(0, &request)?.results {
        let name = printable(&result.user);
        match result.error_code {
            0 => outcome.done(format!("deleted user {name}"), json!({ "user": result.user })),
            code => outcome.failed(&name, code, result.error_message.as_deref()),
        }
    }
    outcome.finish(&[], 0, out)
}
