//! Admits and routes the requests to `E2B_SANDBOX_URL`.

use guest::sandbox::What;
use hyper::{Method, StatusCode, header};
use tonic::{Code, Status};

use super::{files, guest::Call, metrics, rpc, signed};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Query, Request},
    sandbox::{Sandbox, vm_of},
    token::Purpose,
};

/// Answers a request for commands or files. `id` is missing in signed URLs.
pub async fn in_guest(
    unauthenticated: Unauthenticated<'_>,
    id: Option<&str>,
    request: Request,
) -> Answer {
    let query = Query::of(&request);
    let is_signed = request.uri().path() == "/files" && query.get("signature").is_some();
    let answered = if is_signed && request.method() == Method::OPTIONS {
        Ok(answer::nothing())
    } else {
        route(unauthenticated, id, is_signed, &query, request).await
    };

    let mut answer = answered.unwrap_or_else(|status| match status.code() {
        Code::Unavailable => answer::problem(StatusCode::BAD_GATEWAY, status.message()),
        Code::OutOfRange => answer::problem(StatusCode::INSUFFICIENT_STORAGE, status.message()),
        _ => answer::failure(&status),
    });
    if is_signed {
        // Signed URLs are made for browsers, and need no other credentials.
        answer::set(&mut answer, header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");
        answer::set(
            &mut answer,
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            "content-type, content-encoding",
        );
    }
    answer
}

async fn route(
    unauthenticated: Unauthenticated<'_>,
    id: Option<&str>,
    is_signed: bool,
    query: &Query,
    request: Request,
) -> Result<Answer, Status> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let (caller, vm) = match (is_signed, id.and_then(vm_of)) {
        (true, vm) => signed::admit(unauthenticated, vm, &method, query).await?,
        (false, Some(vm)) => {
            let token = body::header(request.headers(), "x-access-token");
            (
                unauthenticated
                    .with_token(token, vm.0, Purpose::Guest)
                    .await?,
                vm,
            )
        }
        (false, None) => {
            return Err(
                unauthenticated.refuse("the request has neither a sandbox's id nor a signature")
            );
        }
    };
    let caller = unauthenticated.count(caller)?;

    if path == "/health" {
        // Clients ask this after a broken stream, to learn whether the sandbox was killed or paused.
        caller.agent.settled(vm).await?;
        caller.agent.await_timeout(vm).await;
    }
    let sandbox = caller
        .agent
        .find(|state| Sandbox::of(state, vm).filter(Sandbox::answers))
        .await?;
    // The clients look for the words "was not found".
    let sandbox = sandbox.ok_or_else(|| {
        Status::unavailable("the sandbox was not found: it has ended or is paused")
    })?;

    match (method, path.as_str()) {
        (Method::GET, "/health") => Ok(answer::nothing()),
        (Method::GET, "/files") => files::download(&caller, vm, query, request.headers()).await,
        (Method::POST, "/files") => files::upload(&caller, vm, query, request).await,
        (Method::POST, "/files/compose") => {
            files::compose(&caller, vm, body::json(request).await?).await
        }
        (Method::GET, "/metrics") => metrics::current(&caller, &sandbox).await,
        (Method::GET, "/envs") => {
            let about = sandbox.variables();
            let variables = Call::once(&caller, vm, What::Environment { about }).await?;
            Ok(answer::whole(StatusCode::OK, answer::JSON, variables))
        }
        _ => rpc::answer(&caller, &sandbox, request).await,
    }
}
