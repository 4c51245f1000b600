//! Ends the program of a caller who was cut off, because the certificate became invalid or the VM is no longer shared.
//! To the VM's node this looks like a broken connection, after which a program waits for its caller.

use bytes::Bytes;
use domain::Actor;
use futures::{StreamExt as _, stream};
use guest::channel::message::{self, FromProgram, request};
use proto::{
    rpc::Answers,
    v1::{ExecContinue, ExecRequest, ExecResponse, exec_request::Part as In},
};
use tokio::time::Instant;
use tonic::Status;
use trust::authority::User;

use super::access::{CONTACT_TIMEOUT, Guests, guest};
use crate::{access::check_certificate, calls::cluster_access::Found};

/// Ends a program when it is dropped, if its caller may not use the VM any more.
struct Barred {
    guests: Guests,
    found: Found,
    key: Bytes,
    by: Actor,
    user: Option<User>,
}

impl Drop for Barred {
    fn drop(&mut self) {
        let guests = &self.guests;
        let state = guests.cluster.state();
        let is_valid = self
            .user
            .as_ref()
            .is_none_or(|user| check_certificate(user, &state, guests.cluster.now()).is_ok());
        let vm = state.vms.get(&self.found.vm);
        if is_valid && vm.is_none_or(|vm| vm.ownership.is_seen_by(&self.by)) {
            return;
        }

        let api = self.guests.clone();
        let found = self.found.clone();
        let key = self.key.clone();
        guests.tasks.spawn(async move {
            if let Err(status) = abort(&api, &found, key).await {
                tracing::debug!(vm = found.name, %status, "a program was not ended at once");
            }
        });
    }
}

/// Wraps the answers of a program with a key. `user` is the caller's certificate, if there is one.
pub(super) fn unless_barred(
    guests: &Guests,
    by: &Actor,
    user: Option<User>,
    found: &Found,
    key: Bytes,
    answers: Answers<ExecResponse>,
) -> Answers<ExecResponse> {
    if key.is_empty() {
        return answers;
    }
    let barred = Barred {
        guests: guests.clone(),
        found: found.clone(),
        key,
        by: by.clone(),
        user,
    };
    let answers = answers.inspect(move |_| {
        // The stream owns this closure, and so keeps `barred` alive.
        let _guard = &barred;
    });
    answers.boxed()
}

/// Ends a program on any node.
async fn abort(guests: &Guests, found: &Found, key: Bytes) -> Result<(), Status> {
    if found.node != guests.cluster.here() {
        let continuation = ExecContinue {
            vm: found.vm.to_string(),
            key,
            received: None,
            abort: true,
            step: String::new(),
        };
        let part = Some(In::Continue(continuation));
        let mut client = guests.cluster.stream_client(found).await?;
        let called = client.exec(stream::iter([ExecRequest { part }])).await?;
        // The call fails, because the program has ended.
        let _ended = called.into_inner().message().await;
        return Ok(());
    }

    let guest = guest(guests, found, Instant::now() + CONTACT_TIMEOUT).await?;
    let continuation = message::Continue {
        key: key.to_vec(),
        abort: true,
        ..message::Continue::default()
    };
    let stream = guest
        .open(request::What::Continue(continuation))
        .map_err(|problem| found.unheard(problem))?;
    // The stream fails, because the program has ended.
    let _ended = stream.hear::<FromProgram>().await;
    Ok(())
}
