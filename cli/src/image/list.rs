//! `trireme image list`: lists the images on this machine and its nodes.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use trireme_image::{Image, ImageStore};

use super::store::{LocalStores, short_id, short_name};
use crate::output::{Format, format_megabytes, table};

#[derive(Args, Debug)]
pub struct Options {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Format,
}

/// An image and the nodes that have it.
struct Row {
    image: Image,
    /// True if the store of `trireme image` holds the complete image. Only a complete image can be pushed, exported or
    /// used as a base image.
    complete: bool,
    nodes: Vec<String>,
}

pub fn run(options: &Options, stores: &LocalStores) -> Result<()> {
    let mut rows: BTreeMap<String, Row> = BTreeMap::new();
    let mut add = |store: &ImageStore, node: Option<&str>| -> Result<()> {
        for image in store.list()? {
            let row = rows.entry(image.id.clone()).or_insert(Row {
                image,
                complete: false,
                nodes: Vec::new(),
            });
            match node {
                Some(node) => row.nodes.push(node.to_owned()),
                None => row.complete = true,
            }
        }
        Ok(())
    };
    add(&stores.store, None)?;
    for node in &stores.nodes {
        add(&node.store, Some(&node.name))?;
    }

    let mut rows: Vec<Row> = rows.into_values().collect();
    rows.sort_by(|a, b| a.image.references.cmp(&b.image.references));
    if options.output == Format::Json {
        let list: Vec<_> = rows.iter().map(object).collect();
        println!("{:#}", json!(list));
        return Ok(());
    }

    let mut cells = Vec::new();
    for row in &rows {
        let mut names: Vec<&str> = row
            .image
            .references
            .iter()
            .map(|name| short_name(name))
            .collect();
        if names.iter().any(|name| !name.contains('@')) {
            names.retain(|name| !name.contains('@'));
        }
        if names.is_empty() {
            names.push("-");
        }
        for name in names {
            cells.push(vec![
                name.to_owned(),
                short_id(&row.image.id).to_owned(),
                row.image.layers.len().to_string(),
                format_megabytes(row.image.size_bytes),
                row.nodes.join(","),
            ]);
        }
    }

    print!(
        "{}",
        table(&["NAME", "ID", "LAYERS", "SIZE", "NODES"], &cells)
    );
    Ok(())
}

fn object(row: &Row) -> serde_json::Value {
    let image = &row.image;
    json!({
        "names": image.references,
        "id": image.id,
        "layers": image.layers.len(),
        "size_bytes": image.size_bytes,
        "whole": row.complete,
        "nodes": row.nodes,
    })
}
