//! HTTP proxies from the environment. As in Go programs, loopback addresses never use a proxy.

use std::io;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::{ClientBuilder, NoProxy, Proxy};
use tokio::net::TcpStream;
use tower_service::Service;

fn variable(name: &str) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .iter()
        .flat_map(std::env::var)
        .find(|value| !value.is_empty())
}

fn exclusions() -> String {
    let configured = variable("NO_PROXY").unwrap_or_default().replace("*.", ".");
    format!("localhost,127.0.0.0/8,::1,{configured}").replace('*', "*,0.0.0.0/0,::/0")
}

pub(crate) fn configure(builder: ClientBuilder) -> io::Result<ClientBuilder> {
    let mut builder = builder.no_proxy();
    for (name, proxy) in [
        ("HTTPS_PROXY", Proxy::https as fn(String) -> _),
        ("HTTP_PROXY", Proxy::http),
        ("ALL_PROXY", Proxy::all),
    ] {
        if let Some(url) = variable(name) {
            // Do not repeat the URL, because it can contain a password.
            let proxy =
                proxy(url).map_err(|_| io::Error::other(format!("{name} is not a valid URL")))?;
            builder = builder.proxy(proxy.no_proxy(NoProxy::from_string(&exclusions())));
        }
    }
    Ok(builder)
}

/// Opens a `CONNECT` tunnel to the host of an `https` URL. Returns `None` if no proxy applies to the URL.
pub async fn connect_through_proxy(url: &Uri) -> Option<io::Result<TcpStream>> {
    let proxy = Matcher::builder()
        .https(variable("HTTPS_PROXY")?)
        .no(exclusions())
        .build_lossy()
        .intercept(url)?;
    let mut tunnel = Tunnel::new(proxy.uri().clone(), HttpConnector::new());
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let failed = |error| {
        io::Error::other(format!(
            "HTTPS_PROXY {}: {}",
            proxy.uri(),
            crate::chain(&error)
        ))
    };
    Some(
        tunnel
            .call(url.clone())
            .await
            .map(|stream| stream.into_inner())
            .map_err(failed),
    )
}
