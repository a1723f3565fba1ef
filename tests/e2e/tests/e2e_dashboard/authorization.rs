//! Who is told what.

use anyhow::{Context, Result, ensure};
use e2e::rest::{Answer, Credential};
use e2e::{Rest, eventually, http};

use crate::{PATIENCE, Shop};

fn ask(who: &Rest, question: &str) -> Result<Answer> {
    who.send("GET", &format!("/dashboard/api/{question}"), "", &[])
}

pub fn users_see_their_namespaces(shop: &Shop) -> Result<()> {
    let account = |name: &str| {
        let token = shop.kubectl(&format!("-n shop create token {name}"))?;
        anyhow::Ok(shop.admin.with(Credential::Token(token.trim().to_owned())))
    };
    let (admin, ann, bob) = (&shop.admin, &account("ann")?, &account("bob")?);
    let nobody = &admin.with(Credential::None);
    for (who, question, code) in [
        (nobody, "traffic?namespace=shop", 401),
        (nobody, "trace?id=1", 401),
        (bob, "traffic?namespace=shop", 200),
        (bob, "tap?namespace=shop", 403),
        (bob, "traces?namespace=shop", 403),
        (ann, "tap?namespace=shop", 200),
        (ann, "tap?namespace=bank", 403),
        (ann, "tap", 403),
        (ann, "traffic", 403),
        (ann, "traffic?namespace=bank", 403),
        (ann, "part/traffic?namespace=shop", 403),
        (ann, "servers", 403),
        (ann, "placement?namespace=shop&pod=reports", 403),
        (ann, "tap?namespace=shop&user=admin", 400),
        (admin, "traces?least_ms=long", 400),
        (admin, "trace?id=1,2", 400),
        (admin, "placement?namespace=shop&pod=nobody", 404),
    ] {
        let answer = ask(who, question)?;
        ensure!(answer.code == code, "{question}: {answer:?}");
    }
    eventually("a trace through two namespaces", PATIENCE, || {
        let found = ask(admin, "traces?workload=payments")?.json()?;
        let id = found["found"][0]["trace"]
            .as_str()
            .context("there is none")?;
        for (who, wanted) in [(admin, 4), (ann, 3), (bob, 0)] {
            let spans = ask(who, &format!("trace?id={id}"))?.json()?;
            ensure!(
                spans["found"].as_array().map(Vec::len) == Some(wanted),
                "not {wanted}: {spans}"
            );
        }
        Ok(())
    })?;
    Ok(())
}

pub fn the_local_address_wants_its_secret(link: &str) -> Result<()> {
    let parts = link
        .trim_start_matches("http://")
        .split_once("/dashboard/#token=");
    let (host, secret) = parts.with_context(|| format!("{link:?} is no link"))?;
    let right = format!("Bearer {secret}");
    for (header, code) in [
        (("accept", "*/*"), 401),
        (("authorization", &right[..right.len() - 1]), 401),
        (
            (
                "sec-websocket-protocol",
                "a, base64url.bearer.authorization.k8s.io.",
            ),
            401,
        ),
        (("authorization", right.as_str()), 200),
    ] {
        let answer = http::get(host.parse()?, host, "/api/v1/namespaces/shop", &[header])?;
        ensure!(answer.status == code, "{header:?}: {answer:?}");
    }
    Ok(())
}
