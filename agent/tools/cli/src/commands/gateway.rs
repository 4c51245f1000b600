//! Commands for the HTTP gateway: `key`, `open`, `mcp`, `vm expose` and `vm sleep`.

use client::{
    ask, change,
    failure::{Failure, FailureKind, chain},
};
use credentials::api_key;
use proto::v1::{
    self, CreateKeyRequest, CreateLinkRequest, GetSessionRequest, ListKeysRequest,
    RevokeKeyRequest, SetServingRequest, set_serving_request::Change as Serving,
};
use serde::Serialize;
use ulid::Ulid;

use crate::{
    args::{
        Change,
        gateway::{ExposeArgs, KeyCommand, McpArgs, SleepArgs},
    },
    context::Context,
    destination::Destination,
    logins::Logins,
    views::{cluster::CertificateView, time_text, vm::VmView},
};

/// A new key with its secret text.
#[derive(Serialize)]
struct NewKey {
    key: String,
    #[serde(flatten)]
    record: CertificateView,
}

/// The key is in the link's fragment, which browsers send to no server.
pub(super) async fn open(context: &Context, url: Option<String>) -> Result<(), Failure> {
    let reach = context.reach()?;
    let url = match url {
        Some(url) if url.starts_with("http://") || url.starts_with("https://") => url,
        Some(url) => {
            return Err(Failure::usage(
                format!("{url:?} is not the address of a gateway"),
                "begin it with https:// or http://",
            ));
        }
        None => match context.destination()? {
            Destination::Gateway { gateway, .. } => gateway.url.to_string(),
            Destination::Agents(_) => ask!(reach, sessions.get_session, GetSessionRequest {})?.url,
        },
    };
    if url.is_empty() {
        return Err(Failure::refused(
            "this agent runs no HTTP gateway",
            "start it with --http, or name another gateway with --url",
        ));
    }

    let key = api_key::new_key()?;
    let request = CreateLinkRequest {
        sha256: api_key::sha256(key.as_bytes()).to_vec().into(),
        request_id: Ulid::generate().to_string(),
    };
    ask!(reach, sessions.create_link, request.clone())?;

    let link = format!("{}/#/?link={key}", url.trim_end_matches('/'));
    if !context.for_people() {
        return context.data(&serde_json::json!({"url": link}));
    }
    eprintln!("Open this link in a browser. It works once, within 15 minutes.");
    context.say(link)
}

pub(super) async fn key(context: &Context, command: KeyCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        KeyCommand::Create {
            name,
            role,
            owner,
            ttl,
            e2b,
        } => {
            let key = api_key::new_key()?;
            let request = CreateKeyRequest {
                name,
                role: v1::Role::from(role).into(),
                ttl_seconds: ttl.as_secs().max(1),
                sha256: api_key::sha256(key.as_bytes()).to_vec().into(),
                owner: owner.unwrap_or_default(),
                request_id: Ulid::generate().to_string(),
            };
            let created = ask!(reach, gateway.create_key, request.clone())?;
            print_new_key(context, key, created.into(), e2b)
        }
        KeyCommand::Ls => {
            let keys = ask!(reach, gateway.list_keys, ListKeysRequest {})?
                .keys
                .into_iter()
                .map(CertificateView::from);
            context.list(&keys.collect::<Vec<_>>())
        }
        KeyCommand::Revoke { key, change } => {
            let request = RevokeKeyRequest {
                key,
                request_id: change.id(),
            };
            let revoked = change!(reach, gateway.revoke_key, request)?;
            context.one(CertificateView::from(revoked))
        }
    }
}

/// With `e2b`, the address of a gateway, prints the key in the form that E2B's clients take.
fn print_new_key(
    context: &Context,
    key: String,
    record: CertificateView,
    e2b: Option<String>,
) -> Result<(), Failure> {
    let key = if e2b.is_some() {
        api_key::for_e2b(&key)
    } else {
        key
    };
    if !context.for_people() {
        return context.data(&NewKey { key, record });
    }

    eprintln!(
        "This key is {} for the owner {} until {}. It cannot be shown again.",
        record.role,
        record.owner,
        time_text(record.expires_at)
    );
    match e2b {
        Some(url) => context.say(format_args!(
            "export E2B_API_URL='{url}' E2B_SANDBOX_URL='{url}' E2B_VOLUME_API_URL='{url}' E2B_API_KEY={key}"
        )),
        None => context.say(key),
    }
}

pub(super) async fn expose(context: &Context, args: ExposeArgs) -> Result<(), Failure> {
    let (serving, access) = if args.stop {
        (Serving::Hide(args.port.into()), "needs a key")
    } else {
        (Serving::Expose(args.port.into()), "is public")
    };
    let vm = set(context, args.vm, serving, &args.change).await?;
    if context.for_people() {
        context.say(format_args!(
            "{}-{} below the gateway's domain {access}",
            args.port, vm.name
        ))
    } else {
        context.data(&vm)
    }
}

pub(super) async fn sleep(context: &Context, args: SleepArgs) -> Result<(), Failure> {
    let serving = Serving::SleepAfterMs(args.after.map_or(0, units::millis));
    context.one(set(context, args.vm, serving, &args.change).await?)
}

async fn set(
    context: &Context,
    vm: String,
    serving: Serving,
    change: &Change,
) -> Result<VmView, Failure> {
    let request = SetServingRequest {
        vm,
        change: Some(serving),
        request_id: change.id(),
    };
    let reach = context.reach()?;
    let changed = change!(reach, gateway.set_serving, request)?;
    Ok(changed.into())
}

/// MCP needs a gateway, so `--addr` and the socket do not count here.
pub(super) async fn mcp(context: &Context, args: McpArgs) -> Result<(), Failure> {
    let destination = match context.global.gateway.as_ref().or(args.url.as_ref()) {
        Some(gateway) => Some(Destination::named(gateway)?),
        None => Destination::default_gateway(&Logins::read()?)?,
    };
    let Some(Destination::Gateway { gateway, .. }) = destination else {
        return Err(Failure::usage(
            "MCP needs a gateway",
            "use `fpagent login`, or set FORKYPIG_URL and FORKYPIG_KEY",
        ));
    };

    let tls = gateway.tls()?;
    async { mcp::serve(mcp::Http::new(gateway.url, &gateway.key, tls)?).await }
        .await
        .map_err(|error| match error {
            mcp::Error::Unreachable(_) => Failure::new(
                FailureKind::Unreachable,
                chain(&error),
                "`fpagent run --http` starts a gateway",
            ),
            _ => Failure::refused(chain(&error), ""),
        })
}
