//! Describes the JSON API in OpenAPI 3.1, from the protobuf descriptors and their comments.

use prost_reflect::{
    DescriptorPool, EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    MethodDescriptor,
};
use serde_json::{Map, Value, json};

use crate::{
    answer::JSON,
    connect::{PACKAGE, wire::LINES},
};

/// Returns the description as JSON.
pub fn describe(api: &DescriptorPool) -> String {
    let error = json!({"type": "object", "properties": {
        "code": {"type": "string"},
        "message": {"type": "string"},
        "details": {"type": "array", "items": {"type": "object"}},
    }});
    let whole = json!({
        "openapi": "3.1.0",
        "info": {"title": "Forky Pig", "version": PACKAGE},
        "security": [{"key": []}],
        "paths": paths(api),
        "components": {
            "schemas": schemas(api),
            "responses": {"Error": {"description": "The call failed.", "content": {JSON: {"schema": error}}}},
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer"}},
        },
    });
    format!("{whole:#}\n")
}

fn paths(api: &DescriptorPool) -> Map<String, Value> {
    let mut paths = Map::new();
    // A host joins with a token, never with a key.
    for service in api
        .services()
        .filter(|service| service.package_name() == PACKAGE && service.name() != "JoinService")
    {
        for method in service.methods() {
            paths.insert(
                format!("/{}/{}", service.full_name(), method.name()),
                json!({"post": operation(&method)}),
            );
        }
    }
    paths
}

fn schemas(api: &DescriptorPool) -> Map<String, Value> {
    let messages = api
        .all_messages()
        .filter(|message| message.package_name() == PACKAGE && !message.is_map_entry())
        .map(|message| (message.name().to_owned(), object(&message)));
    let enums = api
        .all_enums()
        .filter(|kind| kind.package_name() == PACKAGE)
        .map(|kind| (kind.name().to_owned(), enumeration(&kind)));
    messages.chain(enums).collect()
}

fn operation(method: &MethodDescriptor) -> Value {
    let streams = method.is_client_streaming() || method.is_server_streaming();
    json!({
        "operationId": method.name(),
        "tags": [method.parent_service().name()],
        "description": comment(&method.parent_file(), method.path()),
        "requestBody": {"required": true, "content": content(method.input(), method.is_client_streaming())},
        "responses": {
            "200": {"description": "The answer.", "content": content(method.output(), streams)},
            "default": {"$ref": "#/components/responses/Error"},
        },
    })
}

fn content(message: MessageDescriptor, is_stream: bool) -> Value {
    let media_type = if is_stream { LINES } else { JSON };
    json!({media_type: {"schema": reference(message.name())}})
}

fn enumeration(kind: &EnumDescriptor) -> Value {
    let names: Value = kind.values().map(|value| value.name().to_owned()).collect();
    let description = comment(&kind.parent_file(), kind.path());
    json!({"type": "string", "enum": names, "description": description})
}

fn object(message: &MessageDescriptor) -> Value {
    let properties: Value = message
        .fields()
        .map(|field| (field.json_name().to_owned(), property(&field)))
        .collect();
    json!({"type": "object", "description": comment(&message.parent_file(), message.path()), "properties": properties})
}

fn property(field: &FieldDescriptor) -> Value {
    let mut schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({"type": "object", "additionalProperties": value(entry.map_entry_value_field().kind())})
        }
        kind if field.is_list() => json!({"type": "array", "items": value(kind)}),
        kind => value(kind),
    };
    schema["description"] = comment(&field.parent_file(), field.path()).into();
    schema
}

/// The schema of a value in protobuf's JSON mapping.
fn value(kind: Kind) -> Value {
    match kind {
        Kind::Bool => json!({"type": "boolean"}),
        Kind::String => json!({"type": "string"}),
        Kind::Bytes => json!({"type": "string", "format": "byte"}),
        Kind::Double | Kind::Float => json!({"type": "number"}),
        Kind::Int32 | Kind::Uint32 | Kind::Sint32 | Kind::Fixed32 | Kind::Sfixed32 => {
            json!({"type": "integer"})
        }
        Kind::Int64 | Kind::Uint64 | Kind::Sint64 | Kind::Fixed64 | Kind::Sfixed64 => {
            json!({"type": "string", "format": "int64"})
        }
        Kind::Message(descriptor) if descriptor.full_name() == "google.protobuf.Timestamp" => {
            json!({"type": "string", "format": "date-time"})
        }
        Kind::Message(descriptor) => reference(descriptor.name()),
        Kind::Enum(descriptor) => reference(descriptor.name()),
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut places = file
        .file_descriptor_proto()
        .source_code_info
        .iter()
        .flat_map(|info| &info.location);
    let text = places
        .find(|place| place.path == path)
        .map_or("", |place| place.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::*;

    #[test]
    fn the_file_in_the_documentation_is_current() {
        let text = describe(&DescriptorPool::decode(proto::FILE_DESCRIPTOR_SET).unwrap());
        let whole: Value = serde_json::from_str(&text).unwrap();
        for reference in text
            .split("\"#")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
        {
            assert!(
                whole.pointer(reference).is_some(),
                "{reference} does not exist"
            );
        }
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/openapi.json");
        if env::var_os("FP_WRITE_DOCS").is_some() {
            fs::write(file, &text).unwrap();
        }
        let stored: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        assert!(stored == whole, "run this test with FP_WRITE_DOCS=1");
    }
}
