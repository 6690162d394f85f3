//! The configuration keys of the section `security`.

use super::*;
use crate::Encryption;

pub(super) const KEYS: &[ConfigKey] = &[
    key!(
        "security.cluster_secret",
        Or("none", SecretText),
        |c| c.security.cluster_secret,
        [
            "The secret that all nodes share, 16 bytes or more. It is never shown. Prefer cluster_secret_file, because other",
            "users of the host may see a flag or a variable.",
        ]
    ),
    key!(
        "security.cluster_secret_file",
        Or("none", FilePath),
        |c| c.security.cluster_secret_file,
        ["A file that holds the secret and nothing else, such as `head -c 32 /dev/urandom | base64` prints.",]
    ),
    key!(
        "security.cluster_secret_next_file",
        Or("auto", FilePath),
        |c| c.security.cluster_secret_next_file,
        [
            "A secret that is accepted as well, if this file exists. To replace the secret, finish each step on all nodes:",
            "put the new secret here, swap the two files, remove this file. `auto`: cluster_secret_file with `.next` appended.",
        ]
    ),
    key!(
        "security.peer_encryption",
        words::<Encryption>(),
        |c| c.security.peer.encryption,
        [
            "`on`: encrypt all traffic with nodes that can. `required`: also refuse nodes that cannot, such as older",
            "releases. `off`: encrypt only if the other node asks for it.",
        ]
    ),
    key!(
        "security.peer_ca_file",
        Or("none", FilePath),
        |c| c.security.peer.ca_file,
        [
            "Optional: the CAs that sign the nodes' certificates. Nodes without a certificate are refused only with",
            "`peer_encryption: required`.",
        ]
    ),
    key!(
        "security.peer_cert_file",
        Or("none", FilePath),
        |c| c.security.peer.cert_file,
        ["This node's certificate for other nodes, with a URI SAN such as highwater://CLUSTER/node/ID.",]
    ),
    key!(
        "security.peer_key_file",
        Or("none", FilePath),
        |c| c.security.peer.key_file,
        ["The private key of peer_cert_file, not encrypted.",]
    ),
    key!(
        "security.tls.cert_file",
        Or("none", FilePath),
        |c| c.security.tls.files.cert_file,
        ["This node's certificate, followed by the intermediate CAs."]
    ),
    key!(
        "security.tls.key_file",
        Or("none", FilePath),
        |c| c.security.tls.files.key_file,
        ["The certificate's private key, not encrypted. P-256 makes the fastest handshakes."]
    ),
    key!(
        "security.tls.client_ca_file",
        Or("none", FilePath),
        |c| c.security.tls.files.client_ca_file,
        ["The CAs that sign clients' certificates. Removing a CA closes its clients' connections."]
    ),
    key!(
        "security.tls.client_auth",
        words::<ClientAuth>(),
        |c| c.security.tls.client_auth,
        ["Whether clients of SSL listeners show a certificate: `none`, `requested` or `required`."]
    ),
    key!(
        "security.tls.reload_interval_ms",
        ms(100, 86_400_000),
        |c| c.security.tls.reload_interval,
        ["How often the contents of these files are compared with those in use."]
    ),
];
