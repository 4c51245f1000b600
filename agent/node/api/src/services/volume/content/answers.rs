//! The sending end of a call's stream of answers.

use tokio::sync::mpsc;

use crate::errors::ApiError;

pub struct AnswerSender<A>(pub mpsc::Sender<A>);

impl<A> AnswerSender<A> {
    /// Waits for a slow caller. Fails with `Cancelled` if the caller is gone.
    pub async fn send(&self, answer: A) -> Result<(), ApiError> {
        self.0.send(answer).await.map_err(|_| ApiError::Cancelled)
    }

    /// Ends `work` early if the caller is gone.
    pub async fn while_open<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        tokio::select! {
            outcome = work => outcome,
            () = self.0.closed() => Err(ApiError::Cancelled),
        }
    }
}
