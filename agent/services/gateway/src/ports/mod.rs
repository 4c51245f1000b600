//! Web addresses for the ports of guests: a reverse proxy.

mod access;
mod address;
mod headers;
mod https;
mod pool;

use std::sync::Arc;

use hyper::{StatusCode, header, upgrade};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::{io::copy_bidirectional, sync::OwnedSemaphorePermit};
use tonic::{Code, Status, body::Body};

pub use self::address::Address;
use self::pool::Pool;
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer, Problem},
    body::Request,
    sandbox::{is_id, masked_host},
};

/// The proxy.
pub struct Ports {
    pool: Pool,
    scheme: &'static str,
}

impl Ports {
    pub fn new(has_tls: bool) -> Self {
        Self {
            pool: Pool::default(),
            scheme: if has_tls { "https" } else { "http" },
        }
    }

    pub fn tidy(&self) {
        self.pool.tidy();
    }

    pub async fn answer(
        &self,
        unauthenticated: Unauthenticated<'_>,
        address: &Address,
        request: Request,
    ) -> Answer {
        self.pass(unauthenticated, address, request)
            .await
            .unwrap_or_else(|status| {
                let mut answer = answer::failure(&status);
                match status.code() {
                    Code::Unauthenticated => answer::set(
                        &mut answer,
                        header::WWW_AUTHENTICATE,
                        r#"Basic realm="API key as the password""#,
                    ),
                    Code::Aborted | Code::FailedPrecondition => {
                        answer = bad_gateway(address, status.message())
                    }
                    _ => {}
                }
                answer
            })
    }

    async fn pass(
        &self,
        unauthenticated: Unauthenticated<'_>,
        address: &Address,
        mut request: Request,
    ) -> Result<Answer, Status> {
        let (caller, vm) = access::admit(unauthenticated, address, &request).await?;
        let outside = upgrade::on(&mut request);
        let connection = request
            .extensions_mut()
            .remove::<Arc<OwnedSemaphorePermit>>();

        headers::for_guest(&mut request, unauthenticated.from.ip(), self.scheme)?;
        if let Some(mask) = vm
            .serving
            .sandbox
            .as_ref()
            .and_then(|sandbox| sandbox.host_mask.as_ref())
        {
            request
                .headers_mut()
                .insert(header::HOST, masked_host(mask, address.port)?);
        }

        let (mut answer, place) = self.pool.send(&caller, &vm, address.port, request).await?;
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            let inside = upgrade::on(&mut answer);
            tokio::spawn(async move {
                let _counted = (connection, place);
                if let Ok((outside, inside)) = tokio::try_join!(outside, inside) {
                    // An error closes both sides, which is all that can be done about it.
                    let _ended =
                        copy_bidirectional(&mut TokioIo::new(outside), &mut TokioIo::new(inside))
                            .await;
                }
            });
        } else {
            headers::remove_hop(answer.headers_mut());
        }

        // In HTTP/1.0, the client could not tell a broken answer from a complete one.
        *answer.version_mut() = hyper::Version::HTTP_11;
        Ok(answer.map(Body::new))
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UnreachablePort<'a> {
    #[serde(flatten)]
    problem: Problem,
    sandbox_id: &'a str,
    port: u16,
}

/// The answer for a port that cannot be reached. Programs for E2B read the sandbox's id from it.
fn bad_gateway(address: &Address, message: &str) -> Answer {
    let status = StatusCode::BAD_GATEWAY;
    if !is_id(&address.vm) {
        return answer::problem(status, message);
    }

    let unreachable = UnreachablePort {
        problem: Problem::new(status, message),
        sandbox_id: &address.vm,
        port: address.port,
    };
    answer::json(status, &unreachable)
}
