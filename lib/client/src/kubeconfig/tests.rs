//! Tests of kubeconfig loading. The expected results match kubectl's, except where a setting is rejected as
//! unsupported.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::ResolvesClientCert;
use serde_json::{Value, json};
use trireme_identity::{CertificateAuthority, Credential, Subject};

use super::*;

const INSECURE: &str = "server: 'https://a:1', insecure-skip-tls-verify: true";

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        Files(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, contents).unwrap();
        path
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    /// Selects the only context of a kubeconfig with these cluster and user fields.
    fn select(&self, cluster: &str, user: &str) -> Result<ClusterAccess, KubeconfigError> {
        Kubeconfig::load(&self.write("config", document(cluster, user)))?.select(None)
    }

    /// Returns the fields of a kubeconfig user whose v1beta1 exec plugin runs `script`. The script runs in the test's
    /// temporary directory.
    fn plugin(&self, script: &str, fields: &str) -> String {
        let directory = self.0.path().display();
        self.write("plugin.sh", format!("cd {directory}\n{script}"));
        format!(
            "exec: {{apiVersion: client.authentication.k8s.io/v1beta1, command: sh, args: [{directory}/plugin.sh], {fields}}}"
        )
    }

    /// Writes an ExecCredential with the given `status` to the file `response`. The test's exec plugin prints that
    /// file.
    fn respond(&self, status: Value) {
        let version = "client.authentication.k8s.io/v1beta1";
        let response = json!({"apiVersion": version, "kind": "ExecCredential", "status": status});
        self.write("response", response.to_string());
    }
}

fn document(cluster: &str, user: &str) -> String {
    format!(
        "current-context: c
contexts: [{{name: c, context: {{cluster: c, user: u}}}}]
clusters: [{{name: c, cluster: {{{cluster}}}}}]
users: [{{name: u, user: {{{user}}}}}]
"
    )
}

fn failure<T>(result: Result<T, KubeconfigError>) -> String {
    result.err().expect("expected an error").to_string()
}

async fn authorization(access: &ClusterAccess) -> String {
    let headers = access.credentials().headers().await.unwrap();
    let value = headers.get("authorization");
    value.map_or("", |value| value.to_str().unwrap()).to_owned()
}

fn issue() -> (String, Credential) {
    let ca = CertificateAuthority::generate("ca").unwrap();
    let subject = Subject {
        common_name: "eve".to_owned(),
        ..Subject::default()
    };
    (ca.certificate_pem().to_owned(), ca.issue(&subject).unwrap())
}

const TWO_CLUSTERS: &str = "
clusters:
- {name: a, cluster: {server: 'https://a:1', insecure-skip-tls-verify: true}}
- {name: b, cluster: {server: 'https://b', insecure-skip-tls-verify: true}}
- {name: proxied, cluster: {server: 'https://c', proxy-url: 'socks5://d'}}
users:
- {name: a, user: {token: first}}
- {name: b, user: {token: second}}
contexts:
- {name: a, context: {cluster: a, user: a}}
- {name: b, context: {cluster: b, user: b, namespace: shop}}
- {name: no-cluster, context: {cluster: gone, user: a}}
- {name: no-user, context: {cluster: a, user: gone}}
";

#[tokio::test]
async fn the_context_selects_cluster_user_and_namespace() {
    let files = Files::new();
    let path = files.write("config", format!("current-context: b{TWO_CLUSTERS}"));
    let config = Kubeconfig::load(&path).unwrap();
    let current = config.select(None).unwrap();
    assert_eq!((current.address(), current.namespace()), ("b:443", "shop"));
    assert_eq!(current.config("test").servers, ["b:443"]);
    assert_eq!(authorization(&current).await, "Bearer second");
    let named = config.select(Some("a")).unwrap();
    assert_eq!((named.address(), named.namespace()), ("a:1", "default"));
    assert_eq!(authorization(&named).await, "Bearer first");
}

#[test]
fn missing_entry_is_an_error_without_fallback() {
    let files = Files::new();
    let config = Kubeconfig::load(&files.write("config", TWO_CLUSTERS)).unwrap();
    for (context, expected) in [
        (None, "sets no current-context"),
        (Some("gone"), "context \"gone\" is not defined"),
        (Some("no-cluster"), "cluster \"gone\" is not defined"),
        (Some("no-user"), "user \"gone\" is not defined"),
    ] {
        let message = failure(config.select(context));
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
async fn the_first_file_wins_and_paths_are_relative_to_the_defining_file() {
    let files = Files::new();
    files.write("one/token", "\u{feff}from-one\r\n");
    files.write("two/token", "from-two");
    let user = "current-context: b\nusers: [{name: b, user: {tokenFile: token}}]";
    let paths = [
        PathBuf::new(),
        files.0.path().join("missing"),
        files.write("empty", ""),
        files.write("comment", "# nothing\n"),
        files.write("one/config", user),
        files.write("two/config", format!("current-context: a{TWO_CLUSTERS}")),
    ];
    let access = Kubeconfig::merge(&paths).unwrap().select(None).unwrap();
    assert_eq!(access.address(), "b:443");
    assert_eq!(access.cluster_file(), paths[5]);
    assert_eq!(authorization(&access).await, "Bearer from-one");
    assert!(Kubeconfig::merge(&paths[..4]).unwrap().is_empty());
    assert!(failure(Kubeconfig::load(&paths[1])).contains("failed to read"));
    // A damaged file is an error. If it were skipped, the next file's cluster would be selected instead.
    let damaged = [files.write("damaged", "a: ["), paths[5].clone()];
    assert!(failure(Kubeconfig::merge(&damaged)).contains("failed to parse"));
}

#[tokio::test]
async fn encodings_and_yaml_forms_are_equivalent() {
    let files = Files::new();
    let plain = document(INSECURE, "token: t");
    let value: Value = trireme_yaml::from_str(&plain).unwrap();
    let windows = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = [
        windows,
        format!("{value:#}").replace("  ", "\t"),
        format!("---\n{plain}---\ncurrent-context: other\n"),
        format!("current-context: overridden\n{plain}"),
        plain.replace("true", "yes"),
        document(INSECURE, "<<: {token: t}, exec: null, unknown: 1"),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        let config = Kubeconfig::load(&files.write("config", bytes)).unwrap();
        assert_eq!(
            authorization(&config.select(None).unwrap()).await,
            "Bearer t"
        );
    }
}

#[test]
fn invalid_files_are_rejected() {
    let files = Files::new();
    for (text, expected) in [
        ("kind: Pod", "expected apiVersion"),
        ("secret-token", "expected a YAML or JSON mapping"),
        ("users: [{name: u}, {name: u}]", "defined twice"),
        ("users: [{name: u, user: {token: 1}}]", "user \"u\""),
    ] {
        let message = failure(Kubeconfig::load(&files.write("config", text)));
        assert!(message.contains(expected), "{message}");
    }
    assert!(failure(Kubeconfig::load(Path::new("/dev/zero"))).contains("exceeds 32 MiB"));
}

#[test]
fn unsupported_and_invalid_settings_are_rejected_by_name() {
    let files = Files::new();
    files.write("ca", issue().0);
    let clusters = [
        ("server: 'https://a', proxy-url: 'http://p'", "proxy-url"),
        ("server: 'https://a/k8s/clusters/b'", "a path in the server"),
        ("server: 'https://me@a'", "a user name in the server"),
        ("server: 'http://a'", "is not https://"),
        ("server: 'https://a:99999'", "is not https://"),
        ("", "is not https://"),
        ("server: a, certificate-authority: gone", "failed to read"),
        ("server: a, certificate-authority: config", "no certificate"),
        ("server: a, certificate-authority-data: '*'", "not base64"),
        (
            "server: a, certificate-authority: ca, certificate-authority-data: YQ==",
            "are both set",
        ),
        (
            "server: a, certificate-authority: ca, insecure-skip-tls-verify: true",
            "are both set",
        ),
    ];

    let users = [
        ("auth-provider: {name: oidc}", "auth-provider"),
        ("username: a, password: b", "basic authentication"),
        ("client-certificate: ca", "without client-key"),
        ("client-certificate: ca, client-key: ca", "the client key"),
        ("tokenFile: gone", "failed to read"),
        ("token: \"a\\n\"", "control character"),
        ("as-groups: [g]", "require `as`"),
        ("exec: {command: a, apiVersion: v1}", "exec.apiVersion"),
        (
            "exec: {command: a, apiVersion: client.authentication.k8s.io/v1}",
            "exec.interactiveMode",
        ),
    ];

    let clusters = clusters.map(|(cluster, expected)| (cluster, "", expected));
    let users = users.map(|(user, expected)| (INSECURE, user, expected));
    for (cluster, user, expected) in clusters.into_iter().chain(users) {
        let message = failure(files.select(cluster, user));
        assert!(message.contains(expected), "{cluster} {user}: {message}");
    }
}

#[test]
fn certificates_come_from_files_or_data() {
    let files = Files::new();
    let (ca, eve) = issue();
    files.write("ca", format!("\u{feff}{}", ca.replace('\n', "\r\n")));
    files.write("eve.pem", &eve.certificate_pem);
    files.write("other.key", issue().1.key_pem);
    let cluster = "server: 'https://[fd00::1]:6443/', certificate-authority: ca";
    let key = STANDARD.encode(&eve.key_pem);
    let user = format!("client-certificate: eve.pem, client-key-data: {key}");
    let access = files.select(cluster, &user).unwrap();
    assert_eq!(access.address(), "[fd00::1]:6443");
    assert!(access.credentials().has_certs());
    let mismatched = "client-certificate: eve.pem, client-key: other.key";
    assert!(failure(files.select(cluster, mismatched)).contains("certificate and its key"));
}

#[tokio::test]
async fn a_token_file_takes_precedence_and_is_reloaded() {
    let files = Files::new();
    let user = "token: inline, tokenFile: token";
    let access = files.select(INSECURE, user).unwrap();
    assert_eq!(authorization(&access).await, "Bearer inline");
    files.write("token", "rotated\n");
    assert_eq!(authorization(&access).await, "Bearer inline");
    access.credentials().invalidate();
    assert_eq!(authorization(&access).await, "Bearer rotated");
}

#[tokio::test]
async fn impersonation_becomes_headers() {
    let user = "as: joe, as-uid: '7', as-groups: [a, b], as-user-extra: {example.com/team: [red]}";
    let access = Files::new().select(INSECURE, user).unwrap();
    let headers = access.credentials().headers().await.unwrap();
    assert_eq!(headers["impersonate-user"], "joe");
    assert_eq!(headers["impersonate-uid"], "7");
    assert_eq!(headers.get_all("impersonate-group").iter().count(), 2);
    assert_eq!(headers["impersonate-extra-example.com%2fteam"], "red");
}

#[tokio::test]
async fn a_plugin_runs_again_only_when_its_credential_has_expired_or_was_rejected() {
    let files = Files::new();
    let user = files.plugin("printf x >> runs; cat response", "interactiveMode: Never");
    let access = files.select(INSECURE, &user).unwrap();
    files.respond(json!({"token": "old", "expirationTimestamp": "2000-01-01T00:00:00Z"}));
    assert_eq!(authorization(&access).await, "Bearer old");
    files.respond(json!({"token": "new", "expirationTimestamp": "2999-01-01T00:00:00Z"}));
    let both = tokio::join!(authorization(&access), authorization(&access));
    assert_eq!(both, ("Bearer new".into(), "Bearer new".into()));
    assert_eq!(files.read("runs"), "xx");

    let (_, eve) = issue();
    files.respond(
        json!({"clientCertificateData": eve.certificate_pem, "clientKeyData": eve.key_pem}),
    );
    assert!(!access.credentials().has_certs());
    access.credentials().invalidate();
    assert_eq!(authorization(&access).await, "");
    assert!(access.credentials().has_certs());

    let with_token = files.select(INSECURE, &format!("token: t, {user}"));
    assert_eq!(authorization(&with_token.unwrap()).await, "Bearer t");
    assert_eq!(files.read("runs"), "xxx");
}

#[tokio::test]
async fn a_plugin_receives_its_environment_and_the_cluster() {
    let files = Files::new();
    files.respond(json!({"token": "t"}));
    let user = files.plugin(
        "printf %s \"$KUBERNETES_EXEC_INFO\" > $FILE; cat response",
        "interactiveMode: Never, provideClusterInfo: true, env: [{name: FILE, value: info}]",
    );
    let extension = "{name: client.authentication.k8s.io/exec, extension: {audience: a}}";
    let cluster = format!("{INSECURE}, extensions: [{extension}]");
    authorization(&files.select(&cluster, &user).unwrap()).await;
    let info: Value = serde_json::from_str(&files.read("info")).unwrap();
    let cluster = json!({"server": "https://a:1", "insecure-skip-tls-verify": true, "config": {"audience": "a"}});
    assert_eq!(info["kind"], "ExecCredential");
    assert_eq!(
        info["spec"],
        json!({"interactive": false, "cluster": cluster})
    );
}

#[tokio::test]
async fn plugin_failures_name_their_cause() {
    let files = Files::new();
    let fail = async |user: String| {
        let access = files.select(INSECURE, &user).unwrap();
        failure(access.credentials().headers().await)
    };
    files.respond(json!({}));
    for (script, expected) in [
        ("exit 3", "exit status: 3"),
        ("echo words", "printed an invalid ExecCredential"),
        ("sed s/v1beta1/v1/ response", "expected ExecCredential with"),
        ("cat response", "neither a token nor a client certificate"),
        ("exec yes 2>/dev/null", "printed more than"),
    ] {
        let message = fail(files.plugin(script, "interactiveMode: Never")).await;
        assert!(message.contains(expected), "{script}: {message}");
    }
    let exec = "exec: {apiVersion: client.authentication.k8s.io/v1, interactiveMode: Never";
    let message = fail(format!(
        "{exec}, command: ./gone, installHint: install it}}"
    ))
    .await;
    assert!(message.ends_with("was not found\ninstall it"), "{message}");
    // A relative command is resolved against the kubeconfig's directory, where this file exists.
    let path = files.write("not-executable", "");
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).unwrap();
    let message = fail(format!("{exec}, command: ./not-executable}}")).await;
    assert!(message.contains("failed to start"), "{message}");
}

#[tokio::test]
async fn the_dialer_maps_the_tls_name_and_contacts_no_other_unverified_server() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let other = other
        .local_addr()
        .map(|local_address| (local_address.to_string(), other))
        .unwrap();
    let files = Files::new();
    files.write("ca", issue().0);
    for (trust, reaches_others) in [
        ("certificate-authority: ca", true),
        ("insecure-skip-tls-verify: true", false),
    ] {
        let cluster = format!("server: 'https://{address}', tls-server-name: api.invalid, {trust}");
        let config = files.select(&cluster, "").unwrap().config("test");
        assert_eq!(config.servers, [format!("api.invalid:{}", address.port())]);
        let _stream = (config.dialer)(config.servers[0].clone()).await.unwrap();
        let accepted = tokio::time::timeout(Duration::from_secs(60), listener.accept()).await;
        assert!(accepted.unwrap().is_ok());
        let dialed = (config.dialer)(other.0.clone()).await;
        assert_eq!(dialed.is_ok(), reaches_others);
    }
}

#[tokio::test]
async fn a_pod_uses_its_service_account() {
    let files = Files::new();
    let select = || service_account("fd43::1", "443", files.0.path()).unwrap();
    assert!(select().is_none());
    files.write("token", "t");
    files.write("ca.crt", issue().0);
    files.write("namespace", "shop");
    let access = select().unwrap();
    assert_eq!(access.address(), "[fd43::1]:443");
    assert_eq!(access.namespace(), "shop");
    assert_eq!(authorization(&access).await, "Bearer t");
}
