//! `fpagent cert`: creates, lists and revokes certificates.

use std::{fs::DirBuilder, io, os::unix::fs::DirBuilderExt as _, path::Path};

use proto::v1::{
    self, CreateCertificateRequest, ListCertificatesRequest, RevokeCertificateRequest,
};
use rustls::pki_types::CertificateDer;
use trust::{
    TrustError,
    authority::{Credentials, certificate_request, save_certificate},
    names,
};

use crate::{
    args::cluster::CertCommand,
    context::Context,
    views::{cluster::CertificateView, time_text},
};
use client::failure::Failure;

pub(crate) async fn run(context: &Context, command: CertCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        CertCommand::Create {
            name,
            role,
            owner,
            ttl,
            out,
            replace,
            change,
        } => {
            names::check_name(&name).map_err(|error| Failure::usage(error, ""))?;
            let folder = out.unwrap_or_else(|| (&name).into());
            // Create the directory before the cluster signs anything. Only its owner can read the
            // key.
            DirBuilder::new()
                .mode(0o700)
                .create(&folder)
                .map_err(|error| match error.kind() {
                    io::ErrorKind::AlreadyExists => Failure::usage(
                        format!("{} exists already", folder.display()),
                        "choose another directory with --out",
                    ),
                    _ => TrustError::file("make", &folder)(error).into(),
                })?;
            let (key, csr) = certificate_request()?;
            let request = CreateCertificateRequest {
                name,
                owner,
                role: v1::Role::from(role).into(),
                // The API takes 0 as "use the default", so round a shorter time up to 1 s.
                ttl_seconds: ttl.as_secs().max(1),
                csr: csr.into(),
                request_id: change.id(),
                replace,
            };
            let created = reach.change(&request.request_id, async |attempt| {
                let request = attempt.request(request.clone());
                attempt.cluster().create_certificate(request).await
            });
            let created = match created.await {
                Ok(created) => created,
                Err(failure) => {
                    // The directory is still empty. The user needs to know the first failure, not
                    // that of the cleanup.
                    let _empty = std::fs::remove_dir(&folder);
                    return Err(failure);
                }
            };
            let credentials = Credentials {
                certificate: CertificateDer::from(created.der.to_vec()),
                key,
            };
            credentials.check()?;
            let authority = CertificateDer::from(created.authority_certificate.to_vec());
            save(&folder, &credentials, &authority)?;
            let view = CertificateView::from(created.certificate.unwrap_or_default());
            if !context.for_people() {
                return context.data(&view);
            }
            let shown = folder.display();
            context.say(format_args!(
                "{} is {} until {}.",
                view.name,
                view.role,
                time_text(view.expires_at)
            ))?;
            context.say(format_args!(
                "  use it              fpagent --addr https://HOST:PORT --certs {shown} …"
            ))
        }
        CertCommand::Ls => {
            let listed = reach.call(async |attempt| {
                let request = attempt.request(ListCertificatesRequest {});
                attempt.cluster().list_certificates(request).await
            });
            let certificates = listed.await?.certificates.into_iter();
            let certificates: Vec<_> = certificates.map(CertificateView::from).collect();
            context.list(&certificates)
        }
        CertCommand::Revoke {
            certificate,
            change,
        } => {
            let request = RevokeCertificateRequest {
                certificate,
                request_id: change.id(),
            };
            let revoked = reach.change(&request.request_id, async |attempt| {
                let request = attempt.request(request.clone());
                attempt.cluster().revoke_certificate(request).await
            });
            let view = CertificateView::from(revoked.await?);
            if context.for_people() {
                return context.say(format_args!("{} ({}) revoked", view.name, view.id));
            }
            context.data(&view)
        }
    }
}

fn save(
    folder: &Path,
    credentials: &Credentials,
    authority: &CertificateDer<'_>,
) -> Result<(), TrustError> {
    save_certificate(authority, &folder.join("ca.pem"))?;
    credentials.save(&folder.join("cert.pem"), &folder.join("key.pem"))
}
