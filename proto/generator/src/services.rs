//! Generates a client, a server and a trait for each gRPC service.
//!
//! They are named and used like those of `tonic-build`, but each method only converts its messages and calls `src/rpc`,
//! whose header says why. A server's methods return their message or stream as it is: none sends metadata.

use std::collections::BTreeSet;

use prost_build::{Comments, Method, Service, ServiceGenerator};

pub struct Generator {
    /// The full names of the messages that already implement `Payload`.
    payloads: BTreeSet<String>,
    /// The full names of the messages that have `find_needs`.
    needy: BTreeSet<String>,
}

impl Generator {
    pub fn new(needy: BTreeSet<String>) -> Self {
        Self {
            payloads: BTreeSet::new(),
            needy,
        }
    }
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, code: &mut String) {
        for method in &service.methods {
            for (full_name, rust_type) in [
                (&method.input_proto_type, &method.input_type),
                (&method.output_proto_type, &method.output_type),
            ] {
                if self.payloads.insert(full_name.clone()) {
                    let finder = if self.needy.contains(&full_name[1..]) {
                        ", find_needs"
                    } else {
                        ""
                    };
                    *code += &format!("crate::rpc::codec::payload!({rust_type}{finder});\n");
                }
            }
        }

        *code += &client(&service);
        *code += &server(&service);
    }
}

fn client(service: &Service) -> String {
    let name = &service.name;
    let module = heck::AsSnakeCase(name);
    let methods = for_each_method(service, client_method);

    format!(
        "pub mod {module}_client {{
            crate::rpc::client::client!({name}Client);

            impl {name}Client {{
                {methods}
            }}
        }}\n"
    )
}

fn client_method(method: &Method, path: &str) -> String {
    let name = &method.name;
    let docs = docs(&method.comments);
    let input = from_submodule(&method.input_type);
    let output = from_submodule(&method.output_type);

    let (parameter, request) = if method.client_streaming {
        (
            format!("tonic::IntoStreamingRequest<Message = {input}>"),
            "request.into_streaming_request().map(crate::rpc::client::many)",
        )
    } else {
        (
            format!("tonic::IntoRequest<{input}>"),
            "request.into_request().map(crate::rpc::client::one)",
        )
    };
    let (response, call) = if method.server_streaming {
        (format!("tonic::Streaming<{output}>"), "call_for_stream")
    } else {
        (output, "call_for_message")
    };

    format!(
        "{docs}pub fn {name}(&mut self, request: impl {parameter}) -> crate::rpc::Reply<'_, {response}> {{
            self.0.{call}({path:?}, {request})
        }}\n"
    )
}

fn server(service: &Service) -> String {
    let name = &service.name;
    let full_name = full_name(service);
    let module = heck::AsSnakeCase(name);
    let docs = docs(&service.comments);
    let methods = for_each_method(service, |method, _| trait_method(method));
    let routes = for_each_method(service, route);

    format!(
        "pub mod {module}_server {{
            use crate::rpc::server;

            {docs}pub trait {name}: Send + Sync + 'static {{
                {methods}
            }}

            pub const SERVICE_NAME: &str = {full_name:?};

            server::server!({name}Server, {name}, SERVICE_NAME, route);

            fn route<T: {name}>(service: std::sync::Arc<T>, call: server::Call) -> server::HttpReply {{
                match call.path() {{
                    {routes}
                    _ => server::unimplemented(),
                }}
            }}
        }}\n"
    )
}

/// Not with `async_trait`: its bounds on lifetimes keep the compiler from caching that a type is `Send`. It then checks all
/// of a node's types again for each method, which takes longer than the rest of the daemon's compilation.
fn trait_method(method: &Method) -> String {
    let name = &method.name;
    let docs = docs(&method.comments);

    let mut input = from_submodule(&method.input_type);
    if method.client_streaming {
        input = format!("tonic::Streaming<{input}>");
    }

    let mut output = from_submodule(&method.output_type);
    if method.server_streaming {
        output = format!("crate::rpc::Answers<{output}>");
    }

    format!(
        "{docs}fn {name}(&self, request: tonic::Request<{input}>)
            -> impl Future<Output = Result<{output}, tonic::Status>> + Send;\n"
    )
}

/// Returns the match arm that passes a call to the trait's method.
fn route(method: &Method, path: &str) -> String {
    let name = &method.name;
    let (receive, request) = if method.client_streaming {
        ("receive_stream", "request")
    } else {
        ("receive_message", "server::decode(request)?")
    };
    let responses = if method.server_streaming {
        "server::many(answer)"
    } else {
        "server::one(Box::new(answer))"
    };

    format!(
        "{path:?} => call.{receive}(Box::new(move |request| Box::pin(async move {{
            let answer = T::{name}(&service, {request}).await?;
            Ok(tonic::Response::new({responses}))
        }}))),\n"
    )
}

/// Joins the code that `generate` returns for each method and its HTTP path.
fn for_each_method(service: &Service, generate: fn(&Method, &str) -> String) -> String {
    let service_name = full_name(service);
    service
        .methods
        .iter()
        .map(|method| generate(method, &format!("/{service_name}/{}", method.proto_name)))
        .collect()
}

fn full_name(service: &Service) -> String {
    format!("{}.{}", service.package, service.proto_name)
}

/// Returns the path of a message's type as seen from the module of a client or server.
fn from_submodule(rust_type: &str) -> String {
    if rust_type == "()" || rust_type.starts_with("::") {
        rust_type.to_owned()
    } else {
        format!("super::{rust_type}")
    }
}

fn docs(comments: &Comments) -> String {
    let mut docs = String::new();
    comments.append_with_indent(0, &mut docs);
    docs
}
