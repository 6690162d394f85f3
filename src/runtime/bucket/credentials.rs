//! Reads the credentials of a bucket from a file or from the environment.

use std::collections::BTreeMap;

use zeroize::Zeroizing;

use crate::config::{Remote, read_text};
use crate::metadata::collect::Collect as _;

const CREDENTIALS_BYTES_MAX: usize = 64 * 1024;

/// By name in lower case.
pub(super) type CredentialVariables = BTreeMap<String, Zeroizing<String>>;

/// Returns a value without its quotes, and without a comment after it.
fn value_of(text: &str) -> &str {
    let quoted = ['"', '\''].into_iter().find_map(|quote| {
        text.trim().strip_prefix(quote)?.rsplit_once(quote).map(|(inner, _)| (quote, inner))
    });
    if let Some((quote, inner)) = quoted {
        let is_end = |at: &usize| inner[at + 1..].trim_start().starts_with(['#', ';']);
        return inner.match_indices(quote).map(|(at, _)| at).find(is_end).map_or(inner, |at| &inner[..at]);
    }
    let comment = text.match_indices(['#', ';']).find(|(at, _)| text[..*at].ends_with([' ', '\t']));
    comment.map_or(text, |(at, _)| &text[..at]).trim()
}

/// Parses `NAME=value` lines, as in a file for a shell, for systemd or for `~/.aws/credentials`, or a key of Google's.
/// Returns the number of the first line that is neither.
fn parse(text: &str) -> Result<CredentialVariables, usize> {
    if text.trim_start().starts_with('{') {
        return Ok(CredentialVariables::from([(
            "google_service_account_key".into(),
            Zeroizing::new(text.trim().into()),
        )]));
    }
    let (mut variables, mut is_wanted) = (CredentialVariables::new(), true);
    let has_default = text.split(['\n', '\r']).any(|line| value_of(line) == "[default]");
    for (number, line) in (1..)
        .zip(text.lines())
        .flat_map(|(number, line)| line.split('\r').map(move |line| (number, line.trim())))
    {
        if line.starts_with('[') {
            is_wanted = if has_default { value_of(line) == "[default]" } else { variables.is_empty() };
        } else if is_wanted && !line.is_empty() && !line.starts_with(['#', ';']) {
            let (name, value) =
                line.strip_prefix("export ").unwrap_or(line).split_once('=').ok_or(number as usize)?;
            let value = value_of(value);
            variables.insert(name.trim().to_ascii_lowercase(), Zeroizing::new(value.into()));
        }
    }
    Ok(variables)
}

/// Returns the provider's variables, whose names begin with `family`, and where they are from.
fn variables(config: &Remote, family: &str) -> Result<(CredentialVariables, String), String> {
    let (mut all, source) = match &config.credentials_file {
        Some(path) => {
            let parsed = parse(&read_text(path, CREDENTIALS_BYTES_MAX)?);
            let all =
                parsed.map_err(|line| format!("line {line} of {} must be NAME=value", path.display()))?;
            (all, path.display().to_string())
        }
        None => {
            let texts = std::env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
            let all =
                texts.map(|(name, value)| (name.to_ascii_lowercase(), Zeroizing::new(value))).collect_tree();
            (all, format!("the variables {}*", family.to_ascii_uppercase()))
        }
    };
    all.retain(|name, value| name.starts_with(family) && !value.is_empty());
    Ok((all, source))
}

/// Returns the credentials for a URL's scheme, and where they are from.
///
/// Where the library finds no complete set, it asks the host's metadata service. So without `host_identity` the names
/// must be exactly those that it knows.
pub(super) fn read(config: &Remote, scheme: &str) -> Result<(CredentialVariables, String), String> {
    let (family, needed) = match scheme {
        "s3" => ("aws_", "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        "gs" => ("google_", "a service account's key"),
        _ => ("azure_", "AZURE_STORAGE_ACCOUNT_KEY"),
    };
    let (mut all, source) = variables(config, family)?;
    if config.host_identity {
        return Ok((all, source));
    }
    // These would choose the host's identity although there is a key.
    all.retain(|name, value| match name.as_str() {
        "azure_credential_type" => {
            ["access_key", "client_secret", "sas_token", "bearer_token"].contains(&value.as_str())
        }
        name => !name.starts_with("azure_fabric_") && name != "azure_federated_token_file",
    });
    let has = |names: &[&str]| names.iter().any(|name| all.contains_key(&format!("{family}{name}")));
    let is_complete = match scheme {
        "s3" => has(&["secret_access_key"]),
        "gs" => has(&[
            "service_account",
            "service_account_path",
            "service_account_key",
            "application_credentials",
        ]),
        _ => {
            has(&["storage_account_key", "storage_sas_key", "storage_sas_token"])
                || (has(&["client_secret", "storage_client_secret"])
                    && has(&["client_id", "storage_client_id"])
                    && has(&["tenant_id", "storage_tenant_id", "authority_id", "storage_authority_id"]))
        }
    };
    if !is_complete {
        return Err(format!(
            "there are no credentials in {source}: put {needed} into `storage.remote.credentials_file`, or set \
             `storage.remote.host_identity` to use the role of this host"
        ));
    }
    Ok((all, source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_as_shells_and_the_aws_tools_write_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=s/e=c",
            "# keys\r\nexport AWS_ACCESS_KEY_ID='id'\r\n\r\nexport AWS_SECRET_ACCESS_KEY=\"s/e=c\" \r\n",
            "[other]\naws_access_key_id = x\n[default]\naws_access_key_id = id\naws_secret_access_key = s/e=c\n",
            "AWS_ACCESS_KEY_ID=id # ours\nAWS_SECRET_ACCESS_KEY='s/e=c'\t# Ann's",
            "[a]\nb=c\n[default] ; used\naws_access_key_id = id ; ours\naws_secret_access_key = s/e=c",
            "[one]\raws_access_key_id=id\raws_secret_access_key=s/e=c\r[two]\raws_access_key_id=x",
        ] {
            let found = parse(text).unwrap();
            assert_eq!(
                (&**found["aws_access_key_id"], &**found["aws_secret_access_key"]),
                ("id", "s/e=c"),
                "{text}"
            );
        }
        assert_eq!(["a#b;c", "'a #b' # c", " # none"].map(value_of), ["a#b;c", "a #b", ""]);
        assert_eq!(parse("a=b\nsecret").err(), Some(2));
    }
}
