//! `fpagent token`: creates, lists and revokes join tokens.

use proto::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest};

use crate::{args::cluster::TokenCommand, context::Context};
use client::{ask, change, failure::Failure};

pub(crate) async fn run(context: &Context, command: TokenCommand) -> Result<(), Failure> {
    let reach = context.reach()?;
    match command {
        TokenCommand::Create {
            ttl,
            ephemeral,
            change,
        } => {
            // The API takes 0 as "use the default", so round a shorter time up to 1 s.
            let request = CreateTokenRequest {
                ttl_seconds: ttl.map_or(0, |ttl| ttl.as_secs().max(1)),
                ephemeral,
                request_id: change.id(),
            };

            let created = change!(reach, cluster.create_token, request)?;
            // Print only the token, so that scripts can use the output directly.
            if context.for_people() {
                context.say(&created.token)
            } else {
                context.data(&created)
            }
        }
        TokenCommand::Ls => {
            let listed = ask!(reach, cluster.list_tokens, ListTokensRequest {})?;
            context.list(&listed.tokens)
        }
        TokenCommand::Revoke { id, change } => {
            let request = RevokeTokenRequest {
                id,
                request_id: change.id(),
            };
            change!(reach, cluster.revoke_token, request)?;
            if context.for_people() {
                return context.say(format_args!("{} revoked", request.id));
            }
            context.data(&serde_json::json!({ "id": request.id, "revoked": true }))
        }
    }
}
