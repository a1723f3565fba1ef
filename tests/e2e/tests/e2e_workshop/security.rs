//! Who speaks to whom, and shows who he is.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use crate::issuer::Issuer;
use crate::workshop::{HOST, PATIENCE, Workshop};

/// Sidecars speak mutual TLS by themselves; where that is asked for, nobody else is heard.
pub fn identities(all: &Workshop) -> Result<()> {
    let pod = all.pod("app=hello,version=v1")?;
    let address = SocketAddr::new(pod.ip, 8080);
    let plain = || all.direct(address, "/", &[]);
    ensure!(plain()?.status == 200, "both are heard at first");

    let shown = Command::new("nsenter")
        .arg(format!("--net={}", all.node().display()))
        .args(["sh", "-c"])
        .arg(format!(
            "openssl s_client -connect {address} -alpn istio < /dev/null 2> /dev/null \
             | openssl x509 -noout -ext subjectAltName"
        ))
        .output()?;
    let shown = String::from_utf8_lossy(&shown.stdout).into_owned();
    let identity = "URI:spiffe://cluster.local/ns/default/sa/default";
    ensure!(shown.contains(identity), "{shown}");

    all.apply("strict")?;
    eventually("who shows nothing is not heard", PATIENCE, || {
        let answer = plain();
        ensure!(answer.is_err(), "{answer:?}");
        Ok(())
    })?;
    for _ in 0..20 {
        all.version(&[])?;
    }
    all.kubectl
        .ok(&["delete", "peerauthentication", "service-b"])?;
    eventually("he is heard again", PATIENCE, || {
        ensure!(plain()?.status == 200);
        Ok(())
    })?;
    Ok(())
}

/// Waits until service-a, asked through the gateway, answers so.
fn answers(
    all: &Workshop,
    path: &str,
    headers: &[(&str, &str)],
    status: u16,
    words: &str,
) -> Result<()> {
    eventually(
        &format!("{path} is answered with {status} {words:?}"),
        PATIENCE,
        || {
            let response = all.enter(HOST, path, headers)?;
            ensure!(
                response.status == status && response.body.contains(words),
                "{response:?}"
            );
            Ok(())
        },
    )
    .map(drop)
}

/// The workshop's exercise, by the kinds of Istio 1.4: a token, roles turned on, a role for a claim.
pub fn exercise(all: &Workshop, issuer: &Issuer) -> Result<()> {
    let who = "testing@secure.istio.io";
    let token = |value: &str| issuer.bearer(json!({"iss": who, "sub": who, "foo": value}));
    let (good, other) = (token("bar")?, token("baz")?);
    let with =
        |token: &str, status, words| answers(all, "/", &[("authorization", token)], status, words);
    all.removing(&["user-jwt", "rbac-on", "role"], || {
        all.apply("user-jwt")?;
        answers(all, "/", &[], 401, "Origin authentication failed.")?;
        with(&good, 200, "hello from")?;
        all.apply("rbac-on")?;
        with(&good, 403, "RBAC: access denied")?;
        let header = format!("authorization:{good}");
        let told = all.trireme(&[
            "explain",
            "route",
            "--from",
            "deploy/deployment-v1",
            "--to",
            "http://service-a/",
            "-H",
            &header,
        ])?;
        ensure!(
            told.contains("=> 403") && told.contains("ClusterRbacConfig"),
            "{told}"
        );
        all.apply("role")?;
        with(&good, 200, "hello from")?;
        with(&other, 403, "RBAC: access denied")
    })?;
    answers(all, "/", &[], 200, "hello from")
}

/// The exercise's end: a pod's account is in the certificate that a shell in its proxy shows.
pub fn certificates(all: &Workshop) -> Result<()> {
    let kubectl = |line: &str| all.kubectl.ok(&line.split(' ').collect::<Vec<_>>());
    kubectl("create serviceaccount custom")?;
    kubectl(
        r#"run custom --image=trireme.local/hello --image-pull-policy=Never --overrides={"spec":{"serviceAccount":"custom"}}"#,
    )?;
    kubectl("wait --for=condition=Ready --timeout=90s pod/custom")?;
    let identity = "spiffe://cluster.local/ns/default/sa/custom";
    for (grep, words) in [
        ("'Subject Alternative Name' -A 1", identity),
        ("Validity -A 2", "Not After"),
    ] {
        let line =
            format!("cat /etc/certs/cert-chain.pem | openssl x509 -text -noout | grep {grep}");
        eventually("the certificate is shown", PATIENCE, || {
            let shown = all.kubectl.ok(&[
                "exec",
                "custom",
                "-c",
                "istio-proxy",
                "--",
                "/bin/sh",
                "-c",
                &line,
            ])?;
            ensure!(shown.contains(words), "{shown}");
            Ok(())
        })?;
    }
    let told = all.trireme(&["mesh", "identity", "pod/custom"])?;
    ensure!(
        told.contains(identity) && told.contains("believes"),
        "{told}"
    );
    kubectl("delete pod custom --wait=false").map(drop)
}

/// Keys are discovered and followed, what cannot be had closes and is told, and somebody outside judges.
pub fn tokens(all: &Workshop, issuer: &Issuer) -> Result<()> {
    let token = |of: &str| issuer.bearer(json!({"iss": of, "sub": "annika"}));
    let with = |token: &str, status, words| {
        answers(all, "/headers", &[("authorization", token)], status, words)
    };
    all.removing(&["tokens"], || {
        all.apply("tokens")?;
        let first = token(&issuer.url)?;
        with(&first, 200, "annika")?;
        with(&token("lost")?, 401, "")?;
        issuer.change_key();
        answers(all, "/call/service-b/status/202", &[], 403, "RBAC")?;
        all.options("extensionProviders: [{name: judge, envoyExtAuthzHttp: {service: judge.example, port: 8000, includeRequestHeadersInCheck: [x-word]}}]")?;
        answers(all, "/call/service-b/status/202", &[], 402, "say the word")?;
        answers(all, "/call/service-b/status/202", &[("x-word", "please")], 202, "")?;
        with(&token(&issuer.url)?, 200, "annika")?;
        with(&first, 401, "")?;
        eventually("keys that are not to be had are told of", PATIENCE, || {
            let status = all.kubectl.json(&["get", "ra", "users"])?["status"].to_string();
            ensure!(["answered with 418", "answered with 402", "own loopback"].iter().all(|it| status.contains(it)), "{status}");
            Ok(())
        })
        .map(drop)
    })?;
    all.options("")?;
    answers(all, "/call/service-b/status/202", &[], 202, "")
}

/// Short certificates and a new root, while only mutual TLS is heard and every request has a handshake of its own.
pub fn rotation(all: &Workshop) -> Result<()> {
    all.options("defaultConfig: {proxyMetadata: {SECRET_TTL: 20s}}")?;
    all.apply("strict")?;
    let rule = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "DestinationRule", "metadata": {"name": "service-b"},
        "spec": {"host": "service-b", "trafficPolicy": {"connectionPool": {"http": {"maxRequestsPerConnection": 1}}}},
    });
    all.kubectl.apply(&rule.to_string())?;
    let pod = all.pod("app=service-a")?.name;
    let roots = || -> Result<Vec<Value>> {
        let told: Value =
            serde_json::from_str(&all.trireme(&["mesh", "identity", &pod, "-o", "json"])?)?;
        Ok(told["roots"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|it| it["serial_number"].clone())
            .collect())
    };
    let old = roots()?;
    eventually("service-b answers", PATIENCE, || all.version(&[]))?;
    all.kubectl.ok(&[
        "-n",
        "istio-system",
        "annotate",
        "secret",
        "istio-ca-secret",
        "mesh.trireme.io/rotate=now",
    ])?;
    let mut lost = Vec::new();
    eventually("only a new root is believed", 4 * PATIENCE, || {
        let now = roots()?;
        lost.extend(all.versions(4).err());
        ensure!(now.len() == 1 && now != old, "{now:?}");
        Ok(())
    })?;
    ensure!(lost.is_empty(), "{lost:?}");
    Ok(())
}
