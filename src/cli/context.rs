//! Adds missing address and credential flags to a command line. The values come from `HIGHWATER_*` environment
//! variables and from a context file, a YAML file of saved connection settings.
//!
//! - If the user names no file, the variables override the default file.
//! - If the user names a file, the variables are ignored, because they may be meant for another cluster.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;

use super::config_file::read_file;
use highwater_config::{CONTEXT_KEYS, ENV_CONTEXT, ENV_PASSWORD, context, env_name};

/// Looks up an environment variable.
type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Returns the command line `line`, with missing flags filled in from environment variables and the context file.
pub(super) fn complete(
    mut cli: clap::Command,
    mut line: Vec<OsString>,
    variable: EnvLookup<'_>,
) -> Result<Vec<OsString>, clap::Error> {
    let matches = cli.try_get_matches_from_mut(&line)?;
    let (mut command, mut matches) = (&cli, &matches);
    while let Some((name, inner)) = matches.subcommand() {
        (command, matches) = (command.find_subcommand(name).expect("it was parsed"), inner);
    }
    let takes = |key: &str| command.get_arguments().any(|arg| arg.get_id() == key);
    if !takes("context") {
        return Ok(line);
    }
    let name = matches.get_one::<String>("context").map(OsString::from).or_else(|| variable(ENV_CONTEXT));
    let name = name.filter(|name| !name.is_empty());
    let is_named = name.is_some();
    let file = locate(name, variable).map(|path| read(&path, variable)).transpose();
    let mut file =
        file.map_err(|why| clap::Error::raw(ErrorKind::InvalidValue, why + "\n"))?.unwrap_or_default();
    let variable = |name: &str| variable(name).filter(|_| !is_named);
    if variable(ENV_PASSWORD).is_some() {
        file.remove("password_file");
    }
    let end = line.iter().position(|word| word == "--").unwrap_or(line.len());
    for key in CONTEXT_KEYS.into_iter().filter(|key| takes(key)) {
        if matches.value_source(key) != Some(ValueSource::CommandLine)
            && let Some(value) = variable(&env_name(key)).or_else(|| file.remove(key))
        {
            let mut flag = OsString::from(format!("--{}=", key.replace('_', "-")));
            flag.push(value);
            line.insert(end, flag);
        }
    }
    Ok(line)
}

/// Returns the path of the file with saved connection settings. A name such as `prod` means
/// `~/.config/highwater/prod.yaml`. Without a name, returns `default.yaml` in that folder, if the file exists.
fn locate(name: Option<OsString>, variable: EnvLookup<'_>) -> Option<PathBuf> {
    let home = || variable("HOME").map(|home| Path::new(&home).join(".config"));
    let folder = variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home).map(|at| at.join("highwater"));
    match name {
        None => Some(folder?.join("default.yaml")).filter(|path| path.exists()),
        Some(name) if name.to_string_lossy().contains(['/', '.']) => Some(name.into()),
        Some(name) => Some(folder.unwrap_or_default().join(name).with_extension("yaml")),
    }
}

fn read(path: &Path, variable: EnvLookup<'_>) -> Result<BTreeMap<String, OsString>, String> {
    let (_, text) = read_file(path).map_err(|failure| failure.message)?;
    context::parse(path, &text, variable("HOME"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;
    use highwater_config::{Sources, load};

    #[test]
    fn flags_override_variables_and_variables_override_the_context() {
        let home = std::env::temp_dir().join(format!("highwater-context-{}", std::process::id()));
        std::fs::create_dir_all(home.join("highwater")).unwrap();
        for (name, text) in [
            ("default", "bootstrap: [a:1, b:1]\nadmin: a:2"),
            ("prod", "admin: p:2"),
            ("own", "tls_ca: ~/ca.pem"),
            ("bad", "\nport: 1"),
        ] {
            std::fs::write(home.join(format!("highwater/{name}.yaml")), text).unwrap();
        }
        let completed = |line: &str, set: &str| {
            let variable = |name: &str| match name {
                "XDG_CONFIG_HOME" => Some(home.clone().into()),
                _ => set.strip_prefix(name)?.strip_prefix('=').map(OsString::from),
            };
            match complete(Cli::command(), line.split(' ').map(OsString::from).collect(), &variable) {
                Ok(line) => line.join(" ".as_ref()).into_string().unwrap(),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(completed("h topic describe -- x", ""), "h topic describe --bootstrap=a:1,b:1 -- x");
        assert_eq!(completed("h topic list", "HIGHWATER_BOOTSTRAP=v:1"), "h topic list --bootstrap=v:1");
        assert_eq!(completed("h topic list -b f:1", "HIGHWATER_BOOTSTRAP=v:1"), "h topic list -b f:1");
        assert_eq!(completed("h members", "HIGHWATER_CONTEXT=prod"), "h members --admin=p:2");
        assert!(completed("h members --context prod", "HIGHWATER_ADMIN=v:2").ends_with("--admin=p:2"));
        assert!(
            completed("h members --context own", "HOME=/users/ann").ends_with("--tls-ca=/users/ann/ca.pem")
        );
        assert_eq!(completed("h serve", "HIGHWATER_ADMIN=v:2"), "h serve");
        assert!(completed("h members --context bad", "").contains("bad.yaml, line 2: expected one of"));
        assert!(completed("h members --context none", "").contains("cannot be read"));
        std::fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_node_ignores_the_variables_of_commands() {
        let names = CONTEXT_KEYS.map(env_name).into_iter().chain([ENV_CONTEXT.into(), ENV_PASSWORD.into()]);
        let sources = Sources { env: names.map(|name| (name, "x".into())).collect(), ..Sources::default() };
        assert_eq!(load(&sources).unwrap().config, load(&Sources::default()).unwrap().config);
    }
}
