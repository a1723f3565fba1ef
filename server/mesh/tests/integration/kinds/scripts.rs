//! Runs the mesh tests in the `.script` files. Each case starts with `=== NAME`, followed by YAML objects and
//! these assertions:
//!
//! - `> POD METHOD URL [HEADER=VALUE]... => TEXT`: the output of `trireme explain route` for this request contains the
//!   text. The last line of that output begins with `=> `.
//! - `! TEXT`: some status condition or event contains the text. `! nothing` asserts that there are no conditions or
//!   events.
//! - `refused: TEXT`: admission rejects the objects with an error that contains the text.
//!
//! `$NAME` expands to the entry of that name in `tokens.txt`. `$STARS` expands to a pattern that is too large to
//! compile. Every case also checks that the proxy accepts all generated resources.

use trireme_mesh::conditions::{findings, plan, warnings};
use trireme_mesh::explain::{Request, route};
use trireme_mesh::{Mesh, Workload};
use trireme_proxy_core::head::RequestHead;

use super::{file, mesh_of, objects};
use crate::support;

pub fn workload(mesh: &Mesh, name: &str) -> Workload {
    let key = mesh
        .view()
        .pods
        .keys()
        .find(|it| it.name == format!("{name}-0"));
    mesh.workload_of_pod(key.expect(name)).expect(name)
}

pub fn explain_request(mesh: &Mesh, request_line: &str) -> String {
    let expected: Vec<&str> = request_line.split(' ').collect();
    let url: http::Uri = expected[2].parse().unwrap();
    let host = url.host().unwrap().to_owned();
    let mut head = RequestHead::get(&host, url.path_and_query().unwrap().as_str()).unwrap();
    head.method = expected[1].parse().unwrap();
    head.https = url.scheme_str() == Some("https");
    for header in &expected[3..] {
        let (name, value) = match header.split_once('=').unwrap() {
            ("bearer", token) => ("authorization", format!("Bearer {token}")),
            (name, value) => (name, value.to_owned()),
        };
        head.headers.append(
            name.parse::<http::HeaderName>().unwrap(),
            value.parse().unwrap(),
        );
    }
    let port = url
        .port_u16()
        .map_or(if head.https { 443 } else { 80 }, u32::from);
    let request = Request {
        head,
        host,
        port,
        random_value: 0,
        now_seconds: 1_800_000_000,
    };
    route(mesh, &workload(mesh, expected[0]), &request).to_string()
}

/// Runs one case and returns its failed assertions.
pub fn run_case(text: &str) -> Vec<String> {
    let (assertions, yaml): (Vec<&str>, Vec<&str>) = text
        .lines()
        .partition(|it| it.starts_with(['>', '!']) || it.starts_with("refused: "));
    let mesh = match (
        objects(&yaml.join("\n")),
        assertions[0].strip_prefix("refused: "),
    ) {
        (Ok(objects), None) => mesh_of(&objects),
        (Err(error), Some(expected)) if error.to_string().contains(expected) => return Vec::new(),
        (admitted, _) => return vec![format!("admission: {:?}", admitted.map(drop))],
    };
    let mut failures = Vec::new();
    for name in ["web", "shop", "gate"] {
        let all = support::all_resources(&mesh, &workload(&mesh, name));
        failures.extend(all.iter().filter_map(|(_, it)| {
            Some(
                trireme_proxy_xds::parse::resource(&it.body)
                    .err()?
                    .to_string(),
            )
        }));
    }

    for assertion in assertions {
        let (output, expected) = match assertion[2..].split_once(" => ") {
            Some((request_line, expected)) => (explain_request(&mesh, request_line), expected),
            None if assertion == "! nothing" => {
                (format!("found {:?}", findings(&mesh)), "found []")
            }
            None => (
                format!(
                    "{:?}",
                    (plan(&mesh, jiff::Timestamp::UNIX_EPOCH), warnings(&mesh))
                ),
                &assertion[2..],
            ),
        };
        if !output.contains(expected) {
            failures.push(format!("{assertion}\n{output}"));
        }
    }
    failures
}

#[test]
fn scripts_pass() {
    let mut failures = Vec::new();
    for name in [
        "tokens",
        "legacy-istio-apis",
        "rejected-config",
        "routes",
        "targets",
    ] {
        let mut text = file(&format!("{name}.script")).replace("$STARS", &"a*".repeat(600));
        for (name, value) in file("tokens.txt")
            .lines()
            .filter(|it| it.starts_with('$'))
            .filter_map(|it| it.split_once(' '))
        {
            text = text.replace(name, value);
        }
        assert!(text.starts_with("=== "), "{name}");
        for case in text.split("=== ").skip(1) {
            let (title, rest) = case.split_once('\n').unwrap();
            failures.extend(
                run_case(rest)
                    .into_iter()
                    .map(|it| format!("=== {name}: {title}\n{it}")),
            );
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
