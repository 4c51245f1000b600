//! Converts builds of templates to messages.

use common::cluster::clock::timestamp;
use domain::{Build, BuildState, State};
use proto::v1;

pub fn build_message(state: &State, build: &Build) -> v1::Build {
    let mut message = v1::Build {
        id: build.id.to_string(),
        owner: build.owner.clone(),
        template: build.spec.template.clone(),
        tags: build.spec.tags.clone(),
        node: state.node_name(build.node),
        created_at: Some(timestamp(build.created_at)),
        ended_at: build.ended_at.map(timestamp),
        state: v1::BuildState::Failed.into(),
        ..v1::Build::default()
    };

    match &build.state {
        BuildState::Waiting => message.set_state(v1::BuildState::Waiting),
        BuildState::Running => message.set_state(v1::BuildState::Running),
        BuildState::Ready(snapshot) => {
            message.set_state(v1::BuildState::Ready);
            message.snapshot = snapshot.to_string();
        }
        BuildState::Cancelled => {
            message.set_state(v1::BuildState::Cancelled);
            message.error = "the build was cancelled".to_owned();
        }
        BuildState::Failed {
            step,
            message: error,
        } => {
            message.failed_step.clone_from(step);
            message.error.clone_from(error);
        }
        BuildState::Expired { has_started: false } => {
            message.error = "the client did not start the build within two hours".to_owned()
        }
        BuildState::Expired { has_started: true } => {
            message.error = format!(
                "node {} was lost or restarted during the build; build the template again",
                message.node
            );
        }
    }
    message
}
