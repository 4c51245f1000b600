//! Signed URLs of files. Clients compute the signature from a sandbox's token.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use domain::{CertificateId, VmId};
use hyper::Method;
use tokio::{sync::Semaphore, task::spawn_blocking};
use tonic::Status;

use crate::{
    admission::Unauthenticated,
    body::Query,
    caller::Caller,
    secret::{same, sha256},
    token::{Purpose, Tokens},
};

/// Longest path and user name together, bytes.
const LONGEST: usize = 4096;

/// Strangers can cause searches, so all of them together get one thread.
static SEARCHES: Semaphore = Semaphore::const_new(1);

/// A signature, and the parts of a request that it covers.
struct SignedUrl {
    path: String,
    operation: &'static str,
    user: String,
    expires: Option<i64>,
    signature: String,
}

impl SignedUrl {
    fn is_signed_with(&self, token: &str) -> bool {
        let end = self.expires.map(|at| format!(":{at}")).unwrap_or_default();
        let text = format!(
            "{}:{}:{}:{token}{end}",
            self.path, self.operation, self.user
        );
        let hash = BASE64_STANDARD_NO_PAD.encode(sha256(text.as_bytes()));
        same(&self.signature, &format!("v1_{hash}"))
    }
}

/// Finds the key and the sandbox for which a URL was signed.
pub async fn admit(
    unauthenticated: Unauthenticated<'_>,
    vm: Option<VmId>,
    method: &Method,
    query: &Query,
) -> Result<(Caller, VmId), Status> {
    unauthenticated.count_unknown()?;
    let expires = query.parse::<i64>("signature_expiration")?;
    if expires
        .is_some_and(|at| i128::from(at) * 1000 < unauthenticated.admission.agent.now().into())
    {
        return Err(unauthenticated.refuse("signature is already expired"));
    }

    let [path, user, signature] = ["path", "username", "signature"]
        .map(|name| query.get(name).unwrap_or_default().to_owned());
    // With a colon in the user, parts of a signed path could be read as another operation.
    if user.contains(':') || path.len() + user.len() > LONGEST {
        return Err(unauthenticated.refuse("invalid user or path"));
    }
    let operation = if method == Method::GET {
        "read"
    } else {
        "write"
    };
    let url = SignedUrl {
        path,
        operation,
        user,
        expires,
        signature,
    };

    let state = unauthenticated.admission.agent.latest().await?;
    let secrets = unauthenticated.admission.agent.token_secrets(&state);
    let turn = SEARCHES.acquire().await;
    let found = spawn_blocking(move || {
        let _turn = turn;
        let state = &state;
        search(&Tokens { state, secrets }, vm, &url)
    });
    let found = found
        .await
        .map_err(|error| Status::internal(error.to_string()))?;

    let (key, vm) = found.ok_or_else(|| {
        unauthenticated.refuse("the signature is wrong, or its sandbox has ended")
    })?;
    Ok((unauthenticated.admit(|_| Some(key)).await?, vm))
}

/// With `E2B_SANDBOX_URL`, a signed URL does not name its sandbox. So each sandbox is tried with each key of its owner.
fn search(
    tokens: &Tokens<'_>,
    only: Option<VmId>,
    url: &SignedUrl,
) -> Option<(CertificateId, VmId)> {
    let state = tokens.state;
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for (id, record) in state
        .certificates
        .iter()
        .filter(|(_, record)| record.revoked_at.is_none())
    {
        keys.entry(&record.owner).or_default().push(*id);
    }

    let mut sandboxes = state
        .sandboxes()
        .map(|vm| &vm.id)
        .filter(|vm| only.is_none_or(|only| only == **vm));
    sandboxes.find_map(|vm| {
        let mut of_owner = keys.get(&state.vms.get(vm)?.ownership.owner)?.iter();
        let key = of_owner.find(|key| {
            tokens
                .derive(**key, vm.0, Purpose::Guest)
                .is_some_and(|token| url.is_signed_with(&token))
        })?;
        Some((*key, *vm))
    })
}
