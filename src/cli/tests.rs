//! Tests of the command-line arguments.

use std::path::{Path, PathBuf};

use super::config_file::read_file;
use super::values::before;
use super::*;
use highwater_config::{Sources, load};

fn command(line: &str) -> Result<Command, clap::Error> {
    Cli::try_parse_from(line.split_whitespace()).map(Cli::into_command)
}

fn serve(line: &str) -> ServeArgs {
    match command(line).unwrap() {
        Command::Serve(args) => args,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn a_bare_call_serves_and_takes_the_flags_of_serve() {
    assert!(serve("highwater").overrides.settings().is_empty());
    for line in ["highwater --cores 0-2 -c x.yaml", "highwater serve --cores 0-2 -c x.yaml"] {
        let args = serve(line);
        assert_eq!(args.config.as_deref(), Some(Path::new("x.yaml")));
        assert_eq!(args.overrides.settings()[0].flag, "--cores 0-2");
    }
    assert!(command("highwater --cores 0-2 config show-default").is_err());
}

#[test]
fn every_flag_sets_a_key_that_exists() {
    let args = serve(
        "highwater --data-dir d --listen 0.0.0.0:1 --advertise h:2 --admin none --cores auto --profile dev \
         --set kafka.connections_max=7 --set log.level=warn,a=debug",
    );
    let loaded = load(&Sources { flags: args.overrides.settings(), ..Sources::default() })
        .unwrap_or_else(|problems| panic!("{problems}"));
    assert_eq!(loaded.config.storage.data_dir, PathBuf::from("d"));
    assert_eq!(loaded.config.cluster.advertised().to_string(), "h:2");
    assert_eq!(loaded.config.admin.addr, None);
    assert_eq!(loaded.config.kafka.connections_max, 7);
    assert_eq!(loaded.config.log.level, "warn,a=debug");
    assert!(command("highwater --set kafka.connections_max").is_err());
}

#[test]
fn topic_commands_need_names_and_know_the_local_node() {
    let Command::Topic(list) = command("highwater topic list").unwrap() else { panic!("not topic") };
    assert_eq!((list.node().bootstrap.as_str(), list.node().timeout_s), ("127.0.0.1:9092", 30));
    for bad in [
        "highwater topic create",
        "highwater topic create a --partitions 0",
        "highwater topic create a --config novalue",
        "highwater topic delete",
        "highwater topic delete-records a",
        "highwater topic delete-records --before 5",
        "highwater topic delete-records a:x --before 5",
        "highwater topic delete-records a:-1 --before 5",
        "highwater topic delete-records :1 --before 5",
        "highwater topic delete-records a --before=-5",
        "highwater topic delete-records a --before soon",
        "highwater topic list --timeout 0",
    ] {
        assert_eq!(command(bad).unwrap_err().exit_code(), ExitStatus::Usage as i32, "{bad}");
    }
}

#[test]
fn cluster_commands_know_the_local_node_and_refuse_odd_targets() {
    let Command::Cluster(command) = command("highwater cluster status").unwrap() else {
        panic!("not cluster")
    };
    assert_eq!((command.admin().admin.as_str(), command.admin().timeout_s), ("127.0.0.1:9094", 30));
    for bad in [
        "highwater cluster join",
        "highwater cluster join n1",
        "highwater cluster remove",
        "highwater cluster remove -1",
        "highwater cluster transfer-leader 2",
        "highwater dev cluster --nodes 0",
        "highwater dev cluster --set novalue",
    ] {
        assert_eq!(super::tests::command(bad).unwrap_err().exit_code(), ExitStatus::Usage as i32, "{bad}");
    }
}

#[test]
fn records_are_deleted_of_topics_or_of_single_partitions() {
    let line = "highwater topic delete-records orders audit:3 --before latest";
    let Ok(Command::Topic(TopicCommand::DeleteRecords(args))) = command(line) else { panic!("{line}") };
    let target = |topic: &str, partition| TopicOrPartition { topic: topic.into(), partition };
    assert_eq!(args.targets, [target("orders", None), target("audit", Some(3))]);
    assert_eq!((args.before, before("250")), (DeleteBefore::Latest, Ok(DeleteBefore::Offset(250))));
}

#[test]
fn help_names_examples_defaults_and_every_exit_status() {
    let help = Cli::command().render_long_help().to_string();
    for status in ExitStatus::ALL {
        assert!(help.contains(status.meaning()), "{status:?}");
    }
    assert!(help.contains("Examples:") && help.contains("127.0.0.1:9092"), "{help}");
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let failure = read_file(Path::new("/nonexistent/hw.yaml")).unwrap_err();
    assert_eq!(failure.status, ExitStatus::Refused);
    assert!(failure.message.starts_with("/nonexistent/hw.yaml: the configuration file cannot be read"));
}
