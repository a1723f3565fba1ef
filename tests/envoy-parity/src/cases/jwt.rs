//! Parity tests for JWT authentication. They cover:
//!
//! - every signing algorithm, combined with every way of selecting a key
//! - every kind of JWT requirement, combined with every kind of caller
//! - invalid tokens
//! - authorization policies and routes that match on claims

use std::time::UNIX_EPOCH;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::case::Case;
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, filter, http, merged, policy, route_to};
use crate::issuer::{ALGORITHMS, encoded, hs256_token, issuers};
use crate::loopback::CaseScope;

const GROUP: &str = "tokens";
const NAME: &str = "envoy.filters.http.jwt_authn";
const TYPE: &str = "envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication";

fn keys(list: Value) -> Value {
    json!({ "local_jwks": { "inline_string": json!({ "keys": list }).to_string() } })
}

fn provider(name: &str, settings: Value) -> Value {
    let base = json!({ "issuer": name, "payload_in_metadata": "payload" });
    merged(
        merged(base, keys(json!([issuers()[0].key("RS256")]))),
        settings,
    )
}

fn jwt_filter(providers: Value, requires: Value) -> Value {
    filter(
        NAME,
        TYPE,
        json!({ "providers": providers, "rules": [{ "match": { "prefix": "/" }, "requires": requires }] }),
    )
}

fn requires_provider(name: &str) -> Value {
    json!({ "provider_name": name })
}

fn any(list: Value) -> Value {
    json!({ "requires_any": { "requirements": list } })
}

fn optional(name: &str) -> Value {
    any(json!([requires_provider(name), { "allow_missing": {} }]))
}

/// Builds a filter that requires a token from issuer `a` for every request.
fn required(settings: Value) -> Value {
    jwt_filter(
        json!({ "a": provider("a", settings) }),
        requires_provider("a"),
    )
}

fn claims(more: Value) -> Value {
    merged(json!({ "iss": "a", "sub": "jason" }), more)
}

fn token(more: Value) -> String {
    issuers()[0].token("RS256", json!({}), claims(more))
}

fn bearer(token: impl AsRef<str>) -> Request {
    Request::get("/a?x=1").header("authorization", &format!("Bearer {}", token.as_ref()))
}

/// Builds a listener with the given HTTP filters and a route to one upstream. If `special` is set, it is the match
/// condition of an earlier route that responds directly with status 218.
fn configuration(
    filters: Vec<Value>,
    special: Option<Value>,
) -> impl Fn(&CaseScope) -> Resources + Send + Sync + 'static {
    move |scope| {
        let special = special
            .iter()
            .map(|it| json!({ "match": it, "direct_response": { "status": 218 } }));
        let routes = special.chain([route_to(scope, "a", json!({}))]).collect();
        Resources {
            listeners: vec![http(scope, any_host(routes), filters.clone(), json!({}))],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        }
    }
}

fn case(name: String, filters: Vec<Value>, special: Option<Value>, requests: Vec<Request>) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        configuration(filters, special),
        move |fixture| {
            let requests = requests.clone();
            async move { Ok(fixture.responses(&requests).await?.into()) }
        },
    )
}

/// Creates a JWT test case in which Envoy and the Trireme proxy must respond identically to `requests`. In addition,
/// each proxy must forward the first `accepted` requests and reject the rest.
fn verdict_case(name: &str, filter: Value, accepted: usize, requests: Vec<Request>) -> Case {
    Case::new(
        GROUP,
        name,
        1,
        configuration(vec![filter], None),
        move |fixture| {
            let requests = requests.clone();
            async move {
                let responses = fixture.responses(&requests).await?;
                for number in 0..requests.len() {
                    let passed = !fixture.attempts(number).is_empty();
                    ensure!(
                        passed == (number < accepted),
                        "request {number}: {}",
                        responses[number]["response"]
                    );
                }
                Ok(responses.into())
            }
        },
    )
}

fn signatures(cases: &mut Vec<Case>) {
    let [trusted, untrusted] = issuers();
    for algorithm in ALGORITHMS {
        let with_kid =
            |kid: &str| trusted.token(algorithm, json!({ "kid": kid }), claims(json!({})));
        let good = with_kid("now");
        let other = encoded(claims(json!({ "sub": "admin" })).to_string());
        let forged = good.replace(good.split('.').nth(1).unwrap_or_default(), &other);
        let untrusted_token =
            untrusted.token(algorithm, json!({ "kid": "now" }), claims(json!({})));
        let nameless = trusted.token(algorithm, json!({}), claims(json!({})));
        let requests = [
            &good,
            &good,
            &nameless,
            &with_kid("unknown"),
            &forged,
            &untrusted_token,
        ]
        .map(bearer);

        let key = |more| merged(trusted.key(algorithm), more);
        let old = merged(untrusted.key(algorithm), json!({ "kid": "old" }));
        for (name, good, list) in [
            ("key without kid or alg", 4, json!([key(json!({}))])),
            (
                "key with kid and alg",
                3,
                json!([key(json!({ "kid": "now", "alg": algorithm }))]),
            ),
            (
                "the second of two keys",
                3,
                json!([old, key(json!({ "kid": "now" }))]),
            ),
            ("rotated-out key", 0, json!([old])),
        ] {
            cases.push(verdict_case(
                &format!("{algorithm}, {name}"),
                required(keys(list)),
                good,
                requests.to_vec(),
            ));
        }
    }
}

fn invalid_tokens(cases: &mut Vec<Case>) {
    let [trusted, untrusted] = issuers();
    let good = token(json!({}));
    let plain = claims(json!({}));
    let with_header = |header| trusted.token("RS256", header, &plain);
    let with_payload = |payload: &str| trusted.token("RS256", json!({}), payload);
    let unsigned = format!(
        "{}.{}.",
        encoded(r#"{"alg":"none"}"#),
        encoded(plain.to_string())
    );
    let deep = format!(
        r#"{{"iss":"a","deep":{}{}}}"#,
        "[".repeat(5000),
        "]".repeat(5000)
    );
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    for (name, bad) in [
        (
            "alg none",
            vec![
                format!("{unsigned}AAAA"),
                unsigned,
                with_header(json!({ "alg": "NoNe" })),
            ],
        ),
        (
            "public key as HMAC secret",
            vec![
                hs256_token(trusted.public_rsa(), &plain),
                hs256_token(trusted.key("RS256").to_string().as_bytes(), &plain),
                hs256_token(b"", &plain),
            ],
        ),
        (
            "mismatched algorithm",
            ["RS512", "PS256", "ES256", "EdDSA"]
                .map(|it| with_header(json!({ "alg": it })))
                .to_vec(),
        ),
        (
            "embedded jwk",
            vec![untrusted.token("RS256", json!({ "jwk": untrusted.key("RS256") }), &plain)],
        ),
        (
            "too few and too many parts",
            vec!["a".into(), "a.b".into(), "..".into(), format!("{good}.a")],
        ),
        (
            "invalid base64",
            vec![
                "a!.b.c".into(),
                good.replacen('.', ".!", 1),
                format!("{good}!"),
            ],
        ),
        (
            "invalid JSON",
            vec![
                "AAAA.AAAA.AAAA".into(),
                with_payload("{"),
                with_payload("[]"),
                with_payload("7"),
            ],
        ),
        (
            "header fields of wrong types",
            [
                json!({ "alg": null }),
                json!({ "alg": 1 }),
                json!({ "kid": 1 }),
            ]
            .map(with_header)
            .to_vec(),
        ),
        (
            "string claims of wrong types",
            ["iss", "sub", "jti", "aud"]
                .map(|it| token(json!({ it: 7 })))
                .to_vec(),
        ),
        (
            "time claims of wrong types",
            ["iat", "nbf", "exp"]
                .map(|it| token(json!({ it: "7" })))
                .to_vec(),
        ),
        (
            "times out of range",
            [-1.0, 1e30].map(|it| token(json!({ "exp": it }))).to_vec(),
        ),
        (
            "nested token",
            vec![trusted.token("RS256", json!({ "cty": "JWT" }), &good)],
        ),
        ("claims 5,000 deep", vec![with_payload(&deep)]),
        (
            "50,000 bytes",
            vec![format!("{good}{}", "A".repeat(50_000))],
        ),
        (
            "truncated signature",
            vec![good[..good.len() - 6].to_owned()],
        ),
        (
            "outside the default clock skew",
            vec![
                token(json!({ "exp": now - 120 })),
                token(json!({ "nbf": now + 900 })),
            ],
        ),
        (
            "wrong or missing issuer",
            [json!("b"), json!("A"), json!(null)]
                .map(|it| token(json!({ "iss": it })))
                .to_vec(),
        ),
    ] {
        let requests = [&good].into_iter().chain(&bad).map(bearer).collect();
        cases.push(verdict_case(
            &format!("invalid: {name}"),
            required(json!({})),
            1,
            requests,
        ));
    }

    let times = [
        ("exp", now - 1800),
        ("nbf", now + 1800),
        ("exp", now - 7200),
        ("nbf", now + 7200),
    ];
    let requests = times.map(|(name, time)| bearer(token(json!({ name: time }))));
    cases.push(verdict_case(
        "clock skew of one hour",
        required(json!({ "clock_skew_seconds": 3600 })),
        2,
        requests.to_vec(),
    ));

    let audiences = [
        json!("shop"),
        json!(["x", "till"]),
        json!("https://shop/"),
        json!("shops"),
        json!([]),
        json!(null),
    ];
    let requests = audiences.map(|it| bearer(token(json!({ "aud": it }))));
    cases.push(verdict_case(
        "audiences",
        required(json!({ "audiences": ["shop", "http://till"] })),
        3,
        requests.to_vec(),
    ));

    let requests = vec![bearer(token(
        json!({ "groups": vec!["a group of many"; 1500] }),
    ))];
    cases.push(verdict_case(
        "valid token of 36,000 bytes",
        required(json!({})),
        1,
        requests,
    ));
}

fn token_locations(cases: &mut Vec<Case>) {
    let good = token(json!({}));
    let old = token(json!({ "exp": 1 }));
    let with = |name: &str, value: String| Request::get("/").header(name, &value);
    let requests = vec![
        bearer(&good),
        with("authorization", format!("bearer {good}")),
        with("authorization", "Basic YTpi".into()),
        bearer(&good).append_header("authorization", &format!("Bearer {old}")),
        Request::get(&format!("/?a=1&access_token={good}&z=2")),
        Request::get(&format!("/?access_token={old}"))
            .header("authorization", &format!("Bearer {good}")),
        Request::get(&format!("/?token={good}")),
        with("x-token", good.clone()),
        with("x-token", format!("kind=jwt,token={good}")),
        with("cookie", format!("a=1; session={good}")),
        with("cookie", format!("session=\"{old}\"")),
    ];
    for (name, location) in [
        ("the default locations", json!({})),
        (
            "a header",
            json!({ "from_headers": [{ "name": "X-Token" }] }),
        ),
        (
            "a header, after a prefix",
            json!({ "from_headers": [{ "name": "x-token", "value_prefix": "token=" }] }),
        ),
        ("a query parameter", json!({ "from_params": ["token"] })),
        ("a cookie", json!({ "from_cookies": ["session"] })),
    ] {
        for (handling, forward) in [("removed", false), ("forwarded", true)] {
            let filter = required(merged(location.clone(), json!({ "forward": forward })));
            cases.push(case(
                format!("in {name}, {handling}"),
                vec![filter],
                None,
                requests.clone(),
            ));
        }
    }
}

fn requirements(cases: &mut Vec<Case>) {
    let all = |list: Value| json!({ "requires_all": { "requirements": list } });
    let signed = [
        json!({}),
        json!({ "iss": "b" }),
        json!({ "iss": "c" }),
        json!({ "exp": 1 }),
        json!({ "iss": "b", "exp": 1 }),
    ]
    .map(token);
    let single_tokens = signed
        .iter()
        .flat_map(|it| [bearer(it), Request::get("/").header("x-b", it)]);
    let pairs = [1, 4].map(|at| bearer(&signed[0]).header("x-b", &signed[at]));
    let callers = [
        (
            "one token or none",
            single_tokens.chain([Request::get("/")]).collect(),
        ),
        ("two tokens", pairs.to_vec()),
    ];
    for (name, requires) in [
        ("one issuer", requires_provider("b")),
        ("one issuer, or missing", optional("a")),
        (
            "either issuer",
            any(json!([requires_provider("a"), requires_provider("b")])),
        ),
        (
            "both issuers",
            all(json!([requires_provider("a"), requires_provider("b")])),
        ),
        (
            "each issuer, or missing",
            all(json!([optional("a"), optional("b")])),
        ),
        (
            "Istio's requirement for two issuers",
            any(json!([
                requires_provider("a"),
                requires_provider("b"),
                all(json!([optional("a"), optional("b")]))
            ])),
        ),
        (
            "one issuer, or missing or failed",
            any(json!([requires_provider("a"), { "allow_missing_or_failed": {} }])),
        ),
        (
            "missing or failed",
            json!({ "allow_missing_or_failed": {} }),
        ),
    ] {
        for (layout, location) in [
            ("same location", json!({})),
            (
                "different locations",
                json!({ "from_headers": [{ "name": "x-b" }] }),
            ),
        ] {
            let providers = json!({ "a": provider("a", json!({ "forward_payload_header": "x-a" })), "b": provider("b", location) });
            for (caller, requests) in &callers {
                let filter = jwt_filter(providers.clone(), requires.clone());
                cases.push(case(
                    format!("{name}, {layout}, {caller}"),
                    vec![filter],
                    None,
                    requests.clone(),
                ));
            }
        }
    }

    let filter = jwt_filter(
        json!({ "a": provider("a", json!({})) }),
        json!({ "allow_missing": {} }),
    );
    let requests = vec![
        Request::get("/"),
        bearer(&signed[0]),
        bearer(&signed[2]),
        bearer(&signed[3]),
    ];
    cases.push(verdict_case(
        "any valid token, or missing",
        filter,
        2,
        requests,
    ));
}

/// Returns the case for claims copied to headers. It also compares the access log and the counters.
fn claims_to_headers() -> Case {
    let names = [
        "sub",
        "age",
        "share",
        "admin",
        "groups",
        "home.town",
        "absent",
    ];
    let headers = names.map(|it| json!({ "header_name": format!("x-{it}"), "claim_name": it }));
    let settings = json!({ "claim_to_headers": headers, "forward_payload_header": "x-payload" });
    let rules = json!([{ "match": { "path": "/a/open" } }, { "match": { "prefix": "/a" }, "requires": requires_provider("a") }]);
    let filter = merged(
        required(settings),
        json!({ "typed_config": { "rules": rules, "bypass_cors_preflight": true } }),
    );
    Case::new(
        GROUP,
        "claims in headers, which clients cannot spoof",
        1,
        configuration(vec![filter], None),
        |fixture| async move {
            let rich = json!({ "age": 7, "share": 0.015625, "admin": false, "groups": ["a", "b"], "home": { "town": "Minsk" } });
            let options = Request::get("/a")
                .method("OPTIONS")
                .header("origin", "http://x.test");
            let requests = [
                bearer(token(rich)),
                bearer(token(json!({ "exp": 1 })))
                    .method("POST")
                    .header("content-type", "application/grpc"),
                Request::get("/a/open"),
                Request::get("/else"),
                options
                    .clone()
                    .header("access-control-request-method", "GET"),
                options,
            ];
            let requests = requests.map(|it| {
                it.header("x-absent", "mine")
                    .header("x-sub", "admin")
                    .header("x-payload", "mine")
            });
            let responses = fixture.responses(&requests).await?;
            let counters = fixture
                .http_counters(&["jwt_authn.allowed", "jwt_authn.denied"])
                .await?;
            Ok(json!([
                responses,
                counters,
                fixture.log_lines(requests.len()).await?
            ])
            .into())
        },
    )
}

fn claim_matching(cases: &mut Vec<Case>) {
    let is = |text: &str| json!({ "string_match": { "exact": text } });
    let has = |text: &str| json!({ "list_match": { "one_of": is(text) } });
    let callers = [
        json!({ "groups": ["dev", "ops"], "scope": "read  write", "age": 7, "admin": true, "home": { "town": "Minsk" } }),
        json!({ "sub": "jane", "groups": "ops", "scope": "read", "age": 70, "admin": "true", "home": "Minsk" }),
        json!({ "sub": null }),
    ];
    let requests: Vec<Request> = callers
        .map(token)
        .iter()
        .map(bearer)
        .chain([Request::get("/")])
        .collect();

    let settings = json!({ "clear_route_cache": true, "normalize_payload_in_metadata": { "space_delimited_claims": ["scope"] } });
    let tokens = jwt_filter(json!({ "a": provider("a", settings) }), optional("a"));
    for (name, path, value, invert) in [
        ("subject", "sub", is("jason"), false),
        ("inverted subject", "sub", is("jason"), true),
        (
            "any subject",
            "sub",
            json!({ "string_match": { "safe_regex": { "regex": ".+" } } }),
            false,
        ),
        ("string claim", "groups", is("ops"), false),
        ("list element", "groups", has("ops"), false),
        (
            "string or list element",
            "groups",
            json!({ "or_match": { "value_matchers": [is("ops"), has("ops")] } }),
            false,
        ),
        ("space-delimited claim", "scope", has("write"), false),
        ("nested claim", "home.town", is("Minsk"), false),
        (
            "boolean claim",
            "admin",
            json!({ "bool_match": true }),
            false,
        ),
        (
            "numeric claim",
            "age",
            json!({ "double_match": { "exact": 70 } }),
            false,
        ),
        (
            "numeric range",
            "age",
            json!({ "double_match": { "range": { "start": 7, "end": 70 } } }),
            false,
        ),
        ("presence", "home", json!({ "present_match": true }), false),
        ("absence", "age", json!({ "present_match": false }), false),
    ] {
        let path: Vec<Value> = ["payload"]
            .into_iter()
            .chain(path.split('.'))
            .map(|key| json!({ "key": key }))
            .collect();
        let matcher = json!({ "filter": NAME, "path": path, "value": value, "invert": invert });
        for action in ["ALLOW", "DENY"] {
            let filters = vec![
                tokens.clone(),
                policy("http", "rules", action, json!({ "metadata": matcher })),
            ];
            cases.push(case(
                format!("{action} by {name}"),
                filters,
                None,
                requests.clone(),
            ));
        }
        let route = json!({ "prefix": "/", "dynamic_metadata": [matcher] });
        cases.push(case(
            format!("route by {name}"),
            vec![tokens.clone()],
            Some(route),
            requests.clone(),
        ));
    }
}

pub fn cases() -> Vec<Case> {
    let mut cases = vec![claims_to_headers()];
    for add in [
        signatures,
        invalid_tokens,
        token_locations,
        requirements,
        claim_matching,
    ] {
        add(&mut cases);
    }
    cases
}
