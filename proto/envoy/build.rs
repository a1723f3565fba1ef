//! Build script: generates the Envoy protobuf types from the schema tables `envoy.txt` and `others.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, EnumValueOptions,
    FieldDescriptorProto, FieldOptions, FileDescriptorProto, FileDescriptorSet, MessageOptions,
    MethodDescriptorProto, OneofDescriptorProto, ServiceDescriptorProto,
};

type BuildResult<T> = Result<T, Box<dyn Error>>;

fn main() -> BuildResult<()> {
    println!("cargo:rerun-if-changed=envoy.txt");
    println!("cargo:rerun-if-changed=others.txt");
    let text = std::fs::read_to_string("envoy.txt")? + &std::fs::read_to_string("others.txt")?;
    let descriptors = Table::of(&text)?.descriptors()?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("envoy.bin"), descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config
        .enable_type_names()
        .type_name_domain(["."], "type.googleapis.com")
        .format(false);
    tonic_prost_build::configure()
        .compile_well_known_types(true)
        .include_file("envoy.rs")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}

/// A protobuf message, enum or service from the schema files `envoy.txt` and `others.txt`, with the unparsed lines of
/// its body.
struct Definition<'a> {
    package: &'a str,
    kind: &'a str,
    name: &'a str,
    lines: Vec<&'a str>,
}

struct Table<'a> {
    /// All protobuf messages, enums and services in the schema files. A message comes before the types that are nested
    /// in it.
    definitions: Vec<Definition<'a>>,
    messages: BTreeSet<String>,
    enums: BTreeSet<String>,
}

impl<'a> Table<'a> {
    fn of(text: &'a str) -> BuildResult<Table<'a>> {
        let mut package = "";
        let mut definitions: Vec<Definition> = Vec::new();
        for line in text.lines() {
            match (line.strip_prefix(' '), line.split_once(' ')) {
                (Some(inner), _) => definitions
                    .last_mut()
                    .ok_or("an indented line precedes the first definition")?
                    .lines
                    .push(inner),
                (None, Some(("package", name))) => package = name,
                (None, Some((kind, name))) => definitions.push(Definition {
                    package,
                    kind,
                    name,
                    lines: Vec::new(),
                }),
                (None, None) => return Err(format!("invalid line: {line}").into()),
            }
        }

        let names_of_kind = |kind| {
            let of_kind = definitions
                .iter()
                .filter(|definition| definition.kind == kind);
            of_kind
                .map(|definition| format!(".{}.{}", definition.package, definition.name))
                .collect()
        };
        Ok(Table {
            messages: names_of_kind("message"),
            enums: names_of_kind("enum"),
            definitions,
        })
    }

    /// Builds one protobuf file descriptor for each package in the schema files. Each file imports all the others.
    fn descriptors(&self) -> BuildResult<FileDescriptorSet> {
        let mut files: BTreeMap<&str, FileDescriptorProto> = BTreeMap::new();
        for definition in &self.definitions {
            let file = files
                .entry(definition.package)
                .or_insert_with(|| FileDescriptorProto {
                    name: Some(format!("{}.proto", definition.package)),
                    package: Some(definition.package.to_owned()),
                    syntax: Some("proto3".to_owned()),
                    ..Default::default()
                });
            let outer = definition.name.rsplit_once('.').map(|(outer, _)| outer);
            let parent = outer.map(|outer| find_message(&mut file.message_type, outer));
            match (definition.kind, parent.transpose()?) {
                ("service", _) => file.service.push(service(definition)?),
                ("enum", None) => file.enum_type.push(enumeration(definition)?),
                ("enum", Some(parent)) => parent.enum_type.push(enumeration(definition)?),
                (_, None) => file.message_type.push(self.message(definition)?),
                (_, Some(parent)) => parent.nested_type.push(self.message(definition)?),
            }
        }

        let names: Vec<String> = files
            .keys()
            .map(|package| format!("{package}.proto"))
            .collect();
        for file in files.values_mut() {
            let others = names.iter().filter(|name| *name != file.name());
            file.dependency = others.cloned().collect();
        }
        let file = files.into_values().collect();
        Ok(FileDescriptorSet { file })
    }

    fn message(&self, definition: &Definition) -> BuildResult<DescriptorProto> {
        let mut message = DescriptorProto {
            name: Some(last_segment(definition.name).to_owned()),
            ..Default::default()
        };
        for line in &definition.lines {
            let words: Vec<&str> = line.split(' ').collect();
            let &[number, name, type_spec, ref modifiers @ ..] = words.as_slice() else {
                return Err(format!("{}: invalid field: {line}", definition.name).into());
            };
            let (label, kind) = match (type_spec.strip_prefix("[]"), type_spec.strip_prefix("{}")) {
                (Some(kind), _) | (_, Some(kind)) => (Label::Repeated, kind),
                _ => (Label::Optional, type_spec),
            };
            let mut field = self.field(definition.package, name, number.parse()?, kind);
            field.set_label(label);
            if type_spec.starts_with("{}") {
                let entry = map_entry(name, field.clone());
                field.set_type(Type::Message);
                let parent = format!(".{}.{}", definition.package, definition.name);
                field.type_name = Some(format!("{parent}.{}", entry.name()));
                message.nested_type.push(entry);
            }

            if modifiers.contains(&"deprecated") {
                field.options = Some(FieldOptions {
                    deprecated: Some(true),
                    ..Default::default()
                });
            }

            if let ["of", oneof, ..] = modifiers {
                field.oneof_index = Some(oneof_index(&mut message, oneof)?);
            } else if field.label() == Label::Optional && self.is_opaque(definition.package, kind) {
                // The field's message type is not defined in the schema files, so the field is generated as `bytes`.
                // Mark it as optional, so that an empty message can still be distinguished from an absent one.
                field.proto3_optional = Some(true);
                field.oneof_index = Some(oneof_index(&mut message, &format!("_{name}"))?);
            }
            message.field.push(field);
        }
        Ok(message)
    }

    /// Returns true if the protobuf type `kind` is a message that neither `envoy.txt` nor `others.txt` defines. A field
    /// of such a type is generated as `bytes`, which has the same wire format as a message.
    fn is_opaque(&self, package: &str, kind: &str) -> bool {
        let full = qualified_name(package, kind);
        kind.contains(|letter: char| letter == '.' || letter.is_ascii_uppercase())
            && !self.messages.contains(&full)
            && !self.enums.contains(&full)
    }

    fn field(&self, package: &str, name: &str, number: i32, kind: &str) -> FieldDescriptorProto {
        let mut field = FieldDescriptorProto {
            name: Some(name.to_owned()),
            number: Some(number),
            ..Default::default()
        };
        let full = qualified_name(package, kind);
        field.set_type(match kind {
            "bool" => Type::Bool,
            "bytes" => Type::Bytes,
            "double" => Type::Double,
            "fixed64" => Type::Fixed64,
            "float" => Type::Float,
            "int32" => Type::Int32,
            "int64" => Type::Int64,
            "string" => Type::String,
            "uint32" => Type::Uint32,
            "uint64" => Type::Uint64,
            _ if self.enums.contains(&full) => Type::Enum,
            _ if self.is_opaque(package, kind) => Type::Bytes,
            _ => Type::Message,
        });
        if matches!(field.r#type(), Type::Enum | Type::Message) {
            field.type_name = Some(full);
        }
        field
    }
}

/// Returns the index of the named oneof, creating it if necessary.
fn oneof_index(message: &mut DescriptorProto, name: &str) -> BuildResult<i32> {
    let oneofs = &mut message.oneof_decl;
    let known = oneofs.iter().position(|one| one.name() == name);
    if known.is_none() {
        oneofs.push(OneofDescriptorProto {
            name: Some(name.to_owned()),
            options: None,
        });
    }
    Ok(i32::try_from(known.unwrap_or(oneofs.len() - 1))?)
}

/// Returns the nested key-value message that protobuf descriptors use to represent the map field `name`. The map's keys
/// are strings.
fn map_entry(name: &str, value: FieldDescriptorProto) -> DescriptorProto {
    let words = name.split('_').map(|word| {
        let (first, rest) = word.split_at(word.len().min(1));
        first.to_uppercase() + rest
    });
    let mut key = FieldDescriptorProto {
        name: Some("key".to_owned()),
        number: Some(1),
        ..Default::default()
    };
    key.set_type(Type::String);
    key.set_label(Label::Optional);
    let mut value = FieldDescriptorProto {
        name: Some("value".to_owned()),
        number: Some(2),
        ..value
    };
    value.set_label(Label::Optional);
    DescriptorProto {
        name: Some(words.collect::<String>() + "Entry"),
        field: vec![key, value],
        options: Some(MessageOptions {
            map_entry: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn enumeration(definition: &Definition) -> BuildResult<EnumDescriptorProto> {
    let mut descriptor = EnumDescriptorProto {
        name: Some(last_segment(definition.name).to_owned()),
        ..Default::default()
    };
    for line in &definition.lines {
        let (number, name) = line.split_once(' ').ok_or("an enum value has no name")?;
        let current = name.strip_suffix(" deprecated");
        descriptor.value.push(EnumValueDescriptorProto {
            name: Some(current.unwrap_or(name).to_owned()),
            number: Some(number.parse()?),
            options: current.map(|_| EnumValueOptions {
                deprecated: Some(true),
                ..Default::default()
            }),
        });
    }
    Ok(descriptor)
}

fn service(definition: &Definition) -> BuildResult<ServiceDescriptorProto> {
    let mut descriptor = ServiceDescriptorProto {
        name: Some(definition.name.to_owned()),
        ..Default::default()
    };
    for line in &definition.lines {
        let (name, types) = line
            .split_once(' ')
            .ok_or("a method has no request and response types")?;
        let (request, response) = types
            .split_once(" -> ")
            .ok_or("a method has no response type")?;
        let kind =
            |side: &str| qualified_name(definition.package, side.trim_start_matches("stream "));
        descriptor.method.push(MethodDescriptorProto {
            name: Some(name.to_owned()),
            input_type: Some(kind(request)),
            output_type: Some(kind(response)),
            client_streaming: Some(request.starts_with("stream ")),
            server_streaming: Some(response.starts_with("stream ")),
            options: None,
        });
    }
    Ok(descriptor)
}

/// Returns the message with this name, which may be nested.
fn find_message<'m>(
    messages: &'m mut [DescriptorProto],
    name: &str,
) -> BuildResult<&'m mut DescriptorProto> {
    let (outer, rest) = name.split_once('.').unwrap_or((name, ""));
    let found = messages
        .iter_mut()
        .find(|message| message.name() == outer)
        .ok_or_else(|| format!("{outer} must be defined before its nested types"))?;
    match rest {
        "" => Ok(found),
        rest => find_message(&mut found.nested_type, rest),
    }
}

/// Returns the fully qualified protobuf name of the type `kind`. If `kind` starts with a capital letter, it is relative
/// to `package`. Otherwise it already includes its package.
fn qualified_name(package: &str, kind: &str) -> String {
    if kind.starts_with(|first: char| first.is_ascii_uppercase()) {
        format!(".{package}.{kind}")
    } else {
        format!(".{kind}")
    }
}

fn last_segment(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}
