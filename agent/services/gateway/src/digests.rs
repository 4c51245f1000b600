//! Asks which image a tag in a registry stands for, and shares the answer among the requests of a short time.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use domain::SnapshotId;
use parking_lot::Mutex;
use proto::v1::{ResolveTagRequest, archive_service_client::ArchiveServiceClient};
use tokio::sync::OnceCell;
use tonic::Status;

use crate::caller::Caller;

const ANSWER_TIME: Duration = Duration::from_secs(10);
/// How long a registry that has failed is not asked again. Each attempt may delay sandboxes by seconds.
const FAILURE_TIME: Duration = Duration::from_secs(60);

static ANSWERS: Mutex<BTreeMap<Question, Arc<OnceCell<SharedDigest>>>> =
    Mutex::new(BTreeMap::new());

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Question {
    owner: String,
    image: String,
    /// Another gateway may have built a newer image. An answer from before that must not bring the old one back.
    template: Option<SnapshotId>,
}

struct SharedDigest {
    digest: Option<String>,
    expires_at: Instant,
}

/// Returns the digest with which to compare `template`. `None` if `image` names one, or its registry does not tell.
pub(crate) async fn current(
    caller: &Caller,
    image: &str,
    template: Option<SnapshotId>,
) -> Option<String> {
    if image.contains('@') {
        return None;
    }

    let question = Question {
        owner: caller.user.owner.clone(),
        image: image.to_owned(),
        template,
    };
    let cell = {
        let mut answers = ANSWERS.lock();
        let now = Instant::now();
        answers.retain(|_, cell| match cell.get() {
            Some(answer) => now < answer.expires_at,
            None => Arc::strong_count(cell) > 1,
        });
        Arc::clone(answers.entry(question).or_default())
    };

    let answer = cell.get_or_init(|| async {
        let digest = ask(caller, image).await.inspect_err(|status| {
            tracing::warn!(?image, error = ?status.message(), "cannot check whether the tag of an image has moved");
        });
        let time = if digest.is_ok() { ANSWER_TIME } else { FAILURE_TIME };
        SharedDigest {
            digest: digest.ok(),
            expires_at: Instant::now() + time,
        }
    });
    answer.await.digest.clone()
}

async fn ask(caller: &Caller, image: &str) -> Result<String, Status> {
    let request = ResolveTagRequest {
        reference: image.to_owned(),
        login: None,
    };
    let mut client = ArchiveServiceClient::new(caller.clone());
    Ok(client.resolve_tag(request).await?.into_inner().digest)
}
