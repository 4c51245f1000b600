//! `fpagent cert`: creates, lists and revokes certificates.

use std::{fs::DirBuilder, io, os::unix::fs::DirBuilderExt as _, path::Path};

use credentials::{
    TrustError,
    certificate::save_certificate,
    keys::{Credentials, certificate_request},
    names,
};
use proto::v1::{
    self, CreateCertificateRequest, ListCertificatesRequest, RevokeCertificateRequest,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{
    args::cluster::CertCommand,
    context::Context,
    views::{cluster::CertificateView, time_text},
};
use client::{ask, change, failure::Failure};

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
            // A directory that cannot be created must fail before the cluster signs anything.
            create_private_folder(&folder)?;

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
            let created =
                change!(reach, cluster.create_certificate, request).inspect_err(|_| {
                    // The user needs to know the first failure, not that of the cleanup.
                    let _empty = std::fs::remove_dir(&folder);
                })?;

            save(&folder, &created, key)?;
            print_created(
                context,
                &created.certificate.unwrap_or_default().into(),
                &folder,
            )
        }
        CertCommand::Ls => {
            let certificates = ask!(reach, cluster.list_certificates, ListCertificatesRequest {})?
                .certificates
                .into_iter();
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
            let revoked = change!(reach, cluster.revoke_certificate, request)?;
            let view = CertificateView::from(revoked);
            if context.for_people() {
                return context.say(format_args!("{} ({}) revoked", view.name, view.id));
            }
            context.data(&view)
        }
    }
}

fn create_private_folder(folder: &Path) -> Result<(), Failure> {
    DirBuilder::new()
        .mode(0o700)
        .create(folder)
        .map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::usage(
                format!("{} exists already", folder.display()),
                "choose another directory with --out",
            ),
            _ => TrustError::file("make", folder)(error).into(),
        })
}

fn print_created(context: &Context, view: &CertificateView, folder: &Path) -> Result<(), Failure> {
    if !context.for_people() {
        return context.data(view);
    }

    context.say(format_args!(
        "{} is {} until {}.",
        view.name,
        view.role,
        time_text(view.expires_at)
    ))?;
    context.say(format_args!(
        "  use it              fpagent --addr https://HOST:PORT --certs {} …",
        folder.display()
    ))
}

/// Checks that the new certificate belongs to `key`, and writes the files for `--certs`.
fn save(
    folder: &Path,
    created: &v1::CreateCertificateResponse,
    key: PrivateKeyDer<'static>,
) -> Result<(), TrustError> {
    let credentials = Credentials {
        certificate: CertificateDer::from(created.der.to_vec()),
        key,
    };
    credentials.check()?;

    let authority = CertificateDer::from(created.authority_certificate.to_vec());
    save_certificate(&authority, &folder.join("ca.pem"))?;
    credentials.save(&folder.join("cert.pem"), &folder.join("key.pem"))
}
