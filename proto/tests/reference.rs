//! Keeps docs/api.md up to date: it contains the calls and messages of the public API with the comments of the `.proto`
//! files. `FP_WRITE_DOCS=1` writes it anew.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test is a failure with a place"
)]

use std::{collections::BTreeMap, env, fmt::Write as _, fs, path::Path};

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

const INTRODUCTION: &str = r#"# The gRPC API `forkypig.v1`

Every agent serves this API at its `--listen` address (mutual TLS) and on its Unix socket. Agents support gRPC
reflection. The `.proto` files are in `proto/proto/forkypig/v1/`.

This page is generated from their comments: correct them there, then run `deploy/generate.sh` and
`FP_WRITE_DOCS=1 cargo test -p fp-proto --test reference`.

## JSON

The [HTTP gateway](guides/http.md) serves each call as `POST /forkypig.v1.SERVICE/CALL`, by the
[Connect protocol](https://connectrpc.com/docs/protocol) and by gRPC, with an API key. [openapi.json](openapi.json)
describes the calls, and the gateway serves it at `/openapi.json`.

```
call() { curl -sS --oauth2-bearer $FORKYPIG_KEY $FORKYPIG_URL/forkypig.v1.$1 --json "$2"; }
call VmService/Fork '{"source": "web", "count": 2, "keep": {"ttlMs": 600000}}' | jq -r '.children[].name'
call VmService/ListVms '{}' | jq -r '.vms[].name'
call GuestService/Exec '{"start": {"vm": "web-1", "argv": ["dW5hbWU="]}}' | jq -j '.output // "" | @base64d'
call VmService/GetVm '{"vm": "missing"}' | jq -r .code
```

Messages use protobuf's JSON form: names in lowerCamelCase, `bytes` in base64 (`dW5hbWU=` is `uname`), and 64-bit numbers
as strings. Answers leave out empty fields. Unknown fields in requests are refused. An error has `code`, `message` and
`details`, whose `debug` holds the [reason](#reason) and a hint.

Streams use Connect's envelopes with `application/connect+json`. With `application/json`, they have one message in each
line instead. If such a stream fails after it has begun, its last line is `{"error": …}`.

Each call also works over a WebSocket at its path, with one JSON message in each frame. Offer two subprotocols:
`forkypig.v1`, and the key. Closing the socket cancels the call, but not earlier than 5 s after the last message, so
that this message arrives.
"#;

/// Numbers of fields in the descriptors' own descriptor, of which paths to comments consist.
mod number {
    pub const FILE_MESSAGE: i32 = 4;
    pub const FILE_ENUM: i32 = 5;
    pub const FILE_SERVICE: i32 = 6;
    pub const SERVICE_METHOD: i32 = 2;
    pub const MESSAGE_FIELD: i32 = 2;
    pub const MESSAGE_MESSAGE: i32 = 3;
    pub const MESSAGE_ENUM: i32 = 4;
    pub const ENUM_VALUE: i32 = 2;
}

/// The page, and the comments of the current file by their path.
struct Page {
    text: String,
    comments: BTreeMap<Vec<i32>, String>,
}

impl Page {
    /// Returns the comment of the element at `path`, as one line.
    fn comment(&self, path: &[i32]) -> String {
        let comment = self.comments.get(path).map_or("", String::as_str);
        let words: Vec<&str> = comment.split_whitespace().collect();
        words.join(" ")
    }

    fn heading(&mut self, level: &str, name: &str, path: &[i32]) {
        let comment = self.comment(path);
        write!(self.text, "\n{level} {name}\n\n").unwrap();
        if !comment.is_empty() {
            writeln!(self.text, "{comment}\n").unwrap();
        }
    }

    fn row(&mut self, cells: &[&str]) {
        let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
        writeln!(self.text, "| {} |", cells.join(" | ")).unwrap();
    }

    fn file(&mut self, file: &FileDescriptorProto) {
        for (index, service) in (0..).zip(&file.service) {
            let path = [number::FILE_SERVICE, index];
            self.heading("##", service.name(), &path);
            self.row(&["call", "request", "response", ""]);
            self.row(&["---", "---", "---", "---"]);
            for (index, method) in (0..).zip(&service.method) {
                let comment = self.comment(&[&path[..], &[number::SERVICE_METHOD, index]].concat());
                let message = |name: &str, is_stream| match is_stream {
                    true => format!("stream of `{}`", short(name)),
                    false => format!("`{}`", short(name)),
                };
                let request = message(method.input_type(), method.client_streaming());
                let response = message(method.output_type(), method.server_streaming());
                self.row(&[
                    &format!("`{}`", method.name()),
                    &request,
                    &response,
                    &comment,
                ]);
            }
        }
        for (index, message) in (0..).zip(&file.message_type) {
            self.message(message, "", &[number::FILE_MESSAGE, index]);
        }
        for (index, one) in (0..).zip(&file.enum_type) {
            self.enumeration(one, "", &[number::FILE_ENUM, index]);
        }
    }

    fn message(&mut self, message: &DescriptorProto, within: &str, path: &[i32]) {
        // The generated messages of map fields.
        if message
            .options
            .as_ref()
            .is_some_and(|options| options.map_entry())
        {
            return;
        }
        let name = format!("{within}{}", message.name());
        self.heading("###", &name, path);
        if !message.field.is_empty() {
            self.row(&["field", "type", ""]);
            self.row(&["---", "---", "---"]);
        }
        for (index, field) in (0..).zip(&message.field) {
            let comment = self.comment(&[path, &[number::MESSAGE_FIELD, index]].concat());
            self.row(&[
                &format!("`{}`", field.name()),
                &kind(field, message),
                &comment,
            ]);
        }
        let within = format!("{name}.");
        for (index, inner) in (0..).zip(&message.nested_type) {
            self.message(
                inner,
                &within,
                &[path, &[number::MESSAGE_MESSAGE, index]].concat(),
            );
        }
        for (index, inner) in (0..).zip(&message.enum_type) {
            self.enumeration(
                inner,
                &within,
                &[path, &[number::MESSAGE_ENUM, index]].concat(),
            );
        }
    }

    fn enumeration(&mut self, one: &EnumDescriptorProto, within: &str, path: &[i32]) {
        self.heading("###", &format!("{within}{}", one.name()), path);
        self.row(&["value", ""]);
        self.row(&["---", "---"]);
        for (index, value) in (0..).zip(&one.value) {
            let comment = self.comment(&[path, &[number::ENUM_VALUE, index]].concat());
            self.row(&[&format!("`{}`", value.name()), &comment]);
        }
    }
}

/// Returns a type's name without the package of this API.
fn short(name: &str) -> &str {
    name.trim_start_matches(".forkypig.v1.")
        .trim_start_matches('.')
}

/// Returns the type of a field, as in a `.proto` file.
fn kind(field: &FieldDescriptorProto, message: &DescriptorProto) -> String {
    let name = short(field.type_name());
    let entry = message.nested_type.iter().find(|inner| {
        name.ends_with(&format!("{}.{}", message.name(), inner.name()))
            && inner
                .options
                .as_ref()
                .is_some_and(|options| options.map_entry())
    });
    if let Some(entry) = entry {
        let [key, value] = &entry.field[..] else {
            panic!("{name} is no map entry");
        };
        return format!("map of {} to {}", kind(key, entry), kind(value, entry));
    }
    let one = match field.r#type() {
        Type::Message | Type::Enum => format!("`{name}`"),
        scalar => scalar
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_lowercase(),
    };
    match field.label() {
        Label::Repeated => format!("repeated {one}"),
        _ if field.oneof_index.is_some() && !field.proto3_optional() => {
            let choice = &message.oneof_decl[field.oneof_index() as usize];
            format!("{one}, one of `{}`", choice.name())
        }
        _ if field.proto3_optional() => format!("optional {one}"),
        _ => one,
    }
}

#[test]
fn the_reference_of_the_api_is_up_to_date() {
    let mut compiled = FileDescriptorSet::decode(proto::FILE_DESCRIPTOR_SET).unwrap();
    compiled.file.sort_by(|a, b| a.name.cmp(&b.name));
    let mut page = Page {
        text: INTRODUCTION.to_owned(),
        comments: BTreeMap::new(),
    };
    for file in &compiled.file {
        if file.package() != "forkypig.v1" {
            continue;
        }
        let places = file.source_code_info.iter().flat_map(|info| &info.location);
        page.comments = places
            .map(|place| {
                let comment = [place.leading_comments(), place.trailing_comments()].concat();
                (place.path.clone(), comment)
            })
            .collect();
        page.file(file);
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/api.md");
    if env::var_os("FP_WRITE_DOCS").is_some() {
        fs::write(&file, &page.text).unwrap();
    }
    assert!(
        fs::read_to_string(&file).unwrap_or_default() == page.text,
        "docs/api.md is out of date: run FP_WRITE_DOCS=1 cargo test -p fp-proto --test reference"
    );
}
