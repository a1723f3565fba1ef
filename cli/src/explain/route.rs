//! `trireme explain route`: shows how the mesh routes a request.

use anyhow::{Context, Result};
use clap::Args;
use trireme_proto::v1::{ExplainHeader, ExplainRouteRequest};

use crate::connect::Connection;
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Route {
    /// Workload that sends the request: deploy/NAME or pod/NAME
    #[arg(long)]
    from: String,
    /// Namespace of the workload [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    /// URL of the request, as the workload would specify it
    #[arg(long)]
    to: String,
    /// Request header, as NAME:VALUE; can be repeated
    #[arg(long = "header", short = 'H')]
    headers: Vec<String>,
    /// HTTP method of the request
    #[arg(long = "request", short = 'X', default_value = "GET")]
    method: String,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(connection: &Connection, options: Route) -> Result<()> {
    let (kind, name) = options.from.split_once('/').with_context(|| {
        format!(
            "invalid --from {:?}: expected deploy/NAME or pod/NAME",
            options.from
        )
    })?;
    let mut headers = Vec::new();
    for header in &options.headers {
        let (name, value) = header
            .split_once(':')
            .with_context(|| format!("invalid -H {header:?}: expected NAME:VALUE"))?;
        headers.push(ExplainHeader {
            name: name.trim().to_owned(),
            value: value.trim().to_owned(),
        });
    }

    let request = ExplainRouteRequest {
        from_kind: kind.to_owned(),
        from_namespace: connection.namespace(options.namespace.as_deref()),
        from_name: name.to_owned(),
        method: options.method,
        url: options.to,
        headers,
    };
    let reply = connection.client()?.explain_route(request).await?;
    match options.output {
        Format::Text => print!("{}", reply.text),
        Format::Json => {
            let document: serde_json::Value = serde_json::from_slice(&reply.json)?;
            println!("{}", serde_json::to_string_pretty(&document)?);
        }
    }
    Ok(())
}
