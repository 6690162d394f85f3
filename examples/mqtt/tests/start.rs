//! The broker's command line. `tests/live/clients/mqtt_broker/mqtt.py` has its clients.

#[test]
fn a_bad_address_is_refused_by_name() {
    let mut broker = std::process::Command::new(env!("CARGO_BIN_EXE_highwater-mqtt"));
    let ended = broker.env("MQTT_LISTEN", "1883").output().unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && said.contains("MQTT_LISTEN is \"1883\""), "{said}");
}
