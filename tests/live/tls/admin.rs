//! Tests the admin port when it requires TLS and a login, including access by the `highwater` command-line tool.

use std::io::{Read as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::{connect, replace, setup};
use crate::cluster::highwater;
use crate::node::{http_get, wait_for};

#[test]
fn only_health_is_served_without_tls_and_a_superuser() {
    let (home, ca) = setup();
    let listeners = format!("{{SASL_SSL: {{addr: '{}'}}}}", home.client);
    let home = home.set("kafka.listeners", &listeners).set("admin.access", "login");
    let (status, log) = home.start_refused();
    assert!(status.code() == Some(1) && log.contains("needs TLS and a superuser"), "{log}");

    replace(&home.root.join("first"), "root:pass:word");
    replace(&home.root.join("password"), "pass:word");
    let home = home
        .set("security.superusers", "[User:root]")
        .set("security.first_user_file", "first")
        .set("admin.metrics_user", "scraper");
    let node = home.start();
    let get = |path: &str, login: &str| {
        let mut conn = connect(node.admin, ca.client(None));
        let login = BASE64_STANDARD.encode(login);
        write!(
            conn.stream(),
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic {login}\r\n\r\n"
        )
        .unwrap();
        let mut line = [0; 12];
        conn.stream().read_exact(&mut line).unwrap();
        str::from_utf8(&line[9..]).unwrap().parse::<u16>().unwrap()
    };
    wait_for("the first user", || (get("/api/overview", "root:pass:word") == 200).then_some(()));
    let root = home.root.display();
    for command in [
        format!("user create scraper --new-password-file {root}/password -b {}", node.client),
        format!("topic list --mechanism plain -b {}", node.client),
        format!("cluster status --admin https://{}", node.admin),
    ] {
        let line = format!("{command} --tls-ca {root}/ca.pem --user root --password-file {root}/password");
        let (is_done, said) = highwater(&Vec::from_iter(line.split(' ')));
        assert!(is_done, "{command}: {said}");
    }
    assert_eq!(["", "root:pass", "scraper:pass:word"].map(|login| get("/metrics", login)), [401, 401, 200]);
    assert_eq!(get("/cluster", "scraper:pass:word"), 403);
    assert_eq!(["/readyz", "/metrics"].map(|path| http_get(node.admin, path).unwrap().0), [200, 403]);
    let (_, said) = highwater(&["cluster", "status", "--admin", &node.admin.to_string()]);
    assert!(said.contains("https://"), "{said}");
}
