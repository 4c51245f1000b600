//! `fpagent authority`: shows and replaces the certificate authority.

use proto::v1::{
    FinishAuthorityRequest, GetAuthorityRequest, ListCertificatesRequest, ListKeysRequest,
    ListTokensRequest, ReplaceAuthorityRequest, Token,
};

use crate::{
    args::cluster::AuthorityCommand,
    context::Context,
    views::{authority::AuthorityView, cluster::CertificateView},
};
use client::{ask, change, failure::Failure, reach::Reach};

pub(crate) async fn run(context: &Context, command: AuthorityCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        AuthorityCommand::Show => print(context, &get(&reach).await?),
        AuthorityCommand::Replace {
            compromised,
            change,
        } => {
            let request = ReplaceAuthorityRequest {
                compromised,
                request_id: change.id(),
            };
            let replaced = change!(reach, cluster.replace_authority, request)?;

            let view = AuthorityView::from(replaced);
            if !context.for_people() {
                return context.data(&view);
            }
            context.lines(&view.lines())?;
            context
                .say("\nThe nodes take over the new authority by themselves, within seconds.")?;
            context.say("  show the progress   fpagent authority show")?;
            context
                .say("  renew certificates  fpagent cert ls; then cert create NAME --replace")?;
            context.say("  finish              fpagent authority finish")
        }
        AuthorityCommand::Finish { force, yes, change } => {
            if !yes {
                return preview_finish(context, &reach, force).await;
            }

            let request = FinishAuthorityRequest {
                force,
                request_id: change.id(),
            };
            let finished = change!(reach, cluster.finish_authority, request)?;
            print(context, &finished.into())
        }
    }
}

fn print(context: &Context, view: &AuthorityView) -> Result<(), Failure> {
    if context.for_people() {
        context.lines(&view.lines())
    } else {
        context.data(view)
    }
}

async fn get(reach: &Reach) -> Result<AuthorityView, Failure> {
    let shown = ask!(reach, cluster.get_authority, GetAuthorityRequest {})?;
    Ok(AuthorityView::from(shown))
}

/// Prints what finishing the replacement would make invalid. Changes nothing.
async fn preview_finish(context: &Context, reach: &Reach, force: bool) -> Result<(), Failure> {
    let view = get(reach).await?;
    let (Some(old), "renewing") = (&view.other, view.phase) else {
        return Err(Failure::refused(
            format!("there is nothing to finish: the phase is {:?}", view.phase),
            "start with `fpagent authority replace`, and see `fpagent authority show`",
        ));
    };

    let certificates = certificates_of(reach, &old.fingerprint).await?;
    let tokens = tokens_of(reach, &old.fingerprint).await?;
    let nodes: Vec<&str> = view.behind().collect();

    if context.for_people() {
        say_what_ends(context, &certificates, &tokens, &nodes, force)?;
    } else {
        context.data(&serde_json::json!({
            "done": false, "certificates": certificates, "tokens": tokens, "nodes": nodes,
        }))?;
    }

    Err(Failure::refused(
        format!("the authority {} would no longer be trusted", old.short()),
        "nothing was changed; read the above, and add --yes to do it",
    ))
}

/// Lists the certificates and API keys of an authority, except revoked ones.
async fn certificates_of(
    reach: &Reach,
    fingerprint: &str,
) -> Result<Vec<CertificateView>, Failure> {
    let certificates = ask!(reach, cluster.list_certificates, ListCertificatesRequest {})?
        .certificates
        .into_iter();
    let listed = ask!(reach, gateway.list_keys, ListKeysRequest {})?;

    Ok(certificates
        .chain(listed.keys)
        .map(CertificateView::from)
        .filter(|certificate| {
            certificate.authority == fingerprint && certificate.revoked_at.is_none()
        })
        .collect())
}

async fn tokens_of(reach: &Reach, fingerprint: &str) -> Result<Vec<Token>, Failure> {
    let tokens = ask!(reach, cluster.list_tokens, ListTokensRequest {})?.tokens;
    Ok(tokens
        .into_iter()
        .filter(|token| token.authority == fingerprint)
        .collect())
}

fn say_what_ends(
    context: &Context,
    certificates: &[CertificateView],
    tokens: &[Token],
    nodes: &[&str],
    force: bool,
) -> Result<(), Failure> {
    if certificates.is_empty() && tokens.is_empty() && nodes.is_empty() {
        return context.say("nothing uses the old authority any more");
    }

    for CertificateView { id, name, role, .. } in certificates {
        context.say(format_args!(
            "the certificate {id} of {name} ({role}) will end"
        ))?;
    }
    for token in tokens {
        context.say(format_args!("the join token {} will end", token.id))?;
    }

    let consequence = if force {
        ": it will have to join again"
    } else {
        ""
    };
    for node in nodes {
        context.say(format_args!("node {node} is not renewed{consequence}"))?;
    }
    Ok(())
}
