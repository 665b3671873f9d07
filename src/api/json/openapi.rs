//! The OpenAPI document of the gateway, generated from the protobuf descriptors and the comments in
//! the `.proto` files.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::routes::{ROUTES, Route};

/// The URL path at which the OpenAPI document is served.
pub(super) const PATH: &str = "/v3/openapi.json";

/// Returns the OpenAPI document as JSON. It is built on first use.
pub(super) fn document() -> Bytes {
    static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| build_document().to_string().into());
    DOCUMENT.clone()
}

/// Builds the OpenAPI document for all routes of the gateway.
fn build_document() -> Value {
    let mut schemas = BTreeMap::new();
    let mut paths = Map::new();
    for route in ROUTES.iter() {
        for message in [route.method.input(), route.method.output()] {
            add_schema(&mut schemas, &message);
        }
        paths.insert(format!("/v3{}", route.path), json!({ "post": operation(route) }));
    }
    json!({
        "openapi": "3.0.3",
        "info": {
            "title": "castd",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "etcd's v3 API as JSON. Bytes are in base64, 64-bit numbers are strings, \
                            and fields with default values are left out.",
        },
        "paths": paths,
        "security": [{}, { "token": [] }],
        "components": {
            "schemas": schemas,
            "responses": { "Error": {
                "description": "The gRPC status code and the error text.",
                "content": { "application/json": { "schema": {
                    "type": "object",
                    "properties": {
                        "code": { "type": "integer" },
                        "message": { "type": "string" },
                        "error": { "type": "object" },
                    },
                } } },
            } },
            "securitySchemes": { "token": {
                "type": "apiKey",
                "in": "header",
                "name": "Authorization",
                "description": "The token that /v3/auth/authenticate returns.",
            } },
        },
    })
}

/// The OpenAPI operation that describes a route.
fn operation(route: &Route) -> Value {
    let method = &route.method;
    let output = reference(&method.output());
    let description = if route.is_stream() {
        "A stream: an object on each line. An error ends it."
    } else {
        "The response."
    };
    let schema = if route.is_stream() {
        json!({
            "type": "object",
            "properties": { "result": output, "error": { "type": "object" } },
        })
    } else {
        output
    };
    let comment = comment(&method.parent_file(), method.path());
    json!({
        "operationId": route.path.trim_start_matches('/').replace('/', "_"),
        "tags": [method.parent_service().name()],
        "summary": format!("{}.{}", method.parent_service().name(), method.name()),
        "description": comment,
        "requestBody": {
            "content": { "application/json": { "schema": reference(&method.input()) } },
        },
        "responses": {
            "200": {
                "description": description,
                "content": { "application/json": { "schema": schema } },
            },
            "default": { "$ref": "#/components/responses/Error" },
        },
    })
}

fn reference(message: &MessageDescriptor) -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", message.full_name()) })
}

/// Adds the schemas of a message and of all messages in it.
fn add_schema(schemas: &mut BTreeMap<String, Value>, message: &MessageDescriptor) {
    if schemas.contains_key(message.full_name()) {
        return;
    }
    // Insert a placeholder first, so that a recursive message does not cause endless recursion. For
    // example, a transaction's operations can contain transactions.
    schemas.insert(message.full_name().to_owned(), Value::Null);
    let mut properties = Map::new();
    for field in message.fields() {
        if let Kind::Message(inner) = field.kind() {
            add_schema(schemas, &inner);
        }
        properties.insert(field.name().to_owned(), property(&field));
    }
    let mut schema = json!({ "type": "object", "properties": properties });
    describe(&mut schema, comment(&message.parent_file(), message.path()));
    schemas.insert(message.full_name().to_owned(), schema);
}

/// The schema of one field of a message.
fn property(field: &FieldDescriptor) -> Value {
    let item = match field.kind() {
        Kind::Message(message) => json!({ "allOf": [reference(&message)] }),
        Kind::Enum(values) => {
            let names: Vec<String> = values.values().map(|v| v.name().to_owned()).collect();
            json!({ "type": "string", "enum": names })
        }
        Kind::Bytes => json!({ "type": "string", "format": "byte" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            json!({ "type": "string", "format": "int64" })
        }
        Kind::Uint64 | Kind::Fixed64 => json!({ "type": "string", "format": "uint64" }),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            json!({ "type": "integer", "format": "int32" })
        }
        Kind::Uint32 | Kind::Fixed32 => json!({ "type": "integer", "minimum": 0 }),
        Kind::Float | Kind::Double => json!({ "type": "number" }),
        Kind::String => json!({ "type": "string" }),
    };
    let mut property = match field.cardinality() {
        Cardinality::Repeated => json!({ "type": "array", "items": item }),
        _ => item,
    };
    let file = field.parent_message().parent_file();
    describe(&mut property, comment(&file, field.path()));
    property
}

/// Sets `comment` as the schema's description, unless the comment is empty.
fn describe(schema: &mut Value, comment: String) {
    if !comment.is_empty() {
        schema["description"] = comment.into();
    }
}

/// Returns the comment above a declaration in a `.proto` file, joined into one line. `path` is
/// protobuf's numeric path of the declaration within `file`.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let source = file.file_descriptor_proto().source_code_info.as_ref();
    let Some(source) = source else { return String::new() };
    let location = source.location.iter().find(|location| location.path == path);
    let Some(location) = location else { return String::new() };
    let lines: Vec<&str> = location.leading_comments().lines().map(str::trim).collect();
    lines.join(" ").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_describes_every_path_and_type() {
        let document: Value = serde_json::from_slice(&document()).unwrap();
        let paths = document["paths"].as_object().unwrap();
        assert_eq!(paths.len(), 51);
        let schemas = &document["components"]["schemas"];
        let key = &schemas["etcdserverpb.RangeRequest"]["properties"]["range_end"];
        assert_eq!(key["format"], "byte");
        assert!(key["description"].as_str().unwrap().contains("exclusive end"), "{key}");
        let compares = &schemas["etcdserverpb.TxnRequest"]["properties"]["compare"]["items"];
        assert_eq!(compares["allOf"][0]["$ref"], "#/components/schemas/etcdserverpb.Compare");
    }
}
