//! Web addresses for the ports of guests: a reverse proxy.

mod access;
mod address;
mod headers;
mod pool;

use std::sync::Arc;

use hyper::{StatusCode, header, upgrade};
use hyper_util::rt::TokioIo;
use tokio::{io::copy_bidirectional, sync::OwnedSemaphorePermit};
use tonic::{Code, Status, body::Body};

pub use self::address::Address;
use self::pool::Pool;
use crate::{
    admission::Visit,
    answer::{self, Answer},
    body::Request,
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

    pub async fn answer(&self, visit: Visit<'_>, address: &Address, request: Request) -> Answer {
        self.pass(visit, address, request)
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
                        answer = answer::problem(StatusCode::BAD_GATEWAY, status.message())
                    }
                    _ => {}
                }
                answer
            })
    }

    async fn pass(
        &self,
        visit: Visit<'_>,
        address: &Address,
        mut request: Request,
    ) -> Result<Answer, Status> {
        let (caller, vm) = access::admit(visit, address, &request).await?;
        let outside = upgrade::on(&mut request);
        let connection = request
            .extensions_mut()
            .remove::<Arc<OwnedSemaphorePermit>>();
        headers::for_guest(&mut request, visit.from.ip(), self.scheme)?;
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
