//! Decides who may reach a port. Refusals are the same for VMs that do not exist and for those of other owners.

use std::sync::Arc;

use domain::{Actor, State, Vm, VmId, names};
use tonic::{Code, Status};

use super::Address;
use crate::{
    admission::{Unauthenticated, key_in},
    body::{Request, basic, header, is_cross_origin},
    caller::Caller,
    sandbox::{Sandbox, is_id, vm_of},
    secret::is_credential,
    token::Purpose,
};

/// The message for a sandbox that has ended. Programs for E2B compare it.
const NO_SANDBOX: &str = "The sandbox was not found";
const NEEDS_TOKEN: &str =
    "the ports of this sandbox are private: send its token in the header e2b-traffic-access-token";

/// Returns the VM of an address, and on whose behalf it is reached.
pub async fn admit(
    unauthenticated: Unauthenticated<'_>,
    address: &Address,
    request: &Request,
) -> Result<(Caller, Arc<Vm>), Status> {
    let token = header(request.headers(), "e2b-traffic-access-token");
    if !token.is_empty()
        && let Some(id) = vm_of(&address.vm)
    {
        return admit_with_token(unauthenticated, id, token).await;
    }
    match key_of(request) {
        Some(key) => admit_with_key(unauthenticated, address, &key).await,
        None => admit_stranger(unauthenticated, address, request).await,
    }
}

async fn admit_with_token(
    unauthenticated: Unauthenticated<'_>,
    id: VmId,
    token: &str,
) -> Result<(Caller, Arc<Vm>), Status> {
    let agent = &unauthenticated.admission.agent;
    let caller = unauthenticated
        .with_token(token, id.0, Purpose::Ports)
        .await
        .map_err(forbid)?;
    let vm = agent.find(|state| state.vms.get(&id).cloned()).await?;
    Ok((caller, vm.ok_or_else(|| Status::aborted(NO_SANDBOX))?))
}

async fn admit_with_key(
    unauthenticated: Unauthenticated<'_>,
    address: &Address,
    key: &str,
) -> Result<(Caller, Arc<Vm>), Status> {
    let agent = &unauthenticated.admission.agent;
    let caller = unauthenticated.with_key(key).await?;
    let by = caller.actor();
    if let Some(vm) = agent.find(|state| visible(state, &by, &address.vm)).await? {
        return Ok((caller, vm));
    }
    if let Some(vm) = public(&agent.state(), address) {
        return Ok((visitor(unauthenticated, &vm), vm));
    }

    let reason = format!(
        "HTTP: {} may see no VM {}",
        caller.user.name,
        names::shown(&address.vm)
    );
    agent.refused(unauthenticated.from, &reason);
    Err(Status::not_found(
        "this key gives access to no VM of this name",
    ))
}

/// Admits a request without credentials if the port is public.
async fn admit_stranger(
    unauthenticated: Unauthenticated<'_>,
    address: &Address,
    request: &Request,
) -> Result<(Caller, Arc<Vm>), Status> {
    if let Some(vm) = unauthenticated.find(|state| public(state, address)).await? {
        return Ok((visitor(unauthenticated, &vm), vm));
    }

    let is_private_sandbox =
        Sandbox::find(&unauthenticated.admission.agent.state(), &address.vm).is_some();
    if !is_private_sandbox && is_id(&address.vm) {
        return Err(Status::aborted(
            unauthenticated.refuse(NO_SANDBOX).message(),
        ));
    }

    // A browser's user can still be asked for a key.
    let is_opened = header(request.headers(), "sec-fetch-mode") == "navigate";
    if is_private_sandbox && !is_opened {
        return Err(forbid(unauthenticated.refuse(NEEDS_TOKEN)));
    }
    Err(unauthenticated.refuse(
        "this port does not exist or needs an API key: `fpagent vm expose` makes a port public",
    ))
}

fn visitor(unauthenticated: Unauthenticated<'_>, vm: &Vm) -> Caller {
    let agent = Arc::clone(&unauthenticated.admission.agent);
    Caller::visitor(agent, &vm.ownership.owner, unauthenticated.from)
}

/// Programs for E2B expect the status 403 for a missing or wrong token.
fn forbid(status: Status) -> Status {
    match status.code() {
        Code::Unauthenticated => Status::permission_denied(status.message()),
        _ => status,
    }
}

/// The request's key. A browser remembers a password and adds it also to requests that other guests' pages cause, so it
/// counts only for the port's own pages, and when the user opens the address.
fn key_of(request: &Request) -> Option<String> {
    let headers = request.headers();
    let is_foreign = is_cross_origin(request)
        || !matches!(
            header(headers, "sec-fetch-site"),
            "" | "none" | "same-origin"
        );
    let password = basic(headers).map(|(_, password)| password);
    key_in(headers)
        .map(str::to_owned)
        .or(password.filter(|key| is_credential(key) && !is_foreign))
}

fn visible(state: &State, by: &Actor, name: &str) -> Option<Arc<Vm>> {
    match Sandbox::find(state, name) {
        Some(sandbox) => Some(sandbox.vm).filter(|vm| vm.ownership.is_seen_by(by)),
        None => names::vm(state, by, name).ok().cloned(),
    }
}

/// Ids come before names, so that nobody can take over an address by naming a VM after it.
fn public(state: &State, Address { port, vm: name }: &Address) -> Option<Arc<Vm>> {
    if let Some(Sandbox { vm, settings, .. }) = Sandbox::find(state, name) {
        return (settings.is_public || state.is_exposed(vm.id, *port)).then_some(vm);
    }
    match name.parse().ok().and_then(|id| state.vms.get(&id)) {
        Some(vm) => state.is_exposed(vm.id, *port).then(|| Arc::clone(vm)),
        None => state.exposing(name, *port).cloned(),
    }
}
