//! Translates the description of a build from E2B's form into ours.

use proto::v1::{
    BuildStep, CopyStep, EnvStep, RegistryLogin, RunStep, StartBuildRequest, build_step::Action,
    start_build_request::Base,
};
use serde::Deserialize;
use tonic::Status;

use crate::{
    body::{invalid, unsupported},
    e2b::fields::NoOthers,
};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Recipe {
    from_image: Option<String>,
    pub from_template: Option<String>,
    from_image_registry: Option<Registry>,
    force: bool,
    steps: Vec<RecipeStep>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Deserialize)]
#[serde(
    tag = "type",
    rename_all = "lowercase",
    rename_all_fields = "camelCase"
)]
enum Registry {
    #[serde(rename = "registry")]
    Password {
        username: String,
        password: String,
    },
    Gcp {
        service_account_json: String,
    },
    Aws {},
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RecipeStep {
    r#type: String,
    args: Vec<String>,
    files_hash: Option<String>,
    force: Option<bool>,
    #[serde(flatten)]
    _others: NoOthers,
}

impl Recipe {
    pub fn into_request(self, build: String) -> Result<StartBuildRequest, Status> {
        let login = match self.from_image_registry {
            None => None,
            Some(Registry::Password { username, password }) => Some((username, password)),
            Some(Registry::Gcp {
                service_account_json,
            }) => Some(("_json_key".to_owned(), service_account_json)),
            Some(Registry::Aws {}) => {
                return Err(unsupported(
                    "AWS's access keys: use from_image with the user AWS and the \
                     password from `aws ecr get-login-password`",
                ));
            }
        };

        Ok(StartBuildRequest {
            build,
            base: self
                .from_template
                .map(Base::Template)
                .or(self.from_image.map(Base::Image)),
            login: login.map(|(user, password)| RegistryLogin { user, password }),
            steps: self
                .steps
                .into_iter()
                .map(RecipeStep::translate)
                .collect::<Result<_, _>>()?,
            start_command: self.start_cmd.unwrap_or_default(),
            ready_command: self.ready_cmd.unwrap_or_default(),
            skip_cache: self.force,
        })
    }
}

impl RecipeStep {
    fn translate(self) -> Result<BuildStep, Status> {
        let arg = |index: usize| self.args.get(index).cloned().unwrap_or_default();
        let action = match (&*self.r#type.to_ascii_uppercase(), self.args.len()) {
            ("RUN", 1..=2) => Action::Run(RunStep {
                command: arg(0),
                user: arg(1),
            }),
            ("COPY" | "ADD", 2..=4) => Action::Copy(CopyStep {
                archive: self.files_hash.unwrap_or_default(),
                source: arg(0),
                destination: arg(1),
                owner: arg(2),
                mode: arg(3),
            }),
            ("ENV" | "ARG", count) if count.is_multiple_of(2) => Action::Env(EnvStep {
                variables: self.args.chunks(2).map(|pair| pair.join("=")).collect(),
            }),
            ("WORKDIR", 1) => Action::Workdir(arg(0)),
            ("USER", 1) => Action::User(arg(0)),
            (kind, count) => {
                return Err(invalid(format_args!(
                    "there is no step {kind:?} with {count} arguments"
                )));
            }
        };
        Ok(BuildStep {
            action: Some(action),
            skip_cache: self.force == Some(true),
        })
    }
}
